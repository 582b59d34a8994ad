"""The messages that members exchange, each with its tag, its fields and their limits.

`Message` is the union of all of them, and `lane_of` gives the lane in which each travels on a link.
`kvp2p/core/wire` encodes and decodes them, and `core/DESIGN.md` says what each is for.

No message contains a secret. Only `Append` and `TailEntry` contain rows that may not be committed,
so the rows of all others may be applied [I5].
"""

from enum import IntEnum
from typing import Annotated, Final, NamedTuple

from kvp2p.core import limits
from kvp2p.core.data.epoch import Epoch
from kvp2p.core.data.log_entry import LogEntry, RowKey, RowsField, check_rows
from kvp2p.core.data.operations import (
    TOKENS_PER_WRITE_MAX,
    Acknowledge,
    OperationsField,
    Outcome,
    TokenHashField,
    check_write,
)
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.formats import (
    ArrayStruct,
    ChunkField,
    Count,
    DiskField,
    EpochField,
    NamespaceField,
    NodeField,
    Packing,
    Unsigned,
    VersionField,
    between,
    check_position,
    exact_length,
    length,
)
from kvp2p.core.ids import FIRST_DISK, FIRST_EPOCH, VERSION_ZERO, NodeId, version_term

# the smallest part that a peer may request: a chunk has 1 024 of them
CHUNK_PART_BYTES_MIN: Final = 256

_Term = Annotated[int, between(0, limits.TERM_MAX)]
_WallMs = Annotated[int, between(0, limits.WALL_MS_MAX)]
_Url = Annotated[str, length(0, limits.URL_CHARS_MAX)]
# The key may be empty. That is the place before the first key of the namespace.
_RowKey = tuple[NamespaceField, Annotated[bytes, length(0, limits.KEY_BYTES_MAX)]]
_Chunk = tuple[ChunkField, Annotated[bytes, length(1, limits.CHUNK_BYTES)]]
_ChunkOffset = Annotated[int, between(0, limits.CHUNK_BYTES - 1)]
FIRST_REPAIR: Final = 1 << 32  # repairs number their requests from here, and snapshots from 1
_CHUNKS_PER_PART_MAX: Final = limits.MESH_MESSAGE_BYTES_MAX // 64


class Lane(IntEnum):
    """The priority of a message on a link. The lane with the lowest number is sent first."""

    CONTROL = 0
    DATA = 1
    SNAPSHOTS = 2
    CHUNKS = 3


# --- elections and commits, between the voters


class RequestVote(ArrayStruct, frozen=True, tag=16):
    """A candidate asks for a vote in `term`. `last` is the last position of its log.

    With `is_pre_vote`, it only asks whether it would get the vote, and no term changes.
    """

    term: _Term
    last: VersionField
    is_pre_vote: bool

    def check(self) -> None:
        """Check the position."""
        check_position(self.last, "last")


class Vote(ArrayStruct, frozen=True, tag=17):
    """The answer to a RequestVote that is granted. `disk` is that of the sender."""

    term: _Term
    disk: DiskField
    is_pre_vote: bool


class TimeoutNow(ArrayStruct, frozen=True, tag=18):
    """The leader of `term` has stepped down. Its successor asks for votes at once."""

    term: _Term


class Heartbeat(ArrayStruct, frozen=True, tag=15):
    """The leader of `term` tells a voter that the log is committed up to `commit`.

    `round` rises with the leader's clock, and acks repeat it. Without `is_healthy`, the leader
    hears no majority or its disk stands still, so the voters may elect another one.
    """

    term: _Term
    round: Count
    commit: VersionField
    is_healthy: bool

    def check(self) -> None:
        """Check the position."""
        check_position(self.commit, "commit")
        if version_term(self.commit) > self.term:
            raise RemoteProtocolError("a Heartbeat has a position of a later term than its own")


class Append(ArrayStruct, frozen=True, tag=14):
    """The leader sends a voter an entry for its tail. The other fields are those of a Heartbeat.

    An entry with `after` equal to `position` is a probe: it only asks whether the voter has
    received everything up to there.
    """

    term: _Term
    round: Count
    commit: VersionField
    entry: LogEntry

    def check(self) -> None:
        """Check the entry and the positions."""
        entry = self.entry
        if entry == LogEntry(entry.position, entry.position):  # a probe
            check_position(entry.position, "position")
        else:
            entry.check()
        check_position(self.commit, "commit")
        if version_term(max(entry.position, self.commit)) > self.term:
            raise RemoteProtocolError("an Append has a position of a later term than its own")


