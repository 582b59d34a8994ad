"""Hypothesis strategies that generate valid messages of every kind."""

from hypothesis import strategies as st
from msgspec import structs

from kvp2p.core.data.epoch import Epoch
from kvp2p.core.data.log_entry import KeyedRow, LogEntry, Purge, RowKey, is_purge_key
from kvp2p.core.data.messages import (
    CHUNK_PART_BYTES_MIN,
    Ack,
    Append,
    ChunkMissing,
    ChunkPart,
    ChunkPull,
    ChunksStaged,
    Digest,
    DigestRequest,
    Forward,
    ForwardOutcome,
    Heartbeat,
    Lane,
    LaneFragment,
    Member,
    MemberAnswer,
    Message,
    Pull,
    PullEnd,
    PullResult,
    Question,
    ReleaseChunks,
    RequestVote,
    Roster,
    Run,
    SnapshotPart,
    SnapshotRequest,
    StageChunks,
    TailEntry,
    TailPull,
    TimeoutNow,
    Vote,
)
from kvp2p.core.data.operations import (
    JURISDICTIONS,
    MODES,
    Acknowledge,
    Condition,
    CreateNamespace,
    Delete,
    DeleteNamespace,
    Ending,
    Operation,
    Outcome,
    Put,
    RenameNamespace,
    UndeleteNamespace,
    named_by,
)
from kvp2p.core.data.row import ChunkId, ChunkList, Kind, encode_chunk_list, encode_row
from kvp2p.core.ids import (
    AccountId,
    DiskId,
    EpochId,
    NamespaceId,
    NodeId,
    Stamp,
    Version,
    make_version,
    version_stamp,
    version_term,
    with_stamp,
)
from kvp2p.core.limits import (
    CHUNK_BYTES,
    CHUNK_PART_BYTES,
    CLOCK_OFFSET_MS_MAX,
    COUNTER_MAX,
    EXPIRES_AT_MAX,
    EXPIRES_IN_MAX,
    PULL_BYTES_MAX,
    STAMP_MAX,
    WALL_MS_MAX,
)
from kvp2p.core.wire.mesh_format import Credit, LinkMessage, Ping, Pong, Receipt, ReceiptRequest
from kvp2p.runtime.ipc.messages import (
    AwaitVersion,
    Hello,
    LocalEndUpload,
    LocalForceLeader,
    LocalForgetJournal,
    LocalMessage,
    LocalMoveLeader,
    LocalOutcome,
    LocalRejoin,
    LocalRepair,
    LocalStageChunk,
    Query,
    QueryAnswer,
    ReadinessReport,
    Report,
    SetClock,
    SubmitWrite,
)

u32 = st.integers(0, (1 << 32) - 1)
u64 = st.integers(0, (1 << 64) - 1)
id16 = st.binary(min_size=16, max_size=16)
namespaces = id16.map(NamespaceId)
nodes = id16.map(NodeId)
epoch_ids = st.binary(min_size=4, max_size=4).map(EpochId)
tokens = st.lists(st.binary(min_size=32, max_size=32), max_size=2).map(tuple)
disks = st.binary(min_size=8, max_size=8).map(DiskId)
u63 = st.integers(0, (1 << 63) - 1)
stamp_numbers = st.integers(0, STAMP_MAX)
stamps = stamp_numbers.map(Stamp)
positions = st.builds(make_version, u32, stamps, epoch_ids)
versions = st.binary(min_size=20, max_size=20).map(Version)
keys = st.binary(min_size=1, max_size=512)
places = st.tuples(namespaces, keys).filter(lambda place: not is_purge_key(*place))
metadata = st.none() | st.binary(max_size=1024)
texts = st.text(max_size=64)

chunk_ids = st.binary(min_size=32, max_size=32).map(ChunkId)
chunk_lists = st.lists(chunk_ids, min_size=1, max_size=5).map(
    lambda ids: ChunkList(len(ids) * 7 - 3, 7, tuple(ids))
)


@st.composite
def object_bodies(draw: st.DrawFn) -> bytes:
    return encode_chunk_list(draw(chunk_lists)) + draw(st.binary(min_size=53, max_size=53))


@st.composite
def rows(draw: st.DrawFn) -> bytes:
    expires_at, version = draw(u64), draw(positions.filter(version_stamp))
    if draw(st.booleans()):
        return encode_row(Kind.TOMBSTONE, b"", None, expires_at, version)
    if draw(st.booleans()):
        return encode_row(
            Kind.CHUNKED, encode_chunk_list(draw(chunk_lists)), draw(metadata), expires_at, version
        )
    if draw(st.booleans()):
        return encode_row(Kind.OBJECT, draw(object_bodies()), draw(metadata), expires_at, version)
    return encode_row(
        Kind.VALUE, draw(st.binary(max_size=300)), draw(metadata), expires_at, version
    )


keyed_rows: st.SearchStrategy[KeyedRow] = st.builds(
    lambda place, row: (*place, row), places, rows()
)
row_keys: st.SearchStrategy[RowKey] = st.tuples(namespaces, st.binary(max_size=512))


