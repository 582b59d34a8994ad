"""The messages that peers exchange. `kvp2p/core/wire` encodes and decodes them.

Decides: which messages exist, and what each contains.
Keeps true: no message contains a secret. Only `Append` and `TailEntry` contain rows that may not
be committed [I5].
In and out: `Message` is the union of all messages. `LANE_OF` gives the lane of each.
"""

from __future__ import annotations

from enum import IntEnum
from typing import NamedTuple

from kvp2p.core.data.epoch import Epoch
from kvp2p.core.data.log_entry import KeyedRow, LogEntry, RowKey
from kvp2p.core.data.operations import Acknowledge, Operation, Outcome, Tokens
from kvp2p.core.data.row import ChunkId
from kvp2p.core.fast_dataclass import fast_dataclass
from kvp2p.core.ids import FIRST_DISK, FIRST_EPOCH, VERSION_ZERO, DiskId, EpochId, NodeId, Version


class Lane(IntEnum):
    """The priority of a message on a link. The lane with the lowest number is sent first."""

    CONTROL = 0
    DATA = 1
    CHUNKS = 2


# --- elections and commits, between the voters


@fast_dataclass
class RequestVote:
    """A candidate asks for a vote in `term`. `last` is the last position of its log.

    With `is_pre_vote`, it only asks whether it would get the vote, and no term changes.
    """

    term: int
    last: Version
    is_pre_vote: bool


@fast_dataclass
class Vote:
    """The answer to a RequestVote that is granted. `disk` is that of the sender."""

    term: int
    disk: DiskId
    is_pre_vote: bool


@fast_dataclass
class TimeoutNow:
    """The leader of `term` has stepped down. Its successor asks for votes at once."""

    term: int


@fast_dataclass
class Heartbeat:
    """The leader of `term` tells a voter that the log is committed up to `commit`.

    `round` rises with the leader's clock, and acks repeat it. Without `is_healthy`, the leader
    hears no majority or its disk stands still, so the voters may elect another one.
    """

    term: int
    round: int
    commit: Version
    is_healthy: bool


@fast_dataclass
class Append:
    """The leader sends a voter an entry for its tail. The other fields are those of a Heartbeat.

    An entry with `after` equal to `position` is a probe: it only asks whether the voter has
    received everything up to there.
    """

    term: int
    round: int
    commit: Version
    entry: LogEntry


@fast_dataclass
class Ack:
    """A voter answers the leader of `term`. It has not voted in a later term.

    position    the last position on its disk up to which it has all chunks, or VERSION_ZERO
    round       the latest round that it has received
    has_room    False if only the reserve of its disk is left
    has_gap     an Append was lost, so the leader must send its tail again, after `position`
    """

    term: int
    disk: DiskId
    position: Version
    round: int
    has_room: bool = True
    has_gap: bool = False


@fast_dataclass
class StageChunks:
    """The leader asks a voter to pull and keep the chunks of a write, before its row is appended.

    The voter answers with ChunksStaged, and keeps them until ReleaseChunks or the end of the link.
    """

    request: int
    chunks: tuple[ChunkId, ...]


@fast_dataclass
class ChunksStaged:
    """All chunks of a StageChunks are on the sender's disk."""

    request: int


@fast_dataclass
class ReleaseChunks:
    """The write of a StageChunks has ended."""

    request: int


@fast_dataclass
class TailPull:
    """A node that an operator forces to lead asks for the receiver's tail."""


@fast_dataclass
class TailEntry:
    """One entry of the answer to a TailPull."""

    entry: LogEntry


# --- gossip, between all nodes. A `LogEntry` that is sent by itself is committed.


@fast_dataclass
class Digest:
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
    relays        the nodes between the sender and a leader that takes writes, the nearest first;
                  None if it has no route to such a leader
    lag_ms        for how long it has been behind the leader
    ackable       the position that it would ack as a voter; VERSION_ZERO if its disk is full
    clock_term    the term of the leader from which `clock_ms` comes
    """

    epoch: Epoch = Epoch()
    position: Version = VERSION_ZERO
    last: Version = VERSION_ZERO
    uncovered: Version = VERSION_ZERO
    log_start: Version = VERSION_ZERO
    state_hash: bytes = bytes(16)
    bootstrapped: bool = True
    disk: DiskId = FIRST_DISK
    term: int = 0
    leader: NodeId | None = None
    serves: bool = False
    wall_ms: int = 0
    clock_ms: int = 0
    has_room: bool = True
    relays: tuple[NodeId, ...] | None = None
    lag_ms: int = 0
    ackable: Version = VERSION_ZERO
    clock_term: int = 0

    @property
    def relay(self) -> NodeId | None:
        """The peer that must push new entries to the sender, if that lacks a link to the leader."""
        return self.relays[0] if self.relays else None

    @property
    def is_covered(self) -> bool:
        """Whether the sender's store is exactly the state of the log at `position`."""
        return self.bootstrapped and self.uncovered == VERSION_ZERO


@fast_dataclass
class DigestRequest:
    """Ask for a Digest now, because a state hash differs."""


@fast_dataclass
class Pull:
    """Ask for the committed entries after a position.

    The peer answers with any number of LogEntry messages, even 0, and then one PullEnd.
    """

    after: Version
    bytes_max: int


class PullResult(IntEnum):
    """How the answer to a Pull has ended."""

    SERVED = 0
    # The sender cannot serve the next position. It has trimmed the log, or the position's row was
    # removed or is damaged, or the sender is not bootstrapped.
    TRIMMED = 1
    # The log of the sender has gone past the requested position without having it. This happens
    # only if the disk of the only voter went back to an older state.
    FORKED = 2


