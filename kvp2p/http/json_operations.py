"""Parses the operations in the JSON of an atomic write, of a batch, or of an exported outbox.

Keeps true: each operation has the limits of a single write. The functions raise RequestError.
"""

from collections.abc import Iterable
from typing import Any, Final

from kvp2p.core.data.operations import Condition, Delete, Put, encode_amount
from kvp2p.core.data.row import join_metadata
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import NamespaceId, Version, parse_version
from kvp2p.core.limits import (
    ATOMIC_BYTES_MAX,
    COUNTER_MAX,
    EXPIRES_AT_MAX,
    EXPIRES_IN_MAX,
    TTL_SECONDS_MIN,
)
from kvp2p.schema.validation.bulk_items import value_of
from kvp2p.schema.validation.json_text import encode_metadata, require_metadata_size
from kvp2p.schema.validation.key_validation import require_key
from kvp2p.schema.validation.value_headers import encode_headers

_DELETE_FIELDS: Final = ("op", "key", "if_version", "if_exists")
_VALUE_FIELDS: Final = (*_DELETE_FIELDS, "metadata", "headers", "expires_in", "expires_at")
_FIELDS: Final = {
    "put": (*_VALUE_FIELDS, "value", "base64"),
    "delete": _DELETE_FIELDS,
    "increment": (*_VALUE_FIELDS, "by"),
}


def atomic_operations(namespace: NamespaceId, items: Iterable[object]) -> tuple[Put | Delete, ...]:
    """Return the operations of an atomic write, from the items of its JSON list.

    Each operation has the limits and errors of a single write; the RequestError names the invalid
    one. The write fits into one log entry, so every node applies it in one transaction [I9].
    """
    operations: dict[bytes, Put | Delete] = {}
    for index, item in enumerate(items):
        try:
            operation = parse_operation(namespace, item, is_atomic=True)
            if operation.key in operations:
                raise RequestError("bad_request", "an earlier operation has the same key")
        except RequestError as error:
            message = f"the operation at index {index}: {error.message}"
            raise RequestError(error.code, message, error.limit) from error
        operations[operation.key] = operation
    size = sum(map(stored_bytes, operations.values()))
    if size > ATOMIC_BYTES_MAX:
        raise too_large(f"the keys, values and metadata are {size} bytes")
    return tuple(operations.values())


def too_large(what: str) -> RequestError:
    """Return the error for an atomic write over the limit. `what` says how large it is."""
    return RequestError(
        "value_too_large",
        f"{what}; an atomic write may store {ATOMIC_BYTES_MAX} bytes. Put large values first, "
        "under new keys, and then refer to them in an atomic write",
        ATOMIC_BYTES_MAX,
    )


def stored_bytes(operation: Put | Delete) -> int:
    """Return what an operation counts for the limit of an atomic write."""
    if isinstance(operation, Delete):
        return len(operation.key)
    return len(operation.key) + len(operation.value) + len(operation.metadata or b"")


def parse_operation(namespace: NamespaceId, item: object, *, is_atomic: bool) -> Put | Delete:
    """Return one operation of an atomic write or of a batch."""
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