@st.composite
def entries(draw: st.DrawFn) -> LogEntry:
    first, *marks = sorted(draw(st.sets(stamps, min_size=2, max_size=9)))
    position = make_version(draw(u32), marks[-1], draw(epoch_ids))
    after = draw(positions)
    if version_term(after) >= version_term(position):  # in an earlier term, any stamp is valid
        after = with_stamp(position, first)
    if draw(st.integers(0, 4)) == 0:
        purge = Purge(min(after, draw(positions)), draw(st.binary(min_size=24, max_size=24)))
        return LogEntry(after, position, purge=purge)
    # Each row has at least one position. The other positions refer to random rows.
    held = draw(st.lists(keyed_rows, min_size=1, max_size=len(marks)))
    more = [draw(st.integers(0, len(held) - 1)) for _ in marks[len(held) :]]
    indexes = draw(st.permutations([*range(len(held)), *more]))
    # The checksum of a row does not include its version.
    newest = [
        (*keyed_row[:2], keyed_row[2][:12] + max(keyed_row[2][12:32], position) + keyed_row[2][32:])
        for keyed_row in held
    ]
    return LogEntry(after, position, tuple(zip(marks, indexes, strict=True)), tuple(newest))


@st.composite
def appends(draw: st.DrawFn) -> Append:
    entry = draw(entries() | positions.map(lambda last: LogEntry(last, last)))
    commit = draw(positions)
    return Append(version_term(max(entry.position, commit)), draw(u63), commit, entry)


@st.composite
def heartbeats(draw: st.DrawFn) -> Heartbeat:
    commit = draw(positions)
    return Heartbeat(max(draw(u32), version_term(commit)), draw(u63), commit, draw(st.booleans()))


@st.composite
def snapshot_parts(draw: st.DrawFn) -> SnapshotPart:
    start, *inner, end = sorted(draw(st.sets(places, min_size=2, max_size=6)))
    part = tuple((namespace, key, draw(rows())) for namespace, key in inner)
    after = draw(st.sampled_from([None, start]))
    upto = draw(st.sampled_from([None, end]))
    return SnapshotPart(
        draw(u64), after, upto, part, draw(positions), draw(positions), draw(positions)
    )


@st.composite
def puts(draw: st.DrawFn) -> Put:
    condition, if_version = draw(conditions)
    expires_at, expires_in = draw(
        st.sampled_from([(0, 0), (1, 0), (EXPIRES_AT_MAX, 0), (0, 1), (0, EXPIRES_IN_MAX)])
    )
    is_chunked = draw(st.booleans())
    namespace, key = draw(places)
    put = Put(
        namespace=namespace,
        key=key,
        value=encode_chunk_list(draw(chunk_lists)) if is_chunked else draw(st.binary(max_size=300)),
        metadata=draw(metadata),
        expires_at=expires_at,
        condition=condition,
        if_version=if_version,
        expires_in=expires_in,
        is_chunked=is_chunked,
        is_atomic=not is_chunked and draw(st.booleans()),  # large values cannot be atomic
    )
    if put.is_atomic or draw(st.booleans()):
        return put
    if draw(st.booleans()):
        return structs.replace(put, to_bucket=True)
    return structs.replace(put, value=draw(object_bodies()), is_chunked=False, is_object=True)


conditions: st.SearchStrategy[tuple[Condition, Version | None]] = st.one_of(
    st.tuples(st.sampled_from([Condition.ALWAYS, Condition.ABSENT, Condition.PRESENT]), st.none()),
    st.tuples(st.just(Condition.VERSION_IS), versions),
)
deletes = st.builds(
    lambda place, held, is_atomic: structs.replace(Delete(*place, *held), is_atomic=is_atomic),
    places,
    conditions,
    st.booleans(),
)
titles = st.text(min_size=1, max_size=512)
creates = st.builds(
    CreateNamespace,
    namespaces,
    id16.map(AccountId),
    titles,
    st.sampled_from(JURISDICTIONS),
    st.sampled_from(MODES),
)
renames = st.builds(RenameNamespace, namespaces, titles)
drops = st.builds(DeleteNamespace, namespaces, st.booleans())
undeletes = st.builds(UndeleteNamespace, namespaces, titles)
by_title = st.builds(named_by, puts() | deletes | drops, titles)
operations: st.SearchStrategy[tuple[Operation, ...]] = st.lists(
    st.one_of(puts(), deletes, creates, renames, drops, undeletes, by_title),
    max_size=5,
).map(tuple)
outcomes = st.builds(
    Outcome,
    ending=st.sampled_from(Ending),
    code=texts,
    message=st.text(max_size=200),
    version=st.none() | versions,
    namespace=st.none() | namespaces,
    created=st.booleans(),
    visible=st.booleans(),
    sums=st.lists(st.integers(-COUNTER_MAX, COUNTER_MAX), max_size=3).map(tuple),
)
epochs = st.builds(Epoch, epoch_ids, st.sets(positions, max_size=3).map(sorted).map(tuple))
digests = st.builds(
    Digest,
    epoch=epochs,
    position=positions,
    last=positions,
    uncovered=positions,
    log_start=positions,
    state_hash=id16,
    bootstrapped=st.booleans(),
    disk=disks,
    term=u32,
    leader=st.none() | nodes,
    serves=st.booleans(),
    has_room=st.booleans(),
    wall_ms=st.integers(0, WALL_MS_MAX),
    clock_ms=st.integers(0, WALL_MS_MAX),
    route=st.none() | st.lists(nodes, max_size=3).map(tuple),
    lag_ms=u32,
    ackable=positions,
    clock_term=u32,
)
members = st.builds(Member, nodes, u63, texts, texts, texts)


