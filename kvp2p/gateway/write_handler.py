"""Handles the writes of the native API.

Decides: which writes are rejected before anything is sent, and the response to each outcome.
Keeps true: [I10] the response says how the write ended: acknowledged, refused (not applied) or
unknown.
In and out: a request in, one Operation for the node out. Later an Outcome in, a response out.
"""

from __future__ import annotations

import json
import secrets
from collections.abc import Callable
from typing import Final

from kvp2p.core.data.operations import (
    Condition,
    CreateNamespace,
    Delete,
    DeleteNamespace,
    Ending,
    Operation,
    Outcome,
    Put,
)
from kvp2p.core.data.system_rows import Permission
from kvp2p.errors import RequestError
from kvp2p.gateway.atomic_write import atomic_operations, too_large
from kvp2p.gateway.current_view import CurrentView
from kvp2p.gateway.header_fields import HeaderFields
from kvp2p.gateway.request_target import Target, reject_query
from kvp2p.gateway.responses import (
    error_response,
    json_response,
    no_content_response,
    stored_response,
    version_lines,
)
from kvp2p.http.error_statuses import ERROR_STATUSES, unknown_outcome_text, value_too_large
from kvp2p.http.path_decoding import decode_key, decode_title
from kvp2p.http.token_check import TokenChecker
from kvp2p.ids import ID_BYTES, SYSTEM_NAMESPACE, NamespaceId, Version
from kvp2p.limits import ATOMIC_BODY_BYTES_MAX, VALUE_BYTES_MAX

_CONDITIONS: Final = (b"if-match", b"if-none-match")
_HEADERS_OF_PUT: Final = (b"kv-metadata", b"kv-expires-in", b"kv-expires-at")
_BODY_DROPPED: Final = "the token was unknown when the request began; retry"


class WriteHandler:
    """Creates the operations. `random_bytes` draws the ids of new namespaces."""

    def __init__(
        self,
        view: CurrentView,
        token_checker: TokenChecker,
        random_bytes: Callable[[int], bytes] = secrets.token_bytes,
    ) -> None:
        self._current_view = view
        self._token_checker = token_checker
        self._random_bytes = random_bytes

    def put(
        self, target: Target, fields: HeaderFields, value: bytes | None, value_bytes: int
    ) -> Put:
        """Return the operation of PUT of a key.

        `value` is the body. A dropped body is passed as None, and one that is uploaded in chunks
        as b"".
        """
        namespace, key = self._place(target, fields)
        if value_bytes > VALUE_BYTES_MAX:
            raise value_too_large(value_bytes)
        if value is None:
            # When the head of the request arrived, this node did not have the token yet, so it
            # dropped the body. The token has arrived since.
            raise RequestError("not_ready", _BODY_DROPPED)
        if fields.is_plain:
            return Put(namespace, key, value)
        expires_at, expires_in = fields.expiry()
        metadata = fields.metadata()
        condition, version = _condition(fields)
        return Put(namespace, key, value, metadata, expires_at, condition, version, expires_in)

    def delete(self, target: Target, fields: HeaderFields) -> Operation:
        """Return the operation of DELETE of a key."""
        namespace, key = self._place(target, fields)
        fields.reject_conditions((b"if-none-match",), "has no effect on DELETE")
        condition, version = _condition(fields)
        return Delete(namespace, key, condition, version)

    def atomic(
        self, target: Target, fields: HeaderFields, body: bytes | None, body_bytes: int
    ) -> tuple[Put | Delete, ...]:
        """Return the operations of POST of a namespace. A dropped body is passed as None."""
        view = self._current_view.open()
        token = self._token_checker.token(view, fields.authorization)
        reject_query(target)
        namespace = self._token_checker.namespace(view, token, target.namespace, Permission.WRITE)
        fields.reject_conditions(
            (*_CONDITIONS, *_HEADERS_OF_PUT), "has no effect here; each operation has its own"
        )
        if body_bytes > ATOMIC_BODY_BYTES_MAX:
            raise too_large(f"the body is {body_bytes} bytes")
        if body is None:
            raise RequestError("not_ready", _BODY_DROPPED)
        return atomic_operations(namespace.namespace, body)

    def _place(self, target: Target, fields: HeaderFields) -> tuple[NamespaceId, bytes]:
        checker, authorization = self._token_checker, fields.authorization
        view = self._current_view.open()  # open it first: this may clear `permitted`
        namespace = checker.permitted.get((authorization, target.namespace, Permission.WRITE))
        if namespace is None:
            checker.token(view, authorization)  # an invalid token is reported before other errors
        reject_query(target)
        key = decode_key(target.key)
        return namespace or checker.authorize(
            view, authorization, target.namespace, Permission.WRITE
        ), key

    def create_namespace(self, target: Target, fields: HeaderFields) -> Operation:
        """Return the operation of PUT of a namespace.

        The operation contains a new id, which is used only if no namespace has this title yet.
        """
        view = self._current_view.open()
        token = self._token_checker.token(view, fields.authorization)
        reject_query(target)
        fields.reject_conditions(_CONDITIONS, "has no effect on a namespace")
        title = decode_title(target.namespace)
        if not token.allows(Permission.ADMIN, None, token.account):
            raise RequestError(
                "forbidden",
                f"creating a namespace needs the permission admin; the token {token.name!r} "
                "does not have it",
            )
        return CreateNamespace(NamespaceId(self._random_bytes(ID_BYTES)), token.account, title)

    def delete_namespace(self, target: Target, fields: HeaderFields) -> Operation:
        """Return the operation of DELETE of a namespace."""
        view = self._current_view.open()
        token = self._token_checker.token(view, fields.authorization)
        reject_query(target)
        fields.reject_conditions(_CONDITIONS, "has no effect on a namespace")
        return DeleteNamespace(
            self._token_checker.namespace(view, token, target.namespace, Permission.ADMIN).namespace
        )


