"""Decoding of messages from other nodes. `mesh_format.py` describes the format.

Keeps true
* I9: `limits.py` bounds every field and the size of the payload.
* A payload is decoded completely or rejected completely, with RemoteProtocolError.
* A decoded message encodes to the same bytes again.
"""

from __future__ import annotations

from collections.abc import Callable

from kvp2p.core.data.entry import (
    CHUNK_ID_BYTES,
    ChunkId,
    check_row,
    is_valid_plain_row,
    row_version,
)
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
    Lane,
    Member,
    Message,
    Pull,
    PullEnd,
    Roster,
    RowKey,
    SnapshotPart,
    SnapshotRequest,
)
from kvp2p.core.data.vector import VersionVector
from kvp2p.core.transaction.purge_entry import PURGE_BYTES, decode_purge, is_purge_key
from kvp2p.errors import RemoteProtocolError
from kvp2p.ids import (
    DISK_BYTES,
    ID_BYTES,
    ISSUER_BYTES,
    SYSTEM_NAMESPACE,
    VERSION_BYTES,
    DiskId,
    Issuer,
    NamespaceId,
    NodeId,
    Stamp,
    make_version,
    version_stamp,
)
from kvp2p.limits import (
    CHUNK_BYTES,
    CHUNK_PART_BYTES,
    CHUNK_PART_BYTES_MIN,
    FRAME_POSITIONS_MAX,
    INCARNATION_MAX,
    KEY_BYTES_MAX,
    MEMBER_NAME_CHARS_MAX,
    MEMBERS_MAX,
    MESH_MESSAGE_BYTES_MAX,
    PULL_BYTES_MAX,
    SNAPSHOT_PARTS_MAX,
    STAMP_MAX,
    UNCOVERED_ISSUERS_MAX,
    URL_CHARS_MAX,
    VECTOR_ISSUERS_MAX,
    VOTERS_MAX,
    WALL_MS_MAX,
)
from kvp2p.wire.cbor import CborValue, decode
from kvp2p.wire.field_checks import (
    INT64_MAX,
    UINT32_MAX,
    blob,
    fixed,
    flag,
    items,
    number,
    record,
    text,
)
from kvp2p.wire.link_messages import Credit, LinkMessage, Ping, Pong
from kvp2p.wire.mesh_format import ELECTION, FIELDS, MEMBER, STATE_HASH_BYTES
from kvp2p.wire.operation_codec import (
    decode_acknowledge,
    decode_operations,
    decode_outcome,
)

_ROW_VERSION_AT = 12  # where the version begins in a row
_FIRST_STAMP, _LAST_STAMP = (1).to_bytes(8, "big"), STAMP_MAX.to_bytes(8, "big")
_VECTOR_BYTES_MAX = VERSION_BYTES * (1 + VECTOR_ISSUERS_MAX)


def unpack(payload: bytes) -> list[Message]:
    """Decode a payload that must not contain link messages. Raises RemoteProtocolError."""
    messages: list[Message] = []
    for message in unpack_link(payload):
        if isinstance(message, Ping | Pong | Credit):
            raise RemoteProtocolError(f"a {type(message).__name__} is not allowed here")
        messages.append(message)
    return messages


def unpack_link(payload: bytes) -> list[Message | LinkMessage]:
    """Decode a payload that may contain link messages. Raises RemoteProtocolError."""
    elements = items(
        decode(payload, MESH_MESSAGE_BYTES_MAX), "a payload", MESH_MESSAGE_BYTES_MAX, 1
    )
    return [decode_one(element) for element in elements]


def decode_one(value: CborValue) -> Message | LinkMessage:
    """Decode one message from its CBOR array. Raises RemoteProtocolError."""
    fields = items(value, "a message", 12, 2)
    tag = fields[0]
    # `tag` must not be True, because a dictionary treats True as 1.
    decoder = _DECODERS.get(tag) if type(tag) is int else None
    if decoder is None:
        raise RemoteProtocolError("a message has an unknown kind")
    return decoder(fields)


