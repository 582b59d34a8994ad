"""The publisher process of a member: it sends committed writes to edges, and forwards theirs.

A member may serve a thousand edges, and they are not trusted. So their links are in a process of
their own. The `PublisherMachine` reads new writes from the store, and signs them as deltas. It does
no I/O. This module calls it after commits, at its timers, and with the events of the links, and
performs its effects. It also tells the machine how far this member lags.

Keeps true
* The process only reads the store, and has a low priority. So edges delay neither elections nor
  writes [E7].
* While the node process is down or does not answer, the store may miss writes. So that time counts
  as lag [E5].
In and out: the node process passes the connections of edges through `EdgeHandover`. The supervisor
starts this process when the first one waits there, and `run` returns after SIGTERM.
"""

import gc
import os
import time
from collections import deque
from contextlib import closing
from random import SystemRandom
from typing import Final

import trio

from kvp2p.core.edges.connection import MS, NEVER
from kvp2p.core.edges.contacts import ContactQuery, page_of
from kvp2p.core.edges.events import (
    CloseLink,
    MemberClock,
    PublisherEffect,
    PublisherEvent,
    ServeFromCache,
    Stopping,
    Transmit,
    Wake,
)
from kvp2p.core.edges.publisher.machine import PublisherMachine
from kvp2p.core.edges.shown import shown_by_member
from kvp2p.core.ids import VERSION_ZERO, Now, moved_version
from kvp2p.core.limits import PUBLISHER_FIRST_BYTES_MAX, PUBLISHER_UNPROVEN_MAX
from kvp2p.core.member.events import Notice
from kvp2p.net.edges.links import EdgeLinks
from kvp2p.net.link_security import EdgeHandover
from kvp2p.net.rate_limited_log import RateLimitedLog
from kvp2p.runtime import log_output
from kvp2p.runtime.audit.audit_log import AuditLog
from kvp2p.runtime.cache.reads import CacheReads
from kvp2p.runtime.cache.slice_server import SliceServer
from kvp2p.runtime.child_process import ChildProcess
from kvp2p.runtime.config import SOCKET_FILE, NodeConfig
from kvp2p.runtime.ipc.member_client import MemberClient
from kvp2p.runtime.ipc.member_documents import first_that_fits
from kvp2p.runtime.ipc.messages import Query
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.runtime.tokens.request_policy import RequestPolicy
from kvp2p.runtime.tokens.token_limits import SharedRates, TokenRules
from kvp2p.server.node.status import PublisherSamples
from kvp2p.server.publisher.writes import PassedWrites
from kvp2p.store.reads.replica import Replica

NICENESS: Final = 5  # the same as for the api process
REPORT_SECONDS: Final = 1.0
# The publisher waits this long after a commit. So the answer to the write gets the processor before
# a thousand links do, and commits that follow at once share a delta. Guess.
DELTA_DELAY_SECONDS: Final = 0.003
# The node reports a commit only when it has the chunks of all large values. So the publisher also
# looks at the store after this time. Guess.
_COMMIT_WAIT_MS: Final = 100
# At its end, the process waits for the edges: so long after the signal, and after its last write.
# On a long line, an earlier reset would destroy the Goodbye. Guesses.
_GOODBYE_SECONDS: Final = 1.25
_LAST_GOODBYE_SECONDS: Final = 0.25
_CLOCK_WAIT_SECONDS: Final = 1.0  # for the first report of the node process
# The first page delays deltas by about 10 ms. The last one fits even with the longest texts.
_PAGE_SIZES: Final = (2_500, 500, 100, 10)
_log = log_output.get_logger("kvp2p.publisher")


def run(
    config: NodeConfig, process: ChildProcess, rates: SharedRates, handover: EdgeHandover
) -> None:
    """Serve edges until SIGTERM. The working directory must be the node's data directory."""
    os.nice(NICENESS)
    with Replica(config.directory, readahead=True) as replica:
        process.show_in_ps(replica.node_name)
        gc.freeze()
        gc.set_threshold(10_000)  # each link has about 100 objects, which live for long
        with closing(AuditLog(config.audit, config.directory, replica.node_name)) as audit:
            trio.run(_serve, process, replica, RequestPolicy(TokenRules(rates), audit), handover)


