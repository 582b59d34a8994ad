"""Turns the writes of the native API into operations.

Decides: which writes are rejected before anything is sent. The functions raise RequestError and
StoreError.
"""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from msgspec import structs

from kvp2p.core.data.operations import (
    Condition,
    CreateNamespace,
    Delete,
    DeleteNamespace,
    Put,
    encode_amount,
)
from kvp2p.core.data.row import join_metadata
from kvp2p.core.data.system_rows import Permission, Token
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import ID_BYTES, NamespaceId, Version, parse_version
from kvp2p.core.limits import (
    ATOMIC_BODY_BYTES_MAX,
    ATOMIC_BYTES_MAX,
    ATOMIC_OPERATIONS_MAX,
    BATCH_BODY_BYTES_MAX,
    BATCH_OPERATIONS_MAX,
    COUNTER_MAX,
    EXPIRES_AT_MAX,
    EXPIRES_IN_MAX,
    INLINE_VALUE_BYTES_MAX,
    KEY_BYTES_MAX,
    TTL_SECONDS_MIN,
)
from kvp2p.http.cloudflare.bulk_items import value_of
from kvp2p.http.gateway.current_view import READ, WRITE, CurrentView
from kvp2p.http.gateway.native.get import row_key
from kvp2p.http.gateway.request.exchange import Exchange
from kvp2p.http.gateway.request.headers import HeaderFields
from kvp2p.http.gateway.request.query import (
    flag_of,
    parse_query,
    reject_query,
)
from kvp2p.http.json_text import (
    encode_metadata,
    require_metadata_size,
    strict_json,
)
from kvp2p.http.value_headers import encode_headers
from kvp2p.runtime.key_validation import require_key
from kvp2p.runtime.tokens.token_check import KEYS_LATER, member_required
from kvp2p.runtime.url_paths import decode_title, title_in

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
            raise _too_large(f"the body is {exchange.body_bytes} bytes")
        operations = _atomic_operations(namespace, exchange.value())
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


_DELETE_FIELDS: Final = ("op", "key", "if_version", "if_exists")
_VALUE_FIELDS: Final = (*_DELETE_FIELDS, "metadata", "headers", "expires_in", "expires_at")
_FIELDS: Final = {
    "put": (*_VALUE_FIELDS, "value", "base64"),
    "delete": _DELETE_FIELDS,
    "increment": (*_VALUE_FIELDS, "by"),
}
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
    operation = _operation(namespace, item, is_atomic=False)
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


def _atomic_operations(namespace: NamespaceId, body: bytes) -> tuple[Put | Delete, ...]:
    """Return the operations of an atomic write, whose body is a JSON list of them.

    Each operation has the limits and errors of a single write; the RequestError names the invalid
    one. [I9] The write fits into one log entry, so every node applies it in one transaction.
    """
    operations: dict[bytes, Put | Delete] = {}
    for index, item in enumerate(_items(body, ATOMIC_OPERATIONS_MAX, _PARTS_MAX)):
        try:
            operation = _operation(namespace, item, is_atomic=True)
            if operation.key in operations:
                raise RequestError("bad_request", "an earlier operation has the same key")
        except RequestError as error:
            message = f"the operation at index {index}: {error.message}"
            raise RequestError(error.code, message, error.limit) from error
        operations[operation.key] = operation
    size = sum(map(stored_bytes, operations.values()))
    if size > ATOMIC_BYTES_MAX:
        raise _too_large(f"the keys, values and metadata are {size} bytes")
    return tuple(operations.values())


def _too_large(what: str) -> RequestError:
    """Return the error for an atomic write over the limit. `what` says how large it is."""
    return RequestError(
        "value_too_large",
        f"{what}; an atomic write may store {ATOMIC_BYTES_MAX} bytes. Put large values first, "
        "under new keys, and then refer to them in an atomic write",
        ATOMIC_BYTES_MAX,
    )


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
    first = structs.replace(operations[0], is_atomic=True, by_title=title_in(exchange.namespace))
    return first, *operations[1:]


def stored_bytes(operation: Put | Delete) -> int:
    """Return what an operation counts for the limit of an atomic write."""
    if isinstance(operation, Delete):
        return len(operation.key)
    return len(operation.key) + len(operation.value) + len(operation.metadata or b"")


def _operation(namespace: NamespaceId, item: object, *, is_atomic: bool) -> Put | Delete:
    if not isinstance(item, dict) or item.get("op") not in tuple(_FIELDS):
        raise RequestError(
            "bad_request", 'it must be an object with "op": "put", "delete" or "increment"'
        )
    known = _FIELDS[item["op"]]
    for name in item:
        if name not in known:
            raise RequestError(
                "bad_request", f"unknown field {name[:40]!r}; the fields are {', '.join(known)}"
            )
    key = _key(item.get("key"))
    condition, version = _item_condition(item)
    if item["op"] == "delete":
        return Delete(namespace, key, condition, version, is_atomic)
    expires_in = _seconds(item, "expires_in", TTL_SECONDS_MIN, EXPIRES_IN_MAX)
    expires_at = _seconds(item, "expires_at", 1, EXPIRES_AT_MAX)
    is_increment = item["op"] == "increment"
    return Put(
        namespace,
        key,
        _amount(item.get("by")) if is_increment else value_of(item),
        join_metadata(_metadata(item.get("metadata")), encode_headers(item.get("headers"))),
        0 if expires_in else expires_at,
        condition,
        version,
        expires_in,
        is_atomic=is_atomic,
        is_increment=is_increment,
    )


def _amount(by: object) -> bytes:
    amount = 1 if by is None else by
    if type(amount) is not int or abs(amount) > COUNTER_MAX:
        message = f"by must be a whole number from -{COUNTER_MAX} to {COUNTER_MAX}"
        raise RequestError("bad_request", message, COUNTER_MAX)
    return encode_amount(amount)


def _key(text: object) -> bytes:
    if not isinstance(text, str) or not text:
        raise RequestError("bad_key", "key must be a string that is not empty")
    return require_key(text.encode("utf-8", "surrogatepass"))


def _item_condition(item: dict[str, Any]) -> tuple[Condition, Version | None]:
    text = item.get("if_version")
    exists = item.get("if_exists")
    if text is not None:
        version = parse_version(text.encode(errors="replace")) if isinstance(text, str) else None
        if version is None or exists is not None:
            raise RequestError(
                "bad_condition", "if_version must be 40 lower-case hex digits, without if_exists"
            )
        return Condition.VERSION_IS, version
    if exists is None:
        return Condition.ALWAYS, None
    if not isinstance(exists, bool):
        raise RequestError("bad_condition", "if_exists must be true or false")
    return Condition.PRESENT if exists else Condition.ABSENT, None


def _seconds(item: dict[str, Any], name: str, least: int, most: int) -> int:
    seconds = item.get(name)
    if seconds is None:
        return 0
    if type(seconds) is not int or not least <= seconds <= most:
        raise RequestError("bad_expiry", f"{name} must be a whole number from {least} to {most}")
    return seconds


def _metadata(value: object) -> bytes | None:
    if value is None:
        return None
    try:
        return require_metadata_size(encode_metadata(value))
    except ValueError as error:
        raise RequestError("bad_metadata", f"the metadata cannot be stored: {error}") from error
