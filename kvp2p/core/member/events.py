"""Events that go into a member machine, and effects that come out of it.

The machine does no I/O itself. Its *host* does: a node, the simulator or a test. The host calls
`machine.handle(event, now)`, and performs the returned effects in order. This module is the
contract between the two.

A vote or an ack is a promise that must survive a crash. So the machine first asks the host to
`Persist`, and sends the promise only when it handles `Persisted` [I5].

What the host promises
* It applies `Persist` batches in order, each in one transaction, with
  `apply_batch` of `state/apply.py`. Each batch ends in exactly one `Persisted` or
  `PersistFailed`, in the same order.
* `PeerUp` and `PeerDown` of a peer alternate. `Received` comes only while the link is up.
* Messages of one lane arrive in order. When a link ends, the last messages may be lost.
* A link on a slow line cuts messages, and delivers each `LaneFragment`. It may also leave out a
  digest or a heartbeat when a newer one is waiting.
* When a link's queue is full, the host may drop the messages of `messages.DROPPABLE`. A Forward
  goes back to the machine as `SendFailed`. For any other message, the host closes the link.
* It answers `Judge` with one `Judged`, from `state/judge.py` and a new read transaction.
* It answers `Serve` with `state/serving/requests.py` and a new read transaction, as fast as
  the link allows. The answer to a ChunkPull does not delay the answers to other requests.
* It answers `MakeDocument` with at most one `DocumentMade`.
* A timer fires once, and never early. The host may leave out a replaced timer, but need not: the
  machine ignores the tokens of timers that it no longer needs.
"""

from dataclasses import field

from kvp2p.core.data.messages import ChunkPull, Forward, Member, Message, Pull, SnapshotRequest
from kvp2p.core.data.operations import Acknowledge, Operation, Outcome, Tokens
from kvp2p.core.data.row import ChunkId
from kvp2p.core.fast_dataclass import fast_dataclass
from kvp2p.core.ids import NodeId, Version
from kvp2p.core.state.batches import Batch, BatchResult, StoreSummary
from kvp2p.core.state.judge import Judgement, WriteGroup

# --- events


@fast_dataclass
class Start:
    """The node starts.

    `me` is this node's row of the roster. The host has already raised its incarnation.
    """

    store: StoreSummary
    me: Member
    # The mesh URLs from `--join`. The host dials them until the nodes behind them are in the
    # roster.
    seeds: tuple[str, ...] = ()


@fast_dataclass
class Stop:
    """The node stops. The machine refuses the writes that wait.

    A leader still answers the writes that are in its tail, and then hands over.
    """


@fast_dataclass
class PeerUp:
    """A link to a peer is open and authenticated."""

    peer: NodeId


@fast_dataclass
class PeerDown:
    """The link to a peer has ended. Nothing more arrives over it."""

    peer: NodeId
    reason: str = ""


@fast_dataclass
class CopyFound:
    """Two processes run with the id `node`, probably because a data directory was copied.

    `addresses` has the address of the process that keeps its links, then that of the refused
    process. The first address is "" for this process itself. If a peer has refused this node,
    `refused_by` is this peer. Without `refused_by`, this node has refused the other process.
    """

    node: NodeId
    addresses: tuple[str, str]
    refused_by: NodeId | None = None


@fast_dataclass
class Received:
    """A message has arrived from a peer. `wire` has checked its format."""

    peer: NodeId
    message: Message


@fast_dataclass
class SendFailed:
    """A Forward was not sent, because the link's queue was full. The host does not try again."""

    peer: NodeId
    message: Forward


@fast_dataclass
class TimerFired:
    """A timer that the machine set has fired."""

    token: int


@fast_dataclass
class Write:
    """A write of a local client. The answer is one Reply with the same `request`.

    `deadline_ns` is a time on the monotonic clock. A Write without operations is a linearizable
    read: it is acknowledged when readers of this node see every write that had ended before it.
    """

    request: int
    operations: tuple[Operation, ...]
    deadline_ns: int
    acknowledge: Acknowledge = Acknowledge.DEFAULT
    tokens: Tokens = ()


@fast_dataclass
class StageChunk:
    """A chunk of a large value from a local client. Its Reply comes when the chunk is durable.

    Over a slow line, the Reply also waits until the next hop has the chunk. The leader needs no
    chunk that `is_for_bucket`.
    """

    request: int
    upload: int
    chunk: ChunkId
    content: bytes
    is_for_bucket: bool = False


@fast_dataclass
class EndUpload:
    """An upload is over, because its write has ended or will never be sent."""

    upload: int


