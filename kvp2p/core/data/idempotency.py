"""The rows with which the leader recognizes a repeated write by its idempotency key.

A *record* has the outcome of the first write with such a key. A *share* limits how many records an
account or a site may add. `state/judge_idempotent.py` uses both. They are ordinary rows that
expire, in IDEMPOTENCY_NAMESPACE. So snapshots, repair, backups and the archive treat them like any
other. Their values are Structs in MessagePack, and an invalid row counts as missing.

    {16 bytes}             an `IdempotencyRecord`. `record_key` returns these bytes
    share/{kind}/{owner}   a `ShareUse`

The system row `idempotency` has the `IdempotencySettings`. Only members have any of these rows.

Keeps true: a record belongs to a namespace and the written keys. So a caller cannot occupy the
record of a write that it may not make.
Source: *The Idempotency-Key HTTP Header Field* (IETF draft, 2020 to 2025).
"""

from collections.abc import Sequence
from hashlib import blake2b
from typing import Annotated, Final

import msgspec
from msgspec import Meta, field, structs
from xxhash import xxh32_digest

from kvp2p.core.data.edges import decode_row_value
from kvp2p.core.data.operations import Delete, IdempotencyKey, Put
from kvp2p.core.data.row import row_body
from kvp2p.core.data.unknown_fields import Record
from kvp2p.core.formats import ArrayStruct, Count, VersionField, between, length, short_array
from kvp2p.core.ids import AccountId
from kvp2p.core.limits import (
    ATOMIC_OPERATIONS_MAX,
    CODE_CHARS_MAX,
    COUNTER_MAX,
    IDEMPOTENCY_DIRECT_RECORDS,
    IDEMPOTENCY_QUEUED_RECORDS,
    IDEMPOTENCY_QUEUED_S,
    IDEMPOTENCY_QUEUED_S_MAX,
)

IDEMPOTENCY_SETTINGS_KEY: Final = b"idempotency"
_KeepSeconds = Annotated[int, between(1, IDEMPOTENCY_QUEUED_S_MAX)]
_Records = Annotated[int, between(1, COUNTER_MAX)]
_Sum = Annotated[int, between(-COUNTER_MAX, COUNTER_MAX)]
_encode: Final = msgspec.msgpack.Encoder().encode


class IdempotencySettings(Record, frozen=True, omit_defaults=True):
    """How long the records of queued writes last, and the share of each account and site.

    keep_s          for so long a caller may repeat a queued write, and an edge may be away
    direct_max      the records of direct writes that one owner may add within their lifetime
    queued_max      the same for queued writes, within `keep_s`
    changed_ms      when `keep_s` was last changed
    earlier_keep_s  the shortest `keep_s` of the records from before that
    """

    keep_s: _KeepSeconds = field(name="keep_s", default=IDEMPOTENCY_QUEUED_S)
    direct_max: _Records = field(name="direct_max", default=IDEMPOTENCY_DIRECT_RECORDS)
    queued_max: _Records = field(name="queued_max", default=IDEMPOTENCY_QUEUED_RECORDS)
    changed_ms: Count = field(name="changed_ms", default=0)
    earlier_keep_s: _KeepSeconds = field(name="earlier_keep_s", default=IDEMPOTENCY_QUEUED_S)

    def kept_s(self, since_ms: int) -> int:
        """Return the shortest `keep_s` of the records that were written at this time or later."""
        return min(self.keep_s, self.earlier_keep_s) if since_ms < self.changed_ms else self.keep_s

    def changed(self, keep_s: int, clock_ms: int) -> IdempotencySettings:
        """Return the settings with another `keep_s`. A longer one extends no existing record."""
        if keep_s == self.keep_s:
            return self
        earlier_s = self.kept_s(clock_ms - 1_000 * self.keep_s)
        return structs.replace(self, keep_s=keep_s, changed_ms=clock_ms, earlier_keep_s=earlier_s)


class IdempotencyRecord(ArrayStruct, frozen=True):
    """How the first write with an idempotency key has ended.

    fingerprint  the hash of its values and options
    is_queued    the record has the long lifetime
    sums         those of its outcome
    version      that of the write, unless the row of the record has the same
    code         why it was refused, or "" if it was applied
    site         the `site_mark` of the edge that has queued it
    """

    fingerprint: bytes
    is_queued: bool = False
    sums: Annotated[tuple[_Sum, ...], length(0, ATOMIC_OPERATIONS_MAX)] = ()
    version: VersionField | None = None
    code: Annotated[str, length(0, CODE_CHARS_MAX)] = ""
    site: bytes = b""


class ShareUse(ArrayStruct, frozen=True):
    """How much of a share was in use at a time. It is a leaky bucket (Turner, 1986)."""

    records: Annotated[float, Meta(ge=0)]
    at_ms: Count


def settings_in(row: bytes | None) -> IdempotencySettings:
    """Decode the system row of the settings."""
    return decode_row_value(row, IdempotencySettings) or IdempotencySettings()


def record_key(write: Sequence[Put | Delete], text: bytes) -> bytes:
    """Return the key of the record for a write with an idempotency key."""
    scope = (write[0].namespace, text, sorted([operation.key for operation in write]))
    return blake2b(_encode(scope), digest_size=16).digest()


def fingerprint_of(write: Sequence[Put | Delete]) -> bytes:
    """Return a hash of what a write does. It is the same whether it names a title or an id."""
    effects = [
        (operation.key, operation.condition, operation.if_version, *_stored_by(operation))
        for operation in write
    ]
    return blake2b(_encode(effects), digest_size=8).digest()


def _stored_by(operation: Put | Delete) -> tuple[object, ...]:
    if isinstance(operation, Delete):
        return ()
    put = operation
    return put.value, put.metadata, put.expires_at, put.expires_in, put.is_increment


def site_mark(key: IdempotencyKey) -> bytes:
    """Return a short hash of the site of a queued write, or b"". Only admins name sites."""
    return xxh32_digest(key.site.encode()) if key.site and key.is_queued else b""


def share_key(key: IdempotencyKey, account: AccountId) -> bytes:
    """Return the key of the share that pays for a record: that of the site, if there is one."""
    owner = f"site/{key.site}" if key.site else f"account/{account.hex()}"
    return f"share/{'queued' if key.is_queued else 'direct'}/{owner}".encode()


def encode_record(record: IdempotencyRecord | ShareUse) -> bytes:
    """Return the value of a row."""
    return _encode(short_array(record, 1))


def decode_record[T: ArrayStruct](row: bytes | None, kind: type[T]) -> T | None:
    """Return the value of a row, or None if the row is missing or invalid."""
    try:
        return None if row is None else msgspec.msgpack.decode(row_body(row), type=kind)
    except ValueError:
        return None
