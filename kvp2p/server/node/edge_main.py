"""The node process of an edge: its parts, and what it tells gateways, `status` and the metrics.

Decides: the order in which the parts start and stop, and by which clock values expire.
Keeps true:
* Gateways get only a clock that rests on a signed reading [I7]. They never turn it back, so a wrong
  clock of this machine would hide values for as long as they run.
* `/readyz`, the status document and the metrics use the same functions.
In and out: `run` returns after SIGTERM, or with EXIT_MOVED when the machine has a new address.
"""

import socket
from collections.abc import Callable
from dataclasses import asdict
from functools import partial
from typing import Final

import structlog
import trio
from msgspec import structs

from kvp2p.core.data.operations import Ending, Outcome, refused
from kvp2p.core.data.outbox import NO_WRITE_ID
from kvp2p.core.data.sites import NO_RIGHTS, prefix_lists
from kvp2p.core.edges.edge.links import NOT_MEMBER
from kvp2p.core.edges.events import Resync, Wake
from kvp2p.core.edges.messages import LONG_WAITS
from kvp2p.core.ids import VERSION_ZERO, version_ms
from kvp2p.core.limits import LAG_REPORT_MS_MIN
from kvp2p.core.state.apply import state_of
from kvp2p.net.addresses import is_host_name
from kvp2p.net.edges.claimed_addresses import ClaimedAddresses
from kvp2p.net.edges.links import EdgeLinks
from kvp2p.net.tcp import TcpSockets
from kvp2p.runtime.cache.reads import CacheReads
from kvp2p.runtime.cache.slice_server import SliceServer
from kvp2p.runtime.cache.value_cache import ValueCache
from kvp2p.runtime.child_process import NODE_DRAIN_SECONDS, ChildProcess
from kvp2p.runtime.config import SOCKET_FILE, NodeConfig
from kvp2p.runtime.ipc.messages import (
    LocalDropWrite,
    LocalMessage,
    LocalQueueWrite,
    LocalRepair,
    ReadinessReport,
    RecoverToken,
)
from kvp2p.runtime.listeners import open_cache_listener
from kvp2p.runtime.own_address import end_at_new_address, listen_address
from kvp2p.schema.admin_documents import NodeStatus, PurgeStatus
from kvp2p.schema.outbox_documents import OutboxSummary
from kvp2p.schema.status.lost_edges import rescue_steps
from kvp2p.server.node import status
from kvp2p.server.node.certificates import certificate_gauges, edge_credentials
from kvp2p.server.node.edge_driver import STOPPING, EdgeDriver
from kvp2p.server.node.ipc_server import LocalConnection, LocalServer
from kvp2p.server.node.member_driver import MS
from kvp2p.server.node.process import ProcessFacts, node_process

_WARNING_NS: Final = 60_000 * MS  # between two warnings that no member is reached; guess
# The number under which this process reports the cache reads that it makes for neighbours.
_OWN_COUNTERS: Final = -1
_DIAL_ADVICE: Final = (
    "this edge answers reads from its own data, and keeps dialling. Check its network, and that "
    "the mesh port of a member can be reached"
)
log = structlog.get_logger("kvp2p.edge")


def run(config: NodeConfig, process: ChildProcess, follows_address: bool) -> None:
    """Run the edge until SIGTERM. The working directory must be its data directory."""
    with node_process(config, process, is_edge=True) as facts, open_cache_listener() as reads:
        trio.run(_serve, process, facts, reads, follows_address)