class Ack(ArrayStruct, frozen=True, tag=13):
    """A voter answers the leader of `term`. It has not voted in a later term.

    position    the last position on its disk up to which it has all chunks, or VERSION_ZERO
    round       the latest round that it has received
    has_room    False if only the reserve of its disk is left
    has_gap     an Append was lost, so the leader must send its tail again, after `position`
    """

    term: _Term
    disk: DiskField
    position: VersionField
    round: Count
    has_room: bool = True
    has_gap: bool = False

    def check(self) -> None:
        """Check the position."""
        check_position(self.position, "position")


class StageChunks(ArrayStruct, frozen=True, tag=19):
    """The leader asks a voter to pull and keep the chunks of a write, before its row is appended.

    The voter answers with ChunksStaged, and keeps them until ReleaseChunks or the end of the link.

    With `is_upload`, a member asks its next hop to do the same, before it forwards the write. These
    chunks are kept for a while after the end of the link.
    """

    request: Unsigned
    chunks: Annotated[tuple[ChunkField, ...], length(1, limits.CHUNKS_PER_WRITE_MAX)]
    is_upload: bool = False

    def check(self) -> None:
        """Check that the chunks differ."""
        if len(set(self.chunks)) != len(self.chunks):
            raise RemoteProtocolError("a StageChunks lists a chunk twice")


class ChunksStaged(ArrayStruct, frozen=True, tag=20):
    """The answer to a StageChunks. With `is_stored`, all chunks are on the sender's disk."""

    request: Unsigned
    is_stored: bool = True


class ReleaseChunks(ArrayStruct, frozen=True, tag=21):
    """The write of a StageChunks has ended."""

    request: Unsigned


class TailPull(ArrayStruct, frozen=True, tag=22):
    """A node that an operator forces to lead asks for the receiver's tail."""


class TailEntry(ArrayStruct, frozen=True, tag=23):
    """One entry of the answer to a TailPull."""

    entry: LogEntry

    def check(self) -> None:
        """Check the entry."""
        self.entry.check()


# --- gossip, between all nodes. A `LogEntry` that is sent by itself is committed.


class Digest(ArrayStruct, frozen=True, tag=2):
    """The state of the sender. `DigestSender` decides which peers get it, and when.

    position      the last position that its store has applied
    last          the last position of its tail, or `position`
    uncovered     an upper bound of its rows beyond `position`; VERSION_ZERO if it has none
    log_start     it can serve the log after this position
    state_hash    the state hash over all namespaces, 16 bytes
    bootstrapped  False until a new node has finished its first snapshot
    leader        the node that leads in `term`, if the sender knows it
    serves        the sender leads and takes writes
    wall_ms       its wall clock
    clock_ms      its estimate of the leader's clock, never ahead of it; 0 if unknown
    has_room      False if the leader refuses puts because disks are full
    route         the members between the sender and a leader that takes writes, nearest first;
                  None if it has no route to such a leader
    lag_ms        for how long it has been behind the leader
    ackable       the position that it would ack as a voter; VERSION_ZERO if its disk is full
    clock_term    the term of the leader from which `clock_ms` comes
    """

    epoch: Epoch = Epoch()
    position: VersionField = VERSION_ZERO
    last: VersionField = VERSION_ZERO
    uncovered: VersionField = VERSION_ZERO
    log_start: VersionField = VERSION_ZERO
    state_hash: Annotated[bytes, exact_length(16)] = bytes(16)
    bootstrapped: bool = True
    disk: DiskField = FIRST_DISK
    term: _Term = 0
    leader: NodeField | None = None
    serves: bool = False
    wall_ms: _WallMs = 0
    clock_ms: _WallMs = 0
    has_room: bool = True
    route: Annotated[tuple[NodeField, ...], length(0, limits.TRANSIT_HOPS_MAX)] | None = None
    lag_ms: _WallMs = 0
    ackable: VersionField = VERSION_ZERO
    clock_term: _Term = 0

    def check(self) -> None:
        """Check the epoch and the positions."""
        self.epoch.check()
        check_position(self.position, "position")
        check_position(self.last, "last")
        check_position(self.uncovered, "uncovered")
        check_position(self.log_start, "log_start")
        check_position(self.ackable, "ackable")

    @property
    def transit_peer(self) -> NodeId | None:
        """The peer that must push new entries to the sender, if that lacks a link to the leader."""
        return self.route[0] if self.route else None

    @property
    def is_covered(self) -> bool:
        """Whether the sender's store is exactly the state of the log at `position`."""
        return self.bootstrapped and self.uncovered == VERSION_ZERO


