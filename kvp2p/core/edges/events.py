"""The contract of the edge machine and the publisher machine with their host.

Both machines do no I/O. Their *host*, which is a process, the simulator or a test, tells them what
has happened as *events*, and performs the *effects* that they return:
`machine.handle(event, now) -> effects`. The publisher also gets a read transaction.

What the host promises
* It performs effects in order.
* It sends `Wake` when the monotonic clock reaches `machine.wake_at_ns`, which each event may
  change. It sends it to the publisher also when the store has changed. An extra `Wake` is harmless.
* It sends `Wake` before it reads the lag or the readiness, which are those of the last event.
* A link is a websocket in TLS. The host checks no certificate: the machines authenticate each
  other, and bind their proofs to `tls_key`.
* A link has a number. The machine gives negative ones to the links that it dials, and the host
  positive ones to those that it accepts. No number is used twice.
* Each link ends with one `LinkEnded`, unless the machine has closed it. So does a failed dial, and
  a link with a message that cannot be decoded. The machine ignores events of closed links.
* Each link has a `LinkFlow`. So the messages of one lane arrive in order, and pass those of later
  lanes. If a link is congested, the host may drop a `Push` or an `Echo`. For any other message it
  closes the link.
* While bytes arrive that complete no message, it sends `Progress`, also for a part of a TLS record.
* It applies `StoreBatch`es in order with `apply_store_batch`. Each ends in one `Stored`
  or `PersistFailed`, in the same order.
* It answers `ReadOutbox` at once, and without a write transaction.
* It limits the number of fetches, and sends `EndFetch` for one without a chunk or `StillFetching`
  for some time.
"""

from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.operations import Acknowledge, Operation
from kvp2p.core.data.outbox import OutboxEntry, WriteId
from kvp2p.core.data.system_rows import Token
from kvp2p.core.edges.edge.store import EdgeBatch, EdgeResult
from kvp2p.core.edges.messages import EdgeMessage, SliceRequest
from kvp2p.core.edges.outbox.store import OutboxBatch, OutboxResult
from kvp2p.core.fast_dataclass import fast_dataclass
from kvp2p.core.ids import NamespaceId, Version
from kvp2p.core.member.events import Await, EndUpload, Notice, PersistFailed, Reply, StageChunk

LinkId = int

# --- events


@fast_dataclass
class Wake:
    """Time has passed."""


@fast_dataclass
class LinkOpened:
    """A connection is open, but not authenticated.

    `tls_key` is the SHA-256 hash of the public key in the TLS certificate of the end that has
    accepted it. `address` is the IP address of the other end.
    """

    link: LinkId
    tls_key: bytes
    address: str = ""


@fast_dataclass
class LinkEnded:
    """A link has ended, or a dial has failed."""

    link: LinkId
    reason: str = ""


@fast_dataclass
class Arrived:
    """A message has arrived on a link."""

    link: LinkId
    message: EdgeMessage


@fast_dataclass
class Progress:
    """Bytes have arrived on a link. A message has been incomplete for `arriving_ms`."""

    link: LinkId
    arriving_ms: int = 0


@fast_dataclass
class Stored:
    """A batch was applied and is durable."""

    ticket: int
    result: EdgeResult | OutboxResult


@fast_dataclass
class OutboxRead:
    """The answer to `ReadOutbox`."""

    writes: tuple[tuple[WriteId, OutboxEntry], ...]


@fast_dataclass
class CallerWrite:
    """A write of a client of the edge, with the text of its token. The answer is one Reply.

    Without operations, it is a linearizable read, which needs no token.
    """

    request: int
    operations: tuple[Operation, ...]
    deadline_ns: int
    acknowledge: Acknowledge = Acknowledge.DEFAULT
    token: bytes = b""


@fast_dataclass
class QueueWrite:
    """A write for the outbox, whose token the host has checked. It may retry a failed write.

    The answer is one Reply. If that is *acked*, the write is queued, and the message is its id.
    """

    request: int
    entry: OutboxEntry
    deadline_ns: int
    replaces: WriteId | None = None


@fast_dataclass
class DropWrite:
    """Remove a failed write from the outbox. The answer is one Reply."""

    request: int
    write: WriteId


