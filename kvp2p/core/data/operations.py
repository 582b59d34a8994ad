"""Writes: the operations that they consist of, their conditions, and their outcomes.

Gateway, node, wire and leader share these types. The gateway checks sizes and permissions. A
forwarded write may come from a faulty peer, so the leader checks its operations again.

A write ends as acknowledged, refused or unknown. The third outcome exists because an answer can get
lost, and the write may then be applied or not [I10]. The codes of outcomes are part of the HTTP
interface.

Operations and outcomes are created for every write in every process that the write passes through.
So a `match` checks only the class of an operation. A pattern with fields would take five times as
long.
"""

import re
from collections.abc import Iterable
from enum import IntEnum
from itertools import accumulate, pairwise
from typing import Annotated, Final, cast

from msgspec import structs

from kvp2p.core import limits
from kvp2p.core.data.log_entry import RowKey, is_purge_key
from kvp2p.core.data.row import ROW_HEAD_BYTES, ChunkId, decode_chunk_list, decode_object
from kvp2p.core.errors import LocalProtocolError, RemoteProtocolError
from kvp2p.core.formats import (
    AccountField,
    ArrayStruct,
    Count,
    EpochField,
    KeyField,
    NamespaceField,
    Packing,
    VersionField,
    between,
    exact_length,
    length,
)
from kvp2p.core.ids import (
    ID_BYTES,
    IDEMPOTENCY_NAMESPACE,
    SYSTEM_NAMESPACE,
    TOKEN_HASH_BYTES,
    NamespaceId,
    Version,
)
from kvp2p.core.limits import COUNTER_MAX


class Condition(IntEnum):
    """A condition that the leader checks before it applies an operation.

    HTTP clients set it with `If-Match` or `If-None-Match: *`.
    """

    ALWAYS = 0
    VERSION_IS = 1
    ABSENT = 2
    PRESENT = 3


class Acknowledge(IntEnum):
    """When a write is acknowledged. It is always committed by then.

    DEFAULT   as the settings of the cluster say
    MAJORITY  when a majority of the voters has it on disk
    ALL       when all voters have it on disk
    """

    DEFAULT = 0
    MAJORITY = 1
    ALL = 2


# The names of the choices, as operators and clients write them.
ACKNOWLEDGE_NAMES: Final = {"majority": Acknowledge.MAJORITY, "all": Acknowledge.ALL}

ValueField = Annotated[bytes, length(0, limits.ROW_VALUE_BYTES_MAX)]
_Title = Annotated[str, length(1, limits.NAMESPACE_TITLE_CHARS_MAX)]
_TitleOrEmpty = Annotated[str, length(0, limits.NAMESPACE_TITLE_CHARS_MAX)]
SessionField = Annotated[bytes, exact_length(ID_BYTES)]
WriteNumberField = Annotated[int, between(1, COUNTER_MAX - limits.OUTBOX_BATCH_WRITES_MAX)]
FirstCommitsField = Annotated[tuple[Count, ...], length(0, limits.OUTBOX_BATCH_WRITES_MAX)]
_WriteLength = Annotated[int, between(1, limits.ATOMIC_OPERATIONS_MAX)]
_SiteOrEmpty = Annotated[str, length(0, limits.EDGE_NAME_CHARS_MAX)]
_Sum = Annotated[int, between(-COUNTER_MAX, COUNTER_MAX)]
_VERSION_IS: Final = Condition.VERSION_IS  # faster than an attribute of the Enum