@st.composite
def chunk_parts(draw: st.DrawFn) -> ChunkPart:
    data = draw(st.binary(min_size=1, max_size=300))
    offset = draw(st.integers(0, CHUNK_BYTES - len(data)))
    total = draw(st.integers(offset + len(data), CHUNK_BYTES))
    return ChunkPart(draw(chunk_ids), offset, total, data)


credited_lanes = st.sampled_from([Lane.DATA, Lane.SNAPSHOTS, Lane.CHUNKS])
messages: st.SearchStrategy[Message] = st.one_of(
    entries(),
    appends(),
    heartbeats(),
    digests,
    st.builds(Ack, u32, disks, positions, u63, st.booleans(), st.booleans()),
    st.builds(RequestVote, u32, positions, st.booleans()),
    st.builds(Vote, u32, disks, st.booleans()),
    st.builds(TimeoutNow, u32),
    st.builds(StageChunks, u64, st.lists(chunk_ids, min_size=1, unique=True).map(tuple)),
    st.builds(ChunksStaged, u64, st.booleans()),
    st.builds(ReleaseChunks, u64),
    st.builds(TailPull),
    st.builds(Question, u63, nodes, st.text(max_size=64), st.lists(nodes, max_size=9).map(tuple)),
    st.builds(MemberAnswer, u63, st.binary(max_size=99)),
    st.builds(TailEntry, entries()),
    st.builds(Pull, positions, st.integers(1, PULL_BYTES_MAX)),
    st.builds(PullEnd, positions, st.sampled_from(PullResult)),
    st.builds(SnapshotRequest, u64, st.none() | row_keys),
    st.sets(places, max_size=5).map(
        lambda ends: SnapshotRequest(1, None, 1, tuple(Run(end, bytes(16)) for end in sorted(ends)))
    ),
    st.builds(DigestRequest),
    snapshot_parts(),
    st.builds(Forward, u64, u32, u63, operations, st.sampled_from(Acknowledge), tokens),
    st.builds(ForwardOutcome, u64, outcomes),
    st.builds(Roster, st.lists(members, max_size=5).map(tuple), st.booleans(), epoch_ids),
    st.builds(
        ChunkPull,
        chunk_ids,
        st.integers(0, CHUNK_BYTES - 1),
        st.integers(CHUNK_PART_BYTES_MIN, CHUNK_PART_BYTES),
    ),
    chunk_parts(),
    st.builds(ChunkMissing, chunk_ids),
    st.builds(LaneFragment, credited_lanes, st.booleans(), st.binary(max_size=99)),
)
link_messages: st.SearchStrategy[LinkMessage] = st.one_of(
    st.builds(Ping, u64),
    st.builds(Pong, u64, u63),
    st.builds(Credit, credited_lanes, st.integers(1, (1 << 32) - 1)),
    st.builds(ReceiptRequest),
    st.builds(Receipt),
)
local_messages: st.SearchStrategy[LocalMessage] = st.one_of(
    st.builds(Hello, texts, u32),
    st.builds(SubmitWrite, u64, u64, operations, st.sampled_from(Acknowledge), tokens),
    st.builds(AwaitVersion, u64, versions, u64),
    st.lists(st.tuples(st.text(min_size=1, max_size=64), u64), max_size=5).map(tuple).map(Report),
    st.builds(Query, u64, texts),
    st.builds(LocalOutcome, u64, outcomes),
    st.builds(QueryAnswer, u64, st.binary(max_size=300)),
    st.builds(ReadinessReport, st.booleans(), texts, u63, u64, texts),
    st.builds(LocalStageChunk, u64, u64, chunk_ids, st.binary(min_size=1, max_size=300)),
    st.builds(LocalEndUpload, u64),
    st.builds(LocalRejoin, u64, nodes),
    st.builds(LocalForgetJournal, u64, versions),
    st.builds(LocalRepair, u64),
    st.builds(LocalForceLeader, u64),
    st.builds(LocalMoveLeader, u64, nodes),
    st.builds(SetClock, u64, st.integers(-CLOCK_OFFSET_MS_MAX, CLOCK_OFFSET_MS_MAX)),
)
