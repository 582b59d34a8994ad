"""The edge as a pure state machine: `handle(event, now) -> effects`.

An edge is a read replica of some namespaces, on a machine that the cluster does not trust. It
answers reads from its own store, also offline. Members send it the committed writes as signed
*deltas*, which the edges of a site pass on to each other. This module checks that a link may carry
a message, hands each event to one of these parts, and then lets all parts do what is due:

    links.py             dials and authenticates members and neighbours
    broadcast_tree.py    receives deltas, and passes them on
    transfers/           fetches snapshots and large values
    repair.py            repairs a damaged store
    caller_requests.py   forwards the writes of clients to a member
    ../outbox/edge.py    queues writes on the disk, and sends them later
    slow_uplink.py       tells the neighbours that a large message is still arriving

It also decides whether the edge is ready, and writes its reports to the members. The lag counts
from the last time, signed by a member, at which the store had all writes. That time is stored, so a
restart does not hide the lag [E5].

`core/edges/events.py` has the contract with the host, and `core/edges/DESIGN.md` the terms and
rules.
"""

from typing import Final, assert_never

from msgspec import structs

from kvp2p.core.edges import messages
from kvp2p.core.edges.connection import MS, NEVER, PASSED_REPORT, UNKNOWN_MESSAGE, Allowance
from kvp2p.core.edges.edge.broadcast_tree import STALE_NS, Tree
from kvp2p.core.edges.edge.caller_requests import CallerRequests
from kvp2p.core.edges.edge.kept_deltas import KeptDeltas
from kvp2p.core.edges.edge.links import Links
from kvp2p.core.edges.edge.repair import EdgeRepair
from kvp2p.core.edges.edge.report_times import ReportFacts, ReportTimes
from kvp2p.core.edges.edge.shared_state import EdgeLink, EdgeState
from kvp2p.core.edges.edge.slow_uplink import SlowUplink
from kvp2p.core.edges.edge.store import CachingBatch, EdgeResult, EdgeSummary, RewindBatch
from kvp2p.core.edges.edge.transfers.cache_misses import MissFetcher
from kvp2p.core.edges.edge.transfers.chunks import ChunkFetcher
from kvp2p.core.edges.edge.transfers.snapshots import Snapshots
from kvp2p.core.edges.events import (
    Arrived,
    CallerWrite,
    DropWrite,
    EdgeEffect,
    EdgeEvent,
    EndFetch,
    FetchValue,
    LinkEnded,
    LinkOpened,
    OutboxRead,
    Progress,
    QueueWrite,
    ReplicaEvent,
    Resync,
    ServeSlice,
    ShutDown,
    Stored,
    Wake,
)
from kvp2p.core.edges.messages import DISK_FULL, EdgeMessage, EdgeReport, PassReport
from kvp2p.core.edges.outbox.edge import Outbox
from kvp2p.core.edges.outbox.store import OutboxResult
from kvp2p.core.edges.shown import Fetching, Shown
from kvp2p.core.edges.signatures import Purpose, context
from kvp2p.core.edges.slices import refusal_of
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.ids import VERSION_ZERO, Now
from kvp2p.core.limits import (
    EDGE_HOPS_MAX,
    EXPLANATION_CHARS_MAX,
    LOG_TRIM_MAX,
    OUTBOX_BYTES_DEFAULT,
    OUTBOX_KEEP_S,
)
from kvp2p.core.member.events import Await, EndUpload, PersistFailed, StageChunk
from kvp2p.core.member.garbage_collection.leader_clock import OFFSET_CHANGE_MS_MIN
from kvp2p.core.member.garbage_collection.stamp_ages import StampAges
from kvp2p.core.member.settings import ReplicaSettings
from kvp2p.core.member.shared_state import Random
from kvp2p.core.state.batches import LogTrim
from kvp2p.version import CLUSTER_VERSIONS, __version__

_FULL_RETRY_NS: Final = 2_000 * MS  # guess
_NOT_COMPARED: Final = "it has not finished comparing its rows with those of a member"
# Between two trims of the log and the history: `log_age_ms`, but within these bounds. Guesses.
_TRIM_MS_MIN: Final = 30_000
_TRIM_MS_MAX: Final = 600_000
_FIRST_TRIM_NS: Final = 4_000 * MS  # an edge may run only briefly, for example on a battery


