"""Encoding and decoding of operations and outcomes, for the mesh and the unix socket.

Decides: the fields of each operation, and of an outcome. An operation begins with the number of its
kind. A number behind the name of a field is the length of the field in bytes.

    Put              [0, namespace 16, key, value, metadata | null, expiry, condition]
    chunked Put      [4, …]  the same fields; the value is a list of chunks
    Put to a bucket  [11, …], or [12, …] if it is chunked
    Put of an object [13, …]  the value names the object
    Delete           [1, namespace 16, key, condition]
    atomic Put       [8, …]  the fields of a Put
    increment        [14, …]  the same; the value is the amount in 17 characters
    atomic Delete    [9, …]  the fields of a Delete
    CreateNamespace  [2, namespace 16, account 16, title]
                     [6, namespace 16, account 16, title, jurisdiction, mode]  one may be ""
    DeleteNamespace  [3, namespace 16, undoable], or [16, …] if it must be empty
    RenameNamespace  [5, namespace 16, title]
    UndeleteNamespace  [10, namespace 16, title]
    several Puts     [7, namespace 16, key, value, key, value, …]  in one namespace, without
                     metadata, expiry and condition
    by title         [15, title, …]  all fields of a Put, a Delete or a DeleteNamespace follow
    Outcome          [ending, code, message, version 20 | null, namespace 16 | null, created,
                     visible, [sum + COUNTER_MAX, …]]

    condition        null: no condition | version 20: the key has this version |
                     false: the key does not exist | true: the key exists
    expiry           null: never | unix seconds | [seconds after the leader receives the write]

Keeps true: I9, a write is within its limits; I10, an outcome is acked, refused or unknown.
In and out: RemoteProtocolError for an invalid field.
"""

from __future__ import annotations

from itertools import groupby
from typing import assert_never

from kvp2p.core.data.operations import (
    JURISDICTIONS,
    MAY_BE_BY_TITLE,
    MODES,
    TOKENS_PER_WRITE_MAX,
    Acknowledge,
    Condition,
    CreateNamespace,
    Delete,
    DeleteNamespace,
    Ending,
    Operation,
    Outcome,
    Put,
    RenameNamespace,
    Tokens,
    UndeleteNamespace,
    is_plain_put,
    operation_bytes,
    plain_put,
)
from kvp2p.core.data.row import decode_chunk_list, decode_object
from kvp2p.core.data.system_rows import TOKEN_HASH_BYTES
from kvp2p.core.errors import LocalProtocolError, RemoteProtocolError
from kvp2p.core.ids import (
    ID_BYTES,
    SYSTEM_NAMESPACE,
    VERSION_BYTES,
    AccountId,
    NamespaceId,
    Version,
)
from kvp2p.core.limits import (
    ATOMIC_OPERATIONS_MAX,
    CODE_CHARS_MAX,
    COUNTER_MAX,
    EXPIRES_AT_MAX,
    EXPIRES_IN_MAX,
    EXPLANATION_CHARS_MAX,
    KEY_BYTES_MAX,
    NAMESPACE_TITLE_CHARS_MAX,
    OPS_PER_WRITE_MAX,
    ROW_METADATA_BYTES_MAX,
    ROW_VALUE_BYTES_MAX,
    WRITE_BYTES_MAX,
)
from kvp2p.core.state.garbage_collection import is_purge_key
from kvp2p.core.wire.cbor import CborValue, blob, fixed, flag, items, number, record, text

# The flags of each kind of Put: is_chunked, is_atomic, to_bucket, is_object, is_increment.
_PUT_FLAGS = {
    0: (False, False, False, False, False),
    4: (True, False, False, False, False),
    8: (False, True, False, False, False),
    11: (False, False, True, False, False),
    12: (True, False, True, False, False),
    13: (False, False, False, True, False),
    14: (False, True, False, False, True),
}
_PUT_KINDS: dict[tuple[object, ...], int] = {flags: kind for kind, flags in _PUT_FLAGS.items()}
_PLAIN_PUTS = 7
_ATOMIC_DELETE = 9
_UNDELETE = 10
_BY_TITLE = 15
_DROP_IF_EMPTY = 16
_PUT = ("kind", "namespace", "key", "value", "metadata", "expiry", "condition")
_DELETE = ("kind", "namespace", "key", "condition")
_CREATE = ("kind", "namespace", "account", "title")
_CREATE_IN = (*_CREATE, "jurisdiction", "mode")
_RENAME = ("kind", "namespace", "title")
_DROP = ("kind", "namespace", "undoable")
_OUTCOME = ("ending", "code", "message", "version", "namespace", "created", "visible", "sums")
_ENDINGS = tuple(Ending)  # by number: indexing is faster than calling the Enum
_ACKNOWLEDGE = tuple(Acknowledge)
_ALWAYS, _VERSION_IS = Condition.ALWAYS, Condition.VERSION_IS  # faster than Enum attributes
_CONDITIONS: dict[Condition, CborValue] = {
    Condition.ALWAYS: None,
    Condition.ABSENT: False,
    Condition.PRESENT: True,
}


