"""The state that the parts of the edge machine share: links, clock, timer, and pending batches.

It also has the rules that several parts need: how long to wait for a link on which bytes still
arrive, and how long to avoid a neighbour that was late or has broken the protocol.

The machine has one timer, `wake_at_ns`, and clears it after each event. Each part then does what is
due, and names again each time that it still waits for. The earliest of these times wins. So a part
never cancels a timer. It names a time in one of two ways:

    state.wake_at(at_ns)            it has just begun to wait
    if state.due_or_wake(at_ns):    it acts if the time has come, and otherwise waits for it

A method of a part whose name ends in `due_or_wake` sets the timer in the same way.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from msgspec import UNSET, structs

from kvp2p.core.backoff import next_wait
from kvp2p.core.data.edges import Enrolment
from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.row import ChunkId
from kvp2p.core.data.sites import NO_RIGHTS
from kvp2p.core.data.unknown_fields import needs_upgrade
from kvp2p.core.edges.connection import MS, NEVER, Allowance
from kvp2p.core.edges.echoes import SentPieces
from kvp2p.core.edges.edge.clock import EdgeClock
from kvp2p.core.edges.edge.store import (
    EdgeBatch,
    EdgeResult,
    EdgeSummary,
    EnrolmentBatch,
    RewindBatch,
)
from kvp2p.core.edges.events import EdgeEffect, LinkId, StoreBatch, Transmit
from kvp2p.core.edges.messages import (
    EdgeCertificate,
    EdgeMessage,
    Goodbye,
    PartRequest,
    decode_signed,
)
from kvp2p.core.edges.signatures import PrivateKey, Purpose, context
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.ids import VERSION_ZERO, Now, Version
from kvp2p.core.limits import DAMAGED_CHUNKS_MAX
from kvp2p.core.member.events import Notice
from kvp2p.core.member.shared_state import Random

_PENALTY_NS: Final = 10_000 * MS  # guess
_PENALTY_NS_MAX: Final = 240_000 * MS  # for this long, a site may have a second uplink; guess
# For this long, a relay may claim that it is receiving. A chunk takes 70 s at 32 kbit/s.
SLOW_RELAY_NS: Final = 120_000 * MS
_SLOW_FOR_NS: Final = 5_000 * MS  # a link counts as slow for this long; guess

Route = tuple[str, int]  # the root of a tree, and the number of links to it


@dataclass(slots=True, eq=False)
class EdgeLink:
    """A link of an edge, from the dial on. `name` is proven when `is_open` is set."""

    number: LinkId
    is_member: bool
    name: str
    began_ns: int
    allowance: Allowance
    url: str = ""  # the one that was dialled
    is_tunnel: bool = False
    is_open: bool = False
    tls_key: bytes = b""
    nonce: bytes = b""
    certificate: EdgeCertificate | None = None  # of a neighbour
    heard_ns: int = 0
    progress_ns: int = -NEVER  # when bytes of an incomplete message have last arrived
    slow_ns: int = -NEVER  # the same, for a message that has taken long
    opening_ns: int = 0  # how long the dial has taken
    has_stalled: bool = False  # it, or another upstream, has brought nothing for SLOW_RELAY_NS
    is_race: bool = False  # it was dialled only to find a member that is nearer than the upstream
    answer_due_ns: int = NEVER  # the link is closed unless a message arrives before
    # Of a member: a reading of its monotonic clock, and this edge's clock when it had arrived.
    clocks_ns: tuple[int, int] = (0, 0)
    reading_ms: int = 0  # the round trip of that reading
    renew_sent_ns: int = 0
    sent_pieces: SentPieces = field(default_factory=SentPieces)
    # --- the writes and linearizable reads of callers
    open_writes: int = 0  # sent, and without an outcome
    probed_ns: int | None = None  # when a probe was sent, if nothing has arrived since
    trip_ms: int = 0  # the round trip of its opening or last probe, or of a quicker answer since
    is_doubted: bool = False  # the answer to that probe is late
    is_drained: bool = False  # the member has closed the link, and ignored the open writes
    # --- what this edge gets
    is_grafted: bool = False
    needs_graft: bool = False
    grafted_ns: int = 0
    grafted_at: Version | None = None
    was_silent: bool = False  # as the upstream. So old deltas may still be in its buffers
    lacks: Version | None = None  # the other end cannot continue from this position
    # --- what the other end gets, and what it has announced
    subscribed_at: Version | None = None
    wanted_part: PartRequest | None = None
    route: Route | None = None
    unrouted_ns: int = -NEVER  # until when it has announced that it has no route
    announced: Version = VERSION_ZERO  # a position that it has announced, at `announced_ns`
    announced_ns: int = 0


@dataclass(slots=True)
class _Storing:
    on_stored: Callable[[EdgeResult], None] | None
    size: int
    is_rewind: bool


@dataclass(slots=True)
class EdgeCounters:
    """Totals since the start, for metrics."""

    deltas: int = 0
    duplicate_deltas: int = 0
    parts: int = 0
    part_rows: int = 0
    snapshots: int = 0
    upstream_changes: int = 0
    rejected_links: int = 0


@dataclass(slots=True)
class _Penalty:
    until_ns: int = 0
    length_ns: int = 0


class EdgeState:
    """The shared state. `head` is the position of the last delta that the edge has accepted."""

    def __init__(self, summary: EdgeSummary, secret: bytes, random: Random, now: Now) -> None:
        self.name, self.cluster = summary.identity.name, summary.identity.cluster
        self.private_key = PrivateKey(secret)
        self.random = random
        self.now_ns = self.started_ns = now.mono_ns
        self.now = now
        self.effects: list[EdgeEffect] = []
        self.wake_at_ns = now.mono_ns
        self.counters = EdgeCounters()
        self.links: dict[LinkId, EdgeLink] = {}
        # Links that have ended for all parts, but stay open for the answers to their writes.
        self.draining: dict[LinkId, tuple[EdgeLink, Goodbye]] = {}
        self.upstream: EdgeLink | None = None
        self.needs_member = False  # set by each part that needs a link to a member
        self.is_member_urgent = False  # the same, if it cannot wait for the turn of this edge
        self.has_queued_writes = False
        self.kept_upto = summary.outbox.totals.kept_upto or VERSION_ZERO  # of applied queued writes
        self.store = summary.state
        self.epoch = summary.state.epoch
        self.head = summary.state.head
        self.holding = summary.state.progress.holding
        # Whether deltas continue the store. If not, the edge waits for a snapshot to begin.
        self.is_following = summary.state.progress.is_complete
        self.current_ms = summary.state.progress.current_ms
        self.disk_full_reason = ""
        self.paused_until_ns = 0  # the edge takes no deltas before this time
        self.storing: deque[_Storing] = deque()
        self.storing_bytes = 0
        self.damaged_chunks: dict[ChunkId, RowKey] = {}  # each with a row that lists it
        self._tickets = 0
        self._penalties: dict[str, _Penalty] = {}
        self.was_set_back = False  # the cluster's clock went back; `Tree` has not adjusted yet
        self.stored_offset_ms = summary.clock_offset_ms  # the cluster's clock minus the wall clock
        guess_ms = now.wall_ms + summary.clock_offset_ms
        spread_ms = summary.enrolment.spread_ms or 0
        self.clock = EdgeClock(
            lambda: self.now.uptime_ns // MS, guess_ms, self.current_ms, spread_ms
        )
        try:
            self.use(summary.enrolment)
        except RemoteProtocolError as error:  # a later release has stored the certificate
            self.notice("edge_protocol_mismatch", "warning", reason=str(error))
            self.use(structs.replace(summary.enrolment, certificate=b"", voided=UNSET))

    def use(self, enrolment: Enrolment) -> None:
        """Use another enrolment. The caller stores it."""
        self.enrolment = enrolment
        signed = enrolment.certificate
        self.certificate = certificate = decode_signed(signed, EdgeCertificate) if signed else None
        self.stream = certificate.stream if certificate else NO_RIGHTS.stream
        last = signed or enrolment.voided
        self.rights = decode_signed(last, EdgeCertificate).rights if last else NO_RIGHTS
        self.unsupported = ""  # why a field of a later release forbids writes [E12]
        if certificate and certificate.critical_fields:
            self.unsupported = needs_upgrade("the certificate of this edge", certificate)
        self.delta_context = context(Purpose.DELTA, self.cluster, self.stream)

    # --- effects

    def send(self, link: EdgeLink, message: EdgeMessage) -> None:
        self.effects.append(Transmit((link.number,), message))

    def notice(self, kind: str, level: str = "info", **fields: object) -> None:
        self.effects.append(Notice(kind, level, fields))

    def wake_at(self, at_ns: int) -> None:
        """Set the timer to this time at the latest. A time that has come already is ignored."""
        if at_ns > self.now_ns:
            self.wake_at_ns = min(self.wake_at_ns, at_ns)

    def due_or_wake(self, at_ns: int) -> bool:
        """Return True if a time has come. Otherwise set the timer for it, and return False."""
        self.wake_at(at_ns)
        return at_ns <= self.now_ns

    def jitter(self, length_ns: int) -> int:
        """Return a random time from half of a length to all of it."""
        return int(length_ns * (1 + self.random.random()) / 2)

    # --- the store

    def persist(
        self, batch: EdgeBatch, on_stored: Callable[[EdgeResult], None] | None = None, size: int = 0
    ) -> None:
        """Store a batch. `on_stored` is called after its last transaction, unless one fails."""
        self._tickets += 1
        self.storing.append(_Storing(on_stored, size, isinstance(batch, RewindBatch)))
        self.storing_bytes += size
        self.effects.append(StoreBatch(self._tickets, batch))

    @property
    def is_rewinding(self) -> bool:
        """Whether the store is on its way to another epoch."""
        return any(waiting.is_rewind for waiting in self.storing)

    @property
    def has_stored_key(self) -> bool:
        """Whether the store has the newest signing key. A full disk may have refused it."""
        return self.store.enrolment.key == self.enrolment.key

    def store_enrolment(self) -> None:
        self.stored_offset_ms = self.clock_ms() - self.now.wall_ms
        self.enrolment = structs.replace(self.enrolment, spread_ms=self.clock.spread_ms() or UNSET)
        self.persist(
            EnrolmentBatch(
                enrolment=self.enrolment,
                epoch=self.epoch,
                clock_offset_ms=self.stored_offset_ms,
                current_ms=self.current_ms,
            )
        )

    def on_stored(self, result: EdgeResult) -> None:
        done = self.storing.popleft()
        self.storing_bytes -= done.size
        before_ms = self.store.progress.current_ms
        # The result of an earlier batch must not bring back the data that a rewind will drop.
        awaits_rewind = not self.store.bootstrapped and self.is_rewinding
        self.store = result.state._replace(bootstrapped=False) if awaits_rewind else result.state
        self.counters.part_rows += result.changed_rows
        for row_key, chunk in result.damaged[: DAMAGED_CHUNKS_MAX - len(self.damaged_chunks)]:
            self.damaged_chunks[chunk] = row_key
        stored_ms = result.state.progress.current_ms
        # An unchanged time may be from before the cluster's clock was set back.
        if stored_ms != before_ms and stored_ms <= self.clock_ms():
            self.current_ms = max(self.current_ms, stored_ms)
        if result.rest is not None:
            self.persist(result.rest, done.on_stored)
        elif done.on_stored is not None:
            done.on_stored(result)

    def on_disk_full(self, reason: str) -> None:
        """Forget the expected results of the waiting batches, and pause."""
        self.storing_bytes -= self.storing.popleft().size
        for waiting in self.storing:
            waiting.on_stored = None
        if not self.disk_full_reason:
            self.notice("fallen_behind", "error", reason="the disk is full")
        self.disk_full_reason = reason
        self.paused_until_ns = NEVER

    # --- the cluster's clock

    def clock_ms(self) -> int:
        """Return the time by which values expire."""
        return self.clock.earliest_ms()

    def set_clock(self, clock_ms: int, round_trip_ms: int, position: Version) -> None:
        """Use a member's answer. If the clock was set back, the edge is as far behind as before."""
        back_ms = self.clock.add_answer(clock_ms, round_trip_ms, position)
        self.current_ms = max(0, min(self.current_ms - back_ms, self.clock_ms()))
        self.was_set_back = back_ms > 0

    # --- neighbours that have misbehaved

    def penalize(self, name: str) -> None:
        """Prefer other neighbours for a time. It doubles if the next penalty follows soon."""
        penalty = self._penalties.pop(name, None)
        if penalty is None or self.now_ns > penalty.until_ns + 20 * penalty.length_ns:
            penalty = _Penalty()
        penalty.length_ns = next_wait(penalty.length_ns, first=_PENALTY_NS, longest=_PENALTY_NS_MAX)
        penalty.until_ns = self.now_ns + penalty.length_ns
        self._penalties[name] = penalty
        if len(self._penalties) > 256:
            del self._penalties[next(iter(self._penalties))]

    def penalty_ends_ns(self, name: str) -> int:
        """Return when the penalty of a neighbour ends. Without one, return a time in the past."""
        return self._penalties[name].until_ns if name in self._penalties else -NEVER

    # --- links

    def patience_ends(self, link: EdgeLink | None, since_ns: int, patience_ns: int) -> int:
        """Return when to stop waiting for a link. The time runs only while no bytes arrive.

        A relay can fake progress, also in a tunnel. So it gets only a limited time more.
        """
        if link is None:
            return since_ns + patience_ns
        moved_ns = max(since_ns, link.progress_ns)
        if link.is_tunnel or not link.is_member:
            moved_ns = min(moved_ns, since_ns + SLOW_RELAY_NS)
        return moved_ns + patience_ns

    def is_slow(self, link: EdgeLink | None) -> bool:
        """Return whether a message has lately taken long on a link, or on the way to it."""
        return link is not None and self.now_ns < link.slow_ns + _SLOW_FOR_NS

    def answering_neighbours(self) -> list[EdgeLink]:
        """Return the open links to neighbours that owe no answer."""
        return [link for link in self.open_links(to_members=False) if link.answer_due_ns == NEVER]

    def site_fed_ns(self) -> int:
        """Return since when some neighbour has been getting deltas, by its own word, or NEVER."""
        fed = [link for link in self.answering_neighbours() if link.route is not None]
        return min((link.unrouted_ns for link in fed), default=NEVER)

    def open_links(self, *, to_members: bool) -> list[EdgeLink]:
        return [
            link for link in self.links.values() if link.is_open and link.is_member == to_members
        ]

    def request_member_link(self) -> EdgeLink | None:
        """Make the edge dial a member, or keep its link. Return the link that was heard last."""
        self.needs_member = True
        links = self.open_links(to_members=True)
        return max(links, key=lambda link: (not link.is_doubted, link.heard_ns), default=None)