async def _serve(
    process: ChildProcess, replica: Replica, policy: RequestPolicy, handover: EdgeHandover
) -> None:
    node = MemberClient(SOCKET_FILE, "publisher", process.node_heartbeat)
    async with process.supervised() as drain, trio.open_nursery() as nursery:
        host = PublisherHost(nursery, replica, node, policy)
        await nursery.start(node.run)
        nursery.start_soon(host.run, handover)
        _log.info("publisher_serving")
        process.announce_ready()
        await drain.requested.wait()
        host.handle(Stopping())
        deadline = trio.current_time() + _GOODBYE_SECONDS
        await host.writes.drain()
        with trio.move_on_at(max(deadline, trio.current_time() + _LAST_GOODBYE_SECONDS)):
            await host.links.wait_closed()
        nursery.cancel_scope.cancel()


class PublisherHost:
    """Feeds the machine with events, and performs its effects."""

    def __init__(
        self, nursery: trio.Nursery, replica: Replica, node: NodeClient, policy: RequestPolicy
    ) -> None:
        with replica.store.read() as txn:
            credentials = txn.credentials
        assert credentials is not None, "the node process does not start without them"
        self.machine = PublisherMachine(credentials.cluster_key, SystemRandom())
        self.writes = PassedWrites(node, replica.store, policy, self.handle)
        self.links = EdgeLinks(
            nursery,
            self.handle,
            certificate=(credentials.certificate, credentials.private_key),
            handshakes_max=PUBLISHER_UNPROVEN_MAX,
            first_bytes_max=PUBLISHER_FIRST_BYTES_MAX,
        )
        reads = CacheReads(lambda: replica.cache_layout)
        self._slices = SliceServer(nursery, reads, self.links.perform)
        self._replica = replica
        self._node = node
        self._policy = policy
        self._events: deque[PublisherEvent] = deque()
        self._position = VERSION_ZERO  # at the last event
        self._clock = MemberClock(0)
        self._has_clock = trio.Event()
        self._silent_since_ms = 0  # since when the node process is silent; 0 while it answers
        self._timer = trio.CancelScope()
        self._timer_ns = NEVER
        self._has_links = trio.Event()
        self._warnings = RateLimitedLog()
        self._started_ns = time.monotonic_ns()
        node.on_ended = self._follow_clock
        node.on_query = self._on_query

    async def run(self, handover: EdgeHandover) -> None:
        """Serve the connections of `handover` until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._run_timer)
            nursery.start_soon(self._follow_commits)
            nursery.start_soon(self._report_regularly)
            # Without a clock, the machine would refuse the edge that has caused this start.
            with trio.move_on_after(_CLOCK_WAIT_SECONDS):
                await self._has_clock.wait()
            while True:
                nursery.start_soon(self.links.accept, await handover.receive())

    def handle(self, event: PublisherEvent) -> None:
        """Handle an event. If an effect has caused it, it waits until all effects are done."""
        events = self._events
        events.append(event)
        if len(events) > 1:
            return
        while events:
            now = Now(time.monotonic_ns(), time.time_ns() // MS)
            with self._replica.store.read() as txn:
                effects = self.machine.handle(events[0], now, txn)
                self._position = txn.position
            for effect in effects:
                self._perform(effect)
            events.popleft()
        if self.machine.wake_at_ns < self._timer_ns:
            self._timer.cancel()
        if self.machine.sessions:
            self._has_links.set()

    def _perform(self, effect: PublisherEffect) -> None:
        if isinstance(effect, Transmit | CloseLink):
            self.links.perform(effect)
        elif isinstance(effect, ServeFromCache):
            self._slices.serve(effect)
        elif isinstance(effect, Notice):
            # Any program can cause a notice, so their number is limited.
            fields = {**effect.fields, "detail": effect.fields.get("reason", "")}
            fields.pop("reason", None)
            cause = {"info": "stranger", "warning": "faulty_edge", "error": "own_store"}
            self._warnings.warn(effect.kind, cause[effect.level], **fields)
        else:
            self.writes.perform(effect)

    def _on_query(self, query: Query) -> None:
        """Answer a `ContactQuery` with a page, and pass its open waits to the machine."""
        try:
            asked = ContactQuery.parse(query.what)
        except ValueError:
            self._node.answer(query, b"")
            return
        for awaited in asked.awaited:
            self.handle(awaited)
        with self._replica.store.read() as txn:
            shown = shown_by_member(txn)
        contacts = self.machine.contacts
        now_ns = time.monotonic_ns()
        signing = self.machine.directory.signing
        key = signing.keys[-1].id if signing else None
        pages = (
            page_of(
                contacts,
                query=asked,
                count=count,
                started_ns=self._started_ns,
                now_ns=now_ns,
                key=key,
                shown=shown,
                obstacles=self.machine.mismatches.recent(now_ns),
            )
            for count in _PAGE_SIZES
        )
        self._node.answer(query, first_that_fits(pages))

    async def _run_timer(self) -> None:
        while True:
            self._timer_ns = self.machine.wake_at_ns
            with trio.CancelScope() as self._timer:
                await trio.sleep(max(0, self._timer_ns - time.monotonic_ns()) / 1e9)
            if self.machine.wake_at_ns <= time.monotonic_ns():
                self.handle(Wake())

    async def _follow_commits(self) -> None:
        """Wake the machine after each commit. Without links, ask the node nothing."""
        while True:
            if not self.machine.sessions:
                self._has_links = trio.Event()
                self._silent_since_ms = 0
                self._follow_clock()
                await self._has_links.wait()
            asked_ms = time.monotonic_ns() // MS
            following = moved_version(self._position, 1)
            outcome = await self._node.await_version(following, _COMMIT_WAIT_MS)
            is_silent = outcome.code in {"node_unavailable", "deadline_passed"}
            self._silent_since_ms = (self._silent_since_ms or asked_ms) if is_silent else 0
            self._follow_clock()
            await trio.sleep(_COMMIT_WAIT_MS / 1_000 if is_silent else DELTA_DELAY_SECONDS)
            self.handle(Wake())

    def _follow_clock(self) -> None:
        report = self._node.readiness
        clock = self._clock
        if self._node.connected and report.clock_ahead_ms and not self._silent_since_ms:
            clock = MemberClock(report.clock_ahead_ms, report.behind_since_ms)
            self._has_clock.set()
        elif clock.clock_ahead_ms and not clock.behind_since_ms:
            # A new node process knows no clock at first. The last one stays valid.
            since_ms = self._silent_since_ms or time.monotonic_ns() // MS
            clock = MemberClock(clock.clock_ahead_ms, since_ms)
        if clock != self._clock:
            self._clock = clock
            self.handle(clock)

    async def _report_regularly(self) -> None:
        while True:
            others = self._policy.rules.samples() | self._policy.log.samples()
            others |= self._slices.reads.samples()
            self._node.report(self._samples().named() | others | log_output.problem_samples())
            self._replica.check()
            await trio.sleep(REPORT_SECONDS)

    def _samples(self) -> PublisherSamples:
        machine = self.machine
        counters = self.links.counters
        return PublisherSamples(
            links=len(machine.sessions),
            streams=len(machine.streams),
            signed_deltas_total=machine.deltas_signed,
            dropped_deltas_total=counters.dropped_deltas,
            sent_bytes_total=counters.sent_bytes,
            received_bytes_total=counters.received_bytes,
            writes_total=self.writes.count,
            congested_links_total=counters.congested_links,
            rejected_links_total=machine.rejected_links,
            refused_connections_total=counters.refused_connections,
        )