class Put(ArrayStruct, frozen=True, tag=0):
    """Store a value. `metadata` is that of its row (`join_metadata`).

    The value expires `expires_in` seconds after the leader stores it, or at the unix time
    `expires_at`. With 0 for both, it never expires. If `is_chunked` is set, `value` is not the
    value itself but the list of its chunks (`encode_chunk_list`). The chunks are staged on the node
    that received the write.

    With `to_bucket`, a member sends the write to its bucket process. This uploads the value, and
    passes on a Put with `is_object`, whose `value` names the object (`encode_object`). The leader
    ignores `to_bucket`. An atomic write has neither, so that its watchers get all its values.

    Each operation of a write gets its own version, unless all have `is_atomic` set. Then they share
    one version, and every node applies them in one transaction.

    With `is_increment`, which needs `is_atomic`, the leader adds `value` (`encode_amount`) to the
    counter at the key, and stores the sum. A counter that exists keeps its expiry.

    `by_title` is the title by which the client has named the namespace, or "" for its id. The
    leader refuses the whole write unless the namespace has this title. So it is enough that one
    operation of a write has it.
    """

    namespace: NamespaceField
    key: KeyField
    value: ValueField
    metadata: Annotated[bytes, length(0, limits.ROW_METADATA_BYTES_MAX)] | None = None
    expires_at: Annotated[int, between(0, limits.EXPIRES_AT_MAX)] = 0
    condition: Condition = Condition.ALWAYS
    if_version: VersionField | None = None
    expires_in: Annotated[int, between(0, limits.EXPIRES_IN_MAX)] = 0
    is_chunked: bool = False
    is_atomic: bool = False
    to_bucket: bool = False
    is_object: bool = False
    is_increment: bool = False
    by_title: _TitleOrEmpty = ""

    @property
    def row_key(self) -> RowKey:
        """The namespace and the key."""
        return self.namespace, self.key

    def check(self) -> None:
        """Check the key, and that the options fit each other and the value."""
        _check_key_and_condition(self)
        if self.expires_at and self.expires_in:
            raise RemoteProtocolError("a Put has both expires_at and expires_in")
        if self.is_increment and not self.is_atomic:
            raise RemoteProtocolError("an increment is not atomic")
        if self.is_atomic and (self.is_chunked or self.to_bucket or self.is_object):
            raise RemoteProtocolError("an atomic Put has its value in chunks or in the bucket")
        if self.is_object:
            if self.is_chunked or self.to_bucket:
                raise RemoteProtocolError("a Put of an object has is_chunked or to_bucket")
            decode_object(self.value)
        elif self.is_chunked:
            decode_chunk_list(self.value)


class Delete(ArrayStruct, frozen=True, tag=1):
    """Store a tombstone, even if the key does not exist. The fields are those of `Put`."""

    namespace: NamespaceField
    key: KeyField
    condition: Condition = Condition.ALWAYS
    if_version: VersionField | None = None
    is_atomic: bool = False
    by_title: _TitleOrEmpty = ""

    @property
    def row_key(self) -> RowKey:
        """The namespace and the key."""
        return self.namespace, self.key

    def check(self) -> None:
        """Check the key and the condition."""
        _check_key_and_condition(self)


class CreateNamespace(ArrayStruct, frozen=True, tag=2):
    """Create a namespace with the id `namespace`, unless the account already has a namespace with
    this title.

    `jurisdiction` is one of JURISDICTIONS, and `mode` one of MODES. Both are only labels: they do
    not decide where or how data is kept.
    """

    namespace: NamespaceField
    account: AccountField
    title: _Title
    jurisdiction: str = ""
    mode: str = ""

    def check(self) -> None:
        """Check the labels."""
        if self.jurisdiction not in JURISDICTIONS or self.mode not in MODES:
            raise RemoteProtocolError("a namespace has an unknown jurisdiction or mode")


class RenameNamespace(ArrayStruct, frozen=True, tag=5):
    """Change the title of a namespace.

    A rename must be the only operation of its write. The leader checks all operations before it
    applies the first, so it would not notice that another operation takes the new title.
    """

    namespace: NamespaceField
    title: _Title


class DeleteNamespace(ArrayStruct, frozen=True, tag=3):
    """Delete a namespace with all its keys, by writing one tombstone.

    With `is_undoable`, hide it instead, for as long as the settings of the cluster say. That must
    be the only operation of its write. Without it, the namespace may be a hidden one.
    With `if_empty`, the write is refused if the namespace has keys. `by_title` is that of `Put`.
    """

    namespace: NamespaceField
    is_undoable: bool = False
    if_empty: bool = False
    by_title: _TitleOrEmpty = ""


class UndeleteNamespace(ArrayStruct, frozen=True, tag=10):
    """Show a hidden namespace again, under a title. It must be the only operation of its write."""

    namespace: NamespaceField
    title: _Title


