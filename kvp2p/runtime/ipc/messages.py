"""Messages between the node process and the other processes of its node, over a unix socket.

Keeps true: a write is never sent again, because it could then be applied twice [I10]. When the
socket closes before the outcome arrives, the sender reports the outcome `unknown`.
In and out: the sender chooses a number for each request. The node answers each request with exactly
one `LocalOutcome` or `QueryAnswer`, which has the same number.

Deadlines are times on CLOCK_MONOTONIC, which all processes of a machine share. So the time that a
request spends in a queue counts towards its deadline.

A packet is its length in 4 bytes, big-endian, then one message in MessagePack. Operations and
outcomes have the limits and the checks of the mesh, so a node accepts only writes that it can
forward.

A command such as `scrub --repair` may be of another release than the node. So each end begins with
a `Hello`, and the decoder stops at one with another SOCKET_VERSION.
"""

from collections.abc import Sequence
from typing import Annotated, Final

import msgspec

from kvp2p.core.data.operations import (
    TOKENS_PER_WRITE_MAX,
    Acknowledge,
    Operation,
    Outcome,
    TokenHashField,
    Tokens,
    check_conditions,
    check_queued,
    check_write,
)
from kvp2p.core.data.outbox import NO_WRITE_ID, OutboxEntry, WriteIdField
from kvp2p.core.errors import LocalProtocolError, RemoteProtocolError
from kvp2p.core.formats import (
    ArrayStruct,
    ChunkField,
    NodeField,
    Unsigned,
    VersionField,
    between,
    length,
)
from kvp2p.core.ids import TOKEN_HASH_BYTES
from kvp2p.core.limits import (
    CHUNK_BYTES,
    CLOCK_OFFSET_MS_MAX,
    DOCUMENT_NAME_CHARS_MAX,
    OPS_PER_WRITE_MAX,
    OUTBOX_ROW_BYTES_MAX,
    WRITE_BYTES_MAX,
)
from kvp2p.version import __version__

LOCAL_MESSAGE_BYTES_MAX: Final = 1024 * 1024
LOCAL_COUNTERS_MAX: Final = 4_096  # metrics of one process; guess
LOCAL_COUNTER_NAME_CHARS_MAX: Final = 512  # name and labels of one metric
LOCAL_NAME_CHARS_MAX: Final = (
    DOCUMENT_NAME_CHARS_MAX  # the role of a process, or the name of a document
)

_Name = Annotated[str, length(0, LOCAL_NAME_CHARS_MAX)]
_CounterName = Annotated[str, length(1, LOCAL_COUNTER_NAME_CHARS_MAX)]
_Token = Annotated[bytes, length(0, 4_096)]


# Raise it when a message changes. A new message, or a new field at the end of Hello, needs no rise.
SOCKET_VERSION: Final = 3


class Hello(ArrayStruct, frozen=True, tag=1, forbid_unknown_fields=False):
    """The first message of a process. `role` is `node`, `gateway`, `api` or the like.

    All releases keep these fields, and ignore further ones.
    """

    role: _Name
    process_id: Unsigned
    version: Unsigned = SOCKET_VERSION
    release: _Name = __version__

    def check(self) -> None:
        """Refuse another version."""
        if self.version != SOCKET_VERSION:
            raise RemoteProtocolError(
                f"the {self.role} process is kvp2p {self.release} with socket version"
                f" {self.version}, but this is kvp2p {__version__} with {SOCKET_VERSION}"
            )


class SubmitWrite(ArrayStruct, frozen=True, tag=2):
    """A write. The node answers with a LocalOutcome.

    On an edge, `tokens` has the text of the caller's token instead of its hash. Members do not
    trust an edge, so they check the token themselves [E6].
    """

    request: Unsigned
    deadline_ns: Unsigned
    operations: Annotated[tuple[Operation, ...], length(0, OPS_PER_WRITE_MAX)]
    acknowledge: Acknowledge = Acknowledge.DEFAULT
    tokens: Annotated[tuple[_Token, ...], length(0, TOKENS_PER_WRITE_MAX)] = ()

    def check(self) -> None:
        """Check the write."""
        check_write(self.operations)


class LocalStageChunk(ArrayStruct, frozen=True, tag=3):
    """Store a chunk of a large value.

    The node answers with a LocalOutcome when the chunk is durable. The sender chooses an `upload`
    number for each value. The node keeps the chunks until LocalEndUpload, or until the connection
    closes.
    """

    request: Unsigned
    upload: Unsigned
    chunk: ChunkField
    content: Annotated[bytes, length(1, CHUNK_BYTES)]
    is_for_bucket: bool = False  # so the leader does not need it


class LocalEndUpload(ArrayStruct, frozen=True, tag=4):
    """End an upload, because its write has ended or was never sent. There is no answer."""

    upload: Unsigned


