"""Encoding of messages to other nodes. `mesh_format.py` describes the format.

Keeps true: I9, no message exceeds the size limit. A peer accepts every message that is encoded
here; a message that it would reject raises LocalProtocolError.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, assert_never

from kvp2p.core.data.messages import (
    Ack,
    ChunkMissing,
    ChunkPart,
    ChunkPull,
    Designation,
    Digest,
    ElectionState,
    Forward,
    ForwardOutcome,
    Frame,
    KeyedRow,
    Member,
    Message,
    Pull,
    PullEnd,
    Roster,
    RowKey,
    SnapshotPart,
    SnapshotRequest,
)
from kvp2p.core.transaction.purge_entry import encode_purge
from kvp2p.errors import LocalProtocolError, RemoteProtocolError
from kvp2p.ids import (
    Stamp,
)
from kvp2p.wire.cbor import CborValue, array_head, encode
from kvp2p.wire.link_messages import Credit, LinkMessage, Ping, Pong
from kvp2p.wire.mesh_decoder import decode_one
from kvp2p.wire.mesh_format import ELEMENT_BYTES_MAX
from kvp2p.wire.operation_codec import (
    encode_operations,
    encode_outcome,
)

# Messages that are not checked here, because their contents were checked before: rows by the store,
# writes and outcomes when they arrived. These messages are so frequent that a second check took a
# quarter of a busy node's processor time.
_CHECKED_BEFORE: Final = (Frame, SnapshotPart, Forward, ForwardOutcome, Ack, ChunkPart)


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
    if not isinstance(message, _CHECKED_BEFORE):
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


def _to_raw(message: Message | LinkMessage) -> CborValue:
    match message:
        # frequent messages first
        case Forward(request, deadline_ns, operations, acknowledge):
            return [7, request, deadline_ns, encode_operations(operations), int(acknowledge)]
        case ForwardOutcome(request, outcome):
            return [8, request, encode_outcome(outcome)]
        case Ack(issuer, upto, chunks_upto, heard_ns):
            return [13, issuer, upto, chunks_upto, heard_ns]
        case Frame(term, issuer, after, upto, positions, rows, purge):
            encoded = None if purge is None else encode_purge(purge)
            return [
                1,
                term,
                issuer,
                after,
                upto,
                _encode_positions(after, positions),
                _encode_rows(rows),
                encoded,
            ]
        case Digest(
            vector,
            state_hash,
            comparable,
            log_start,
            designation,
            leads,
            bootstrapped,
            wall_ms,
            clock_ms,
            visible,
            election,
        ):
            fields = (
                vector.encode(),
                state_hash,
                comparable,
                log_start.encode(),
                _encode_designation(designation),
                leads,
                bootstrapped,
                wall_ms,
                clock_ms,
            )
            shown = None if visible is None else visible.encode()
            return [2, *fields, shown, _encode_election(election)]
        case Pull(term, issuer, after, bytes_max):
            return [3, term, issuer, after, bytes_max]
        case PullEnd(issuer, upto, trimmed):
            return [4, issuer, upto, trimmed]
        case SnapshotRequest(snapshot, after_key, parts):
            return [5, snapshot, _encode_row_key(after_key), parts]
        case SnapshotPart(snapshot, after_key, upto_key, rows, vector, uncovered, chunks):
            ends = (_encode_row_key(after_key), _encode_row_key(upto_key))
            vectors = (vector.encode(), uncovered.encode())
            contents: list[CborValue] = [part for chunk in chunks for part in chunk]
            return [6, snapshot, *ends, _encode_rows(rows), *vectors, contents]
        case Roster(members, removed):
            return [9, [_encode_member(member) for member in members], removed]
        case ChunkPull(chunk, offset, part_bytes):
            return [10, chunk, offset, part_bytes]
        case ChunkPart(chunk, offset, total_bytes, data):
            return [11, chunk, offset, total_bytes, data]
        case ChunkMissing(chunk):
            return [12, chunk]
        case Ping(serial):
            return [32, serial]
        case Pong(serial, clock_ns):
            return [33, serial, clock_ns]
        case Credit(lane, taken_bytes):
            return [34, int(lane), taken_bytes]
        case _:
            assert_never(message)


def _encode_designation(designation: Designation | None) -> CborValue:
    if designation is None:
        return None
    return [designation.term, designation.first_issuer, designation.node]


def _encode_election(election: ElectionState) -> CborValue:
    return [
        election.disk,
        _encode_designation(election.promise),
        election.asks,
        election.serves,
        election.misses,
        list(election.hears),
        _encode_designation(election.released),
        election.successor,
        election.sent_ns,
    ]


def _encode_positions(after: Stamp, positions: tuple[tuple[Stamp, int], ...]) -> list[CborValue]:
    flat: list[CborValue] = []
    before = after
    for stamp, index in positions:
        if stamp <= before:
            raise LocalProtocolError(
                f"the positions of a Frame do not ascend: {stamp:x} after {before:x}"
            )
        flat += (stamp - before, index)
        before = stamp
    return flat


def _encode_rows(rows: tuple[KeyedRow, ...]) -> list[CborValue]:
    return [part for row in rows for part in row]


def _encode_row_key(row_key: RowKey | None) -> CborValue:
    return None if row_key is None else list(row_key)


def _encode_member(member: Member) -> list[CborValue]:
    return [
        member.node,
        member.incarnation,
        member.name,
        member.mesh_url,
        member.data_url,
        member.api_url,
    ]