class OutboxHead(ArrayStruct, frozen=True, tag=11):
    """Makes the operations after it a batch from the outbox of an edge.

    The batch has the writes of a session from the number `first` on. `lengths` has the number of
    operations in each. Each write is atomic, and is accepted or refused by itself.

    This release sends only the subclasses. A member of 0.3 can also send this class.
    """

    edge: Annotated[str, length(1, limits.EDGE_NAME_CHARS_MAX)]
    public_key: Annotated[bytes, exact_length(32)]
    session: SessionField
    first: WriteNumberField
    lengths: Annotated[tuple[_WriteLength, ...], length(1, limits.OUTBOX_BATCH_WRITES_MAX)]

    @property
    def namespace(self) -> NamespaceId:
        """That of the row with the progress of the session."""
        return SYSTEM_NAMESPACE


class IdempotencyKey(ArrayStruct, frozen=True, tag=12):
    """The caller's name for an atomic write.

    It is the last operation of a direct write. Those of a batch are in its head.

    text           it is empty only in a head, for a write without an idempotency key
    is_queued      a copy of the write may wait at an edge. So its record lasts long
    since_ms       by the cluster's clock, an edge has queued the write at this time or later. 0:
                   the write has not waited
    is_retry       a caller has retried the write, so an earlier refusal no longer counts
    site           the site of the edge that has taken the write
    may_be_queued  the write is direct, but its caller could queue a copy at an edge

    A member sets the last two, and does not trust those of an edge.
    """

    text: Annotated[bytes, length(0, limits.IDEMPOTENCY_KEY_BYTES_MAX)]
    is_queued: bool = False
    since_ms: Count = 0
    is_retry: bool = False
    site: _SiteOrEmpty = ""
    may_be_queued: bool = False

    @property
    def namespace(self) -> NamespaceId:
        """The namespace of its record."""
        return IDEMPOTENCY_NAMESPACE


NO_IDEMPOTENCY_KEY: Final = IdempotencyKey(b"")


class ImportedEdge(ArrayStruct, frozen=True):
    """What an import knows of an edge. Both fields count only if the cluster has no row of it.

    `site` is the operator's choice, or "". `contact_ms` is the edge's last contact with a member.
    """

    site: _SiteOrEmpty = ""
    contact_ms: Count = 0


class OutboxHeadV3(OutboxHead, frozen=True, tag=13):
    """The usual head of a batch.

    epoch     only this epoch may judge the batch. For another, the edge may first have to send
              earlier writes again
    keys      one for each write, or none at all
    imported  it is set if an operator sends the batch from an export
    """

    epoch: EpochField
    keys: Annotated[tuple[IdempotencyKey, ...], length(0, limits.OUTBOX_BATCH_WRITES_MAX)] = ()
    imported: ImportedEdge | None = None

    def check(self) -> None:
        """Check the number of the idempotency keys."""
        if len(self.keys) not in (0, len(self.lengths)):
            raise RemoteProtocolError("a batch needs an idempotency key for each queued write")


class OutboxHeadV4(OutboxHeadV3, frozen=True, tag=14):
    """The head of a batch with writes that an earlier epoch has lost. Cluster version 4 adds it.

    `first_commits_ms` has for each write the time from which its lifetimes count, or 0.
    """

    first_commits_ms: FirstCommitsField = ()

    def check(self) -> None:
        """Check the numbers of the idempotency keys and of the times."""
        OutboxHeadV3.check(self)
        if len(self.first_commits_ms) != len(self.lengths):
            raise RemoteProtocolError("a batch needs a time for each queued write")


RowOperation = (
    Put | Delete | CreateNamespace | RenameNamespace | DeleteNamespace | UndeleteNamespace
)
Operation = RowOperation | OutboxHead | OutboxHeadV3 | OutboxHeadV4 | IdempotencyKey
# `check_write` has the limits of a whole write.
OperationsField = Annotated[tuple[Operation, ...], Packing.OPERATIONS]
_OF_KEY: Final = (Put, Delete)
MAY_BE_BY_TITLE: Final = (Put, Delete, DeleteNamespace)

