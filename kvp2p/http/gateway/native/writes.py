"""Turns the writes of the native API into operations.

Decides: which writes are rejected before anything is sent. The functions raise RequestError and
StoreError.
"""

import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from msgspec import structs

from kvp2p.core.data.operations import Condition, CreateNamespace, Delete, DeleteNamespace, Put
from kvp2p.core.data.row import join_metadata
from kvp2p.core.data.system_rows import Permission, Token
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import ID_BYTES, NamespaceId, Version
from kvp2p.core.limits import (
    ATOMIC_BODY_BYTES_MAX,
    ATOMIC_BYTES_MAX,
    ATOMIC_OPERATIONS_MAX,
    BATCH_BODY_BYTES_MAX,
    BATCH_OPERATIONS_MAX,
    INLINE_VALUE_BYTES_MAX,
    KEY_BYTES_MAX,
)
from kvp2p.http.gateway.current_view import READ, WRITE, CurrentView
from kvp2p.http.gateway.native.get import row_key
from kvp2p.http.gateway.request.exchange import Exchange
from kvp2p.http.gateway.request.headers import HeaderFields
from kvp2p.http.gateway.request.query import flag_of, parse_query, reject_query
from kvp2p.http.json_operations import atomic_operations, parse_operation, stored_bytes, too_large
from kvp2p.runtime.tokens.token_check import KEYS_LATER, member_required
from kvp2p.runtime.url_paths import decode_title, title_in
from kvp2p.schema.validation.json_text import strict_json

_CONDITIONS: Final = (b"if-match", b"if-none-match")
_HEADERS_OF_PUT: Final = (b"kv-metadata", b"kv-expires-in", b"kv-expires-at")


@dataclass(frozen=True, slots=True)
class WriteHandler:
    """Creates the operations for the node."""

    view: CurrentView

    def put(self, exchange: Exchange) -> Put:
        """Return the operation of PUT of a key."""
        namespace, key = row_key(self.view, exchange, WRITE)
        value = exchange.value()
        fields = exchange.fields
        if fields.values.get(b"content-type", b"")[:10].lower() == b"multipart/":
            raise RequestError(
                "unsupported_body",
                "the body is multipart, and would be stored with its boundaries; send only the "
                "value, as `curl --data-binary @FILE` does, or use another Content-Type",
            )
        header_lines = fields.value_headers()
        if not (fields.has_options or fields.has_conditions):
            return Put(namespace, key, value, join_metadata(None, header_lines))
        expires_at, expires_in = fields.expiry()
        metadata = join_metadata(fields.metadata(), header_lines)
        condition, version = _condition(fields)
        return Put(namespace, key, value, metadata, expires_at, condition, version, expires_in)

    def delete(self, exchange: Exchange) -> Delete:
        """Return the operation of DELETE of a key."""
        namespace, key = row_key(self.view, exchange, WRITE)
        exchange.fields.reject_conditions((b"if-none-match",), "has no effect on DELETE")
        return Delete(namespace, key, *_condition(exchange.fields))

    def atomic(self, exchange: Exchange) -> tuple[Put | Delete, ...]:
        """Return the operations of POST of a namespace."""
        self.view.token(exchange.authorization)
        reject_query(exchange.query)
        namespace = self.view.authorize(
            exchange.authorization, exchange.namespace, WRITE, KEYS_LATER
        )
        _reject_options(exchange.fields)
        if exchange.body_bytes > ATOMIC_BODY_BYTES_MAX:
            raise too_large(f"the body is {exchange.body_bytes} bytes")
        operations = atomic_operations(
            namespace, _items(exchange.value(), ATOMIC_OPERATIONS_MAX, _PARTS_MAX)
        )
        keys = (operation.key for operation in operations)
        self.view.require_keys(exchange.authorization, WRITE, namespace, keys)
        exchange.counters = [
            operation.key
            for operation in operations
            if type(operation) is Put and operation.is_increment
        ]
        if exchange.counters:  # the response reveals their values
            self.view.authorize(exchange.authorization, exchange.namespace, READ, exchange.counters)
        return operations

    def _token_for_namespace(self, exchange: Exchange) -> Token:
        if self.view.replica.is_edge:
            raise member_required(self.view.open())
        token = self.view.token(exchange.authorization)
        exchange.fields.reject_conditions(
            (*_CONDITIONS, *_HEADERS_OF_PUT), "has no effect on a namespace"
        )
        return token

    def create(self, exchange: Exchange) -> CreateNamespace:
        """Return the operation of PUT of a namespace.

        The operation contains a new id, which is used only if no namespace has this title yet.
        """
        token = self._token_for_namespace(exchange)
        reject_query(exchange.query)
        title = decode_title(exchange.namespace)
        if not token.allows(Permission.ADMIN, None, token.account):
            raise RequestError(
                "forbidden",
                f"creating a namespace needs the permission admin; the token {token.name!r} "
                "does not have it",
            )
        if exchange.body_bytes:
            raise RequestError(
                "bad_request",
                "the request has a value, but names no key; send it to /v1/{namespace}/{key}. "
                "A PUT that creates a namespace has no body",
            )
        return CreateNamespace(NamespaceId(secrets.token_bytes(ID_BYTES)), token.account, title)

    def remove(self, exchange: Exchange) -> DeleteNamespace:
        """Return the operation of DELETE of a namespace.

        URL libraries drop the key `.` and an empty key, so the client may have meant only one key.
        """
        self._token_for_namespace(exchange)
        query = parse_query(exchange.query, frozenset({b"recursive"}))
        found = self.view.authorize(exchange.authorization, exchange.namespace, Permission.ADMIN)
        if exchange.query == b"recursive=":  # probably a variable that is not set
            raise RequestError("bad_query", "recursive= is empty; write recursive=true")
        return DeleteNamespace(found, is_undoable=True, if_empty=not flag_of(query, b"recursive"))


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