def encode_operations(operations: tuple[Operation, ...]) -> list[CborValue]:
    """Encode the operations of one write."""
    if len(operations) == 1:
        return [_encode_operation(operations[0])]
    encoded: list[CborValue] = []
    for namespace, group in groupby(operations, _namespace_of_plain_put):
        run = tuple(group)
        if namespace is None or len(run) == 1:
            encoded += map(_encode_operation, run)
        else:
            pairs: list[CborValue] = [part for put in run for part in put[1:3]]
            encoded.append([_PLAIN_PUTS, namespace, *pairs])
    return encoded


def _namespace_of_plain_put(operation: Operation) -> NamespaceId | None:
    return operation.namespace if is_plain_put(operation) else None


def decode_operations(value: CborValue) -> tuple[Operation, ...]:
    """Decode the operations of one write, of at most WRITE_BYTES_MAX bytes.

    A write without operations is a linearizable read.
    """
    operations: list[Operation] = []
    last_plain: NamespaceId | None = None
    for one in items(value, "operations", OPS_PER_WRITE_MAX):
        if (put := _put_with_options(one)) is not None:
            operations.append(put)
            last_plain = None
            continue
        if type(one) is list and one and one[0] == _PLAIN_PUTS:
            decoded = _decode_plain_puts(one)
        elif type(one) is list and one and one[0] == _BY_TITLE:
            decoded = [_decode_by_title(one)]
        else:
            decoded = [_decode_operation(one)]
        namespace = _namespace_of_plain_put(decoded[0])
        if namespace is not None and namespace == last_plain:
            raise RemoteProtocolError("Puts that follow each other must be in one list")
        last_plain = namespace
        operations += decoded
    if len(operations) > OPS_PER_WRITE_MAX:
        raise RemoteProtocolError(
            f"a write has {len(operations)} operations; the limit is {OPS_PER_WRITE_MAX}"
        )
    total = sum(map(operation_bytes, operations))
    if total > WRITE_BYTES_MAX:
        raise RemoteProtocolError(f"a write has {total} bytes; the limit is {WRITE_BYTES_MAX}")
    return tuple(operations)


def decode_tokens(value: CborValue) -> Tokens:
    """Decode the hashes of the tokens that a write needs."""
    hashes = items(value, "tokens", TOKENS_PER_WRITE_MAX)
    return tuple([fixed(one, TOKEN_HASH_BYTES, "the hash of a token") for one in hashes])


def _put_with_options(value: CborValue) -> Put | None:
    """Decode a valid Put that has metadata or an expiry, and nothing else. Otherwise return None.

    Gateways merge many of them into one write. This takes half the time of the general way.
    """
    if type(value) is not list or len(value) != len(_PUT):
        return None
    kind, namespace, key, body, metadata, expiry, condition = value
    if (
        type(kind) is int
        and kind == 0
        and condition is None
        and type(namespace) is bytes
        and type(key) is bytes
        and type(body) is bytes
        and len(namespace) == ID_BYTES
        and namespace != SYSTEM_NAMESPACE
        and 1 <= len(key) <= KEY_BYTES_MAX
        and len(body) <= ROW_VALUE_BYTES_MAX
        and (
            expiry is not None
            if metadata is None
            else type(metadata) is bytes and len(metadata) <= ROW_METADATA_BYTES_MAX
        )
    ):
        expires_at, expires_in = _decode_expiry(expiry)
        fields = (namespace, key, body, metadata, expires_at, _ALWAYS, None, expires_in)
        return tuple.__new__(Put, (*fields, False, False, False, False, False, ""))
    return None


