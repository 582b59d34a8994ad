"""Encoding and decoding of messages on the unix socket of a node.

Decides: the format. A packet is its length in 4 bytes, big-endian, then a CBOR array of one or more
messages. Each message is an array: the number of its kind, then these fields. A number behind the
name of a field is its length in bytes.

     1  Hello         role, process_id
     2  SubmitWrite   request, deadline_ns, [operation, …], acknowledge, [token hash 32, …]
     3  AwaitVersion  request, version 20, deadline_ns
     4  Report        [name, value, …]
     5  Query         request, what
     6  LocalOutcome  request, outcome
     7  QueryAnswer   request, body
     8  Readiness     ready, reason, clock_ahead_ms, behind_since_ms, write_refusal
     9  StageChunk    request, upload, chunk 32, content
    10  EndUpload     upload
    11  Rejoin        request, peer 16
    12  ForceLeader   request
    13  MoveLeader    request, successor 16
    14  RecoverToken  request, token_hash 32, is_undone
    15  ForgetJournal request, upto 20
    20  SetClock      request, behind, milliseconds

Keeps true: I9, a packet has at most LOCAL_MESSAGE_BYTES_MAX bytes, and a decoder buffers at most
one packet.
In and out: RemoteProtocolError for invalid bytes, which ends the connection. The format has no
version number, because both ends belong to one installation.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import assert_never

from kvp2p.core.data.entry import CHUNK_ID_BYTES, ChunkId
from kvp2p.core.data.system_rows import TOKEN_HASH_BYTES
from kvp2p.core.errors import LocalProtocolError, RemoteProtocolError
from kvp2p.core.ids import ID_BYTES, VERSION_BYTES, NodeId, Version
from kvp2p.core.limits import (
    CHUNK_BYTES,
    CLOCK_OFFSET_MS_MAX,
    EXPLANATION_CHARS_MAX,
    LOCAL_COUNTER_NAME_CHARS_MAX,
    LOCAL_COUNTERS_MAX,
    LOCAL_MESSAGE_BYTES_MAX,
    LOCAL_NAME_CHARS_MAX,
)
from kvp2p.core.wire.cbor import (
    INT64_MAX,
    UINT32_MAX,
    CborValue,
    array_head,
    blob,
    decode,
    encode,
    fixed,
    flag,
    items,
    number,
    record,
    text,
)
from kvp2p.core.wire.operation_codec import (
    decode_acknowledge,
    decode_operations,
    decode_outcome,
    decode_tokens,
    encode_operations,
    encode_outcome,
    version,
)
from kvp2p.server.unix_socket.messages import (
    AwaitVersion,
    EndUpload,
    ForceLeader,
    ForgetJournal,
    Hello,
    LocalMessage,
    LocalOutcome,
    MoveLeader,
    Query,
    QueryAnswer,
    Readiness,
    RecoverToken,
    Rejoin,
    Report,
    SetClock,
    StageChunk,
    SubmitWrite,
)

_PREFIX_BYTES = 4
_PACK_HEAD_BYTES = 5
_ELEMENT_BYTES_MAX = LOCAL_MESSAGE_BYTES_MAX - _PACK_HEAD_BYTES


def encode_local(messages: Sequence[LocalMessage]) -> bytes:
    """Encode messages in as few packets as possible.

    Raises LocalProtocolError when a message is too large or the other end would reject it.
    """
    packets: list[bytes] = []
    waiting: list[bytes] = []
    waiting_bytes = 0
    for message in messages:
        element = _encode_one(message)
        if waiting_bytes + len(element) > _ELEMENT_BYTES_MAX:
            packets.append(_packet(waiting))
            waiting, waiting_bytes = [], 0
        waiting.append(element)
        waiting_bytes += len(element)
    if waiting:
        packets.append(_packet(waiting))
    return b"".join(packets)


class LocalDecoder:
    """Decodes a stream of packets. It cannot continue after an error."""

    __slots__ = ("_buffer",)

    def __init__(self) -> None:
        self._buffer = bytearray()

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
            value = decode(bytes(buffer[at + _PREFIX_BYTES : end]), LOCAL_MESSAGE_BYTES_MAX)
            messages += map(_from_raw, items(value, "a packet", LOCAL_MESSAGE_BYTES_MAX, 1))
            at = end
        del buffer[:at]
        return messages


def _packet(elements: list[bytes]) -> bytes:
    body = array_head(len(elements)) + b"".join(elements)
    return len(body).to_bytes(_PREFIX_BYTES, "big") + body


def _encode_one(message: LocalMessage) -> bytes:
    raw = _to_raw(message)
    # Writes, outcomes and chunks are not checked here: they were checked before, and are so
    # frequent that a second check would cost much time.
    if not isinstance(message, (SubmitWrite, LocalOutcome, StageChunk)):
        try:
            _from_raw(raw)
        except RemoteProtocolError as error:
            raise LocalProtocolError(
                f"the other process would reject this {type(message).__name__}: {error}"
            ) from error
    element = encode(raw)
    if len(element) > _ELEMENT_BYTES_MAX:
        raise LocalProtocolError(
            f"an encoded {type(message).__name__} has {len(element)} bytes; "
            f"the limit is {_ELEMENT_BYTES_MAX}"
        )
    return element


def _to_raw(message: LocalMessage) -> CborValue:
    match message:
        case Hello(role, process_id):
            return [1, role, process_id]
        case SubmitWrite(request, deadline_ns, operations, acknowledge, tokens):
            write = (encode_operations(operations), int(acknowledge))
            return [2, request, deadline_ns, *write, [*tokens]]
        case AwaitVersion(request, awaited, deadline_ns):
            return [3, request, awaited, deadline_ns]
        case Report(counters):
            return [4, [part for counter in counters for part in counter]]
        case Query(request, what):
            return [5, request, what]
        case LocalOutcome(request, outcome):
            return [6, request, encode_outcome(outcome)]
        case QueryAnswer(request, body):
            return [7, request, body]
        case Readiness(ready, reason, clock_ahead_ms, behind_since_ms, write_refusal):
            return [
                8,
                ready,
                reason[:EXPLANATION_CHARS_MAX],
                clock_ahead_ms,
                behind_since_ms,
                write_refusal[:EXPLANATION_CHARS_MAX],
            ]
        case StageChunk(request, upload, chunk, content):
            return [9, request, upload, chunk, content]
        case EndUpload(upload):
            return [10, upload]
        case Rejoin(request, peer):
            return [11, request, peer]
        case ForgetJournal(request, upto):
            return [15, request, upto]
        case ForceLeader(request):
            return [12, request]
        case MoveLeader(request, successor):
            return [13, request, successor]
        case RecoverToken(request, token_hash, is_undone):
            return [14, request, token_hash, is_undone]
        case SetClock(request, offset_ms):
            return [20, request, offset_ms < 0, abs(offset_ms)]
        case _:
            assert_never(message)


def _from_raw(value: CborValue) -> LocalMessage:
    fields = items(value, "a message", 6, 2)
    tag = fields[0]
    # `tag` must not be True, because a dictionary treats True as 1.
    decoder = _DECODERS.get(tag) if type(tag) is int else None
    if decoder is None:
        raise RemoteProtocolError("a message has an unknown kind")
    return decoder(fields)


def _decode_hello(value: CborValue) -> Hello:
    _, role, process_id = record(value, "a Hello", ("1", "role", "process_id"))
    return Hello(
        text(role, "role", LOCAL_NAME_CHARS_MAX), number(process_id, "process_id", UINT32_MAX)
    )


def _decode_submit_write(value: CborValue) -> SubmitWrite:
    _, request, deadline_ns, operations, acknowledge, tokens = record(
        value,
        "a SubmitWrite",
        ("2", "request", "deadline_ns", "operations", "acknowledge", "tokens"),
    )
    return SubmitWrite(
        number(request, "request"),
        number(deadline_ns, "deadline_ns"),
        decode_operations(operations),
        decode_acknowledge(acknowledge),
        decode_tokens(tokens),
    )


def _decode_await_version(value: CborValue) -> AwaitVersion:
    _, request, awaited, deadline_ns = record(
        value, "an AwaitVersion", ("3", "request", "version", "deadline_ns")
    )
    deadline = number(deadline_ns, "deadline_ns")
    return AwaitVersion(number(request, "request"), version(awaited, "version"), deadline)


def _decode_report(value: CborValue) -> Report:
    _, counters = record(value, "a Report", ("4", "counters"))
    flat = items(counters, "counters", 2 * LOCAL_COUNTERS_MAX)
    if len(flat) % 2:
        raise RemoteProtocolError("counters are not in pairs")
    pairs = zip(flat[::2], flat[1::2], strict=True)
    return Report(
        tuple(
            (text(name, "name", LOCAL_COUNTER_NAME_CHARS_MAX, 1), number(count, "value"))
            for name, count in pairs
        )
    )


def _decode_query(value: CborValue) -> Query:
    _, request, what = record(value, "a Query", ("5", "request", "what"))
    return Query(number(request, "request"), text(what, "what", LOCAL_NAME_CHARS_MAX))


def _decode_local_outcome(value: CborValue) -> LocalOutcome:
    _, request, outcome = record(value, "a LocalOutcome", ("6", "request", "outcome"))
    return LocalOutcome(number(request, "request"), decode_outcome(outcome))


def _decode_query_answer(value: CborValue) -> QueryAnswer:
    _, request, body = record(value, "a QueryAnswer", ("7", "request", "body"))
    return QueryAnswer(number(request, "request"), blob(body, "body", LOCAL_MESSAGE_BYTES_MAX))


def _decode_readiness(value: CborValue) -> Readiness:
    _, ready, reason, clock_ahead_ms, behind_since_ms, write_refusal = record(
        value,
        "a Readiness",
        ("8", "ready", "reason", "clock_ahead_ms", "behind_since_ms", "write_refusal"),
    )
    return Readiness(
        flag(ready, "ready"),
        text(reason, "reason", EXPLANATION_CHARS_MAX),
        number(clock_ahead_ms, "clock_ahead_ms", INT64_MAX),
        number(behind_since_ms, "behind_since_ms"),
        text(write_refusal, "write_refusal", EXPLANATION_CHARS_MAX),
    )


def _decode_stage_chunk(value: CborValue) -> StageChunk:
    _, request, upload, chunk, content = record(
        value, "a StageChunk", ("9", "request", "upload", "chunk", "content")
    )
    return StageChunk(
        number(request, "request"),
        number(upload, "upload"),
        ChunkId(fixed(chunk, CHUNK_ID_BYTES, "chunk")),
        blob(content, "content", CHUNK_BYTES, 1),
    )


def _decode_end_upload(value: CborValue) -> EndUpload:
    return EndUpload(number(record(value, "an EndUpload", ("10", "upload"))[1], "upload"))


def _decode_rejoin(value: CborValue) -> Rejoin:
    _, request, peer = record(value, "a Rejoin", ("11", "request", "peer"))
    return Rejoin(number(request, "request"), NodeId(fixed(peer, ID_BYTES, "peer")))


def _decode_forget_journal(value: CborValue) -> ForgetJournal:
    _, request, upto = record(value, "a ForgetJournal", ("15", "request", "upto"))
    return ForgetJournal(number(request, "request"), Version(fixed(upto, VERSION_BYTES, "upto")))


def _decode_force_leader(value: CborValue) -> ForceLeader:
    return ForceLeader(number(record(value, "a ForceLeader", ("12", "request"))[1], "request"))


def _decode_move_leader(value: CborValue) -> MoveLeader:
    _, request, successor = record(value, "a MoveLeader", ("13", "request", "successor"))
    return MoveLeader(number(request, "request"), NodeId(fixed(successor, ID_BYTES, "successor")))


def _decode_recover_token(value: CborValue) -> RecoverToken:
    _, request, token_hash, is_undone = record(
        value, "a RecoverToken", ("14", "request", "token_hash", "is_undone")
    )
    return RecoverToken(
        number(request, "request"),
        fixed(token_hash, TOKEN_HASH_BYTES, "token_hash"),
        flag(is_undone, "is_undone"),
    )


def _decode_set_clock(value: CborValue) -> SetClock:
    _, request, behind, milliseconds = record(
        value, "a SetClock", ("20", "request", "behind", "milliseconds")
    )
    is_behind = flag(behind, "behind")
    # Zero marked as "behind" is invalid, so that an offset of zero has only one encoding.
    offset_ms = number(milliseconds, "milliseconds", CLOCK_OFFSET_MS_MAX, least=int(is_behind))
    return SetClock(number(request, "request"), -offset_ms if is_behind else offset_ms)


_DECODERS: dict[int, Callable[[CborValue], LocalMessage]] = {
    1: _decode_hello,
    2: _decode_submit_write,
    3: _decode_await_version,
    4: _decode_report,
    5: _decode_query,
    6: _decode_local_outcome,
    7: _decode_query_answer,
    8: _decode_readiness,
    9: _decode_stage_chunk,
    10: _decode_end_upload,
    11: _decode_rejoin,
    12: _decode_force_leader,
    13: _decode_move_leader,
    14: _decode_recover_token,
    15: _decode_forget_journal,
    20: _decode_set_clock,  # numbers from 20 on are for tests
}