@fast_dataclass
class Await:
    """A local reader waits for a version (`KV-Min-Version`).

    The answer is one Reply, when all writes up to this version are visible here.
    If the deadline passes first, the Reply is a refusal with the code `not_caught_up`.
    """

    request: int
    version: Version
    deadline_ns: int


@fast_dataclass
class Judged:
    """The host has judged the group of a `Judge`."""

    group: WriteGroup
    judgement: Judgement


@fast_dataclass
class Persisted:
    """A batch was applied and is durable."""

    ticket: int
    result: BatchResult


@fast_dataclass
class PersistFailed:
    """A batch was not applied, because the disk is full. The store is unchanged.

    After any other failure of the store, the host stops the node instead. `missing_bytes` is that
    of `StoreFull`.
    """

    ticket: int
    reason: str
    missing_bytes: int = 0


@fast_dataclass
class ForceLeader:
    """Start a new epoch in which this node is the leader and the only voter.

    An operator does this when a majority of the voters is lost. The Reply comes when it leads.
    """

    request: int


@fast_dataclass
class MoveLeader:
    """Hand over the leadership to another node. Only the leader can do this.

    The Reply comes when the other node leads.
    """

    request: int
    successor: NodeId


@fast_dataclass
class Rejoin:
    """Change to the epoch of a connected peer, and save in the journal what this node loses.

    The Reply comes when the epoch is stored. The snapshot, if one is needed, follows.
    """

    request: int
    peer: NodeId


@fast_dataclass
class ForgetJournal:
    """Remove the rows with versions up to `upto` from this node's journal."""

    request: int
    upto: Version


@fast_dataclass
class AskMember:
    """Ask a member for a document over the links. The answer is one `DocumentFound`."""

    request: int
    member: NodeId
    what: str


@fast_dataclass
class DocumentMade:
    """The document for a `MakeDocument`: at most DOCUMENT_BYTES_MAX, and empty if there is none."""

    number: int
    document: bytes


@fast_dataclass
class RepairStore:
    """A scrub has found damage in this node's store. The Reply comes when the repair has begun."""

    request: int


Event = (
    Start
    | Stop
    | PeerUp
    | PeerDown
    | CopyFound
    | Received
    | SendFailed
    | TimerFired
    | Write
    | StageChunk
    | EndUpload
    | Await
    | Judged
    | Persisted
    | PersistFailed
    | ForceLeader
    | MoveLeader
    | Rejoin
    | ForgetJournal
    | AskMember
    | DocumentMade
    | RepairStore
)

# --- effects


@fast_dataclass
class Send:
    """Send a message. `messages.lane_of` decides its lane."""

    peer: NodeId
    message: Message


@fast_dataclass
class Serve:
    """Answer a peer's Pull, SnapshotRequest or ChunkPull from the store."""

    peer: NodeId
    request: Pull | SnapshotRequest | ChunkPull


@fast_dataclass
class SetTimer:
    """Send the event `TimerFired(token)` when the monotonic clock reaches `at_ns`.

    The host need not fire the timer with the token `replaces` any more. No timer has the token 0.
    """

    token: int
    at_ns: int
    replaces: int = 0


@fast_dataclass
class Judge:
    """Judge a group of writes against the store, and report `Judged`. Nothing is stored."""

    group: WriteGroup


@fast_dataclass
class Persist:
    """Apply a batch to the store, and report `Persisted` or `PersistFailed`."""

    ticket: int
    batch: Batch


@fast_dataclass
class Reply:
    """Answer an event that has a `request`."""

    request: int
    outcome: Outcome


@fast_dataclass
class MakeDocument:
    """Make the document with the name `what`, because a member asks for it."""

    number: int
    what: str


@fast_dataclass
class DocumentFound:
    """Answer an `AskMember`. `document` is empty if the member was not reached, or has none."""

    request: int
    document: bytes


@fast_dataclass
class Connect:
    """Dial a mesh URL whenever there is no link to `node`.

    After each failure, the host waits longer before it tries again, up to a limit. A URL from
    `--join` comes without a `node`: only the handshake shows which node it leads to.
    """

    node: NodeId | None
    url: str


@fast_dataclass
class StopDialling:
    """Do not dial a node any more. An open link stays."""

    node: NodeId


@fast_dataclass
class Disconnect:
    """Close the link to a peer. The host then reports PeerDown."""

    peer: NodeId
    reason: str


@fast_dataclass
class Notice:
    """An event for the log. `kind` is a stable name, `level` the name of a logging level."""

    kind: str
    level: str = "info"
    fields: dict[str, object] = field(default_factory=dict)


Effect = (
    Send
    | Serve
    | Judge
    | SetTimer
    | Persist
    | Reply
    | Connect
    | StopDialling
    | Disconnect
    | Notice
    | MakeDocument
    | DocumentFound
)
