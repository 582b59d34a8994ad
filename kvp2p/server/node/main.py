"""The node process: store, replica machine, mesh and unix socket.

Decides: the order in which the parts of the node start and stop.
Keeps true:
* The mesh listens before the machine starts, so peers can connect early. The unix socket opens
  last, when the node can take writes from its gateways.
* An error of the driver or of the store thread ends the process. The supervisor restarts it.
In and out: `run` returns after SIGTERM, when all accepted writes are answered or after
NODE_DRAIN_SECONDS.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable
from contextlib import closing

import structlog
import trio
from msgspec import structs

from kvp2p.client.admin_documents import NodeStatus
from kvp2p.core.data.messages import Member
from kvp2p.net.clocks import WallClock
from kvp2p.net.mesh import Mesh
from kvp2p.server.audit.audit_log import BEGIN_TO_LEAD, STOP_LEADING, AuditLog
from kvp2p.server.child_process import NODE_DRAIN_SECONDS, ChildProcess
from kvp2p.server.config import SOCKET_FILE, STORE_DIRECTORY, NodeConfig
from kvp2p.server.listeners import has_lost_address
from kvp2p.server.log_output import logged_problems, problem_samples
from kvp2p.server.node import status
from kvp2p.server.node.certificates import Certificates
from kvp2p.server.node.replica_driver import ReplicaDriver
from kvp2p.server.node.status import CounterSums, StoreEncryption, readiness
from kvp2p.server.node.token_recovery import TokenRecovery
from kvp2p.server.node.write_tracing import WriteTracer
from kvp2p.server.unix_socket.node_server import LocalServer
from kvp2p.store.checks.damaged_tail import drop_damaged_tail
from kvp2p.store.lmdb_store import LmdbStore

# How often the store looks for read transactions of dead processes, and removes them. As long as a
# read transaction exists, the store cannot reuse the pages that were freed after it began.
_READER_CHECK_S = 10.0
# How long a busy Python thread may run before another thread runs. Each write switches
# several times between the store thread and the event loop. With Python's default, each switch
# could take 5 ms.
_SWITCH_INTERVAL_S = 0.0005
_OWN_COUNTERS = 0  # the number under which this process reports. Connections begin with 1
log = structlog.get_logger("kvp2p.node")


def run(config: NodeConfig, process: ChildProcess) -> None:
    """Run the node until SIGTERM. The working directory must be the node's data directory."""
    sys.setswitchinterval(_SWITCH_INTERVAL_S)
    # The tuples of a large write are freed without the collector. By default it would visit them
    # several times, which takes a tenth of the time of a bulk write (measured).
    gc.set_threshold(10_000)
    with LmdbStore.open(STORE_DIRECTORY, map_bytes=config.store.map_bytes) as store:
        store.reader_check()
        store.history_bytes_max = config.store.history_bytes_max
        if damage := drop_damaged_tail(store):
            log.error(
                "tail_damaged",
                damage=damage,
                advice="this node has dropped the rest of its tail, and does not count as a voter "
                "until it has caught up; run `kvp2p scrub`, and check the disk",
            )
        with store.read() as txn:
            identity = txn.identity
        process.show_in_ps(identity.name)
        encryption = StoreEncryption(store)
        if encryption.problem:
            log.warning("master_key_problem", check=encryption.problem)
        with closing(AuditLog(config.audit, config.directory, identity.name)) as audit:
            trio.run(_serve, config, process, store, encryption, audit)


