"""The messages that peers exchange. `kvp2p/wire` encodes and decodes them.

Decides: which messages exist, and what each contains.
Keeps true: a message means the same, whichever peer sends it. No message contains a secret.
In and out: `Message` is the union of all messages. `LANE_OF` gives the lane of each.
"""

from __future__ import annotations

from enum import IntEnum

from kvp2p.core.data.entry import ChunkId
from kvp2p.core.data.operations import Acknowledge, Operation, Outcome
from kvp2p.core.data.vector import EMPTY_VECTOR, VersionVector
from kvp2p.fast_dataclass import fast_dataclass
from kvp2p.ids import FIRST_DISK, DiskId, Issuer, NamespaceId, NodeId, Stamp, Version

RowKey = tuple[NamespaceId, bytes]
KeyedRow = tuple[NamespaceId, bytes, bytes]  # namespace, key, row (layout: core/data/entry.py)


class Lane(IntEnum):
    """The priority of a message on a link. The lane with the lowest number is sent first."""

    CONTROL = 0
    DATA = 1
    CHUNKS = 2


@fast_dataclass
class Purge:
    """A log entry that removes old data on every replica [I8].

    It removes the tombstones below `gc_horizon`, and the system rows of closed issuers whose logs
    ended below it. It also removes the rows below `gc_horizon` whose key in the expiry index is at
    most `expired_upto`. This index key is the same on every replica: the unix second of the expiry
    (8 bytes), then a hash of the row's key (16 bytes).

    `floor` is the purge floor, and `base` is the GC horizon before this Purge. After the Purge, a
    replica counts every version below `gc_horizon` as covered.
    """

    expired_upto: bytes
    floor: VersionVector
    gc_horizon: Version
    base: Version


@fast_dataclass
class Frame:
    """A piece of one issuer's log: every position in (after, upto], each with its row.

    `positions` are pairs of a stamp and an index into `rows`, in the order of the stamps. If the
    sender lacks the row that was written at a position, it sends the newest row of the same key. If
    there is a `purge`, its position is `upto`. `term` is the term in which the log began.
    """

    term: int
    issuer: Issuer
    after: Stamp
    upto: Stamp
    positions: tuple[tuple[Stamp, int], ...]
    rows: tuple[KeyedRow, ...]
    purge: Purge | None = None


@fast_dataclass
class Designation:
    """The record that says which node leads.

    The designation with the greater term wins. If two nodes were forced to lead in the same term,
    the greater `first_issuer` wins: the first issuer that the node drew in this term.
    """

    term: int
    first_issuer: Issuer
    node: NodeId

    def order(self) -> tuple[int, Issuer]:
        """Return the key by which designations are compared."""
        return (self.term, self.first_issuer)


@fast_dataclass
class ElectionState:
    """What a node says about the leader and about elections.

    disk      the id of the node's disk
    promise   the newest designation that the node has voted for or followed. If a candidate that
              asks for votes finds its own designation here, the digest is a vote for it
    asks      the node asks for votes for `promise`
    serves    the node leads and takes writes
    misses    the node has not heard a leader that takes writes for some time
    hears     the voters from which the node has received a digest lately
    released  the newest designation whose leader has ended its term
    successor the node to which that leader has handed over, or None
    sent_ns   the sender's `Now.uptime_ns`. Acks repeat it
    """

    disk: DiskId = FIRST_DISK
    promise: Designation | None = None
    asks: bool = False
    serves: bool = False
    misses: bool = False
    hears: tuple[NodeId, ...] = ()
    released: Designation | None = None
    successor: NodeId | None = None
    sent_ns: int = 0


NO_ELECTION = ElectionState()


@fast_dataclass
class Digest:
    """The state of the sender. It is sent at least every 250 ms while data changes, else every 2 s.

    state_hash   H over all namespaces, 16 bytes
    comparable   True if the vector covers all rows of the sender. Only then must a replica with an
                 equal vector have an equal state hash
    log_start    the sender can serve the log positions that this vector does not cover
    leads        the issuer of the log to which the sender may still add entries, or None
    bootstrapped  False until a new node has finished its first snapshot
    wall_ms      the sender's wall clock
    clock_ms     the sender's estimate of the leader's clock, never ahead of it; 0 if unknown
    visible      the visible vector; None if it equals `vector` [I3]

    A digest describes one moment, and contains only what was durable then.
    """

    vector: VersionVector
    state_hash: bytes
    comparable: bool
    log_start: VersionVector
    designation: Designation | None
    leads: Issuer | None
    bootstrapped: bool
    wall_ms: int
    clock_ms: int = 0
    visible: VersionVector | None = None
    election: ElectionState = NO_ELECTION