class DigestRequest(ArrayStruct, frozen=True, tag=27):
    """Ask for a Digest now, because a state hash differs."""


class Pull(ArrayStruct, frozen=True, tag=3):
    """Ask for the committed entries after a position.

    The peer answers with any number of LogEntry messages, even 0, and then one PullEnd.
    """

    after: VersionField
    bytes_max: Annotated[int, between(1, limits.PULL_BYTES_MAX)]

    def check(self) -> None:
        """Check the position."""
        check_position(self.after, "after")


class PullResult(IntEnum):
    """How the answer to a Pull has ended."""

    SERVED = 0
    # The sender cannot serve the next position. It has trimmed the log, or the position's row was
    # removed or is damaged, or the sender is not bootstrapped.
    TRIMMED = 1
    # The log of the sender has gone past the requested position without having it. This happens
    # only if the disk of the only voter went back to an older state.
    FORKED = 2


class PullEnd(ArrayStruct, frozen=True, tag=4):
    """The end of the answer to a Pull. The entries went up to the position `upto`.

    With FORKED, `upto` is the sender's last position before the requested one.
    """

    upto: VersionField
    result: PullResult

    def check(self) -> None:
        """Check the position."""
        check_position(self.upto, "upto")


class Run(NamedTuple):
    """The hash of all rows in a range of keys (`state/key_range_hashes.py`).

    The range begins after the `upto` of the previous run, or after the `after` of the request. It
    includes its own `upto`.
    """

    upto: _RowKey
    digest: Annotated[bytes, exact_length(limits.RUN_DIGEST_BYTES)]


class SnapshotRequest(ArrayStruct, frozen=True, tag=5):
    """Ask for the next parts of a snapshot: the rows that follow the key `after`.

    The peer sends up to `parts` messages, with rows in the order of (namespace, key). A snapshot
    begins with `after` None. The requester numbers its snapshots, and the answer repeats the number
    `snapshot`.

    `runs` are the hashes of the requester's next rows. The peer leaves out the runs that it has
    too, and its answer ends with the last run.
    """

    snapshot: Unsigned
    after: _RowKey | None
    parts: Annotated[int, between(1, limits.SNAPSHOT_PARTS_MAX)] = 1
    runs: Annotated[tuple[Run, ...], length(0, limits.RUNS_MAX), Packing.SHARED_PREFIXES] = ()

    def check(self) -> None:
        """Check that the runs ascend."""
        before = self.after
        for run in self.runs:
            if before is not None and run.upto <= before:
                raise RemoteProtocolError("runs do not ascend")
            before = run.upto

    def ends_at(self, upto: RowKey | None) -> bool:
        """Return whether no part follows one that reaches `upto`, whatever `parts` is."""
        return upto is None or (bool(self.runs) and upto >= self.runs[-1].upto)