@fast_dataclass
class PullEnd:
    """The end of the answer to a Pull. The entries went up to the position `upto`.

    With FORKED, `upto` is the sender's last position before the requested one.
    """

    upto: Version
    result: PullResult


class Run(NamedTuple):
    """The hash of all rows in a range of keys (`state/row_runs.py`).

    The range begins after the `upto` of the previous run, or after the `after` of the request. It
    includes its own `upto`.
    """

    upto: RowKey
    digest: bytes


@fast_dataclass
class SnapshotRequest:
    """Ask for the next parts of a snapshot: the rows that follow the key `after`.

    The peer sends up to `parts` messages, with rows in the order of (namespace, key). A snapshot
    begins with `after` None. The requester numbers its snapshots, and the answer repeats the number
    `snapshot`.

    `runs` are the hashes of the requester's next rows. The peer leaves out the runs that it has
    too, and its answer ends with the last run.
    """

    snapshot: int
    after: RowKey | None
    parts: int = 1
    runs: tuple[Run, ...] = ()

    def ends_at(self, upto: RowKey | None) -> bool:
        """Return whether no part follows one that reaches `upto`, whatever `parts` is."""
        return upto is None or (bool(self.runs) and upto >= self.runs[-1].upto)


@fast_dataclass
class SnapshotPart:
    """All rows with keys in (after, upto], and the sender's state when it read them [I6].

    The last part has no `upto`: it reaches to the end of the store. `position`, `uncovered` and
    `gc_horizon` are those of the sender's store.

    `chunks` has the contents of chunks that the rows list, if they fit into the message. The
    receiver pulls all others later.

    `deleted` has the tombstones of the namespaces in the range. The part with the system rows may
    be older than such a delete, and the receiver would then take the namespace for an empty one.

    `equal` has the ranges (after, upto] whose rows are left out, because they match their runs.
    """

    snapshot: int
    after: RowKey | None
    upto: RowKey | None
    rows: tuple[KeyedRow, ...]
    position: Version
    uncovered: Version = VERSION_ZERO
    gc_horizon: Version = VERSION_ZERO
    chunks: tuple[tuple[ChunkId, bytes], ...] = ()
    deleted: tuple[KeyedRow, ...] = ()
    equal: tuple[tuple[RowKey | None, RowKey], ...] = ()

    def differing_ranges(self, after: RowKey | None) -> list[tuple[RowKey | None, RowKey | None]]:
        """Return the ranges (after, upto] beyond a key in which `rows` has all rows."""
        ranges: list[tuple[RowKey | None, RowKey | None]] = []
        for start, end in self.equal:
            if start is not None and (after is None or after < start):
                ranges.append((after, start))
            after = end if after is None else max(after, end)
        return [*ranges, (after, self.upto)]


@fast_dataclass
class Forward:
    """A client's write that a follower sends to the leader of `term` [I10].

    Without operations it is a linearizable read, and the outcome has the version that the reader
    must wait for (ReadIndex).

    The follower gives up at `deadline_ns`, a time on its CLOCK_MONOTONIC. The receiving link
    converts it to the receiver's clock. This can make the deadline earlier, but never later.

    At most `relays` nodes may pass it on, the receiver included.
    """

    request: int
    term: int
    deadline_ns: int
    operations: tuple[Operation, ...]
    acknowledge: Acknowledge = Acknowledge.DEFAULT
    tokens: Tokens = ()
    relays: int = 0


@fast_dataclass
class ForwardOutcome:
    """The leader's answer to a Forward."""

    request: int
    outcome: Outcome


@fast_dataclass
class Member:
    """A row of the roster. Each member writes its own row.

    Of two rows of a member, the one with the greater `incarnation` wins. Unknown URLs are "".
    """

    node: NodeId
    incarnation: int
    name: str
    mesh_url: str
    data_url: str


@fast_dataclass
class Roster:
    """The members that the sender knows, including itself.

    If `removed` is true, an operator has removed the receiver from the cluster. `epoch` is the
    sender's.
    """

    members: tuple[Member, ...]
    removed: bool = False
    epoch: EpochId = FIRST_EPOCH


@fast_dataclass
class Question:
    """Ask `member` for the document with the name `what`, also through other nodes.

    `number` is random, and stays the same on the way. `asked` has the nodes that are known to have
    got the question. The receiver sends one MemberAnswer.
    """

    number: int
    member: NodeId
    what: str
    asked: tuple[NodeId, ...]


@fast_dataclass
class MemberAnswer:
    """The answer to a Question. `document` is empty if the sender has found none."""

    number: int
    document: bytes


@fast_dataclass
class ChunkPull:
    """Ask for the content of a chunk, starting at `offset`.

    The answer is some ChunkParts of at most `part_bytes` each, or one ChunkMissing.
    """

    chunk: ChunkId
    offset: int
    part_bytes: int


@fast_dataclass
class ChunkPart:
    """A part of the content of a chunk. The chunk has `total_bytes`.

    When the receiver has all parts, it checks that the hash of the content equals the chunk's id.
    """

    chunk: ChunkId
    offset: int
    total_bytes: int
    data: bytes


@fast_dataclass
class ChunkMissing:
    """The answer to a ChunkPull if the node does not have the chunk."""

    chunk: ChunkId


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
    SnapshotPart: Lane.DATA,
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
)

# The host may drop these when a link has no room, because the receiver gets their content later,
# or stops waiting for it.
DROPPABLE = (Append, LogEntry, TailEntry, Digest, Roster, Question, MemberAnswer)