class EdgeMachine:
    """One edge. `secret` is that of its private key. Its neighbours dial it at `url`.

    `cached` has the patterns of the namespaces whose large values it only caches.
    """

    def __init__(
        self,
        summary: EdgeSummary,
        secret: bytes,
        url: str,
        settings: ReplicaSettings,
        random: Random,
        now: Now,
        join: tuple[str, ...] = (),
        cached: tuple[str, ...] = (),
        outbox_bytes_max: int = OUTBOX_BYTES_DEFAULT,
        outbox_keep_s: int = OUTBOX_KEEP_S,
    ) -> None:
        self.state = state = EdgeState(summary, secret, random, now)
        self.links = Links(state, url, join, self._rewind, self._send_report)
        self.tree = Tree(state, self.links, KeptDeltas(state, summary.deltas))
        self.snapshots = Snapshots(state, self.tree)
        self.chunks = ChunkFetcher(state, self.links)
        self.misses = MissFetcher(state, self.links)
        self.repair = EdgeRepair(state, self.tree, is_due=summary.state.is_recounting)
        self.callers = CallerRequests(state, self.links, self.tree.kept)
        self.outbox = Outbox(state, self.callers, summary.outbox, outbox_bytes_max, outbox_keep_s)
        self.uplink = SlowUplink(state, self.links)
        self._settings = settings
        self._log_ages = StampAges(settings.log_age_ms)
        self._cached = cached
        self._is_converting = False  # a CachingBatch is on its way
        self._instance = random.randbytes(4)
        self._was_ready = False
        self._is_shut_down = False
        self._is_resetting = False  # the disk was full, and batches from before are still waiting
        self._full_ms = 0  # the cluster's clock when the disk was last too full
        self._signer = (state.enrolment.key, state.stream, state.epoch.id)
        self._report_times = ReportTimes(state)
        self._passed_reports = Allowance(now.mono_ns)
        self._trim_ns = min(max(settings.log_age_ms, _TRIM_MS_MIN), _TRIM_MS_MAX) * MS
        self._trim_at_ns = now.mono_ns + state.jitter(_FIRST_TRIM_NS)
        self.links.on_signed_rows(0, summary.revocations)

    @property
    def wake_at_ns(self) -> int:
        """The time of the next `Wake`."""
        return self.state.wake_at_ns

    def handle(self, event: EdgeEvent, now: Now) -> list[EdgeEffect]:
        """Handle one event, and return the effects."""
        state = self.state
        state.now, state.now_ns = now, now.mono_ns
        if isinstance(event, QueueWrite | DropWrite):  # no other part has to know of them
            self.outbox.on_request(event)
        else:
            self._on_event(event)
            self._advance()
        effects, state.effects = state.effects, []
        return effects

    def _on_event(self, event: ReplicaEvent) -> None:
        state = self.state
        match event:
            case Arrived():
                self._on_message(event)
            case Progress():
                if (link := state.links.get(event.link)) is not None and link.is_open:
                    self._on_progress(link, event.arriving_ms)
            case Wake():
                pass
            case Stored():
                self._on_stored(event)
            case LinkOpened():
                self.links.on_opened(event)
            case LinkEnded():
                state.draining.pop(event.link, None)
                if event.link in state.links:
                    self.links.on_ended(state.links[event.link], event.reason)
            case PersistFailed():
                self._on_disk_full(event)
            case OutboxRead():
                self.outbox.sender.on_read(event.writes)
            case CallerWrite() | StageChunk():
                self.callers.on_write(event)
            case EndUpload():
                self.callers.on_upload_end(event.upload)
            case Await():
                self.callers.on_await(event)
            case FetchValue():
                self.misses.begin(event)
            case EndFetch():
                self.misses.end(event.fetch)
            case Resync():
                self.repair.begin("a scrub has found damage")
            case ShutDown():
                self._is_shut_down = True
                self._report_times.forget()
            case _:
                assert_never(event)

    def _on_stored(self, event: Stored) -> None:
        if isinstance(event.result, OutboxResult):
            self.outbox.on_stored(event.ticket, event.result)
        else:
            self.state.on_stored(event.result)

    def _on_disk_full(self, event: PersistFailed) -> None:
        if event.ticket < 0:
            self.outbox.on_disk_full(event.ticket, event.missing_bytes)
            return
        self.state.on_disk_full(event.reason)
        self.snapshots.reset()
        self.chunks.on_disk_full()
        self.repair.on_disk_full()
        self._is_resetting = True
        self._is_converting = False

    def _advance(self) -> None:
        state = self.state
        state.wake_at_ns = NEVER
        state.needs_member = state.is_member_urgent = False
        if not state.storing:
            self._on_all_stored()
        signer = (state.enrolment.key, state.stream, state.epoch.id)
        if signer != self._signer:
            if state.enrolment.key != self._signer[0]:
                # A removed member may have forged rows with the old key [E10].
                self.tree.stop_following("the cluster has a new signing key")
            self._signer = signer
            self.tree.kept.forget()
            self.tree.forget_news()
            self.snapshots.reset()
        links = len(state.links)
        self._convert()
        self.snapshots.advance()
        self.repair.advance()
        self.tree.advance()
        self.chunks.advance()
        self.misses.advance()
        self.outbox.advance()
        applied = self.outbox.stored.totals.kept_upto
        if applied and state.store.position < applied <= state.head and state.is_following:
            self.tree.kept.store_waiting()  # until then, the outbox counts the write as unseen
        self.callers.advance()
        self.uplink.advance(may_write=not self.callers.write_refusal())
        self._report()
        self.links.advance()
        if len(state.links) < links:
            state.wake_at_ns = state.now_ns  # the other parts must see that a link has ended
        change_ms = abs(state.clock_ms() - state.now.wall_ms - state.stored_offset_ms)
        is_halted = state.paused_until_ns == NEVER  # the store may have another epoch soon
        if state.clock.is_known and change_ms > OFFSET_CHANGE_MS_MIN and not is_halted:
            state.store_enrolment()  # the wall clock was set, and readers of the file rely on it
        if state.due_or_wake(self._trim_at_ns):
            self._trim_at_ns = state.now_ns + self._trim_ns
            settings = self._settings
            clock_ms = min(state.current_ms, state.now.wall_ms)  # the only voter's may be wrong
            older_than = self._log_ages.old_below(state.store.position, state.now, clock_ms)
            state.persist(
                LogTrim(
                    removable=state.store.position,
                    older_than=older_than,
                    positions_max=settings.log_positions_max,
                    count_max=LOG_TRIM_MAX,
                )
            )

    def _on_all_stored(self) -> None:
        state, store = self.state, self.state.store
        if self._is_resetting:
            self._is_resetting = False
            state.paused_until_ns = state.now_ns + (_FULL_RETRY_NS if state.disk_full_reason else 0)
            state.epoch, state.holding = store.epoch, store.progress.holding
            # A store with an older key may have rows that a removed member has forged [E10].
            is_compared = store.progress.is_complete and state.has_stored_key
            state.is_following = self.tree.has_all_revocations = is_compared
            self.tree.restart_at(store.head)
            self._full_ms = state.clock_ms()
        elif state.is_following and store.progress.is_complete:
            self._full_ms = min(self._full_ms, state.clock_ms())  # the clock may have been set back
            if not store.pending.since:
                state.current_ms = max(state.current_ms, self.tree.head_current_ms)
            if (
                state.disk_full_reason
                and self.tree.head_current_ms > self._full_ms
                and not store.wanted
            ):
                state.disk_full_reason = ""
                state.notice("caught_up_after_full_disk")
                state.store_enrolment()  # the full disk may have refused the last one

    def _convert(self) -> None:
        """Apply the setting `cached_namespaces` to the store, one batch at a time."""
        state, caching = self.state, self.state.store.progress.caching
        has_rows = caching.converting and not state.store.awaits_chunks
        if self._is_converting or not (has_rows or caching.patterns != self._cached):
            return

        def on_stored(_: EdgeResult) -> None:
            self._is_converting = False

        if state.due_or_wake(state.paused_until_ns):
            self._is_converting = True
            state.persist(CachingBatch(self._cached), on_stored)

    def _rewind(self, batch: RewindBatch) -> None:
        """Drop all data, because the new epoch lacks some of it."""
        state, epoch = self.state, batch.epoch
        state.notice("edge_rewinds", "warning", epoch=epoch.id.hex(), position=state.head.hex())
        self.tree.stop_following("the cluster has begun a new epoch")
        self.snapshots.reset()
        state.paused_until_ns = NEVER
        state.current_ms = 0
        state.store = state.store._replace(bootstrapped=False)

        def on_stored(_: EdgeResult) -> None:
            state.epoch = epoch
            self._is_resetting = True
            self._was_ready = False
            state.store_enrolment()

        state.persist(batch, on_stored)
        self.outbox.trim()  # its result has the writes that wait again

    # --- messages

    def _on_message(self, event: Arrived) -> None:
        link = self.state.links.get(event.link)
        message = event.message
        if link is None and isinstance(message, messages.WriteResponse | messages.Goodbye):
            link, _ = self.state.draining.get(event.link, (None, None))
        if link is None:
            return
        link.heard_ns = self.state.now_ns
        self.callers.on_heard(link)
        try:
            if isinstance(message, messages.Goodbye):
                self.links.on_goodbye(link, message)
            elif link.is_open:
                link.answer_due_ns = NEVER
                self._on_open_link(link, message)
            else:
                self._on_handshake(link, message)
        except RemoteProtocolError as error:
            self.links.reject(link, str(error))

    def _on_progress(self, link: EdgeLink, arriving_ms: int) -> None:
        self.uplink.on_progress(link, arriving_ms)
        self.callers.on_heard(link)
        self.misses.on_progress(link)

    def _on_handshake(self, link: EdgeLink, message: EdgeMessage) -> None:
        match message:
            case messages.Challenge() if link.number < 0 and not link.nonce:
                self.links.on_challenge(link, message)
            case messages.EdgeProof() if link.number > 0:
                self.links.on_proof(link, message)
            case messages.Renewal() if link.is_member and link.nonce:
                self._on_renewal(link, message)
                self._report_times.forget()
            case _:
                raise RemoteProtocolError(f"a link cannot begin with a {type(message).__name__}")
        if link.is_open and not link.is_member and link.number in self.state.links:
            self.state.send(link, self.tree.hint())

    def _on_open_link(self, link: EdgeLink, message: EdgeMessage) -> None:
        match message:
            case messages.Push():
                self._on_delta(self.tree.on_push(link, message.signed))
            case messages.Echo() if link.is_member:
                self._on_delta(self.tree.on_echo(link, message))
            case messages.More():
                self.tree.on_more(link, message.after)
            case messages.Lacks():
                self.tree.on_lacks(link)
            case messages.Part():
                self.snapshots.on_part(link, message)
            case messages.Slice():
                (self.misses if message.request else self.chunks).on_slice(link, message)
            case messages.Renewal() if link.is_member:
                self._on_renewal(link, message)
            case messages.WriteResponse() if link.is_member:
                self.callers.on_response(link, message)
            case messages.OutboxResponse() if link.is_member:
                self.outbox.sender.on_response(link, message)
            case messages.UnknownMessage():
                link.allowance.spend(UNKNOWN_MESSAGE, self.state.now_ns)
            case _ if not link.is_member:
                self._on_request(link, message)
            case _:
                raise RemoteProtocolError(f"a member must not send a {type(message).__name__}")

    def _on_delta(self, accepted: messages.Delta | None) -> None:
        if accepted is not None:
            self.repair.on_delta(accepted)
            self.snapshots.on_delta()

    def _on_renewal(self, link: EdgeLink, renewal: messages.Renewal) -> None:
        state = self.state
        self.links.on_renewal(link, renewal)
        if link.number in state.links and state.upstream not in (None, link):
            self._send_report(link, state.clock_ms(), self._problem())

    def _on_request(self, link: EdgeLink, message: EdgeMessage) -> None:
        state = self.state
        match message:
            case messages.Announce():
                self.tree.on_announce(link, message)
            case messages.Busy():
                link.allowance.spend(1, state.now_ns)
                self._on_progress(link, message.arriving_ms)
            case messages.Graft():
                self.tree.on_graft(link, message)
            case messages.Prune():
                link.allowance.spend(1, state.now_ns)
                link.subscribed_at = None
                self.links.review()
            case messages.PartRequest():
                link.allowance.count_part(message, state.now_ns)
                link.wanted_part = message
            case messages.SliceRequest():
                if self.tree.has_all_revocations:
                    # Never fetch for the upstream: the request would go back to it.
                    may_fetch = message.may_fetch and link is not state.upstream
                    request = structs.replace(message, may_fetch=may_fetch)
                    state.effects.append(ServeSlice(link.number, request))
                else:
                    state.send(link, refusal_of(message, "it is taking a snapshot"))
            case PassReport():
                link.allowance.spend(1, state.now_ns)
                self._pass_report(link, message)
            case _:
                raise RemoteProtocolError(f"an edge must not send a {type(message).__name__}")

    def _pass_report(self, link: EdgeLink, report: PassReport) -> None:
        """Pass a report upstream, at a limited rate. The upstream would reject a flood."""
        state, upstream = self.state, self.state.upstream
        has_way = upstream is not link and report.hops < EDGE_HOPS_MAX
        if upstream and has_way and self._passed_reports.take(PASSED_REPORT, state.now_ns):
            state.send(upstream, PassReport(report.signed, report.hops + 1))

    # --- readiness and reports

    def lag_ms(self) -> int:
        """Return for how long readers may have missed writes, or 0 while heartbeats are on time."""
        state = self.state
        if not state.current_ms:
            return state.now_ns // MS - state.started_ns // MS + 1  # the edge has no data yet
        lag_ms = state.clock.age_ms(state.current_ms)
        is_on_time = state.upstream is not None and lag_ms <= STALE_NS // MS
        return 0 if is_on_time else max(1, state.clock.age_ms(state.current_ms, tolerance_ms=0))

    def unready_reason(self) -> str:
        """Return why load balancers should avoid this edge, or "". It still answers reads."""
        state = self.state
        if state.enrolment.refusal:
            return state.enrolment.refusal
        if state.disk_full_reason:
            return f"{DISK_FULL}: {state.disk_full_reason}"
        if not state.store.bootstrapped:
            problem = self.link_problem() or ("a copy is under way" if state.is_following else "")
            return "this edge has not received its data yet" + (f": {problem}" if problem else "")
        if not self._was_ready and state.store.progress.loading:
            return "this edge has not received all its data yet"
        if not self._was_ready:
            first_contact_ns = state.started_ns + self._settings.first_contact_ms * MS
            # Members without a leader lag, too. Then this edge has all that it can get.
            has_all = self.tree.is_idle and state.current_ms >= self.tree.head_current_ms
            is_settled = state.due_or_wake(first_contact_ns) and (has_all or state.upstream is None)
            self._was_ready = is_settled or self.lag_ms() == 0
        return "" if self._was_ready else "this edge is catching up"

    def link_problem(self) -> str:
        """Return why this edge gets no deltas, or ""."""
        if self.state.upstream is not None:
            return ""
        failure = self.links.failure
        return "it has no upstream" + (f", and reaches no member ({failure})" if failure else "")

    def version_problems(self) -> list[str]:
        """Return what fails until a node is upgraded, unless `link_problem` says it."""
        shown = self.link_problem()
        problems = (self.state.unsupported, *self.links.mismatches.values())
        return [problem for problem in problems if problem and problem not in shown]

    def _problem(self) -> str:
        # A snapshot waits for as long as a forged position is ahead of the members [E10].
        unfinished = "" if self.state.store.progress.is_complete else _NOT_COMPARED
        return self.unready_reason() or self.repair.problem or unfinished

    def shown(self) -> Shown:
        """Return what readers see. Rows that may still be replaced prove no arrival [E11]."""
        state, store = self.state, self.state.store
        is_whole = store.bootstrapped and store.progress.is_complete and state.is_following
        if not is_whole or store.progress.holding != state.holding or self.repair.problem:
            return Shown(state.epoch.id)
        return Shown(state.epoch.id, self.tree.kept.position, store.held_back)

    def _fetching(self) -> Fetching:
        stored = self.state.store.fetching
        arrived_bytes = min(stored.arrived_bytes + self.chunks.unstored_bytes, stored.value_bytes)
        return structs.replace(stored, arrived_bytes=arrived_bytes)

    def _report(self) -> None:
        state, upstream = self.state, self.state.upstream
        problem = self._problem()
        health = (problem, upstream, self.lag_ms() == 0)
        facts = ReportFacts(
            health,
            self.shown(),
            self._fetching(),
            self.tree.call,
            self.outbox.report(),
            self.outbox.sender.obstacle_code,
        )
        if not self._report_times.due_or_wake(facts):
            return
        link = upstream or next(iter(state.open_links(to_members=True)), None)
        if link is None:
            return
        self._send_report(link, state.clock_ms(), problem)
        self._report_times.on_sent(facts)

    def _send_report(self, link: EdgeLink, clock_ms: int, problem: str) -> None:
        state, upstream = self.state, self.state.upstream
        shown = self.shown()
        position = self.tree.kept.position if state.store.bootstrapped else VERSION_ZERO
        report = EdgeReport(
            state.name,
            self._instance,
            clock_ms,
            None if position == shown.upto else position,
            self.lag_ms(),
            upstream.name if upstream else "",
            __version__,
            "".join(filter(str.isprintable, problem[:EXPLANATION_CHARS_MAX])),
            state.enrolment.key.id,
            shown=shown,
            holding=state.store.progress.holding,
            digest=state.store.digest,
            fetching=self._fetching(),
            newest_cluster_version=CLUSTER_VERSIONS.newest,
            edge_protocol=self.links.protocols.newest,
            outbox=self.outbox.report(),
            is_shut_down=self._is_shut_down,
            obstacle=self.outbox.obstacle(),
            failure=self.outbox.known.failure,
        )
        covered = context(Purpose.REPORT, state.cluster)
        state.send(link, PassReport(state.private_key.sign(covered, messages.encode_body(report))))
