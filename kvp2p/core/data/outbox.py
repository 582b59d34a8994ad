"""What an edge stores in its outbox, and the ids of queued writes.

The *outbox* has the writes that an edge has accepted, and sends to the cluster later. The id of a
write is its *session*, which one process of the edge has begun, and a sequence number. The order of
the ids is the order in which one data directory has queued its writes.

    session id   milliseconds 6 ‖ random 10. The time only orders the sessions of an edge
    write id     session id 16 ‖ number 8. The numbers of a session begin at 1

A stored value is 0x00, followed by a Struct in MessagePack.
"""

from collections.abc import Sequence
from enum import StrEnum
from typing import Annotated, Final, NewType

import msgspec
from msgspec import structs

from kvp2p.core.data.operations import (
    Delete,
    IdempotencyKey,
    OutboxHeadV3,
    OutboxHeadV4,
    Put,
    operation_bytes,
    write_bytes,
)
from kvp2p.core.formats import (
    AccountField,
    ArrayStruct,
    Count,
    VersionField,
    exact_length,
    length,
    short_array,
)
from kvp2p.core.ids import ID_BYTES, version_ms
from kvp2p.core.limits import ATOMIC_OPERATIONS_MAX

FIRST_COMMIT_CLUSTER_VERSION: Final = 4
SESSION_RANDOM_BYTES: Final = 10
WRITE_ID_BYTES: Final = ID_BYTES + 8
UNKNOWN_CODE: Final = "outcome_unknown"
_TIME_BYTES: Final = ID_BYTES - SESSION_RANDOM_BYTES

WriteId = NewType("WriteId", bytes)
WriteIdField = Annotated[WriteId, exact_length(WRITE_ID_BYTES)]
NO_WRITE_ID: Final = WriteId(bytes(WRITE_ID_BYTES))
TokenIdField = Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{0,16}\Z")]


class OutboxTable(StrEnum):
    """The tables of an outbox. Each key is a write id."""

    WAITING = "outbox"  # an `OutboxEntry`
    FAILED = "outbox_failed"  # an `OutboxEntry` with a `code`
    APPLIED = "outbox_applied"  # the `AppliedRun` that ends with this write
    KEPT = "outbox_kept"  # an `OutboxEntry` that is `applied`


class OutboxEntry(ArrayStruct, frozen=True, omit_defaults=True):
    """One queued write.

    operations  an atomic write to one namespace. It is empty if damage has destroyed them
    account     that of the namespace. The edge may no longer have its row when a caller asks
    token_id    the public id of the caller's token
    queued_ms   by the cluster's clock, as far as the edge knew it
    code        why the write was rejected, or UNKNOWN_CODE. It is "" while the write waits
    applied     the version of its receipt. Those of later writes are not lower
    lost_ms     when the first epoch that has lost it had applied it, or 0. Only a write with a
                lifetime has it, from cluster version 4 on
    """

    operations: Annotated[tuple[Put | Delete, ...], length(0, ATOMIC_OPERATIONS_MAX)]
    account: AccountField
    token_id: TokenIdField
    queued_ms: Count = 0
    code: str = ""
    message: str = ""
    idempotency_key: IdempotencyKey | None = None
    applied: VersionField | None = None
    lost_ms: Count = 0

    @property
    def first_commit_ms(self) -> int:
        """The time from which its lifetimes count if it is sent again, or 0."""
        if self.lost_ms or self.applied is None:
            return self.lost_ms
        puts = [operation for operation in self.operations if isinstance(operation, Put)]
        has_lifetime = any(put.expires_in or put.expires_at for put in puts)
        return version_ms(self.applied) if has_lifetime else 0

    @property
    def size(self) -> int:
        """The bytes that count for the limit of the outbox."""
        key = self.idempotency_key
        return write_bytes(self.operations) + (0 if key is None else operation_bytes(key))


class AppliedRun(ArrayStruct, frozen=True):
    """Successive writes of a session from the number `first` on, all committed by `version`."""

    first: Count
    version: VersionField


class OutboxTotals(ArrayStruct, frozen=True):
    """The size of all waiting and failed writes, and the last id that was given.

    `kept_size` is that of the kept writes. None of them has a version after `kept_upto`.
    """

    size: Count = 0
    last: WriteIdField = NO_WRITE_ID
    kept_size: Count = 0
    kept_upto: VersionField | None = None


class OutboxReport(ArrayStruct, frozen=True, forbid_unknown_fields=False):
    """How many writes wait, how many are rejected or unknown, and how long the first has waited."""

    waiting: Count = 0
    failed: Count = 0
    age_ms: Count = 0


def with_first_commits(head: OutboxHeadV3, times_ms: Sequence[int], version: int) -> OutboxHeadV3:
    """Return a head with the times of the first commits, if the cluster version has them [I13]."""
    if version < FIRST_COMMIT_CLUSTER_VERSION or not any(times_ms):
        return head
    return OutboxHeadV4(**structs.asdict(head), first_commits_ms=tuple(times_ms))


def key_from_id(write: WriteId) -> IdempotencyKey:
    """Return the idempotency key for a write without one, when it is retried or imported.

    A retry gets a new id. So only this key ties it to the write, and to other retries of that.
    """
    return IdempotencyKey(b"write-" + write.hex().encode())


def session_after(earlier: bytes, clock_ms: int, random: bytes) -> bytes:
    """Return a new session id. It is greater than `earlier`, even if the clock is behind."""
    time_ms = max(clock_ms, int.from_bytes(earlier[:_TIME_BYTES], "big") + 1)
    return min(time_ms, (1 << 8 * _TIME_BYTES) - 1).to_bytes(_TIME_BYTES, "big") + random


def write_id(session: bytes, number: int) -> WriteId:
    """Return the id of a write."""
    return WriteId(session + number.to_bytes(8, "big"))


def split_write_id(queued: WriteId) -> tuple[bytes, int]:
    """Return the session and the number of a write."""
    return queued[:ID_BYTES], int.from_bytes(queued[ID_BYTES:], "big")


_ENTRY_FIELDS_MIN: Final = 6  # the later ones are stored only if they are set
_encode: Final = msgspec.msgpack.Encoder().encode
_decode_entry: Final = msgspec.msgpack.Decoder(OutboxEntry).decode


def encode_stored(record: OutboxEntry | AppliedRun) -> bytes:
    """Return the stored value of an entry or a run."""
    return b"\0" + _encode(short_array(record, _ENTRY_FIELDS_MIN))


def decode_entry(stored: bytes) -> OutboxEntry:
    """Decode a waiting, a failed or a kept write."""
    return _decode_entry(stored[1:])


def decode_run(stored: bytes) -> AppliedRun:
    """Decode a run of applied writes."""
    return msgspec.msgpack.decode(stored[1:], type=AppliedRun)
