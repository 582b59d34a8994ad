"""Checks the limits of tokens before a request starts, and logs the request when it has ended.

Decides: which requests are in the audit log. Changes of namespaces always are, and requests for
keys if `keys` in the settings says so.
Keeps true: each request of a token with limits or address ranges passes here once. The hot path
does not serve these tokens, and no requests that are logged (`TokenChecker.permitted`).
In and out: an exchange in, before its handler. Raises RequestError if the request must not start.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from functools import partial
from typing import Final
from urllib.parse import unquote, unquote_to_bytes

from kvp2p.core.data.system_rows import Token
from kvp2p.server.audit.audit_log import (
    CREATE_NAMESPACE,
    CREATE_URL_TOKEN,
    DELETE_KEY,
    DELETE_NAMESPACE,
    GET_KEY,
    KEY_HISTORY,
    LIST_KEYS,
    LIST_NAMESPACES,
    PUT_KEY,
    WATCH_KEYS,
    AuditLog,
    Operation,
    outcome_of,
)
from kvp2p.server.gateway.current_view import CurrentView
from kvp2p.server.gateway.request.exchange import Exchange
from kvp2p.server.gateway.request.target import Route, Target
from kvp2p.server.gateway.response.responses import response_status, without_body
from kvp2p.server.tokens.token_check import TokenChecker
from kvp2p.server.tokens.token_limits import TokenRules

_OPERATIONS: Final = {
    (Route.KEY, b"GET"): GET_KEY,
    (Route.KEY, b"HEAD"): GET_KEY,
    (Route.KEY, b"PUT"): PUT_KEY,
    (Route.KEY, b"DELETE"): DELETE_KEY,
    (Route.HISTORY, b"GET"): KEY_HISTORY,
    (Route.HISTORY, b"HEAD"): KEY_HISTORY,
    (Route.VERSION, b"GET"): GET_KEY,
    (Route.VERSION, b"HEAD"): GET_KEY,
    (Route.WATCH, b"GET"): WATCH_KEYS,
    (Route.URL_TOKEN, b"POST"): CREATE_URL_TOKEN,
    (Route.NAMESPACE, b"POST"): PUT_KEY,
    (Route.NAMESPACE, b"GET"): LIST_KEYS,
    (Route.NAMESPACE, b"HEAD"): LIST_KEYS,
    (Route.NAMESPACE, b"PUT"): CREATE_NAMESPACE,
    (Route.NAMESPACE, b"DELETE"): DELETE_NAMESPACE,
    (Route.NAMESPACES, b"GET"): LIST_NAMESPACES,
    (Route.NAMESPACES, b"HEAD"): LIST_NAMESPACES,
    (Route.BINDING_KEY, b"GET"): GET_KEY,
    (Route.BINDING_KEY, b"PUT"): PUT_KEY,
    (Route.BINDING_KEY, b"DELETE"): DELETE_KEY,
    (Route.BINDING_LIST, b"GET"): LIST_KEYS,
    (Route.BINDING_BULK, b"POST"): GET_KEY,
}


@dataclass(frozen=True, slots=True)
class RequestGuard:
    """Checks and logs the requests of one gateway."""

    view: CurrentView
    token_checker: TokenChecker
    rules: TokenRules
    log: AuditLog

    def begin(self, exchange: Exchange) -> None:
        """Raise RequestError if a request must not start. Otherwise count and log it at its end."""
        target, fields = exchange.target, exchange.fields
        operation = _OPERATIONS.get((target.route, exchange.method))
        if operation is None or fields is None:
            return
        view = self.view.open()
        token = None if target.is_open else self.token_checker.find(view, fields.authorization)
        if self.log.may_log(operation):
            if not operation.only_reads:
                self.log.require_room()
            account = view.transaction.identity.account if token is None else token.account
            # Find the id now: after the deletion of a namespace, its title is unknown.
            namespace = self.token_checker.namespace_id(view, account, target.namespace)
            exchange.observers.append(partial(self._log, operation, token, namespace))
        if token is not None and token.is_restricted:
            self.rules.admit(token, exchange.address)
            exchange.observers.append(partial(self._count_bytes, token))

    def _count_bytes(self, token: Token, exchange: Exchange) -> None:
        response = exchange.response or b""
        if exchange.method == b"HEAD":
            response = without_body(response)
        streamed_bytes = 0 if exchange.stream is None else exchange.stream.body_bytes
        self.rules.add_bytes(token, exchange.body_bytes + len(response) + streamed_bytes)

    def _log(
        self, operation: Operation, token: Token | None, namespace: str, exchange: Exchange
    ) -> None:
        assert exchange.response is not None, "the exchange has ended"
        status = response_status(exchange.response)
        if not self.log.may_log(operation, status):
            return
        subject = ""
        if operation.permission is None:
            subject = unquote(exchange.target.namespace, errors="backslashreplace")
        if operation is CREATE_NAMESPACE and status < 400:
            namespace = json.loads(exchange.response.partition(b"\r\n\r\n")[2])["id"]
        lines: list[tuple[Operation, bytes | None]] = [(operation, key) for key in exchange.keys]
        lines += [(DELETE_KEY, key) for key in exchange.deleted_keys]
        for logged, key in lines or [(operation, _key_of(exchange.target))]:
            self.log.record(
                logged,
                outcome_of(status),
                address=exchange.address,
                token=token,
                namespace=namespace,
                key=key,
                subject=subject,
                status=status,
                version=None if operation.permission is None else exchange.version,
            )


def _key_of(target: Target) -> bytes | None:
    """Return the key that a request names, as the handler decodes it."""
    is_encoded = not target.route.is_binding or b"urlencoded=true" in (target.query or b"").lower()
    return (unquote_to_bytes(target.key) if is_encoded else target.key) or None