class LocalRejoin(ArrayStruct, frozen=True, tag=5):
    """Change to the epoch of a linked peer. The journal keeps the rows that this node loses."""

    request: Unsigned
    peer: NodeField


class LocalForgetJournal(ArrayStruct, frozen=True, tag=6):
    """Remove the rows with versions up to `upto` from this node's journal."""

    request: Unsigned
    upto: VersionField


class LocalRepair(ArrayStruct, frozen=True, tag=7):
    """Repair this node's store from its peers. The node answers when the repair has begun."""

    request: Unsigned


class LocalForceLeader(ArrayStruct, frozen=True, tag=8):
    """Make this node the leader and the only voter, because a majority of the voters are lost.

    The node answers with a LocalOutcome when it leads.
    """

    request: Unsigned


class LocalMoveLeader(ArrayStruct, frozen=True, tag=9):
    """Hand over the leadership to the member `successor`. Only the leader can do this.

    The node answers with a LocalOutcome when the successor leads.
    """

    request: Unsigned
    successor: NodeField


class RecoverToken(ArrayStruct, frozen=True, tag=10):
    """Create an admin token whose text has this hash, because all others are lost.

    If `is_undone` is set, revoke this token again: its text could not be printed. The node answers
    with a LocalOutcome. Only the leader does this.
    """

    request: Unsigned
    token_hash: TokenHashField
    is_undone: bool = False


class AwaitVersion(ArrayStruct, frozen=True, tag=11):
    """Wait until readers of this node see all writes up to a version.

    The node answers with a LocalOutcome: acked, or refused with the code `not_caught_up`.
    """

    request: Unsigned
    version: VersionField
    deadline_ns: Unsigned


class Report(ArrayStruct, frozen=True, tag=12):
    """All counters of a process since its start. Sent about once a second, if they have changed.

    The name of a counter is a Prometheus metric with its labels.
    """

    counters: Annotated[tuple[tuple[_CounterName, Unsigned], ...], length(0, LOCAL_COUNTERS_MAX)]


class Query(ArrayStruct, frozen=True, tag=13):
    """Request a JSON document, such as `status`. The node answers with a QueryAnswer.

    With `member`, the node asks that member over the links. There, the node sends a Query to its
    api process. Such a document is compressed, and empty if there is none.
    """

    request: Unsigned
    what: _Name
    member: NodeField | None = None


class LocalOutcome(ArrayStruct, frozen=True, tag=14):
    """The outcome of a write, a chunk, a wait for a version, SetClock or an admin command."""

    request: Unsigned
    outcome: Outcome


class QueryAnswer(ArrayStruct, frozen=True, tag=15):
    """The document that a Query has asked for."""

    request: Unsigned
    body: bytes


class ReadinessReport(ArrayStruct, frozen=True, tag=16):
    """Whether this node has all data, and if not, why. Sent at the start and after each change,
    unless only the leader's clock has risen a little.

    `clock_ahead_ms` is the estimated clock of the leader minus CLOCK_MONOTONIC, or 0 if the node
    does not know it. Readers use it to decide which values have expired [I7]. When a later estimate
    is lower, readers stop their clock instead of turning it back, so expired values stay expired.

    `behind_since_ms`: at this time on CLOCK_MONOTONIC, the node began to lack entries of the
    leader. While the leader is disconnected, this is the time of the leader's last message, or
    earlier. It is negative if that was before the start of the machine. Lags below
    LAG_REPORT_MS_MIN are not reported: the field is 0.

    `write_refusal` says why this node accepts no writes now. It is "" if it accepts them.

    `judged_upto`: the leader has judged the waiting writes of this edge up to this one, but the
    disk is too full for their outcomes.
    """

    ready: bool
    reason: str
    clock_ahead_ms: Unsigned = 0
    behind_since_ms: int = 0
    write_refusal: str = ""
    judged_upto: WriteIdField = NO_WRITE_ID


class SetClock(ArrayStruct, frozen=True, tag=17):
    """Make the node's wall clock differ from the system's clock by `offset_ms`, in a test.

    The node answers with a LocalOutcome: acked, or refused with the code `clock_fixed` when the
    node was started without `--clock-offset-ms`.
    """

    request: Unsigned
    # negative: behind the system's clock
    offset_ms: Annotated[int, between(-CLOCK_OFFSET_MS_MAX, CLOCK_OFFSET_MS_MAX)]


class LocalQueueWrite(ArrayStruct, frozen=True, tag=18):
    """Add a write to the outbox of an edge. It `replaces` a failed one, if it is the retry of that.

    The node answers with a LocalOutcome. If that is acked, its message is the id of the write.
    """

    request: Unsigned
    deadline_ns: Unsigned
    entry: OutboxEntry
    replaces: WriteIdField | None = None

    def check(self) -> None:
        """Refuse a write that no member would take, because it would block the queue."""
        check_write(self.entry.operations)
        check_queued(self.entry.operations)
        if not 0 < self.entry.size <= WRITE_BYTES_MAX - OUTBOX_ROW_BYTES_MAX:
            raise RemoteProtocolError(f"a queued write cannot have {self.entry.size} bytes")


