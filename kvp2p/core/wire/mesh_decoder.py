"""Decoding of messages from other nodes. `mesh_format.py` describes the format.

Keeps true
* I9: `core/limits.py` bounds every field and the size of the payload.
* A payload is decoded completely or rejected completely, with RemoteProtocolError.
* A decoded message encodes to the same bytes again.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise

from kvp2p.core import limits
from kvp2p.core.data import messages
from kvp2p.core.data.epoch import Epoch
from kvp2p.core.data.log_entry import EXPIRY_KEY_BYTES, KeyedRow, LogEntry, Purge, RowKey
from kvp2p.core.data.messages import Ack, Append, Forward, ForwardOutcome, Heartbeat, Message
from kvp2p.core.data.row import (
    CHUNK_ID_BYTES,
    ChunkId,
    check_row,
    is_valid_plain_row,
    row_version,
)
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.ids import (
    DISK_BYTES,
    EPOCH_BYTES,
    ID_BYTES,
    SYSTEM_NAMESPACE,
    VERSION_BYTES,
    DiskId,
    EpochId,
    NamespaceId,
    NodeId,
    Stamp,
    Version,
    version_stamp,
    version_term,
    with_stamp,
)
from kvp2p.core.limits import ENTRY_POSITIONS_MAX, MESH_MESSAGE_BYTES_MAX, STAMP_MAX, TERM_MAX
from kvp2p.core.state.garbage_collection import is_purge_key
from kvp2p.core.wire.cbor import (
    INT64_MAX,
    UINT32_MAX,
    CborValue,
    blob,
    decode,
    fixed,
    flag,
    items,
    number,
    record,
    text,
)
from kvp2p.core.wire.mesh_format import (
    KINDS,
    MEMBER,
    STATE_HASH_BYTES,
    Credit,
    LinkMessage,
    Ping,
    Pong,
    shared_bytes,
)
from kvp2p.core.wire.operation_codec import (
    decode_acknowledge,
    decode_operations,
    decode_outcome,
    decode_tokens,
)

_ROW_VERSION_AT = 12  # where the version begins in a row
_FIRST_STAMP, _LAST_STAMP = (1).to_bytes(8, "big"), STAMP_MAX.to_bytes(8, "big")
_FIELDS_MAX = max(len(fields) for _, fields in KINDS.values())

# A message as an array. It has the right number of fields, and the first is its kind.
_Fields = list[CborValue]


def unpack_link(payload: bytes) -> list[Message | LinkMessage]:
    """Decode a payload, which may contain link messages. Raises RemoteProtocolError."""
    elements = items(
        decode(payload, MESH_MESSAGE_BYTES_MAX), "a payload", MESH_MESSAGE_BYTES_MAX, 1
    )
    return [decode_one(element) for element in elements]


def decode_one(value: CborValue) -> Message | LinkMessage:
    """Decode one message from its CBOR array. Raises RemoteProtocolError."""
    tag = items(value, "a message", _FIELDS_MAX, 1)[0]
    # `tag` must not be True, because a dictionary treats True as 1.
    if type(tag) is not int or tag not in KINDS:
        raise RemoteProtocolError("a message has an unknown kind")
    return _DECODERS[tag](record(value, *KINDS[tag]))


def _decode_append(fields: _Fields) -> Append:
    _, term, round_number, commit, after, position, positions, rows, purge = fields
    if after == position and positions == [] and rows == [] and purge is None:
        probed = _position(position, "position")
        entry = LogEntry(probed, probed)
    else:
        entry = _decode_entry(fields)
    own_term, committed = _term(term), _position(commit, "commit")
    if version_term(max(entry.position, committed)) > own_term:
        raise RemoteProtocolError("an Append has a position of a later term than its own")
    return Append(own_term, number(round_number, "round", INT64_MAX), committed, entry)


def _decode_heartbeat(fields: _Fields) -> Heartbeat:
    _, term, round_number, commit, is_healthy = fields
    own_term, committed = _term(term), _position(commit, "commit")
    if version_term(committed) > own_term:
        raise RemoteProtocolError("a Heartbeat has a position of a later term than its own")
    own_round = number(round_number, "round", INT64_MAX)
    return Heartbeat(own_term, own_round, committed, flag(is_healthy, "is_healthy"))


def _decode_ack(fields: _Fields) -> Ack:
    _, term, disk, position, round_number, has_room, has_gap = fields
    return Ack(
        _term(term),
        _disk(disk),
        _position(position, "position"),
        number(round_number, "round", INT64_MAX),
        flag(has_room, "has_room"),
        flag(has_gap, "has_gap"),
    )


def _decode_request_vote(fields: _Fields) -> messages.RequestVote:
    _, term, last, is_pre_vote = fields
    return messages.RequestVote(
        _term(term), _position(last, "last"), flag(is_pre_vote, "is_pre_vote")
    )


def _decode_vote(fields: _Fields) -> messages.Vote:
    _, term, disk, is_pre_vote = fields
    return messages.Vote(_term(term), _disk(disk), flag(is_pre_vote, "is_pre_vote"))


def _decode_stage_chunks(fields: _Fields) -> messages.StageChunks:
    _, request, chunks = fields
    listed = tuple(map(_chunk, items(chunks, "chunks", limits.CHUNKS_PER_WRITE_MAX, 1)))
    if len(set(listed)) != len(listed):
        raise RemoteProtocolError("a StageChunks lists a chunk twice")
    return messages.StageChunks(number(request, "request"), listed)


def _decode_entry(fields: _Fields) -> LogEntry:
    """Decode the last five fields of a message."""
    after, position, positions, rows, purge = fields[-5:]
    start, end = _position(after, "after"), _position(position, "position")
    if start >= end:
        raise RemoteProtocolError("an entry ends at or before its start")
    if purge is None:
        keyed_rows = _decode_rows(rows)
        placed = _decode_positions(positions, start, end, keyed_rows)
        return LogEntry(start, end, placed, keyed_rows)
    if positions != [] or rows != []:
        raise RemoteProtocolError("an entry has both rows and a Purge")
    horizon, expired_upto = record(purge, "a Purge", Purge._fields)
    decoded = Purge(
        _position(horizon, "horizon"), fixed(expired_upto, EXPIRY_KEY_BYTES, "expired_upto")
    )
    if decoded.horizon > start:
        raise RemoteProtocolError("the GC horizon of a Purge is beyond the position before it")
    return LogEntry(start, end, purge=decoded)


def _decode_positions(
    value: CborValue, after: Version, position: Version, rows: tuple[KeyedRow, ...]
) -> tuple[tuple[Stamp, int], ...]:
    flat = items(value, "the positions of an entry", 2 * ENTRY_POSITIONS_MAX, 2)
    if len(flat) % 2:
        raise RemoteProtocolError("the positions of an entry are not in pairs")
    positions: list[tuple[Stamp, int]] = []
    stamp, count = 0, len(rows)
    last_stamps = [0] * count  # for each row: the stamp of its last position
    for step, index in zip(flat[::2], flat[1::2], strict=True):
        if type(step) is not int or step < 1 or type(index) is not int or index >= count:
            raise RemoteProtocolError(
                "the positions of an entry do not ascend, or one refers to a missing row"
            )
        last_stamps[index] = stamp = stamp + step
        positions.append((Stamp(stamp), index))
    if stamp != version_stamp(position):
        raise RemoteProtocolError("the positions of an entry do not end at its last position")
    if with_stamp(position, positions[0][0]) <= after:
        raise RemoteProtocolError("a position of an entry is at or before its start")
    if 0 in last_stamps:
        raise RemoteProtocolError("an entry has a row without a position")
    term, rest = position[:4], position[12:]
    for (_, _, row), last in zip(rows, last_stamps, strict=True):
        if row[12:32] < term + last.to_bytes(8, "big") + rest:
            raise RemoteProtocolError("the version of a row is below its position")
    return tuple(positions)


def _decode_rows(value: CborValue) -> tuple[KeyedRow, ...]:
    flat = items(value, "rows", 3 * ENTRY_POSITIONS_MAX)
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
            and _FIRST_STAMP <= row[4 + _ROW_VERSION_AT : 12 + _ROW_VERSION_AT] <= _LAST_STAMP
        ):
            if not is_valid_plain_row(key, row):
                check_row(key, row)
            rows.append((NamespaceId(namespace), key, row))  # the usual case
            continue
        if type(key) is not bytes or type(row) is not bytes:
            raise RemoteProtocolError("a key or a row is not a byte string")
        check_row(key, row)  # also checks the lengths
        number(version_stamp(row_version(row)), "the stamp of a row", STAMP_MAX, 1)
        space = NamespaceId(fixed(namespace, ID_BYTES, "namespace"))
        if is_purge_key(space, key):
            raise RemoteProtocolError("a row has a key that is reserved for Purges")
        rows.append((space, key, row))
    return tuple(rows)


def _decode_digest(fields: _Fields) -> messages.Digest:
    epoch, forks, position, last, uncovered, log_start, state_hash = fields[1:8]
    bootstrapped, disk, term, leader, serves, wall_ms, clock_ms, has_room = fields[8:16]
    relays, lag_ms, ackable, clock_term = fields[16:]
    versions = tuple(
        _position(one, "a fork") for one in items(forks, "forks", limits.EPOCH_FORKS_MAX)
    )
    if any(one >= following for one, following in pairwise(versions)):
        raise RemoteProtocolError("the forks of an epoch do not ascend")
    return messages.Digest(
        epoch=Epoch(_epoch(epoch), versions),
        position=_position(position, "position"),
        last=_position(last, "last"),
        uncovered=_position(uncovered, "uncovered"),
        log_start=_position(log_start, "log_start"),
        state_hash=fixed(state_hash, STATE_HASH_BYTES, "state_hash"),
        bootstrapped=flag(bootstrapped, "bootstrapped"),
        disk=_disk(disk),
        term=_term(term),
        leader=None if leader is None else _node(leader),
        serves=flag(serves, "serves"),
        wall_ms=number(wall_ms, "wall_ms", limits.WALL_MS_MAX),
        clock_ms=number(clock_ms, "clock_ms", limits.WALL_MS_MAX),
        has_room=flag(has_room, "has_room"),
        relays=(
            None
            if relays is None
            else tuple(map(_node, items(relays, "relays", limits.TRANSIT_HOPS_MAX)))
        ),
        lag_ms=number(lag_ms, "lag_ms", limits.WALL_MS_MAX),
        ackable=_position(ackable, "ackable"),
        clock_term=_term(clock_term),
    )


def _decode_pull(fields: _Fields) -> messages.Pull:
    _, after, bytes_max = fields
    return messages.Pull(
        _position(after, "after"), number(bytes_max, "bytes_max", limits.PULL_BYTES_MAX, 1)
    )


def _decode_pull_end(fields: _Fields) -> messages.PullEnd:
    _, upto, result = fields
    return messages.PullEnd(
        _position(upto, "upto"),
        messages.PullResult(number(result, "result", len(messages.PullResult) - 1)),
    )


def _decode_snapshot_request(fields: _Fields) -> messages.SnapshotRequest:
    _, snapshot, after, parts, runs = fields
    wanted = number(parts, "parts", limits.SNAPSHOT_PARTS_MAX, 1)
    start = _decode_row_key(after)
    hashed = _decode_runs(runs, start)
    return messages.SnapshotRequest(number(snapshot, "snapshot"), start, wanted, hashed)


def _decode_runs(value: CborValue, after: RowKey | None) -> tuple[messages.Run, ...]:
    flat = items(value, "runs", 3 * limits.RUNS_MAX)
    if len(flat) % 3:
        raise RemoteProtocolError("runs are not in groups of three")
    runs: list[messages.Run] = []
    before = b""
    for shared, rest, digest in zip(flat[::3], flat[1::3], flat[2::3], strict=True):
        length = number(shared, "the shared bytes of a run", len(before))
        full_key = before[:length] + blob(rest, "the key of a run", ID_BYTES + limits.KEY_BYTES_MAX)
        upto = _decode_row_key([full_key[:ID_BYTES], full_key[ID_BYTES:]])
        if upto is None or (after and upto <= after) or shared_bytes(before, full_key) != length:
            raise RemoteProtocolError("runs do not ascend, or one repeats bytes that it shares")
        runs.append(messages.Run(upto, fixed(digest, limits.RUN_DIGEST_BYTES, "digest")))
        before, after = full_key, upto
    return tuple(runs)


def _decode_equal(
    value: CborValue, after: RowKey | None, upto: RowKey | None
) -> tuple[tuple[RowKey | None, RowKey], ...]:
    """Decode the equal ranges of the part (after, upto]."""
    flat = [_decode_row_key(one) for one in items(value, "equal", 2 * limits.RUNS_MAX)]
    if len(flat) % 2:
        raise RemoteProtocolError("the ends of equal ranges are not in pairs")
    ranges: list[tuple[RowKey | None, RowKey]] = []
    for start, end in zip(flat[::2], flat[1::2], strict=True):
        # () is below each key, as None is here.
        if end is None or not (after or ()) <= (start or ()) < end <= (upto or end):
            raise RemoteProtocolError("equal ranges do not ascend within their SnapshotPart")
        ranges.append((start, end))
        after = end
    return tuple(ranges)


def _decode_snapshot_part(fields: _Fields) -> messages.SnapshotPart:
    snapshot, after, upto, rows, position, uncovered, gc_horizon = fields[1:8]
    chunks, deleted, equal = fields[8:]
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
    return messages.SnapshotPart(
        number(snapshot, "snapshot"),
        start,
        end,
        keyed_rows,
        _position(position, "position"),
        _position(uncovered, "uncovered"),
        _position(gc_horizon, "gc_horizon"),
        _decode_chunks(chunks),
        _decode_rows(deleted),
        _decode_equal(equal, start, end),
    )


def _decode_chunks(value: CborValue) -> tuple[tuple[ChunkId, bytes], ...]:
    flat = items(value, "chunks", MESH_MESSAGE_BYTES_MAX // CHUNK_ID_BYTES)
    if len(flat) % 2:
        raise RemoteProtocolError("chunks are not in pairs")
    return tuple(
        (_chunk(chunk), blob(content, "content", limits.CHUNK_BYTES, 1))
        for chunk, content in zip(flat[::2], flat[1::2], strict=True)
    )


def _decode_row_key(value: CborValue) -> RowKey | None:
    if value is None:
        return None
    namespace, key = record(value, "a row key", ("namespace", "key"))
    # The key may be empty. That is the place before the first key of the namespace.
    return NamespaceId(fixed(namespace, ID_BYTES, "namespace")), blob(
        key, "key", limits.KEY_BYTES_MAX
    )


def _decode_forward(fields: _Fields) -> Forward:
    _, request, term, deadline_ns, operations, acknowledge, tokens, relays = fields
    return Forward(
        number(request, "request"),
        _term(term),
        number(deadline_ns, "deadline_ns", INT64_MAX),
        decode_operations(operations),
        decode_acknowledge(acknowledge),
        decode_tokens(tokens),
        number(relays, "relays", limits.TRANSIT_HOPS_MAX),
    )


def _decode_forward_outcome(fields: _Fields) -> ForwardOutcome:
    _, request, outcome = fields
    return ForwardOutcome(number(request, "request"), decode_outcome(outcome))


def _decode_roster(fields: _Fields) -> messages.Roster:
    _, members, removed, epoch = fields
    rows = tuple(map(_decode_member, items(members, "members", limits.ROSTER_ROWS_MAX)))
    return messages.Roster(rows, flag(removed, "removed"), _epoch(epoch))


def _decode_member(value: CborValue) -> messages.Member:
    node, incarnation, name, mesh_url, data_url = record(value, "a member", MEMBER)
    return messages.Member(
        node=_node(node),
        incarnation=number(incarnation, "incarnation", limits.INCARNATION_MAX),
        name=text(name, "name", limits.MEMBER_NAME_CHARS_MAX),
        mesh_url=text(mesh_url, "mesh_url", limits.URL_CHARS_MAX),
        data_url=text(data_url, "data_url", limits.URL_CHARS_MAX),
    )


def _decode_question(fields: _Fields) -> messages.Question:
    _, serial, member, what, asked = fields
    return messages.Question(
        number(serial, "number", INT64_MAX),
        _node(member),
        text(what, "what", limits.DOCUMENT_NAME_CHARS_MAX),
        tuple(map(_node, items(asked, "asked", limits.ROSTER_ROWS_MAX))),
    )


def _decode_answer(fields: _Fields) -> messages.MemberAnswer:
    _, serial, document = fields
    return messages.MemberAnswer(
        number(serial, "number", INT64_MAX), blob(document, "document", limits.DOCUMENT_BYTES_MAX)
    )


def _decode_chunk_pull(fields: _Fields) -> messages.ChunkPull:
    _, chunk, offset, part_bytes = fields
    return messages.ChunkPull(
        _chunk(chunk),
        number(offset, "offset", limits.CHUNK_BYTES - 1),
        number(part_bytes, "part_bytes", limits.CHUNK_PART_BYTES, limits.CHUNK_PART_BYTES_MIN),
    )


def _decode_chunk_part(fields: _Fields) -> messages.ChunkPart:
    _, chunk, offset, total_bytes, data = fields
    total = number(total_bytes, "total_bytes", limits.CHUNK_BYTES, 1)
    start, piece = (
        number(offset, "offset", total - 1),
        blob(data, "data", limits.CHUNK_PART_BYTES, 1),
    )
    if start + len(piece) > total:
        raise RemoteProtocolError("a ChunkPart goes beyond the end of its chunk")
    return messages.ChunkPart(_chunk(chunk), start, total, piece)


def _decode_pong(fields: _Fields) -> Pong:
    _, serial, clock_ns = fields
    return Pong(number(serial, "number"), number(clock_ns, "clock_ns", INT64_MAX))


def _decode_credit(fields: _Fields) -> Credit:
    _, lane, taken_bytes = fields
    return Credit(
        messages.Lane(number(lane, "lane", messages.Lane.CHUNKS, messages.Lane.DATA)),
        number(taken_bytes, "taken_bytes", UINT32_MAX, 1),
    )


def _position(value: CborValue, what: str) -> Version:
    position = fixed(value, VERSION_BYTES, what)
    if position[4:12] > _LAST_STAMP:
        raise RemoteProtocolError(f"the stamp of {what} is above the limit of {STAMP_MAX}")
    return Version(position)


def _term(value: CborValue) -> int:
    return number(value, "term", TERM_MAX)


def _disk(value: CborValue) -> DiskId:
    return DiskId(fixed(value, DISK_BYTES, "disk"))


def _epoch(value: CborValue) -> EpochId:
    return EpochId(fixed(value, EPOCH_BYTES, "epoch"))


def _chunk(value: CborValue) -> ChunkId:
    return ChunkId(fixed(value, CHUNK_ID_BYTES, "chunk"))


def _node(value: CborValue) -> NodeId:
    return NodeId(fixed(value, ID_BYTES, "node"))


_DECODERS: dict[int, Callable[[_Fields], Message | LinkMessage]] = {
    1: _decode_entry,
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
    12: lambda fields: messages.ChunkMissing(_chunk(fields[1])),
    13: _decode_ack,
    14: _decode_append,
    15: _decode_heartbeat,
    16: _decode_request_vote,
    17: _decode_vote,
    18: lambda fields: messages.TimeoutNow(_term(fields[1])),
    19: _decode_stage_chunks,
    20: lambda fields: messages.ChunksStaged(number(fields[1], "request")),
    21: lambda fields: messages.ReleaseChunks(number(fields[1], "request")),
    22: lambda _: messages.TailPull(),
    23: lambda fields: messages.TailEntry(_decode_entry(fields)),
    27: lambda _: messages.DigestRequest(),
    29: _decode_question,
    30: _decode_answer,
    32: lambda fields: Ping(number(fields[1], "number")),
    33: _decode_pong,
    34: _decode_credit,
}