def _decode_plain_puts(value: list[CborValue]) -> list[Operation]:
    if len(value) < 6 or len(value) % 2:
        raise RemoteProtocolError("a list of Puts must have two or more keys, each with a value")
    namespace = _namespace(value[1])
    is_system = namespace == SYSTEM_NAMESPACE
    puts: list[Operation] = []
    for key, content in zip(value[2::2], value[3::2], strict=True):
        if (
            type(key) is bytes
            and type(content) is bytes
            and 1 <= len(key) <= KEY_BYTES_MAX
            and len(content) <= ROW_VALUE_BYTES_MAX
            and not is_system
        ):
            puts.append(plain_put(namespace, key, content))
        else:  # this is slower, and raises an error if something is wrong
            body = blob(content, "value", ROW_VALUE_BYTES_MAX)
            puts.append(Put(*_row_key(value[1], key), body))
    return puts


def _decode_by_title(value: list[CborValue]) -> Operation:
    operation = _decode_operation(value[2:])
    if not isinstance(operation, MAY_BE_BY_TITLE):
        raise RemoteProtocolError("only a put or a delete can name its namespace by title")
    return operation._replace(by_title=_title(value[1]))


def _encode_operation(operation: Operation) -> list[CborValue]:
    if isinstance(operation, MAY_BE_BY_TITLE) and operation.by_title:
        return [_BY_TITLE, operation.by_title, *_encode_fields(operation)]
    return _encode_fields(operation)


def _encode_fields(operation: Operation) -> list[CborValue]:
    match operation:
        case Put():
            namespace, key, value, metadata, expires_at = operation[:5]
            condition, if_version, expires_in = operation[5:8]
            expiry: CborValue = [expires_in] if expires_in else expires_at or None
            kind = _PUT_KINDS[operation[8:13]]
            encoded_condition = _encode_condition(condition, if_version)
            return [kind, namespace, key, value, metadata, expiry, encoded_condition]
        case Delete(namespace, key, condition, if_version, is_atomic):
            kind = _ATOMIC_DELETE if is_atomic else 1
            return [kind, namespace, key, _encode_condition(condition, if_version)]
        case CreateNamespace(namespace, account, title, jurisdiction, mode):
            if jurisdiction or mode:
                return [6, namespace, account, title, jurisdiction, mode]
            return [2, namespace, account, title]
        case RenameNamespace(namespace, title):
            return [5, namespace, title]
        case DeleteNamespace(namespace, is_undoable, if_empty):
            return [_DROP_IF_EMPTY if if_empty else 3, namespace, is_undoable]
        case UndeleteNamespace(namespace, title):
            return [_UNDELETE, namespace, title]
        case _:
            assert_never(operation)


def _decode_operation(value: CborValue) -> Operation:
    kind = number(items(value, "an operation", 7, 2)[0], "the kind of an operation")
    if kind in _PUT_FLAGS:
        _, namespace, key, body, metadata, expiry, condition = record(value, "a Put", _PUT)
        held, if_version = _decode_condition(condition)
        expires_at, expires_in = _decode_expiry(expiry)
        is_chunked, is_atomic, to_bucket, is_object, is_increment = _PUT_FLAGS[kind]
        if is_chunked or is_object:
            decode = decode_chunk_list if is_chunked else decode_object
            decode(blob(body, "value", ROW_VALUE_BYTES_MAX))
        return Put(
            *_row_key(namespace, key),
            value=blob(body, "value", ROW_VALUE_BYTES_MAX),
            metadata=None
            if metadata is None
            else blob(metadata, "metadata", ROW_METADATA_BYTES_MAX),
            expires_at=expires_at,
            condition=held,
            if_version=if_version,
            expires_in=expires_in,
            is_chunked=is_chunked,
            is_atomic=is_atomic,
            to_bucket=to_bucket,
            is_object=is_object,
            is_increment=is_increment,
        )
    if kind in (1, _ATOMIC_DELETE):
        _, namespace, key, condition = record(value, "a Delete", _DELETE)
        held, if_version = _decode_condition(condition)
        return Delete(*_row_key(namespace, key), held, if_version, kind == _ATOMIC_DELETE)
    if kind == 2:
        _, namespace, account, title = record(value, "a CreateNamespace", _CREATE)
        return _creation(namespace, account, title)
    if kind in (3, _DROP_IF_EMPTY):
        _, namespace, is_undoable = record(value, "a DeleteNamespace", _DROP)
        return DeleteNamespace(
            _namespace(namespace), flag(is_undoable, "undoable"), kind == _DROP_IF_EMPTY
        )
    if kind == _UNDELETE:
        _, namespace, title = record(value, "an UndeleteNamespace", _RENAME)
        return UndeleteNamespace(_namespace(namespace), _title(title))
    if kind == 5:
        _, namespace, title = record(value, "a RenameNamespace", _RENAME)
        return RenameNamespace(_namespace(namespace), _title(title))
    if kind == 6:
        _, *fields, jurisdiction, mode = record(value, "a CreateNamespace", _CREATE_IN)
        if jurisdiction not in JURISDICTIONS or mode not in MODES or not (jurisdiction or mode):
            raise RemoteProtocolError("a namespace has an unknown jurisdiction or mode, or neither")
        return _creation(*fields)._replace(jurisdiction=str(jurisdiction), mode=str(mode))
    raise RemoteProtocolError("an operation has an unknown kind")