class LocalDropWrite(ArrayStruct, frozen=True, tag=19):
    """Remove a failed write from the outbox of an edge. The node answers with a LocalOutcome."""

    request: Unsigned
    write: WriteIdField


LocalMessage = (
    Hello
    | SubmitWrite
    | LocalStageChunk
    | LocalEndUpload
    | LocalRejoin
    | LocalForgetJournal
    | LocalRepair
    | LocalForceLeader
    | LocalMoveLeader
    | RecoverToken
    | AwaitVersion
    | Report
    | Query
    | LocalOutcome
    | QueryAnswer
    | ReadinessReport
    | SetClock
    | LocalQueueWrite
    | LocalDropWrite
)


_PREFIX_BYTES: Final = 4
# These were checked before, and are too frequent for a second check.
_CHECKED_BEFORE: Final = frozenset((SubmitWrite, LocalQueueWrite, LocalOutcome, LocalStageChunk))
_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(LocalMessage).decode


def encode_local(messages: Sequence[LocalMessage]) -> bytes:
    """Return the packets of messages.

    Raises LocalProtocolError when a message is too large or the other end would reject it.
    """
    parts: list[bytes] = []
    for message in messages:
        body = _encode_one(message)
        if len(body) > LOCAL_MESSAGE_BYTES_MAX:
            raise LocalProtocolError(
                f"an encoded {type(message).__name__} has {len(body)} bytes; "
                f"the limit is {LOCAL_MESSAGE_BYTES_MAX}"
            )
        parts += (len(body).to_bytes(_PREFIX_BYTES, "big"), body)
    return b"".join(parts)


def _encode_one(message: LocalMessage) -> bytes:
    if type(message) is SubmitWrite:
        check_conditions(message.operations)
    elif type(message) is LocalOutcome:
        message = LocalOutcome(message.request, message.outcome.shortened())
    try:
        body = _encode(message)
        if type(message) not in _CHECKED_BEFORE:
            _decode(body)
    except (msgspec.MsgspecError, OverflowError, UnicodeEncodeError) as error:
        name = type(message).__name__
        raise LocalProtocolError(f"the other process would reject this {name}: {error}") from error
    return body


class LocalDecoder:
    """Decodes a stream of packets, and buffers at most one [I9]. An error ends the stream."""

    __slots__ = ("_buffer", "_is_edge")

    def __init__(self, *, is_edge: bool = False) -> None:
        self._buffer = bytearray()
        self._is_edge = is_edge

    def feed(self, data: bytes) -> list[LocalMessage]:
        """Add received bytes, and return the messages of all complete packets.

        Raises RemoteProtocolError when a packet is invalid or too long.
        """
        buffer = self._buffer
        buffer += data
        messages: list[LocalMessage] = []
        at = 0
        while len(buffer) - at >= _PREFIX_BYTES:
            body_bytes = int.from_bytes(buffer[at : at + _PREFIX_BYTES], "big")
            if body_bytes > LOCAL_MESSAGE_BYTES_MAX:
                raise RemoteProtocolError(
                    f"a packet has {body_bytes} bytes; the limit is {LOCAL_MESSAGE_BYTES_MAX}"
                )
            end = at + _PREFIX_BYTES + body_bytes
            if len(buffer) < end:
                break
            messages.append(self._decode_one(buffer[at + _PREFIX_BYTES : end]))
            at = end
        del buffer[:at]
        return messages

    def _decode_one(self, body: bytearray) -> LocalMessage:
        try:
            message: LocalMessage = _decode(body)
        except (msgspec.MsgspecError, ValueError, OverflowError, RecursionError) as error:
            raise RemoteProtocolError(f"invalid message: {error}") from error
        # msgspec fills in the defaults of missing fields. A Put would lose its condition.
        if type(message) in (SubmitWrite, LocalOutcome) and _encode(message) != body:
            raise RemoteProtocolError("a message lacks a field, or is not in its shortest form")
        message.check()
        if type(message) is SubmitWrite:
            self._check_tokens(message.tokens)
        return message

    def _check_tokens(self, tokens: Tokens) -> None:
        if self._is_edge:
            if len(tokens) > 1:
                raise RemoteProtocolError("a write has two tokens; the limit of an edge is 1")
            return
        for token_hash in tokens:
            if len(token_hash) != TOKEN_HASH_BYTES:
                raise RemoteProtocolError(f"the hash of a token must be {TOKEN_HASH_BYTES} bytes")
