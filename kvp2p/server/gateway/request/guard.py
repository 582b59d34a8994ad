"""Applies the `RequestPolicy` to the requests of the data port.

Decides: which methods each route has, which operation of the audit log a request is, and which keys
it names.
Keeps true: each request of a token with limits or address ranges passes here once. The hot path
does not serve these tokens, and no requests that are logged (`TokenChecker.permitted`).
"""

from __future__ import annotations

import json
from dataclasses import dataclass, replace
from functools import partial
from typing import Final
from urllib.parse import unquote, unquote_to_bytes

from kvp2p.server.audit import audit_log
from kvp2p.server.gateway.current_view import CurrentView
from kvp2p.server.gateway.request.exchange import Exchange
from kvp2p.server.gateway.request.target import Route, Target
from kvp2p.server.gateway.response.responses import response_status, without_body
from kvp2p.server.tokens.request_policy import GuardedRequest, RequestPolicy
from kvp2p.server.tokens.token_check import TokenChecker

_READS: Final = (b"GET", b"HEAD")
# The methods of each route, in the order of the header Allow, with their operations in the audit
# log. Requests without an operation are neither limited nor logged.
METHODS: Final[dict[Route, dict[bytes, audit_log.Operation | None]]] = {
    Route.KEY: {
        **dict.fromkeys(_READS, audit_log.GET_KEY),
        b"PUT": audit_log.PUT_KEY,
        b"DELETE": audit_log.DELETE_KEY,
    },
    Route.HISTORY: dict.fromkeys(_READS, audit_log.KEY_HISTORY),
    Route.VERSION: dict.fromkeys(_READS, audit_log.GET_KEY),
    Route.NAMESPACE: {
        **dict.fromkeys(_READS, audit_log.LIST_KEYS),
        b"PUT": audit_log.CREATE_NAMESPACE,
        b"DELETE": audit_log.DELETE_NAMESPACE,
        b"POST": audit_log.PUT_KEY,
    },
    Route.WATCH: {b"GET": audit_log.WATCH_KEYS},
    Route.URL_TOKEN: {b"POST": audit_log.CREATE_URL_TOKEN},
    Route.NAMESPACES: dict.fromkeys(_READS, audit_log.LIST_NAMESPACES),
    Route.HEALTH: dict.fromkeys(_READS),
    Route.READINESS: dict.fromkeys(_READS),
    Route.BINDING_KEY: {
        b"GET": audit_log.GET_KEY,
        b"PUT": audit_log.PUT_KEY,
        b"DELETE": audit_log.DELETE_KEY,
    },
    Route.BINDING_LIST: {b"GET": audit_log.LIST_KEYS},
    Route.BINDING_BULK: {b"POST": audit_log.GET_KEY},
    Route.PROXY: {},
    Route.NONE: {},
}


@dataclass(frozen=True, slots=True)
class DataPortGuard:
    """Checks and logs the requests of one gateway."""

    view: CurrentView
    token_checker: TokenChecker
    policy: RequestPolicy

    def begin(self, exchange: Exchange) -> None:
        """Raise RequestError if a request must not start. Otherwise count and log it at its end."""
        target, fields = exchange.target, exchange.fields
        operation = METHODS[target.route].get(exchange.method)
        if operation is None or fields is None:
            return
        view = self.view.open()
        token = None if target.is_open else self.token_checker.find(view, fields.authorization)
        if not self.policy.applies_to(operation, token):
            return
        account = view.transaction.identity.account if token is None else token.account
        # Find the id now: after the deletion of a namespace, its title is unknown.
        namespace = self.token_checker.namespace_id(view, account, target.namespace)
        request = GuardedRequest(exchange.address, token=token, namespace=namespace)
        exchange.observers.append(partial(self._end, request))
        self.policy.admit(request, operation)

    def _end(self, request: GuardedRequest, exchange: Exchange) -> None:
        assert exchange.response is not None, "the exchange has ended"
        sent = without_body(exchange.response) if exchange.method == b"HEAD" else exchange.response
        streamed_bytes = 0 if exchange.stream is None else exchange.stream.body_bytes
        self.policy.count(request, exchange.body_bytes + len(sent) + streamed_bytes)
        if request.operation is None:
            return
        status, version = response_status(exchange.response), exchange.version
        if request.operation.permission is None:  # an operation on a namespace, not on keys
            request.subject = unquote(exchange.target.namespace, errors="backslashreplace")
            version = None
        if request.operation is audit_log.CREATE_NAMESPACE and status < 400:
            request.namespace = json.loads(exchange.response.partition(b"\r\n\r\n")[2])["id"]
        has_keys = exchange.keys or exchange.deleted_keys
        for key in exchange.keys if has_keys else (_key_of(exchange.target),):
            self.policy.record(request, key, status, version)
        for key in exchange.deleted_keys:
            deletion = replace(request, operation=audit_log.DELETE_KEY)
            self.policy.record(deletion, key, status, version)


def _key_of(target: Target) -> bytes | None:
    """Return the key that a request names, as the handler decodes it."""
    is_encoded = not target.route.is_binding or b"urlencoded=true" in (target.query or b"").lower()
    return (unquote_to_bytes(target.key) if is_encoded else target.key) or None