async def _serve(
    process: ChildProcess, facts: ProcessFacts, reads: socket.socket, follows_address: bool
) -> None:
    config = facts.config
    store = facts.store
    driver = EdgeDriver(store, config, facts.clock)
    machine = driver.machine
    credentials = edge_credentials(store, config, follows_address=follows_address)
    reports = Reports(driver, config)
    bytes_max = config.store.cache_bytes_max
    cache = ValueCache(config.directory, bytes_max, store, driver.fetch, "the cluster")

    def documents_of(make: Callable[[NodeStatus], object]) -> object:
        driver.handle(Wake())  # so that the machine has the present time
        return make(facts.status(reports.status(), credentials))

    def metrics(own: NodeStatus) -> dict[str, float]:
        facts.counters.report(_OWN_COUNTERS, tuple(driver.slices.reads.samples().items()))
        return (
            facts.metrics(own)
            | _metrics(driver, own)
            | cache.samples().named()
            | certificate_gauges(credentials)
        )

    documents: dict[str, Callable[[], object]] = {
        "status": partial(documents_of, lambda own: own),
        "metrics": partial(documents_of, metrics),
    }
    server = EdgeServer(driver, facts.counters, documents, facts.check_readers)
    driver.on_events_handled = lambda: server.publish(reports.update())
    async with process.supervised() as drain, trio.open_nursery() as nursery:
        driver.links = EdgeLinks(
            nursery,
            driver.handle,
            certificate=(credentials.certificate, credentials.private_key),
            ways=lambda: machine.links.ways,
            dial_from=config.mesh.dial_from,
            claims=ClaimedAddresses(config.mesh_url, machine.links.is_claimed),
            data_url=config.data_url,
        )
        driver.slices = SliceServer(nursery, CacheReads(cache.reload_layout), driver.links.perform)
        await nursery.start(driver.run)
        nursery.start_soon(cache.run, reads)
        _, listeners = await TcpSockets().listen(listen_address(config), config.mesh_port)
        await nursery.start(trio.serve_listeners, driver.links.accept, listeners)
        await nursery.start(server.run, SOCKET_FILE)
        nursery.start_soon(facts.run, process, drain)
        if follows_address or is_host_name(config.host):
            nursery.start_soon(end_at_new_address, config, process, drain)
        log.info("node_serving", role="edge", mesh_url=config.mesh_url, lag_ms=machine.lag_ms())
        process.announce_ready()
        await drain.requested.wait()
        await driver.stop(NODE_DRAIN_SECONDS)
        nursery.cancel_scope.cancel()


class EdgeServer(LocalServer[EdgeDriver]):
    """Serves the unix socket of an edge."""

    is_edge = True

    def _on_clock_shifted(self) -> None:
        self._driver.handle(Wake())

    async def _take_command(self, message: LocalMessage, connection: LocalConnection) -> None:
        if isinstance(message, LocalQueueWrite):
            answer = connection.answer(message.request)
            self._driver.queue_write(message.entry, message.deadline_ns, message.replaces, answer)
        elif isinstance(message, LocalDropWrite):
            self._driver.drop_write(message.write, connection.answer(message.request))
        elif isinstance(message, LocalRepair):
            self._driver.handle(Resync())
            connection.answer(message.request)(Outcome(Ending.ACKED))
        elif isinstance(message, RecoverToken):
            reason = "this is an edge; run the command on the machine of the leader"
            connection.answer(message.request)(refused("member_required", reason))
        else:
            await super()._take_command(message, connection)