@fast_dataclass
class Ack:
    """A voter tells its leader how much of the leader's log it has on its disk.

    issuer    the issuer of the leader's log. The sender has voted for no later leader
    upto      the last position that the sender has
    chunks_upto  the last position up to which the sender also has all chunks of large values
    heard_ns  `sent_ns` of the leader's latest digest
    """

    issuer: Issuer
    upto: Stamp
    chunks_upto: Stamp
    heard_ns: int


@fast_dataclass
class Pull:
    """Ask for the part of an issuer's log that follows the position `after`.

    The peer answers with any number of Frames, even 0, and then one PullEnd.
    """

    term: int
    issuer: Issuer
    after: Stamp
    bytes_max: int


@fast_dataclass
class PullEnd:
    """The end of the answer to a Pull.

    The frames went up to the position `upto`. If `trimmed` is true, the sender cannot serve the
    next position. Either it has trimmed the log, or the position's row was removed or is damaged,
    or the sender is not bootstrapped.
    """

    issuer: Issuer
    upto: Stamp
    trimmed: bool


@fast_dataclass
class SnapshotRequest:
    """Ask for the next parts of a snapshot: the rows that follow the key `after`.

    The peer sends up to `parts` messages, with rows in the order of (namespace, key). A snapshot
    begins with `after` None. The requester numbers its snapshots, and the answer repeats the number
    `snapshot`.
    """

    snapshot: int
    after: RowKey | None
    parts: int = 1


@fast_dataclass
class SnapshotPart:
    """All rows with keys in (after, upto], and the sender's vector when it read them [I6].

    The last part has no `upto`: it reaches to the end of the store. `uncovered` is an upper bound
    of the sender's rows that `vector` does not cover. The GC horizon of `uncovered` is the sender's
    snapshot GC horizon if that is greater than the GC horizon of `vector`, and otherwise zero. The
    sender may lack tombstones below its snapshot GC horizon.

    `chunks` has the contents of chunks that the rows list, if they fit into the message. The
    receiver pulls all others later.
    """

    snapshot: int
    after: RowKey | None
    upto: RowKey | None
    rows: tuple[KeyedRow, ...]
    vector: VersionVector
    uncovered: VersionVector = EMPTY_VECTOR
    chunks: tuple[tuple[ChunkId, bytes], ...] = ()


@fast_dataclass
class Forward:
    """A client's write that a follower sends to the leader, once [I10].

    The follower gives up at `deadline_ns`, a time on its CLOCK_MONOTONIC. The receiving link
    converts it to the receiver's clock. This can make the deadline earlier, but never later.
    """

    request: int
    deadline_ns: int
    operations: tuple[Operation, ...]
    acknowledge: Acknowledge = Acknowledge.DEFAULT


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
    api_url: str


@fast_dataclass
class Roster:
    """The members that the sender knows, including itself.

    If `removed` is true, an operator has removed the receiver from the cluster.
    """

    members: tuple[Member, ...]
    removed: bool = False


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


Message = (
    Frame
    | Digest
    | Ack
    | Pull
    | PullEnd
    | SnapshotRequest
    | SnapshotPart
    | Forward
    | ForwardOutcome
    | Roster
    | ChunkPull
    | ChunkPart
    | ChunkMissing
)

LANE_OF: dict[type, Lane] = {
    Frame: Lane.DATA,
    Digest: Lane.CONTROL,
    Ack: Lane.CONTROL,
    Pull: Lane.CONTROL,
    PullEnd: Lane.DATA,  # the same lane as frames, so that it arrives after them
    SnapshotRequest: Lane.CONTROL,
    SnapshotPart: Lane.DATA,
    Forward: Lane.DATA,
    ForwardOutcome: Lane.CONTROL,
    Roster: Lane.CONTROL,
    ChunkPull: Lane.CONTROL,
    ChunkPart: Lane.CHUNKS,
    ChunkMissing: Lane.CONTROL,
}