def _decode_frame(value: CborValue) -> Frame:
    _, term, issuer, after, upto, positions, rows, purge = record(value, "a Frame", FIELDS[1])
    start, end = _stamp(after, "after"), _stamp(upto, "upto")
    if start >= end:
        raise RemoteProtocolError("a Frame ends at or before its start")
    keyed_rows = _decode_rows(rows)
    placed = _decode_positions(positions, start, end, len(keyed_rows))
    own_term = number(term, "term", UINT32_MAX)
    if purge is None:
        return Frame(own_term, _issuer(issuer), start, end, placed, keyed_rows)
    if placed and placed[-1][0] == end:
        raise RemoteProtocolError("a row and a Purge have the same position")
    decoded = decode_purge(blob(purge, "a Purge", PURGE_BYTES + _VECTOR_BYTES_MAX))
    if decoded.gc_horizon > make_version(own_term, end, _issuer(issuer)):
        raise RemoteProtocolError("the GC horizon of a Purge is above its own position")
    return Frame(own_term, _issuer(issuer), start, end, placed, keyed_rows, decoded)


def _decode_positions(
    value: CborValue, after: int, upto: int, rows: int
) -> tuple[tuple[Stamp, int], ...]:
    flat = items(value, "the positions of a Frame", 2 * FRAME_POSITIONS_MAX)
    if len(flat) % 2:
        raise RemoteProtocolError("the positions of a Frame are not in pairs")
    positions: list[tuple[Stamp, int]] = []
    used: set[int] = set()
    stamp = after
    for step, index in zip(flat[::2], flat[1::2], strict=True):
        if type(step) is not int or step < 1 or type(index) is not int or index >= rows:
            raise RemoteProtocolError(
                "the positions of a Frame do not ascend, or one refers to a missing row"
            )
        stamp += step
        positions.append((Stamp(stamp), index))
        used.add(index)
    if stamp > upto:
        raise RemoteProtocolError("a position of a Frame is above its end")
    if len(used) != rows:
        raise RemoteProtocolError("a Frame has a row without a position")
    return tuple(positions)


def _decode_rows(value: CborValue) -> tuple[KeyedRow, ...]:
    flat = items(value, "rows", 3 * FRAME_POSITIONS_MAX)
    if len(flat) % 3:
        raise RemoteProtocolError("rows are not in groups of three")
    rows: list[KeyedRow] = []
    for namespace, key, row in zip(flat[::3], flat[1::3], flat[2::3], strict=True):
        if (
            type(namespace) is bytes
            and type(key) is bytes
            and type(row) is bytes
            and len(namespace) == ID_BYTES
            and namespace != SYSTEM_NAMESPACE
            and is_valid_plain_row(key, row)
            and _FIRST_STAMP <= row[4 + _ROW_VERSION_AT : 12 + _ROW_VERSION_AT] <= _LAST_STAMP
        ):
            rows.append((NamespaceId(namespace), key, row))  # the usual case
            continue
        if type(key) is not bytes or type(row) is not bytes:
            raise RemoteProtocolError("a key or a row is not a byte string")
        check_row(key, row)  # also checks the lengths
        if not _stamp(version_stamp(row_version(row)), "the stamp of a row"):
            raise RemoteProtocolError("a row has the invalid stamp 0")
        space = NamespaceId(fixed(namespace, ID_BYTES, "namespace"))
        if is_purge_key(space, key):
            raise RemoteProtocolError("a row has a key that is reserved for Purges")
        rows.append((space, key, row))
    return tuple(rows)


def _decode_digest(value: CborValue) -> Digest:
    (
        _,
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
    ) = record(value, "a Digest", FIELDS[2])
    return Digest(
        vector=_vector(vector),
        state_hash=fixed(state_hash, STATE_HASH_BYTES, "state_hash"),
        comparable=flag(comparable, "comparable"),
        log_start=_vector(log_start),
        designation=None if designation is None else _decode_designation(designation),
        leads=None if leads is None else _issuer(leads),
        bootstrapped=flag(bootstrapped, "bootstrapped"),
        wall_ms=number(wall_ms, "wall_ms", WALL_MS_MAX),
        clock_ms=number(clock_ms, "clock_ms", WALL_MS_MAX),
        visible=None if visible is None else _vector(visible),
        election=_decode_election(election),
    )


def _decode_election(value: CborValue) -> ElectionState:
    disk, promise, asks, serves, misses, hears, released, successor, sent_ns = record(
        value, "an election state", ELECTION
    )
    return ElectionState(
        disk=DiskId(fixed(disk, DISK_BYTES, "disk")),
        promise=None if promise is None else _decode_designation(promise),
        asks=flag(asks, "asks"),
        serves=flag(serves, "serves"),
        misses=flag(misses, "misses"),
        hears=tuple(map(_node, items(hears, "hears", 2 * VOTERS_MAX))),
        released=None if released is None else _decode_designation(released),
        successor=None if successor is None else _node(successor),
        sent_ns=number(sent_ns, "sent_ns", INT64_MAX),
    )