async def _serve(
    config: NodeConfig,
    process: ChildProcess,
    store: LmdbStore,
    encryption: StoreEncryption,
    audit: AuditLog,
) -> None:
    clock = WallClock(config.clock_offset_ms)
    with store.read() as txn:
        identity = txn.identity
        stored = next((one for one in txn.members if one.node == identity.node), None)
    # The incarnation must be greater than in all earlier runs. If the store was restored from a
    # backup, it does not know the last incarnation. So use at least the current time.
    incarnation = max((stored.incarnation if stored else 0) + 1, clock.now_ms())
    me = Member(identity.node, incarnation, identity.name, config.mesh_url, config.data_url)
    moved_from = stored.mesh_url if stored and stored.mesh_url != me.mesh_url else ""
    certificates = Certificates(store, identity, config, clock, audit)
    if clock.is_adjustable:
        log.warning(
            "clock_is_adjustable",
            offset_ms=clock.offset_ms,
            check="use --clock-offset-ms for tests only",
        )
    driver = ReplicaDriver(store, config.replica, me, config.join, clock)
    mesh = Mesh(
        cluster=identity.cluster,
        node=identity.node,
        key=certificates.credentials.cluster_key,
        host=driver,
        data_url=config.data_url,
        security=certificates,
        settings=config.mesh,
    )
    driver.dialler, certificates.driver = mesh, driver
    counters, tracer = CounterSums(), WriteTracer(driver)

    def sums() -> dict[str, float]:
        counters.report(_OWN_COUNTERS, tuple((audit.samples() | problem_samples()).items()))
        return counters.sums()

    def own_status() -> NodeStatus:
        found = status.status_document(driver, identity, config.ready_lag_ms_max, mesh.failed_dials)
        if not any(one.received_messages for one in mesh.traffic.sums().values()):
            found.moved_from = moved_from
        if has_lost_address(config.host):
            found.problems.append(
                f"this machine does not have the address {config.host} any more. Unless `host` in "
                'kvp2p.toml is "auto", correct it, and restart the node'
            )
        return found

    documents: dict[str, Callable[[], object]] = {
        "status": lambda: structs.replace(
            own_status(),
            certificate_expires_at=certificates.credentials.expires_at,
            unseen_members=[node.hex() for node in certificates.unseen_members()],
            plain_http=config.answers_plain_http_to_others,
            audit_log=status.audit_log_problem(sums()),
            logged_problems=logged_problems(sums()),
            encryption=encryption.status(),
            store_bytes=store.used_bytes(),
            disk_free_bytes=store.free_bytes(),
        ),
        "metrics": lambda: {
            **sums(),
            **status.own_counters(driver, own_status()),
            **status.store_gauges(store),
            **status.mesh_counters(mesh.traffic.sums()),
            **certificates.gauges(),
            **encryption.gauges(),
        },
        "spans": tracer.take,
    }
    leadership = LeadershipRecord(driver, audit)
    server = LocalServer(
        driver,
        counters,
        documents,
        on_process_gone=lambda: _check_readers(store),
        token_recovery=TokenRecovery(driver, identity, audit),
    )

    def report_changes() -> None:
        if server.is_report_due():
            server.report(*readiness(driver, config.ready_lag_ms_max, mesh.failed_dials))
        else:
            server.send_answers()
        leadership.update()

    driver.on_events_handled, driver.on_judging = report_changes, server.send_answers
    async with process.supervised() as drain, trio.open_nursery() as nursery:
        await nursery.start(mesh.run, config.host, config.mesh_port)
        await nursery.start(driver.run)
        await nursery.start(server.run, SOCKET_FILE)
        nursery.start_soon(certificates.run, mesh)
        nursery.start_soon(encryption.run)
        nursery.start_soon(_check_readers_regularly, store)
        log.info("node_serving", node_id=identity.node.hex(), mesh_url=config.mesh_url)
        process.announce_ready()
        await drain.requested.wait()
        await driver.stop(NODE_DRAIN_SECONDS)
        leadership.end()
        nursery.cancel_scope.cancel()


async def _check_readers_regularly(store: LmdbStore) -> None:
    while True:
        await trio.sleep(_READER_CHECK_S)
        _check_readers(store)


def _check_readers(store: LmdbStore) -> None:
    freed = store.reader_check()
    if freed:
        log.info("reader_slots_freed", slots=freed)


class LeadershipRecord:
    """Records in the audit log when this node begins to lead, and when it stops."""

    def __init__(self, driver: ReplicaDriver, audit: AuditLog) -> None:
        self._driver = driver
        self._audit = audit
        self._term = 0  # the term in which this node leads, or 0

    def update(self) -> None:
        """Record a change of the role. Call this after each event batch."""
        shared = self._driver.machine.shared
        self._set(shared.term if shared.leads else 0)

    def end(self) -> None:
        """Record that this node stops to lead, because its process ends."""
        self._set(0)

    def _set(self, term: int) -> None:
        if term == self._term:
            return
        if self._term:
            self._audit.record(STOP_LEADING, "done", subject=f"term {self._term}")
        if term:
            self._audit.record(BEGIN_TO_LEAD, "done", subject=f"term {term}")
        self._term = term
