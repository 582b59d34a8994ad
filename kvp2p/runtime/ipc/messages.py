"""Messages between a node and the other kvp2p processes of its machine, over a unix socket.

Keeps true: I10, a write is never sent again. When the socket closes before the outcome arrives, the
sender reports the outcome `unknown`.
In and out: the sender chooses a number for each request. The node answers each request with exactly
one `LocalOutcome` or `QueryAnswer`, which has the same number.

Deadlines are times on CLOCK_MONOTONIC, which all processes of a machine share. So the time that a
request spends in a queue counts towards its deadline.

A packet is its length in 4 bytes, big-endian, then one message in MessagePack. The format has no
version number, because both ends belong to one installation. Operations and outcomes have the form
and the checks of the mesh, so a node accepts only writes that it can forward.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import reduce
from operator import or_
from typing import Annotated, Any, Final, cast, get_args

import msgspec
from msgspec import Meta, Struct

from kvp2p.core.data.operations import Acknowledge, Operation, Outcome, Tokens
from kvp2p.core.data.row import CHUNK_ID_BYTES, ChunkId
from kvp2p.core.data.system_rows import TOKEN_HASH_BYTES
from kvp2p.core.errors import LocalProtocolError, RemoteProtocolError
from kvp2p.core.ids import ID_BYTES, VERSION_BYTES, NodeId, Version
from kvp2p.core.limits import (
    CHUNK_BYTES,
    CLOCK_OFFSET_MS_MAX,
    LOCAL_COUNTER_NAME_CHARS_MAX,
    LOCAL_COUNTERS_MAX,
    LOCAL_MESSAGE_BYTES_MAX,
    LOCAL_NAME_CHARS_MAX,
)
from kvp2p.core.wire.operation_codec import (
    decode_operations,
    decode_outcome,
    decode_tokens,
    encode_operations,
    encode_outcome,
)


def _bytes(count: int) -> Meta:
    return Meta(min_length=count, max_length=count)


_Count = Annotated[int, Meta(ge=0)]
_Name = Annotated[str, Meta(max_length=LOCAL_NAME_CHARS_MAX)]
_CounterName = Annotated[str, Meta(min_length=1, max_length=LOCAL_COUNTER_NAME_CHARS_MAX)]
_NodeId = Annotated[NodeId, _bytes(ID_BYTES)]
_Version = Annotated[Version, _bytes(VERSION_BYTES)]
_TokenText = Annotated[list[Annotated[bytes, Meta(max_length=4_096)]], Meta(max_length=1)]


class _Message(Struct, array_like=True, tag=True, forbid_unknown_fields=True):
    """A message is encoded as an array: the name of its class, then its fields."""


class Hello(_Message):
    """The first message of a process: its role (`gateway` or `api`) and process id."""

    role: _Name
    process_id: _Count


class SubmitWrite(_Message):
    """A write. The node answers with a LocalOutcome.

    On an edge, `tokens` has the text of the caller's token instead of its hash [E6].
    """

    request: _Count
    deadline_ns: _Count
    operations: tuple[Operation, ...]
    acknowledge: Acknowledge = Acknowledge.DEFAULT
    tokens: Tokens = ()


class LocalStageChunk(_Message):
    """Store a chunk of a large value.

    The node answers with a LocalOutcome when the chunk is durable. The sender chooses an `upload`
    number for each value. The node keeps the chunks until LocalEndUpload, or until the connection
    closes.
    """

    request: _Count
    upload: _Count
    chunk: Annotated[ChunkId, _bytes(CHUNK_ID_BYTES)]
    content: Annotated[bytes, Meta(min_length=1, max_length=CHUNK_BYTES)]


class LocalEndUpload(_Message):
    """End an upload, because its write has ended or was never sent. There is no answer."""

    upload: _Count


class LocalRejoin(_Message):
    """Change to the epoch of a linked peer. The journal keeps the rows that this node loses."""

    request: _Count
    peer: _NodeId


class LocalForgetJournal(_Message):
    """Remove the rows with versions up to `upto` from this node's journal."""

    request: _Count
    upto: _Version


class LocalRepair(_Message):
    """Repair this node's store from its peers. The node answers when the repair has begun."""

    request: _Count


class LocalForceLeader(_Message):
    """Make this node the leader and the only voter, because a majority of the voters are lost.

    The node answers with a LocalOutcome when it leads.
    """

    request: _Count


class LocalMoveLeader(_Message):
    """Hand over the leadership to the node `successor`. Only the leader can do this.

    The node answers with a LocalOutcome when the successor leads.
    """

    request: _Count
    successor: _NodeId


class RecoverToken(_Message):
    """Create an admin token whose text has this hash, because all others are lost.

    If `is_undone` is set, revoke this token again: its text could not be printed. The node answers
    with a LocalOutcome. Only the leader does this.
    """

    request: _Count
    token_hash: Annotated[bytes, _bytes(TOKEN_HASH_BYTES)]
    is_undone: bool = False


class AwaitVersion(_Message):
    """Wait until readers of this node see all writes up to a version.

    The node answers with a LocalOutcome: acked, or refused with the code `not_caught_up`.
    """

    request: _Count
    version: _Version
    deadline_ns: _Count