def _decode_ack(value: CborValue) -> Ack:
    _, issuer, upto, chunks_upto, heard_ns = record(value, "an Ack", FIELDS[13])
    return Ack(
        _issuer(issuer),
        _stamp(upto, "upto"),
        _stamp(chunks_upto, "chunks_upto"),
        number(heard_ns, "heard_ns", INT64_MAX),
    )


def _decode_designation(value: CborValue) -> Designation:
    term, first_issuer, node = record(value, "a designation", ("term", "first_issuer", "node"))
    return Designation(number(term, "term", UINT32_MAX), _issuer(first_issuer), _node(node))


def _decode_pull(value: CborValue) -> Pull:
    _, term, issuer, after, bytes_max = record(value, "a Pull", FIELDS[3])
    wanted = number(bytes_max, "bytes_max", PULL_BYTES_MAX, 1)
    return Pull(number(term, "term", UINT32_MAX), _issuer(issuer), _stamp(after, "after"), wanted)


def _decode_pull_end(value: CborValue) -> PullEnd:
    _, issuer, upto, trimmed = record(value, "a PullEnd", FIELDS[4])
    return PullEnd(_issuer(issuer), _stamp(upto, "upto"), flag(trimmed, "trimmed"))


def _decode_snapshot_request(value: CborValue) -> SnapshotRequest:
    _, snapshot, after, parts = record(value, "a SnapshotRequest", FIELDS[5])
    wanted = number(parts, "parts", SNAPSHOT_PARTS_MAX, 1)
    return SnapshotRequest(number(snapshot, "snapshot"), _decode_row_key(after), wanted)


def _decode_snapshot_part(value: CborValue) -> SnapshotPart:
    _, snapshot, after, upto, rows, vector, uncovered, chunks = record(
        value, "a SnapshotPart", FIELDS[6]
    )
    start, end, keyed_rows = _decode_row_key(after), _decode_row_key(upto), _decode_rows(rows)
    before = start
    for namespace, key, _ in keyed_rows:
        if before is not None and (namespace, key) <= before:
            raise RemoteProtocolError("the rows of a SnapshotPart do not ascend")
        before = (namespace, key)
    # The next part has the rows after `end`. So no row of this part may be beyond `end`, and `end`
    # must be beyond `start`, or the snapshot would not advance.
    if end is not None and (
        (before is not None and before > end) or (start is not None and end <= start)
    ):
        raise RemoteProtocolError("a SnapshotPart ends before its last row or before its start")
    uncovered_vector = _vector(uncovered)
    if len(uncovered_vector) > UNCOVERED_ISSUERS_MAX:
        raise RemoteProtocolError(
            f"a SnapshotPart has {len(uncovered_vector)} issuers of uncovered rows; "
            f"the limit is {UNCOVERED_ISSUERS_MAX}"
        )
    return SnapshotPart(
        number(snapshot, "snapshot"),
        start,
        end,
        keyed_rows,
        _vector(vector),
        uncovered_vector,
        _decode_chunks(chunks),
    )