class Reports:
    """Creates the readiness reports and the status of an edge."""

    def __init__(self, driver: EdgeDriver, config: NodeConfig) -> None:
        self._driver = driver
        self._machine = driver.machine
        self._config = config
        self._warn_at_ns = 0
        self._signed_ms = 0  # the last signed time at which the store had all writes
        self._signed_ahead_ms = 0  # a lower bound of the cluster's clock minus CLOCK_MONOTONIC

    def update(self) -> ReadinessReport:
        """Return the report for the gateways. Log a warning if the edge has no upstream."""
        machine = self._machine
        state = self._machine.state
        if state.upstream is None and machine.links.failure and state.now_ns >= self._warn_at_ns:
            self._warn_at_ns = state.now_ns + _WARNING_NS
            log.warning("dial_failed", reason=machine.links.failure, check=_DIAL_ADVICE)
        lag_ms = machine.lag_ms()
        since_ms = (state.now_ns // MS - lag_ms or -1) if lag_ms >= LAG_REPORT_MS_MIN else 0
        reason = self._unready_reason(lag_ms)
        return ReadinessReport(
            ready=not reason,
            reason=reason,
            clock_ahead_ms=self._clock_ahead_ms(),
            behind_since_ms=since_ms,
            write_refusal=self._write_refusal(),
            judged_upto=machine.outbox.unstored.last or NO_WRITE_ID,
        )

    def _clock_ahead_ms(self) -> int:
        """Return the cluster's clock minus CLOCK_MONOTONIC.

        Return 0 while the gateways should use this machine's clock and the stored offset.
        """
        state = self._machine.state
        mono_ms = state.now_ns // MS
        if state.clock.is_known:
            return max(0, state.clock_ms() - mono_ms)
        # No member has answered since the start. But deltas show that this clock is behind.
        if state.current_ms != self._signed_ms:
            self._signed_ms = state.current_ms
            if (
                self._signed_ahead_ms
                or state.current_ms > state.now.wall_ms + state.stored_offset_ms
            ):
                self._signed_ahead_ms = max(self._signed_ahead_ms, state.current_ms - mono_ms)
        return self._signed_ahead_ms

    def _unready_reason(self, lag_ms: int) -> str:
        machine = self._machine
        lag_ms_max = self._config.ready_lag_ms_max
        reason = machine.unready_reason()
        if machine.state.disk_full_reason and not machine.state.enrolment.refusal:
            # Do not show the detailed reason: it names directories, and `/readyz` needs no token.
            return "the edge's disk is full. Free disk space; the edge then continues by itself"
        if not reason and lag_ms_max is not None and lag_ms > lag_ms_max:
            return f"the edge is {lag_ms} ms behind; ready_lag_ms_max is {lag_ms_max}"
        return reason

    def _write_refusal(self) -> str:
        machine = self._machine
        if self._driver.is_stopping:
            return STOPPING
        if refusal := machine.callers.write_refusal():
            return refusal
        if self._is_cut_off():
            return "it reaches no member"
        return "its member gets nothing from a leader" if machine.tree.is_member_behind else ""

    def _repair_state(self) -> str:
        if not self._machine.repair.is_running:
            return "none"
        return "waiting" if self._is_cut_off() else "running"

    def _is_cut_off(self) -> bool:
        state = self._machine.state
        links = self._machine.links
        has_met_member = state.clock.is_known  # only a member's answer tells the time
        return state.upstream is None and bool(
            links.failure or state.enrolment.refusal or not has_met_member
        )

    def status(self) -> NodeStatus:
        """Return the state of this edge as far as its machine and its store know it."""
        machine = self._machine
        state = self._machine.state
        clock = self._driver.wall_clock
        with self._driver.store.read() as txn:
            identity = txn.identity
            store = state_of(txn)
        reason = self._unready_reason(machine.lag_ms())
        refusal = self._write_refusal()
        skew_ms = state.clock_ms() - state.now.wall_ms if state.clock.is_known else None
        outbox_problems = machine.outbox.problems()
        certificate = state.certificate
        rights = NO_RIGHTS if certificate is None else certificate.rights
        # Any machine on the way can cause this failure, so the edge goes on queuing writes.
        if (
            certificate
            and rights.queue
            and not state.upstream
            and NOT_MEMBER in machine.links.failure
        ):
            outbox_problems.append(
                "it queues writes, but cannot verify the member that it reaches. If its cluster "
                f"was restored, they never arrive: {rescue_steps(identity.name, certificate.site)}"
            )
        return NodeStatus(
            name=identity.name,
            node_id=identity.node.hex(),
            cluster_id=identity.cluster.hex(),
            account_id=identity.account.hex(),
            role="edge",
            takes_writes=not refusal,
            write_refusal=refusal,
            ready=not reason,
            ready_reason=reason,
            disk_full=state.disk_full_reason,
            stuck_parts={"outbox": ", and ".join(outbox_problems)} if outbox_problems else {},
            problems=[
                *filter(None, [machine.link_problem()]),
                *machine.version_problems(),
                *outbox_problems,
                *status.skew_problem(skew_ms, self._config.replication),
            ],
            lag_ms=machine.lag_ms(),
            skew_ms=skew_ms,
            clock_offset_ms=clock.offset_ms if clock.is_adjustable else None,
            bootstrapped=store.bootstrapped,
            position=machine.tree.kept.position.hex(),
            last=state.head.hex(),
            uncovered=None if store.uncovered == VERSION_ZERO else store.uncovered.hex(),
            state_hash=f"{store.state_hash:032x}",
            repair=self._repair_state(),
            repaired_rows=machine.repair.rows,
            pending_values=len(state.store.pending.since),
            epoch=store.epoch.id.hex(),
            fork=store.epoch.forks[-1].hex() if store.epoch.forks else None,
            purge=PurgeStatus(
                gc_horizon=store.gc_horizon.hex(),
                gc_horizon_ms=version_ms(store.gc_horizon),
                tombstones=store.garbage.tombstones,
                deleted_keys=status.deleted_keys(self._driver.store),
                log_positions=store.garbage.log_positions,
            ),
            site=None if certificate is None else certificate.site,
            patterns=list(rights.held),
            write_patterns=list(rights.write),
            write_only_patterns=list(rights.write_only),
            queue_patterns=list(rights.queue),
            write_prefixes=prefix_lists(rights.write_prefixes),
            outbox=OutboxSummary(**structs.asdict(machine.outbox.report())),
            upstream=None if state.upstream is None else state.upstream.name,
            neighbours=sorted({link.name for link in state.open_links(to_members=False)}),
        )


def _metrics(driver: EdgeDriver, own: NodeStatus) -> dict[str, float]:
    """Return the counters and gauges of the node process. `own` is its present status."""
    state = driver.machine.state
    links = driver.links
    outbox = driver.machine.outbox
    totals = asdict(state.counters) | asdict(links.counters)
    return {
        "kvp2p_node_ready": int(own.ready),
        "kvp2p_node_lag_seconds": (own.lag_ms or 0) / 1_000,
        "kvp2p_node_clock_skew_seconds": (own.skew_ms or 0) / 1_000,
        "kvp2p_node_disk_full": int(bool(own.disk_full)),
        "kvp2p_node_repairing": int(own.repair != "none"),
        "kvp2p_node_repaired_rows_total": own.repaired_rows,
        "kvp2p_node_tombstones": own.purge.tombstones,
        "kvp2p_node_deleted_keys": own.purge.deleted_keys,
        "kvp2p_node_log_positions": own.purge.log_positions,
        "kvp2p_node_pending_values": own.pending_values,
        "kvp2p_node_syncs_total": driver.writer.syncs,
        "kvp2p_node_tasks": trio.lowlevel.current_statistics().tasks_living,
        "kvp2p_node_batches_in_flight": len(state.storing),
        "kvp2p_edge_takes_writes": int(own.takes_writes),
        "kvp2p_edge_has_upstream": int(own.upstream is not None),
        "kvp2p_edge_neighbours": len(own.neighbours),
        "kvp2p_edge_outbox_waiting_writes": outbox.known.waiting,
        "kvp2p_edge_outbox_failed_writes": outbox.known.failed,
        "kvp2p_edge_outbox_age_seconds": outbox.report().age_ms / 1_000,
        **{
            f'kvp2p_edge_outbox_blocked{{reason="{code}"}}': int(
                code == outbox.sender.obstacle_code
            )
            for code in LONG_WAITS
        },
        "kvp2p_edge_outbox_bytes": outbox.stored.totals.size,
        "kvp2p_edge_outbox_limit_bytes": outbox.bytes_max,
        "kvp2p_edge_tunnels": 0 if links.tunnels is None else links.tunnels.count,
        "kvp2p_edge_converting_namespaces": len(state.store.progress.caching.converting),
        **{f"kvp2p_edge_{name}_total": total for name, total in totals.items()},
    }
