"""The node process of a member: store, member machine, mesh and unix socket.

Decides: the order in which the parts of the node start and stop.
Keeps true:
* The mesh listens before the machine starts, so peers can connect early. The unix socket opens
  last, when the node can take writes from its gateways.
* An error of the driver or of the store thread ends the process. The supervisor restarts it.
In and out: `run` returns after SIGTERM, when all accepted writes are answered or after
NODE_DRAIN_SECONDS.
"""

import os
from collections.abc import Callable

import structlog
import trio
from msgspec import structs

from kvp2p.core.data.messages import Member
from kvp2p.core.state.archive_backlog import archive_of
from kvp2p.core.state.system_state import bucket_of
from kvp2p.net.link_security import EdgeHandover
from kvp2p.net.members.mesh import Mesh
from kvp2p.runtime.audit.audit_log import BEGIN_TO_LEAD, STOP_LEADING, AuditLog
from kvp2p.runtime.child_process import NODE_DRAIN_SECONDS, ChildProcess
from kvp2p.runtime.config import SOCKET_FILE, NodeConfig
from kvp2p.runtime.own_address import listen_address
from kvp2p.schema.admin_documents import NodeStatus
from kvp2p.server.node import status
from kvp2p.server.node.certificates import Certificates
from kvp2p.server.node.ipc_server import MemberServer
from kvp2p.server.node.member_driver import MemberDriver
from kvp2p.server.node.process import CHECK_SECONDS, ProcessFacts, node_process
from kvp2p.server.node.status import readiness
from kvp2p.server.node.token_recovery import TokenRecovery
from kvp2p.store.lmdb_store import LmdbStore

log = structlog.get_logger("kvp2p.node")


def run(
    config: NodeConfig, process: ChildProcess, edges: EdgeHandover, archive: int, bucket: int
) -> None:
    """Run the node until SIGTERM. The working directory must be the node's data directory.

    The eventfd `archive` starts the archiver, and `bucket` the bucket process.
    """
    with node_process(config, process) as facts:
        trio.run(_serve, process, facts, edges, archive, bucket)


async def _serve(
    process: ChildProcess, facts: ProcessFacts, edges: EdgeHandover, archive: int, bucket: int
) -> None:
    config = facts.config
    store = facts.store
    clock = facts.clock
    audit = facts.audit
    with store.read() as txn:
        identity = txn.identity
        stored = next((member for member in txn.members if member.node == identity.node), None)
    # The incarnation must be greater than in all earlier runs. If the store was restored from a
    # backup, it does not know the last incarnation. So use at least the current time.
    incarnation = max((stored.incarnation if stored else 0) + 1, clock.now_ms())
    me = Member(identity.node, incarnation, identity.name, config.mesh_url, config.data_url)
    moved_from = stored.mesh_url if stored and stored.mesh_url != me.mesh_url else ""
    certificates = Certificates(store, identity, config, clock, audit)
    driver = MemberDriver(store, config.replication, me, config.join, clock)
    mesh = Mesh(
        cluster=identity.cluster,
        node=identity.node,
        key=certificates.credentials.cluster_key,
        host=driver,
        data_url=config.data_url,
        security=certificates,
        edges=edges,
        settings=config.mesh,
    )
    driver.dialler = mesh
    certificates.driver = driver
    counters = facts.counters

    def own_status() -> NodeStatus:
        found = status.status_document(driver, identity, config.ready_lag_ms_max, mesh.failed_dials)
        if not any(traffic.received_messages for traffic in mesh.traffic.sums().values()):
            found.moved_from = moved_from
        return facts.status(found, certificates.credentials)

    def metrics(own: NodeStatus) -> dict[str, float]:
        return {
            **status.PublisherSamples().named(),  # the publisher may not have started
            **facts.metrics(own),
            **status.own_counters(driver, own),
            **status.mesh_counters(mesh.traffic.sums()),
            **certificates.gauges(),
        }

    documents: dict[str, Callable[[], object]] = {
        "status": lambda: structs.replace(
            own_status(),
            unseen_members=[node.hex() for node in certificates.unseen_members()],
        ),
        "metrics": lambda: metrics(own_status()),
    }
    leadership = LeadershipRecord(driver, audit)
    server = MemberServer(
        driver,
        counters,
        documents,
        on_process_gone=facts.check_readers,
        token_recovery=TokenRecovery(driver, identity, audit),
    )

    def report_changes() -> None:
        if server.is_report_due():
            server.report(*readiness(driver, config.ready_lag_ms_max, mesh.failed_dials))
        else:
            server.send_answers()
        leadership.update()

    driver.on_events_handled = report_changes
    driver.on_judging = server.send_answers
    async with process.supervised() as drain, trio.open_nursery() as nursery:
        await nursery.start(mesh.run, listen_address(config), config.mesh_port)
        await nursery.start(driver.run)
        await nursery.start(server.run, SOCKET_FILE)
        nursery.start_soon(certificates.run, mesh)
        nursery.start_soon(facts.run, process, drain)
        nursery.start_soon(_start_processes_when_needed, store, archive, bucket)
        log.info("node_serving", node_id=identity.node.hex(), mesh_url=config.mesh_url)
        process.announce_ready()
        await drain.requested.wait()
        await driver.stop(NODE_DRAIN_SECONDS)
        leadership.end()
        nursery.cancel_scope.cancel()


async def _start_processes_when_needed(store: LmdbStore, archive: int, bucket: int) -> None:
    while True:
        with store.read() as txn:
            if archive_of(txn) is not None:
                os.eventfd_write(archive, 1)
            if bucket_of(txn) is not None:
                os.eventfd_write(bucket, 1)
        await trio.sleep(CHECK_SECONDS)


class LeadershipRecord:
    """Records in the audit log when this node begins to lead, and when it stops."""

    def __init__(self, driver: MemberDriver, audit: AuditLog) -> None:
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