class SnapshotPart(ArrayStruct, frozen=True, tag=6):
    """All rows with keys in (after, upto], and the sender's state when it read them.

    The last part has no `upto`: it reaches to the end of the store. `position`, `uncovered` and
    `gc_horizon` are those of the sender's store.

    `chunks` has the contents of chunks that the rows list, if they fit into the message. The
    receiver pulls all others later.

    `deleted` has the tombstones of the namespaces in the range. The part with the system rows may
    be older than such a delete, and the receiver would then take the namespace for an empty one.

    `equal` has the ranges (after, upto] whose rows are left out, because they match their runs.
    """

    snapshot: Unsigned
    after: _RowKey | None
    upto: _RowKey | None
    rows: RowsField
    position: VersionField
    uncovered: VersionField = VERSION_ZERO
    gc_horizon: VersionField = VERSION_ZERO
    chunks: Annotated[tuple[_Chunk, ...], length(0, _CHUNKS_PER_PART_MAX), Packing.PAIRS] = ()
    deleted: RowsField = ()
    equal: Annotated[
        tuple[tuple[_RowKey | None, _RowKey], ...], length(0, limits.RUNS_MAX), Packing.PAIRS
    ] = ()

    def check(self) -> None:
        """Check the positions, the rows, and that all keys ascend within the range."""
        check_position(self.position, "position")
        check_position(self.uncovered, "uncovered")
        check_position(self.gc_horizon, "gc_horizon")
        check_rows(self.rows)
        check_rows(self.deleted)
        self._check_order_of_rows()
        before = self.after
        for start, end in self.equal:
            # () is below each key, as None is here.
            if not (before or ()) <= (start or ()) < end <= (self.upto or end):
                raise RemoteProtocolError("equal ranges do not ascend within their SnapshotPart")
            before = end

    def _check_order_of_rows(self) -> None:
        before, end = self.after, self.upto
        for namespace, key, _ in self.rows:
            if before is not None and (namespace, key) <= before:
                raise RemoteProtocolError("the rows of a SnapshotPart do not ascend")
            before = (namespace, key)
        # The next part has the rows after `end`. So no row of this part may be beyond `end`, and
        # `end` must be beyond the start, or the snapshot would not advance.
        if end is not None and before is not None and (before > end or end == self.after):
            raise RemoteProtocolError("a SnapshotPart ends before its last row or before its start")

    def differing_ranges(self, after: RowKey | None) -> list[tuple[RowKey | None, RowKey | None]]:
        """Return the ranges (after, upto] beyond a key in which `rows` has all rows."""
        ranges: list[tuple[RowKey | None, RowKey | None]] = []
        for start, end in self.equal:
            if start is not None and (after is None or after < start):
                ranges.append((after, start))
            after = end if after is None else max(after, end)
        return [*ranges, (after, self.upto)]


class Forward(ArrayStruct, frozen=True, tag=7):
    """A client's write that a follower sends to the leader of `term`, and to no later one [I10].

    Without operations it is a linearizable read, and the outcome has the version that the reader
    must wait for (ReadIndex).

    The follower gives up at `deadline_ns`, a time on its CLOCK_MONOTONIC. The receiving link
    converts it to the receiver's clock. This can make the deadline earlier, but never later.

    At most `hops` members may pass it on, the receiver included.
    """

    request: Unsigned
    term: _Term
    deadline_ns: Count
    operations: OperationsField
    acknowledge: Acknowledge = Acknowledge.DEFAULT
    tokens: Annotated[tuple[TokenHashField, ...], length(0, TOKENS_PER_WRITE_MAX)] = ()
    hops: Annotated[int, between(0, limits.TRANSIT_HOPS_MAX)] = 0

    def check(self) -> None:
        """Check the write."""
        check_write(self.operations)


class ForwardOutcome(ArrayStruct, frozen=True, tag=8):
    """The leader's answer to a Forward."""

    request: Unsigned
    outcome: Outcome


class Member(ArrayStruct, frozen=True):
    """A row of the roster. Each member writes its own row.

    Of two rows of a member, the one with the greater `incarnation` wins. Unknown URLs are "".
    """

    node: NodeField
    incarnation: Annotated[int, between(0, limits.INCARNATION_MAX)]
    name: Annotated[str, length(0, limits.MEMBER_NAME_CHARS_MAX)]
    mesh_url: _Url
    data_url: _Url


class Roster(ArrayStruct, frozen=True, tag=9):
    """The members that the sender knows, including itself.

    If `removed` is true, an operator has removed the receiver from the cluster. `epoch` is the
    sender's.
    """

    members: Annotated[tuple[Member, ...], length(0, limits.ROSTER_ROWS_MAX)]
    removed: bool = False
    epoch: EpochField = FIRST_EPOCH


class Question(ArrayStruct, frozen=True, tag=29):
    """Ask `member` for the document with the name `what`, also through other members.

    `number` is random, and stays the same on the way. `asked` has the nodes that are known to have
    got the question. The receiver sends one MemberAnswer.
    """

    number: Count
    member: NodeField
    what: Annotated[str, length(0, limits.DOCUMENT_NAME_CHARS_MAX)]
    asked: Annotated[tuple[NodeField, ...], length(0, limits.ROSTER_ROWS_MAX)]


class MemberAnswer(ArrayStruct, frozen=True, tag=30):
    """The answer to a Question. `document` is empty if the sender has found none."""

    number: Count
    document: Annotated[bytes, length(0, limits.DOCUMENT_BYTES_MAX)]