def _encode_condition(condition: Condition, if_version: Version | None) -> CborValue:
    if (condition is _VERSION_IS) is (if_version is None):
        raise LocalProtocolError(
            f"condition {condition.name} contradicts if_version {if_version!r}"
        )
    return if_version if condition is _VERSION_IS else _CONDITIONS[condition]


def _decode_condition(value: CborValue) -> tuple[Condition, Version | None]:
    if value is None:
        return _ALWAYS, None
    if type(value) is bool:
        return (Condition.PRESENT if value else Condition.ABSENT), None
    return Condition.VERSION_IS, version(value, "condition")


def _decode_expiry(value: CborValue) -> tuple[int, int]:
    """Return `expires_at` and `expires_in`. At least one of them is 0."""
    if value is None:
        return 0, 0
    if isinstance(value, list):
        (seconds,) = record(value, "an expiry", ("seconds",))
        return 0, number(seconds, "expires_in", EXPIRES_IN_MAX, 1)
    return number(value, "expires_at", EXPIRES_AT_MAX, 1), 0


def encode_outcome(outcome: Outcome) -> list[CborValue]:
    """Encode an outcome. Cut off the end of a message that is too long."""
    return [
        int(outcome.ending),
        outcome.code,
        outcome.message[:EXPLANATION_CHARS_MAX],
        outcome.version,
        outcome.namespace,
        outcome.created,
        outcome.visible,
        [one + COUNTER_MAX for one in outcome.sums],
    ]


def decode_outcome(value: CborValue) -> Outcome:
    """Decode an outcome."""
    ending, code, message, written, namespace, created, visible, sums = record(
        value, "an Outcome", _OUTCOME
    )
    return Outcome(
        ending=_ENDINGS[number(ending, "ending", len(_ENDINGS) - 1)],
        code=text(code, "code", CODE_CHARS_MAX),
        message=text(message, "message", EXPLANATION_CHARS_MAX),
        version=None if written is None else version(written, "version"),
        namespace=None if namespace is None else _namespace(namespace),
        created=flag(created, "created"),
        visible=flag(visible, "visible"),
        sums=tuple(map(_decode_sum, items(sums, "sums", ATOMIC_OPERATIONS_MAX))),
    )


def _decode_sum(value: CborValue) -> int:
    return number(value, "a sum", 2 * COUNTER_MAX) - COUNTER_MAX


def decode_acknowledge(value: CborValue) -> Acknowledge:
    """Decode when a write is acknowledged."""
    return _ACKNOWLEDGE[number(value, "acknowledge", len(_ACKNOWLEDGE) - 1)]


def version(value: CborValue, what: str) -> Version:
    """Return a field that is a version."""
    return Version(fixed(value, VERSION_BYTES, what))


def _row_key(namespace: CborValue, key: CborValue) -> tuple[NamespaceId, bytes]:
    """Return namespace and key of a row that a client may write."""
    row_key = _namespace(namespace), blob(key, "key", KEY_BYTES_MAX, 1)
    if is_purge_key(*row_key):
        raise RemoteProtocolError("a key of the system namespace is reserved for Purges")
    return row_key


def _creation(namespace: CborValue, account: CborValue, title: CborValue) -> CreateNamespace:
    return CreateNamespace(
        _namespace(namespace), AccountId(fixed(account, ID_BYTES, "account")), _title(title)
    )


def _title(value: CborValue) -> str:
    return text(value, "title", NAMESPACE_TITLE_CHARS_MAX, 1)


def _namespace(value: CborValue) -> NamespaceId:
    return NamespaceId(fixed(value, ID_BYTES, "namespace"))