def _decode_chunks(value: CborValue) -> tuple[tuple[ChunkId, bytes], ...]:
    flat = items(value, "chunks", MESH_MESSAGE_BYTES_MAX // CHUNK_ID_BYTES)
    if len(flat) % 2:
        raise RemoteProtocolError("chunks are not in pairs")
    return tuple(
        (ChunkId(fixed(chunk, CHUNK_ID_BYTES, "chunk")), blob(content, "content", CHUNK_BYTES, 1))
        for chunk, content in zip(flat[::2], flat[1::2], strict=True)
    )


def _decode_row_key(value: CborValue) -> RowKey | None:
    if value is None:
        return None
    namespace, key = record(value, "a row key", ("namespace", "key"))
    # The key may be empty. That is the place before the first key of the namespace.
    return NamespaceId(fixed(namespace, ID_BYTES, "namespace")), blob(key, "key", KEY_BYTES_MAX)


def _decode_forward(value: CborValue) -> Forward:
    _, request, deadline_ns, operations, acknowledge = record(value, "a Forward", FIELDS[7])
    return Forward(
        number(request, "request"),
        number(deadline_ns, "deadline_ns", INT64_MAX),
        decode_operations(operations),
        decode_acknowledge(acknowledge),
    )


def _decode_forward_outcome(value: CborValue) -> ForwardOutcome:
    _, request, outcome = record(value, "a ForwardOutcome", FIELDS[8])
    return ForwardOutcome(number(request, "request"), decode_outcome(outcome))


def _decode_roster(value: CborValue) -> Roster:
    _, members, removed = record(value, "a Roster", FIELDS[9])
    rows = tuple(map(_decode_member, items(members, "members", MEMBERS_MAX)))
    return Roster(rows, flag(removed, "removed"))


def _decode_member(value: CborValue) -> Member:
    node, incarnation, name, mesh_url, data_url, api_url = record(value, "a member", MEMBER)
    return Member(
        node=_node(node),
        incarnation=number(incarnation, "incarnation", INCARNATION_MAX),
        name=text(name, "name", MEMBER_NAME_CHARS_MAX),
        mesh_url=text(mesh_url, "mesh_url", URL_CHARS_MAX),
        data_url=text(data_url, "data_url", URL_CHARS_MAX),
        api_url=text(api_url, "api_url", URL_CHARS_MAX),
    )


def _decode_chunk_pull(value: CborValue) -> ChunkPull:
    _, chunk, offset, part_bytes = record(value, "a ChunkPull", FIELDS[10])
    return ChunkPull(
        _chunk(chunk),
        number(offset, "offset", CHUNK_BYTES - 1),
        number(part_bytes, "part_bytes", CHUNK_PART_BYTES, CHUNK_PART_BYTES_MIN),
    )


def _decode_chunk_part(value: CborValue) -> ChunkPart:
    _, chunk, offset, total_bytes, data = record(value, "a ChunkPart", FIELDS[11])
    total = number(total_bytes, "total_bytes", CHUNK_BYTES, 1)
    start, piece = number(offset, "offset", total - 1), blob(data, "data", CHUNK_PART_BYTES, 1)
    if start + len(piece) > total:
        raise RemoteProtocolError("a ChunkPart goes beyond the end of its chunk")
    return ChunkPart(_chunk(chunk), start, total, piece)


def _decode_chunk_missing(value: CborValue) -> ChunkMissing:
    return ChunkMissing(_chunk(record(value, "a ChunkMissing", FIELDS[12])[1]))


def _decode_ping(value: CborValue) -> Ping:
    return Ping(number(record(value, "a Ping", FIELDS[32])[1], "number"))


def _decode_pong(value: CborValue) -> Pong:
    _, serial, clock_ns = record(value, "a Pong", FIELDS[33])
    return Pong(number(serial, "number"), number(clock_ns, "clock_ns", INT64_MAX))


def _decode_credit(value: CborValue) -> Credit:
    _, lane, taken_bytes = record(value, "a Credit", FIELDS[34])
    return Credit(
        Lane(number(lane, "lane", Lane.CHUNKS, Lane.DATA)),
        number(taken_bytes, "taken_bytes", UINT32_MAX, 1),
    )


def _vector(value: CborValue) -> VersionVector:
    vector = VersionVector.decode(blob(value, "a version vector", _VECTOR_BYTES_MAX))
    _stamp(vector.latest_stamp(), "the latest stamp of a version vector")
    return vector


def _stamp(value: CborValue, what: str) -> Stamp:
    return Stamp(number(value, what, STAMP_MAX))


def _issuer(value: CborValue) -> Issuer:
    return Issuer(fixed(value, ISSUER_BYTES, "issuer"))


def _chunk(value: CborValue) -> ChunkId:
    return ChunkId(fixed(value, CHUNK_ID_BYTES, "chunk"))


def _node(value: CborValue) -> NodeId:
    return NodeId(fixed(value, ID_BYTES, "node"))


_DECODERS: dict[int, Callable[[CborValue], Message | LinkMessage]] = {
    1: _decode_frame,
    2: _decode_digest,
    3: _decode_pull,
    4: _decode_pull_end,
    5: _decode_snapshot_request,
    6: _decode_snapshot_part,
    7: _decode_forward,
    8: _decode_forward_outcome,
    9: _decode_roster,
    10: _decode_chunk_pull,
    11: _decode_chunk_part,
    12: _decode_chunk_missing,
    13: _decode_ack,
    32: _decode_ping,
    33: _decode_pong,
    34: _decode_credit,
}