# The hashes of the tokens that must not be revoked when a write is applied. The first is that of
# its caller, which the caller's node has checked against a store that may be behind. A write that
# revokes an admin token names another one as the second, so that the last one cannot be revoked.
Tokens = tuple[bytes, ...]
TOKENS_PER_WRITE_MAX: Final = 2
TokenHashField = Annotated[bytes, exact_length(TOKEN_HASH_BYTES)]

_COUNTER: Final = re.compile(rb"\s{0,16}-?\d{1,16}\s{0,2}")

JURISDICTIONS = ("", "eu", "fedramp", "us")  # Cloudflare's names; "" means none
MODES = ("", "instant")  # the same


# What a row takes in a log entry besides key, value and metadata: its head, the id of its
# namespace, its position and the heads of CBOR.
OPERATION_OVERHEAD_BYTES: Final = ROW_HEAD_BYTES + 32
_NAMESPACE_ROW_BYTES: Final = 320  # the system row of a namespace, without the title
_TITLE_BYTES_PER_CHAR_MAX: Final = 12  # JSON writes a character as up to two escapes
_BY_TITLE_OVERHEAD_BYTES: Final = 8  # the heads of CBOR
_RECORD_BYTES: Final = OPERATION_OVERHEAD_BYTES + 56  # the record of an idempotency key
RECORDED_SUM_BYTES: Final = 9  # what an increment adds to it
FIRST_COMMIT_BYTES: Final = 9  # a time in a head
_FRAMING: Final = frozenset({OutboxHead, OutboxHeadV3, OutboxHeadV4, IdempotencyKey})


def operation_bytes(operation: Operation) -> int:
    """Return an upper bound of the size of an operation in a queue, a message or a log entry.

    It leaves out the tombstones of the older namespaces that an undoable delete may remove, and
    the sums in the record of an idempotency key.
    """
    if type(operation) is Put:  # this takes half the time of a `match`
        size = OPERATION_OVERHEAD_BYTES + len(operation.key) + len(operation.value)
        if operation.by_title:
            size += by_title_bytes(operation.by_title)
        return size if operation.metadata is None else size + len(operation.metadata)
    match operation:
        case Delete():
            size = OPERATION_OVERHEAD_BYTES + len(operation.key)
            return size + by_title_bytes(operation.by_title)
        case CreateNamespace() | RenameNamespace() | UndeleteNamespace():
            return _NAMESPACE_ROW_BYTES + _TITLE_BYTES_PER_CHAR_MAX * len(operation.title)
        case IdempotencyKey():
            return _RECORD_BYTES + len(operation.text) if operation.text else 0
        case OutboxHeadV3():
            times = len(operation.first_commits_ms) if type(operation) is OutboxHeadV4 else 0
            keys_bytes = write_bytes(operation.keys)
            return limits.OUTBOX_ROW_BYTES_MAX + keys_bytes + FIRST_COMMIT_BYTES * times
        case OutboxHead():
            return limits.OUTBOX_ROW_BYTES_MAX
        case _:
            return _NAMESPACE_ROW_BYTES + by_title_bytes(operation.by_title)


def by_title_bytes(title: str) -> int:
    """Return what `by_title` adds to the size of an operation."""
    return _BY_TITLE_OVERHEAD_BYTES + len(title.encode()) if title else 0


def named_by(operation: Operation, title: str) -> Operation:
    """Return an operation with this `by_title`, if it is of a kind that has the field."""
    if isinstance(operation, MAY_BE_BY_TITLE) and operation.by_title != title:
        return structs.replace(operation, by_title=title)
    return operation


def write_bytes(operations: tuple[Operation, ...]) -> int:
    """Return an upper bound of the size of a write."""
    return sum(map(operation_bytes, operations))


def check_write(operations: tuple[Operation, ...]) -> None:
    """Raise RemoteProtocolError if a received write is too large, or an operation invalid."""
    if len(operations) > limits.OPS_PER_WRITE_MAX:
        raise RemoteProtocolError(
            f"a write has {len(operations)} operations; the limit is {limits.OPS_PER_WRITE_MAX}"
        )
    total = 0
    for operation in operations:
        operation.check()
        total += operation_bytes(operation)
    if total > limits.WRITE_BYTES_MAX:
        raise RemoteProtocolError(
            f"a write has {total} bytes; the limit is {limits.WRITE_BYTES_MAX}"
        )
    if not _FRAMING.isdisjoint(map(type, operations)):
        for write in _framed_writes(operations):
            check_queued(write)


