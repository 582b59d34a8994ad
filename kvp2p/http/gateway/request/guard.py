"""Applies the `RequestPolicy` to the requests that a gateway answers itself.

Decides: which keys a line of the audit log names.
Keeps true: each request passes here once if it is logged, or if its token is not known to be free
of limits.
"""

import json
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from urllib.parse import unquote, unquote_to_bytes

from kvp2p.http.cloudflare.credentials import logged_namespace
from kvp2p.http.gateway.current_view import CurrentView
from kvp2p.http.gateway.native.url_tokens import require_allowed_by_url_token
from kvp2p.http.gateway.request.exchange import BINDING, REST, Exchange, KeyOutcome
from kvp2p.http.gateway.response.responses import STATUS_DIGITS, without_body
from kvp2p.http.gateway.workers_binding.handler import is_encoded
from kvp2p.runtime.audit import audit_log
from kvp2p.runtime.cache.value_stream import ValueStream
from kvp2p.runtime.tokens.request_policy import GuardedRequest, RequestPolicy
from kvp2p.runtime.tokens.url_tokens import IN_URL
from kvp2p.schema.error_statuses import ERROR_STATUSES


@dataclass(frozen=True, slots=True)
class DataPortGuard:
    """Checks and logs the requests of one gateway."""

    view: CurrentView
    policy: RequestPolicy

    def begin(self, exchange: Exchange, operation: audit_log.Operation) -> None:
        """Raise RequestError if a request must not start. Otherwise count and log it at its end."""
        view = self.view.open()
        checker = self.view.token_checker
        authorization = exchange.authorization
        token = None if authorization is None else checker.find(view, authorization)
        request = GuardedRequest(exchange.address, token=token)
        is_logged = bool(self.policy.log.logs_for(operation, token))
        if is_logged and exchange.route in REST:
            request.namespace = logged_namespace(exchange.namespace)
        elif is_logged:
            account = view.transaction.identity.account if token is None else token.account
            # Find the id now: after the deletion of a namespace, its title is unknown.
            request.namespace = checker.namespace_id(view, account, exchange.namespace)
        exchange.observer = partial(self._end, request)
        self.policy.admit(request, operation)
        if exchange.upload is not None and request.payer is not None:
            self.policy.count_received(request, len(exchange.head) + exchange.fields.content_length)
            exchange.count_body = partial(self._count_request, request, exchange)
        if authorization and authorization.startswith(IN_URL) and exchange.route not in REST:
            require_allowed_by_url_token(exchange, authorization.removeprefix(IN_URL))

    def _count_request(self, request: GuardedRequest, exchange: Exchange) -> None:
        self.policy.count_received(request, len(exchange.head) + exchange.body_bytes)

    def _end(self, request: GuardedRequest, exchange: Exchange) -> None:
        assert exchange.response is not None, "the exchange has ended"
        sent = without_body(exchange.response) if exchange.method == b"HEAD" else exchange.response
        self._count_request(request, exchange)
        self.policy.count(request, len(sent))
        if exchange.stream is not None:
            self.policy.count(request, exchange.stream.body_bytes)
        if isinstance(exchange.stream, ValueStream):
            exchange.stream.on_more_bytes = partial(self.policy.count, request)
        if request.operation is None:
            return
        status = int(exchange.response[STATUS_DIGITS])
        version = exchange.version
        # Only operations on keys have a permission. For the others, log the namespace's name.
        if request.operation.permission is None:
            request.subject = unquote(exchange.namespace, errors="backslashreplace")
            version = None
        if request.operation is audit_log.CREATE_NAMESPACE and status < 400:
            request.namespace = json.loads(exchange.response.partition(b"\r\n\r\n")[2])["id"]
            request.outcome = "" if status == 201 else "unchanged"  # it existed already
        if exchange.is_repetition:
            request.outcome = "unchanged"
        if exchange.has_url_token:
            request.subject = "URL token"  # the line names the parent token
        if exchange.key_outcomes:
            self._record_batch(request, exchange.key_outcomes)
            return
        has_keys = exchange.keys or exchange.deleted_keys
        for key in exchange.keys if has_keys else (_key_of(exchange),):
            self.policy.record(request, key, status, version)
        for key in exchange.deleted_keys:
            deletion = replace(request, operation=audit_log.DELETE_KEY)
            self.policy.record(deletion, key, status, version)

    def _record_batch(self, request: GuardedRequest, outcomes: Sequence[KeyOutcome]) -> None:
        deletion = replace(request, operation=audit_log.DELETE_KEY)
        for key, is_delete, result in outcomes:
            logged = deletion if is_delete else request
            if isinstance(result, bytes):
                self.policy.record(logged, key, 200, result)
            else:
                self.policy.record(logged, key or None, ERROR_STATUSES[result.code].status, None)


def _key_of(exchange: Exchange) -> bytes | None:
    """Return the key that a request names, as the handler decodes it."""
    is_raw = exchange.route in BINDING and not is_encoded(exchange.query)
    return (exchange.key if is_raw else unquote_to_bytes(exchange.key)) or None