# Each part of metadata takes at least one byte, and an operation has up to 40 parts besides.
_PARTS_MAX: Final = ATOMIC_BYTES_MAX + 40 * ATOMIC_OPERATIONS_MAX


def _reject_options(fields: HeaderFields) -> None:
    fields.reject_conditions(
        (*_CONDITIONS, *_HEADERS_OF_PUT), "has no effect here; each operation has its own"
    )


def _items(body: bytes, items_max: int, parts_max: int | None) -> list[object]:
    try:
        items = strict_json(body, parts_max)
    except ValueError as error:
        raise RequestError("bad_request", f"the body is not valid JSON: {error}") from error
    if not isinstance(items, list) or not 1 <= len(items) <= items_max:
        raise RequestError(
            "bad_request",
            f"the body must be a list of 1 to {items_max} operations, such as "
            '[{"op": "put", "key": "a", "value": "1"}, {"op": "delete", "key": "b"}]',
            items_max,
        )
    return items


def batch_items(exchange: Exchange) -> list[object]:
    """Return the JSON of the operations of a batch. They are not checked yet."""
    flag_of(parse_query(exchange.query, frozenset({b"batch"})), b"batch")
    _reject_options(exchange.fields)
    if exchange.body_bytes > BATCH_BODY_BYTES_MAX:
        raise RequestError(
            "value_too_large",
            f"the body is {exchange.body_bytes} bytes; the limit of a batch is "
            f"{BATCH_BODY_BYTES_MAX}. Send several batches",
            BATCH_BODY_BYTES_MAX,
        )
    # A body of this size cannot have many more parts than an atomic write.
    return _items(exchange.value(), BATCH_OPERATIONS_MAX, None)


def batch_operation(namespace: NamespaceId, item: object) -> Put | Delete:
    """Return one operation of a batch."""
    if not isinstance(item, dict) or item.get("op") not in ("put", "delete"):
        raise RequestError("bad_request", 'it must be an object with "op": "put" or "delete"')
    operation = parse_operation(namespace, item, is_atomic=False)
    if isinstance(operation, Put) and len(operation.value) > INLINE_VALUE_BYTES_MAX:
        raise RequestError(
            "value_too_large",
            f"the value is {len(operation.value)} bytes; the limit in a batch is "
            f"{INLINE_VALUE_BYTES_MAX}. Send it with PUT",
            INLINE_VALUE_BYTES_MAX,
        )
    return operation


def named_key(item: object) -> tuple[bytes, bool]:
    """Return the key of an operation that may be invalid, and whether it is a delete."""
    if not isinstance(item, dict) or not isinstance(key := item.get("key"), str):
        return b"", False
    return key[: 2 * KEY_BYTES_MAX].encode(errors="replace"), item.get("op") == "delete"


def as_atomic(
    exchange: Exchange, operations: Sequence[Put | Delete], purpose: str, advice: str
) -> tuple[Put | Delete, ...]:
    """Return a write as an atomic one, with its title. The texts are for the RequestError."""
    if exchange.upload is not None or sum(map(stored_bytes, operations)) > ATOMIC_BYTES_MAX:
        raise RequestError(
            "value_too_large",
            f"the write is too large {purpose}; the limit is {ATOMIC_BYTES_MAX} bytes for its "
            f"key, value and metadata. Split the value, or {advice}",
            ATOMIC_BYTES_MAX,
        )
    # The record of an earlier attempt is in the namespace that had the title then.
    expected = exchange.fields.expected_namespace() if exchange.has_idempotency_key else None
    if expected is not None and expected != operations[0].namespace:
        raise RequestError(
            "other_namespace",
            f"this write is for the namespace {expected.hex()}, but its title names another one "
            "now. To repeat the write, use this id in place of the title",
        )
    first = structs.replace(operations[0], is_atomic=True, by_title=title_in(exchange.namespace))
    return first, *operations[1:]
