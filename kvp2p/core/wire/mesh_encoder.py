"""Encoding of messages to other nodes. `mesh_format.py` describes the format.

Keeps true: I9, no message exceeds the size limit. A peer accepts every message that is encoded
here; a message that it would reject raises LocalProtocolError.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, assert_never

from kvp2p.core.data import messages
from kvp2p.core.data.log_entry import KeyedRow, LogEntry, RowKey
from kvp2p.core.data.messages import Ack, Append, Forward, ForwardOutcome, Heartbeat, Message
from kvp2p.core.errors import LocalProtocolError, RemoteProtocolError
from kvp2p.core.wire.cbor import CborValue, array_head, encode
from kvp2p.core.wire.mesh_decoder import decode_one
from kvp2p.core.wire.mesh_format import (
    ELEMENT_BYTES_MAX,
    Credit,
    LinkMessage,
    Ping,
    Pong,
    shared_bytes,
)
from kvp2p.core.wire.operation_codec import encode_operations, encode_outcome

# Messages that are not checked here, because their contents were checked before: rows by the store,
# writes and outcomes when they arrived. These messages are so frequent that a second check took a
# quarter of a busy node's processor time.
_CHECKED_BEFORE: Final = frozenset(
    (
        Append,
        Ack,
        Heartbeat,
        LogEntry,
        messages.SnapshotPart,
        Forward,
        ForwardOutcome,
        messages.ChunkPart,
    )
)


def encode_message(message: Message | LinkMessage) -> bytes:
    """Encode one message. `pack` joins encoded messages.

    Raises LocalProtocolError when the message is too large or a peer would reject it.
    """
    raw = _to_raw(message)
    element = encode(raw)
    if len(element) > ELEMENT_BYTES_MAX:
        raise LocalProtocolError(
            f"an encoded {type(message).__name__} has {len(element)} bytes; "
            f"the limit is {ELEMENT_BYTES_MAX}"
        )
    if type(message) not in _CHECKED_BEFORE:
        try:
            decode_one(raw)
        except RemoteProtocolError as error:
            raise LocalProtocolError(
                f"peers would reject this {type(message).__name__}: {error}"
            ) from error
    return element


def pack(elements: Sequence[bytes]) -> bytes:
    """Join encoded messages into the payload of one websocket message."""
    return array_head(len(elements)) + b"".join(elements)


def _to_raw(message: Message | LinkMessage) -> CborValue:  # noqa: C901 - one case for each kind
    # Frequent messages come first. Their patterns have no fields, which would be slower.
    match message:
        case Ack():
            flags = (message.has_room, message.has_gap)
            return [13, message.term, message.disk, message.position, message.round, *flags]
        case Append():
            return [14, message.term, message.round, message.commit, *_encode_entry(message.entry)]
        case Heartbeat():
            return [15, message.term, message.round, message.commit, message.is_healthy]
        case Forward():
            write = (encode_operations(message.operations), int(message.acknowledge))
            head = (message.request, message.term, message.deadline_ns)
            return [7, *head, *write, [*message.tokens], message.relays]
        case ForwardOutcome():
            return [8, message.request, encode_outcome(message.outcome)]
        case LogEntry():
            return [1, *_encode_entry(message)]
        case messages.Digest():
            return _encode_digest(message)
        case messages.Pull(after, bytes_max):
            return [3, after, bytes_max]
        case messages.PullEnd(upto, result):
            return [4, upto, int(result)]
        case messages.SnapshotRequest(snapshot, after_key, parts, runs):
            return [5, snapshot, _encode_row_key(after_key), parts, _encode_runs(runs)]
        case messages.SnapshotPart():
            ends = (_encode_row_key(message.after), _encode_row_key(message.upto))
            state = (message.position, message.uncovered, message.gc_horizon)
            contents: list[CborValue] = [part for chunk in message.chunks for part in chunk]
            rows, deleted = _encode_rows(message.rows), _encode_rows(message.deleted)
            equal = [_encode_row_key(end) for both in message.equal for end in both]
            return [6, message.snapshot, *ends, rows, *state, contents, deleted, equal]
        case messages.Roster(members, removed, epoch):
            return [9, [_encode_member(member) for member in members], removed, epoch]
        case messages.ChunkPull(chunk, offset, part_bytes):
            return [10, chunk, offset, part_bytes]
        case messages.ChunkPart(chunk, offset, total_bytes, data):
            return [11, chunk, offset, total_bytes, data]
        case messages.ChunkMissing(chunk):
            return [12, chunk]
        case messages.RequestVote(term, last, is_pre_vote):
            return [16, term, last, is_pre_vote]
        case messages.Vote(term, disk, is_pre_vote):
            return [17, term, disk, is_pre_vote]
        case messages.TimeoutNow(term):
            return [18, term]
        case messages.StageChunks(request, chunks):
            return [19, request, list(chunks)]
        case messages.ChunksStaged(request):
            return [20, request]
        case messages.ReleaseChunks(request):
            return [21, request]
        case messages.TailPull():
            return [22]
        case messages.TailEntry(entry):
            return [23, *_encode_entry(entry)]
        case messages.DigestRequest():
            return [27]
        case messages.Question(serial, member, what, asked):
            return [29, serial, member, what, list(asked)]
        case messages.MemberAnswer(serial, document):
            return [30, serial, document]
        case Ping(serial):
            return [32, serial]
        case Pong(serial, clock_ns):
            return [33, serial, clock_ns]
        case Credit(lane, taken_bytes):
            return [34, int(lane), taken_bytes]
        case _:
            assert_never(message)


def _encode_entry(entry: LogEntry) -> list[CborValue]:
    steps: list[CborValue] = []
    before = 0
    for stamp, index in entry.positions:
        if stamp <= before:
            raise LocalProtocolError(
                f"the positions of an entry do not ascend: {stamp:x} after {before:x}"
            )
        steps += (stamp - before, index)
        before = stamp
    purge: CborValue = None if entry.purge is None else list(entry.purge)
    return [entry.after, entry.position, steps, _encode_rows(entry.rows), purge]


def _encode_digest(digest: messages.Digest) -> list[CborValue]:
    log = (digest.position, digest.last, digest.uncovered, digest.log_start)
    store = (digest.state_hash, digest.bootstrapped, digest.disk)
    leader = (digest.term, digest.leader, digest.serves)
    clocks = (digest.wall_ms, digest.clock_ms)
    forks: list[CborValue] = list(digest.epoch.forks)
    relays: CborValue = None if digest.relays is None else list(digest.relays)
    route = (digest.has_room, relays, digest.lag_ms)
    return [
        2,
        digest.epoch.id,
        forks,
        *log,
        *store,
        *leader,
        *clocks,
        *route,
        digest.ackable,
        digest.clock_term,
    ]


def _encode_rows(rows: tuple[KeyedRow, ...]) -> list[CborValue]:
    return [part for row in rows for part in row]


def _encode_runs(runs: tuple[messages.Run, ...]) -> list[CborValue]:
    flat: list[CborValue] = []
    before = b""
    for (namespace, key), digest in runs:
        full_key = namespace + key
        shared = shared_bytes(before, full_key)
        flat += (shared, full_key[shared:], digest)
        before = full_key
    return flat


def _encode_row_key(row_key: RowKey | None) -> CborValue:
    return None if row_key is None else list(row_key)


def _encode_member(member: messages.Member) -> list[CborValue]:
    return [member.node, member.incarnation, member.name, member.mesh_url, member.data_url]