class ChunkPull(ArrayStruct, frozen=True, tag=10):
    """Ask for the content of a chunk, starting at `offset`.

    The answer is some ChunkParts of at most `part_bytes` each, or one ChunkMissing.
    """

    chunk: ChunkField
    offset: _ChunkOffset
    part_bytes: Annotated[int, between(CHUNK_PART_BYTES_MIN, limits.CHUNK_PART_BYTES)]


class ChunkPart(ArrayStruct, frozen=True, tag=11):
    """A part of the content of a chunk. The chunk has `total_bytes`.

    When the receiver has all parts, it checks that the hash of the content equals the chunk's id.
    """

    chunk: ChunkField
    offset: _ChunkOffset
    total_bytes: Annotated[int, between(1, limits.CHUNK_BYTES)]
    data: Annotated[bytes, length(1, limits.CHUNK_PART_BYTES)]

    def check(self) -> None:
        """Check that the part is inside its chunk."""
        if self.offset + len(self.data) > self.total_bytes:
            raise RemoteProtocolError("a ChunkPart goes beyond the end of its chunk")


class ChunkMissing(ArrayStruct, frozen=True, tag=12):
    """The answer to a ChunkPull if the node does not have the chunk."""

    chunk: ChunkField


class LaneFragment(ArrayStruct, frozen=True, tag=31):
    """The next bytes of an encoded message of `lane`, which a link has cut.

    Only links send fragments. The receiving link delivers each one, and the whole message after the
    last. So the machine knows that a message is still arriving. A last fragment without data
    cancels its message.
    """

    lane: Lane
    is_last: bool
    data: Annotated[bytes, length(0, limits.MESH_MESSAGE_BYTES_MAX)]

    def check(self) -> None:
        """Check the lane."""
        if self.lane is Lane.CONTROL:
            raise RemoteProtocolError("the control lane has no fragments")


LANE_OF: dict[type, Lane] = {
    RequestVote: Lane.CONTROL,
    Vote: Lane.CONTROL,
    TimeoutNow: Lane.CONTROL,
    Heartbeat: Lane.CONTROL,
    Append: Lane.DATA,
    Ack: Lane.CONTROL,
    StageChunks: Lane.DATA,
    ChunksStaged: Lane.CONTROL,
    ReleaseChunks: Lane.DATA,  # so that it arrives after the Append with the row
    TailPull: Lane.CONTROL,
    TailEntry: Lane.DATA,
    LogEntry: Lane.DATA,
    Digest: Lane.CONTROL,
    DigestRequest: Lane.CONTROL,
    Pull: Lane.CONTROL,
    PullEnd: Lane.DATA,  # so that it arrives after the entries
    SnapshotRequest: Lane.CONTROL,
    SnapshotPart: Lane.SNAPSHOTS,
    Forward: Lane.DATA,
    ForwardOutcome: Lane.CONTROL,
    Roster: Lane.CONTROL,
    Question: Lane.CONTROL,
    MemberAnswer: Lane.DATA,  # a long one must not delay heartbeats
    ChunkPull: Lane.CONTROL,
    ChunkPart: Lane.CHUNKS,
    ChunkMissing: Lane.CONTROL,
}

Message = (
    RequestVote
    | Vote
    | TimeoutNow
    | Heartbeat
    | Append
    | Ack
    | StageChunks
    | ChunksStaged
    | ReleaseChunks
    | TailPull
    | TailEntry
    | LogEntry
    | Digest
    | DigestRequest
    | Pull
    | PullEnd
    | SnapshotRequest
    | SnapshotPart
    | Forward
    | ForwardOutcome
    | Roster
    | Question
    | MemberAnswer
    | ChunkPull
    | ChunkPart
    | ChunkMissing
    | LaneFragment
)


def lane_of(message: object) -> Lane:
    """Return the lane of a message. Messages about a link itself belong to the control lane."""
    if type(message) is LaneFragment:
        return message.lane
    if type(message) is SnapshotPart and message.snapshot >= FIRST_REPAIR:
        return Lane.DATA  # it would be useless if a Purge overtook it
    return LANE_OF.get(type(message), Lane.CONTROL)


# The host may drop these when a link has no room, because the receiver gets their content later,
# or stops waiting for it.
DROPPABLE = (Append, LogEntry, TailEntry, Digest, Roster, Question, MemberAnswer)