class Report(_Message):
    """All counters of a process since its start. Sent about once a second, if they have changed.

    The name of a counter is a Prometheus metric with its labels.
    """

    counters: Annotated[
        tuple[tuple[_CounterName, _Count], ...], Meta(max_length=LOCAL_COUNTERS_MAX)
    ]


class Query(_Message):
    """Request a JSON document, such as `status`. The node answers with a QueryAnswer.

    With `member`, the node asks that member over the links. There, the node sends a Query to its
    api process. Such a document is compressed, and empty if there is none.
    """

    request: _Count
    what: _Name
    member: _NodeId | None = None


class LocalOutcome(_Message):
    """The outcome of a write, a chunk, a wait for a version, SetClock or an admin command."""

    request: _Count
    outcome: Outcome


class QueryAnswer(_Message):
    """The document that a Query has asked for."""

    request: _Count
    body: bytes


class ReadinessReport(_Message):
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
    """

    ready: bool
    reason: str
    clock_ahead_ms: _Count = 0
    behind_since_ms: int = 0
    write_refusal: str = ""


class SetClock(_Message):
    """Make the node's wall clock differ from the system's clock by `offset_ms`, in a test.

    The node answers with a LocalOutcome: acked, or refused with the code `clock_fixed` when the
    node was started without `--clock-offset-ms`.
    """

    request: _Count
    # negative: behind the system's clock
    offset_ms: Annotated[int, Meta(ge=-CLOCK_OFFSET_MS_MAX, le=CLOCK_OFFSET_MS_MAX)]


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
)


class _EncodedWrite(_Message, tag="SubmitWrite"):
    request: _Count
    deadline_ns: _Count
    operations: Any
    acknowledge: Acknowledge
    tokens: Any


class _EncodedOutcome(_Message, tag="LocalOutcome"):
    request: _Count
    outcome: Any


_PREFIX_BYTES: Final = 4
_PLAIN: Final = [one for one in get_args(LocalMessage) if one not in (SubmitWrite, LocalOutcome)]
_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(
    reduce(or_, _PLAIN, _EncodedWrite | _EncodedOutcome)
).decode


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
    # Writes, outcomes and chunks were checked before, and are too frequent for a second check.
    if isinstance(message, SubmitWrite):
        write = (encode_operations(message.operations), message.acknowledge, message.tokens)
        return _encode(_EncodedWrite(message.request, message.deadline_ns, *write))
    if isinstance(message, LocalOutcome):
        return _encode(_EncodedOutcome(message.request, encode_outcome(message.outcome)))
    try:
        body = _encode(message)
        if not isinstance(message, LocalStageChunk):
            _decode(body)
    except (msgspec.MsgspecError, OverflowError, UnicodeEncodeError) as error:
        name = type(message).__name__
        raise LocalProtocolError(f"the other process would reject this {name}: {error}") from error
    return body


class LocalDecoder:
    """Decodes a stream of packets, and buffers at most one [I9]. An error ends the stream."""

    __slots__ = ("_buffer", "_decode_tokens")

    def __init__(self, *, is_edge: bool = False) -> None:
        self._buffer = bytearray()
        self._decode_tokens = _decode_token_text if is_edge else decode_tokens

    def feed(self, data: bytes) -> list[LocalMessage]:
        """Add received bytes, and return the messages of all complete packets.

        Raises RemoteProtocolError when a packet is invalid or too long.
        """
        buffer = self._buffer
        buffer += data
        messages: list[LocalMessage] = []
        at = 0
        while len(buffer) - at >= _PREFIX_BYTES:
            length = int.from_bytes(buffer[at : at + _PREFIX_BYTES], "big")
            if length > LOCAL_MESSAGE_BYTES_MAX:
                raise RemoteProtocolError(
                    f"a packet has {length} bytes; the limit is {LOCAL_MESSAGE_BYTES_MAX}"
                )
            end = at + _PREFIX_BYTES + length
            if len(buffer) < end:
                break
            messages.append(_decode_one(buffer[at + _PREFIX_BYTES : end], self._decode_tokens))
            at = end
        del buffer[:at]
        return messages


def _decode_token_text(value: Any) -> Tokens:
    try:
        return tuple(msgspec.convert(value, _TokenText))
    except msgspec.ValidationError as error:
        raise RemoteProtocolError(f"invalid token of a write: {error}") from error


def _decode_one(body: bytearray, tokens_of: Callable[[Any], Tokens]) -> LocalMessage:
    try:
        message = _decode(body)
    except (msgspec.MsgspecError, ValueError, TypeError, OverflowError, RecursionError) as error:
        raise RemoteProtocolError(f"invalid message: {error}") from error
    if isinstance(message, _EncodedWrite):
        operations, tokens = decode_operations(message.operations), tokens_of(message.tokens)
        return SubmitWrite(
            message.request, message.deadline_ns, operations, message.acknowledge, tokens
        )
    if isinstance(message, _EncodedOutcome):
        return LocalOutcome(message.request, decode_outcome(message.outcome))
    return cast("LocalMessage", message)