@fast_dataclass
class Resync:
    """Repair the store of the edge, because a scrub has found damage."""


@fast_dataclass
class ShutDown:
    """The process was asked to end, and will soon. A crash has no such event."""


@fast_dataclass
class FetchValue:
    """Fetch the value of a row for the cache. The answers are `Fetched`."""

    fetch: int
    row_key: RowKey
    row: bytes


@fast_dataclass
class EndFetch:
    """Give up a fetch, unless it has ended."""

    fetch: int


@fast_dataclass
class MemberClock:
    """The fields of the member's latest `ReadinessReport`. Both are 0 if they are unknown.

    While the node process is down, the host sets `behind_since_ms` to the time of its end.
    """

    clock_ahead_ms: int
    behind_since_ms: int = 0


@fast_dataclass
class Stopping:
    """The process of a publisher will end soon. The host still passes the replies to its writes."""


@fast_dataclass
class Awaited:
    """Somebody waits until the edges show a version of a namespace. The host repeats this."""

    namespace: NamespaceId
    version: Version


# --- effects


@fast_dataclass
class Dial:
    """Open a connection. With `is_tunnel`, `url` is an edge that connects it to some member."""

    link: LinkId
    url: str
    is_tunnel: bool = False
    is_neighbour: bool = False


@fast_dataclass
class Transmit:
    """Send one message on each of these links."""

    links: tuple[LinkId, ...]
    message: EdgeMessage


@fast_dataclass
class CloseLink:
    """Close a link after the urgent messages that wait, or give up a dial."""

    link: LinkId


@fast_dataclass
class StoreBatch:
    """Apply a batch to the store of the edge."""

    ticket: int
    batch: EdgeBatch | OutboxBatch


@fast_dataclass
class ReadOutbox:
    """Send `OutboxRead` with the result of `outbox.store.next_writes`, from a read transaction."""

    bytes_max: int
    after: WriteId | None


@fast_dataclass
class ServeSlice:
    """Perform the result of `slices.serve_slice`, from a new read transaction."""

    link: LinkId
    request: SliceRequest


@fast_dataclass
class ServeFromCache:
    """Answer a request from the cache, with the chunk `index` of a row. This must not take long."""

    link: LinkId
    request: SliceRequest
    row: bytes
    index: int


@fast_dataclass
class Fetched:
    """The next chunk of a fetch, which matches its hash. Or the reason why the fetch has failed."""

    fetch: int
    content: bytes
    failure: str = ""


@fast_dataclass
class StillFetching:
    """Bytes are arriving from the source of a fetch, but its next chunk is not complete."""

    fetch: int


@fast_dataclass
class Submit:
    """Pass a write to the member's replica. The host answers with one `Reply` event.

    The publisher has checked that `token` and `edge` permit it. `token` is None for a linearizable
    read, and for the publisher's own writes. `address` is that of the edge.

    A batch from an outbox has no token either. `claimed_tokens` has an id for each of its writes.
    """

    request: int
    operations: tuple[Operation, ...]
    deadline_ns: int
    acknowledge: Acknowledge = Acknowledge.DEFAULT
    token: Token | None = None
    edge: str = ""
    address: str = ""
    claimed_tokens: tuple[str, ...] = ()


_LinkEvent = Wake | LinkOpened | LinkEnded | Arrived | Progress
_LinkEffect = Transmit | CloseLink | Notice
_CallerEvent = CallerWrite | StageChunk | EndUpload | Await | Resync | FetchValue | EndFetch
ReplicaEvent = _LinkEvent | Stored | PersistFailed | OutboxRead | ShutDown | _CallerEvent
EdgeEvent = ReplicaEvent | QueueWrite | DropWrite
_StoreEffect = StoreBatch | ReadOutbox | ServeSlice
EdgeEffect = _LinkEffect | Dial | _StoreEffect | Reply | Fetched | StillFetching
# The publisher is a client of the replica. So some events of an edge are effects of the publisher,
# and the reverse.
PublisherEvent = _LinkEvent | MemberClock | Awaited | Stopping | Reply
PublisherEffect = _LinkEffect | Submit | StageChunk | EndUpload | ServeFromCache