def _framed_writes(operations: tuple[Operation, ...]) -> Iterable[tuple[Operation, ...]]:
    """Return the writes of a batch, or the one that an idempotency key names."""
    head, last = operations[0], operations[-1]
    if isinstance(head, OutboxHead) and sum(head.lengths) == len(operations) - 1:
        return queued_writes(head, operations)
    if isinstance(last, IdempotencyKey) and last.text and len(operations) > 1:
        return [operations[:-1]]
    raise RemoteProtocolError("a head or an idempotency key does not describe its queued writes")


def idempotency_keys(head: OutboxHead) -> tuple[IdempotencyKey, ...]:
    """Return the idempotency key of each write of a batch, or NO_IDEMPOTENCY_KEY."""
    keys = head.keys if isinstance(head, OutboxHeadV3) else ()
    return keys or (NO_IDEMPOTENCY_KEY,) * len(head.lengths)


def first_commits_ms(head: OutboxHead) -> tuple[int, ...]:
    """Return the time of the first commit of each write of a batch, or 0."""
    return head.first_commits_ms if isinstance(head, OutboxHeadV4) else (0,) * len(head.lengths)


def queued_writes(head: OutboxHead, batch: tuple[Operation, ...]) -> list[tuple[Put | Delete, ...]]:
    """Return the writes of a batch whose first operation is `head`."""
    bounds = pairwise(accumulate(head.lengths, initial=1))
    return cast("list[tuple[Put | Delete, ...]]", [batch[start:end] for start, end in bounds])


def check_queued(write: tuple[Operation, ...]) -> None:
    """Raise RemoteProtocolError unless a write is atomic, and for one namespace."""
    for operation in write:
        if not is_atomic(operation) or operation.namespace != write[0].namespace:
            raise RemoteProtocolError(
                "a queued write, or one with an idempotency key, must be atomic and for one "
                "namespace"
            )


def check_conditions(operations: tuple[Operation, ...]) -> None:
    """Raise LocalProtocolError if the receiver of a write would reject one of its conditions."""
    for operation in operations:
        if (type(operation) is Put or type(operation) is Delete) and (
            (operation.condition is _VERSION_IS) is (operation.if_version is None)
        ):
            raise LocalProtocolError(_contradiction(operation))


def _check_key_and_condition(operation: Put | Delete) -> None:
    if (operation.condition is _VERSION_IS) is (operation.if_version is None):
        raise RemoteProtocolError(_contradiction(operation))
    if operation.namespace == SYSTEM_NAMESPACE and is_purge_key(SYSTEM_NAMESPACE, operation.key):
        raise RemoteProtocolError("a key of the system namespace is reserved for Purges")


def _contradiction(operation: Put | Delete) -> str:
    return f"condition {operation.condition.name} contradicts if_version {operation.if_version!r}"


def is_atomic(operation: Operation) -> bool:
    """Return whether an operation belongs to an atomic write."""
    return isinstance(operation, _OF_KEY) and operation.is_atomic


def reads_its_key(operation: Put | Delete) -> bool:
    """Return whether the outcome of an operation depends on the present value of its key."""
    is_increment = isinstance(operation, Put) and operation.is_increment
    return is_increment or operation.condition != Condition.ALWAYS


def encode_amount(amount: int) -> bytes:
    """Return the value of an increment. It is as long as any sum, so all limits of size hold."""
    return b"%17d" % amount


def decode_counter(value: bytes) -> int | None:
    """Return the whole number that a value has in decimal digits, or None if it is no counter."""
    return int(value) if _COUNTER.fullmatch(value) and abs(int(value)) <= COUNTER_MAX else None


def is_large(operations: tuple[Operation, ...]) -> bool:
    """Return whether a write stores a value in chunks."""
    return any(isinstance(operation, Put) and operation.is_chunked for operation in operations)