def _condition(fields: HeaderFields) -> tuple[Condition, Version | None]:
    match = fields.if_match()
    absent = fields.values.get(b"if-none-match")
    if absent is not None:
        if match is not None:
            raise RequestError("bad_condition", "send If-Match or If-None-Match, not both")
        if absent != b"*":
            raise RequestError("bad_condition", "If-None-Match of a write must be *")
        return Condition.ABSENT, None
    if match is None:
        return Condition.ALWAYS, None
    return (Condition.PRESENT, None) if isinstance(match, bool) else (Condition.VERSION_IS, match)


ANY_PUT: Final = Put(SYSTEM_NAMESPACE, b"", b"")


def without_value(operation: Operation) -> Operation:
    """Return `ANY_PUT` instead of a Put, and any other operation unchanged.

    The router keeps the result until the write has ended. The Put itself would keep its value in
    memory until then [I9].
    """
    return ANY_PUT if isinstance(operation, Put) else operation


def outcome_response(operation: Operation, outcome: Outcome) -> bytes:
    """Return the response to a write that has ended."""
    if outcome.ending != Ending.ACKED:
        return _not_acked_response(outcome)
    if isinstance(operation, Put):
        assert outcome.version is not None
        return stored_response(outcome.version, visible=outcome.visible)
    lines = version_lines(outcome.version, visible=outcome.visible)
    match operation:
        case CreateNamespace(namespace=drawn, title=title):
            namespace = drawn if outcome.namespace is None else outcome.namespace
            body = json.dumps(
                {"id": namespace.hex(), "title": title}, separators=(",", ":")
            ).encode("ascii")
            return json_response(body, 201 if outcome.created else 200, lines)
        case _:
            return no_content_response(lines)


def _not_acked_response(outcome: Outcome) -> bytes:
    status = ERROR_STATUSES.get(outcome.code)
    if outcome.ending == Ending.UNKNOWN:
        return error_response("outcome_unknown", unknown_outcome_text(outcome.message))
    if status is None or status.applied != "no":
        # The leader may run a newer kvp2p, and send a code that this node does not know. The write
        # was refused, so nothing was applied.
        return error_response("unavailable", f"{outcome.code}: {outcome.message}")
    lines = version_lines(outcome.version) if outcome.code == "precondition_failed" else b""
    return error_response(outcome.code, outcome.message, lines=lines)