def goes_to_bucket(operations: Iterable[Operation]) -> bool:
    """Return whether a write has a value that must be uploaded to the bucket first."""
    return any([operation.to_bucket for operation in operations if type(operation) is Put])  # noqa: C419  faster


def chunks_of(operations: tuple[Operation, ...]) -> tuple[ChunkId, ...]:
    """Return the chunks that a write lists, each once, in the order of their first use."""
    chunks: dict[ChunkId, None] = {}
    for operation in operations:
        if isinstance(operation, Put) and operation.is_chunked:
            chunks.update(dict.fromkeys(decode_chunk_list(operation.value).ids))
    return tuple(chunks)


def chunked_value_bytes(operations: tuple[Operation, ...]) -> int:
    """Return the total size of the values that a write stores in chunks."""
    return sum(
        decode_chunk_list(operation.value).value_bytes
        for operation in operations
        if isinstance(operation, Put) and operation.is_chunked
    )


class Ending(IntEnum):
    """How a write ended. An UNKNOWN write may be applied or not [I10]."""

    ACKED = 0
    REFUSED = 1
    UNKNOWN = 2


REPETITION: Final = "repetition"  # the message of an acknowledgement that a record has given


class Outcome(ArrayStruct, frozen=True):
    """How one write ended.

    code        "" if acknowledged, else the reason, such as `precondition_failed`,
                `namespace_not_found`, `no_leader`, `overloaded`, `deadline_passed`, `disk_full`,
                `outcome_unknown`, `bad_request`, `bad_expiry`, `namespace_limit`, `title_taken`,
                `too_many_writes` (to one key), `quota_exceeded`, `not_a_counter`, `title_changed`
    version     the greatest version of the write's operations; for `precondition_failed` the
                current version of the key, None if the key does not exist
    namespace   for CreateNamespace: the id of the new or existing namespace
    created     for CreateNamespace: whether the namespace is new
    visible     False if readers of the client's node do not see the write yet
                (`KV-Visible: pending`)
    sums        the new values of the counters, in the order of the write's increments. After an
                `OutboxHead`: the progress of its session before and after the batch
    """

    ending: Ending
    code: Annotated[str, length(0, limits.CODE_CHARS_MAX)] = ""
    message: Annotated[str, length(0, limits.EXPLANATION_CHARS_MAX)] = ""
    version: VersionField | None = None
    namespace: NamespaceField | None = None
    created: bool = False
    visible: bool = True
    sums: Annotated[tuple[_Sum, ...], length(0, limits.ATOMIC_OPERATIONS_MAX), Packing.SIGNED] = ()

    @property
    def is_repetition(self) -> bool:
        """Whether an earlier write with the same idempotency key was applied, and not this one."""
        return self.message == REPETITION

    def shortened(self) -> Outcome:
        """Return the outcome with its message truncated to the limit of the wire."""
        if len(self.message) <= limits.EXPLANATION_CHARS_MAX:
            return self
        return structs.replace(self, message=self.message[: limits.EXPLANATION_CHARS_MAX])


def refused(code: str, message: str, version: Version | None = None) -> Outcome:
    """Return the outcome of a write that was not applied."""
    return Outcome(Ending.REFUSED, code, message, version)


def not_applied(code: str, reason: str) -> Outcome:
    """Return a refusal whose message ends by telling the client that nothing was applied."""
    return refused(code, f"{reason}; nothing was applied")


def without_version(message: str) -> str:
    """Return the message of a refusal, for a caller who may not read the key.

    A version has the time of its write.
    """
    return re.sub(
        r" has version [0-9a-f]*$", " exists; its version needs the right to read", message
    )


def title_changed(title: str) -> Outcome:
    """Return the refusal of a write whose title no longer names the namespace that it did."""
    return refused(
        "title_changed",
        f"the namespace that had the title {title[:80]!r} was just renamed or deleted; "
        "nothing was applied; retry",
    )


def unknown(message: str) -> Outcome:
    """Return the outcome of a write that was sent, but not confirmed."""
    return Outcome(Ending.UNKNOWN, "outcome_unknown", message)
