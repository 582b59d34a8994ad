"""What the node processes of members and edges share: their start, and their periodic checks.

In and out: the settings in; an open store, a clock and an audit log out. The results of the checks
go into the documents of `status.py`.
"""

import gc
import sys
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from time import monotonic
from typing import Final

import structlog
import trio

from kvp2p.core.data.admission import Credentials
from kvp2p.core.errors import ConfigError, KvError
from kvp2p.core.state.system_state import cluster_version_of
from kvp2p.net.clocks import WallClock
from kvp2p.net.tls.names import advice_on_missing
from kvp2p.runtime.audit.audit_log import AuditLog
from kvp2p.runtime.child_process import ChildProcess, Drain
from kvp2p.runtime.config import LOCK_FILE, STORE_DIRECTORY, NodeConfig
from kvp2p.runtime.heartbeat import ProcessHeartbeat
from kvp2p.runtime.log_output import logged_problems, problem_samples
from kvp2p.runtime.own_address import has_lost_address, listen_address
from kvp2p.schema.admin_documents import EncryptionStatus, NodeStatus
from kvp2p.schema.status.node_health import PARTS, faults_of
from kvp2p.server.node.damage import end_at_damage, salvage_if_damaged
from kvp2p.server.node.roll_call import MemberRollCall
from kvp2p.server.node.status import CounterSums, audit_log_problem, store_gauges
from kvp2p.server.node.store_upgrade import finish_upgrades
from kvp2p.server.node.stuck_parts import StuckParts
from kvp2p.store.encryption.master_key import COMMAND_SECONDS_MAX, restart_problem, setting_of
from kvp2p.store.encryption.whole_store import encryption_state, key_ring
from kvp2p.store.file_locks import announce_clean_memory
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.upgrade import begin_due_upgrade, format_of, is_outdated_member, require_runnable
from kvp2p.version import CLUSTER_VERSIONS, __version__

CHECK_SECONDS: Final = 1.0  # how often the master key and the stuck parts are checked
# How often the store looks for read transactions of dead processes, and removes them. As long as a
# read transaction exists, the store cannot reuse the pages that were freed after it began.
_READER_CHECK_S = 10.0
# How long a busy Python thread may run before another thread runs. Each write switches
# several times between the store thread and the event loop. With Python's default, each switch
# could take 5 ms.
_SWITCH_INTERVAL_S = 0.0005
_OWN_COUNTERS = 0  # the number under which this process reports. Connections begin with 1
log = structlog.get_logger("kvp2p.node")


@contextmanager
def node_process(
    config: NodeConfig, process: ChildProcess, *, is_edge: bool = False
) -> Iterator[ProcessFacts]:
    """Prepare the node process of a member or an edge, and open its store and its audit log."""
    sys.setswitchinterval(_SWITCH_INTERVAL_S)
    # The tuples of a large write are freed without the collector. By default it would visit them
    # several times, which takes a tenth of the time of a bulk write (measured).
    gc.set_threshold(10_000)
    with LmdbStore.open(STORE_DIRECTORY, map_bytes=config.store.map_bytes) as store:
        store.reader_check()
        store.history_bytes_max = config.store.history_bytes_max
        store.backlog_bytes_max = config.store.backlog_bytes_max
        salvage_if_damaged(store)
        require_runnable(store)
        if (ring := key_ring(store)) is not None and not ring.has_plain:
            announce_clean_memory(config.directory / LOCK_FILE)  # until this process ends
        with store.read() as txn:
            name = txn.identity.name
            if is_edge != (txn.enrolment is not None):
                raise ConfigError("the store could not be read at the start; start the node again")
        if config.store.cached_namespaces and not is_edge:
            raise ConfigError(
                "cached_namespaces is only for edges, and this node is a member; remove the "
                "setting, and use `kvp2p namespace set-storage` to keep values in a bucket"
            )
        process.show_in_ps(name)
        with closing(AuditLog(config.audit, config.directory, name)) as audit:
            if is_outdated_member(store):
                trio.run(MemberRollCall(store, config, audit).run, process)
            begin_due_upgrade(store)
            yield ProcessFacts(config, store, audit, process.heartbeats)


class ProcessFacts:
    """The parts that the node processes of members and edges share, such as store and clock."""

    def __init__(
        self,
        config: NodeConfig,
        store: LmdbStore,
        audit: AuditLog,
        heartbeats: Mapping[str, ProcessHeartbeat],
    ) -> None:
        self.config = config
        self.store = store
        self.audit = audit
        self._first_commit = store.last_commit
        self.counters = CounterSums()
        self.clock = WallClock(config.clock_offset_ms)
        self._stuck_parts = StuckParts(store, heartbeats)
        self._encryption = StoreEncryption(store)
        if self._encryption.problem:
            log.warning("master_key_problem", check=self._encryption.problem)
        if self.clock.is_adjustable:
            log.warning(
                "clock_is_adjustable",
                offset_ms=self.clock.offset_ms,
                check="this node was started for tests, for example by `kvp2p local`",
            )

    async def run(self, process: ChildProcess, drain: Drain) -> None:
        """Look after the store until cancelled: damage, master key, upgrades and readers."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(end_at_damage, self.store, self._first_commit, process, drain)
            nursery.start_soon(self._encryption.run)
            nursery.start_soon(finish_upgrades, self.store)
            nursery.start_soon(self._check_stuck_parts)
            while True:
                await trio.sleep(_READER_CHECK_S)
                self.check_readers()

    async def _check_stuck_parts(self) -> None:
        while True:
            await trio.sleep(CHECK_SECONDS)
            self._stuck_parts.check(self._sums())

    def check_readers(self) -> None:
        """End the read transactions of dead processes."""
        if freed := self.store.reader_check():
            log.info("reader_slots_freed", slots=freed)

    def _sums(self) -> dict[str, float]:
        own = self.audit.samples() | problem_samples()
        self.counters.report(_OWN_COUNTERS, tuple(own.items()))
        return self.counters.sums()

    def status(self, status: NodeStatus, credentials: Credentials) -> NodeStatus:
        """Complete the status document that a machine has begun."""
        config = self.config
        sums = self._sums()
        if has_lost_address(address := listen_address(config)):
            status.problems.append(
                f"this machine does not have the address {address} any more. Unless `host` in "
                'kvp2p.toml is "auto", correct it, and restart the node'
            )
        uses_authority = credentials.authority and config.http.certificate_file is None
        if uses_authority and (missing := config.names_missing_in(credentials.names)):
            status.problems.append(advice_on_missing(missing))
        status.release = __version__
        status.cluster_version = self._cluster_version()
        status.newest_cluster_version = CLUSTER_VERSIONS.newest
        status.store_format = format_of(self.store).version
        status.certificate_expires_at = credentials.expires_at
        status.plain_http = config.answers_plain_http_to_others
        status.audit_log = audit_log_problem(sums)
        status.keeps_no_authors = not config.audit.files_with_authors
        status.stuck_parts |= self._stuck_parts.found()
        if sums["kvp2p_audit_failing_processes"]:
            status.stuck_parts["audit_log"] = status.audit_log
        status.problems += self._stuck_parts.warnings()
        status.logged_problems = logged_problems(sums)
        for name in status.cache.__struct_fields__:
            metric = f"kvp2p_cache_{name}"
            setattr(status.cache, name, int(sums.get(metric, sums.get(f"{metric}_total", 0))))
        status.encryption = self._encryption.status()
        status.store_bytes = self.store.used_bytes()
        status.disk_free_bytes = self.store.free_bytes()
        return status

    def metrics(self, status: NodeStatus) -> dict[str, float]:
        """Return the metrics of the other processes, the logs, the store and the release.

        `status` is the present result of the method `status`.
        """
        faults = faults_of(status.name, status)
        return {
            **self._sums(),
            **{f'kvp2p_node_faults{{part="{part}"}}': int(part in faults) for part in PARTS},
            **self._stuck_parts.samples(),
            **store_gauges(self.store),
            **self._encryption.gauges(),
            f'kvp2p_node_info{{release="{__version__}"}}': 1,
            "kvp2p_node_cluster_version": self._cluster_version(),
            "kvp2p_node_newest_cluster_version": CLUSTER_VERSIONS.newest,
        }

    def _cluster_version(self) -> int:
        with self.store.read() as txn:
            return cluster_version_of(txn.ignoring_losses())


class StoreEncryption:
    """Whether this node's store is encrypted, and whether the node could start again.

    The event loop never reads the master key or `kvp2p.toml`, because they may be on a slow network
    disk. A thread reads them every CHECK_SECONDS.
    """

    def __init__(self, store: LmdbStore) -> None:
        self._store = store
        self._problem = _master_key_problem(store)
        self._asked_at: float | None = None  # while the thread reads

    @property
    def problem(self) -> str:
        """What is wrong with the setting `master_key` or with the key, or ""."""
        if self._asked_at is not None and monotonic() - self._asked_at > 2 * COMMAND_SECONDS_MAX:
            return "reading kvp2p.toml or the master key does not end. Check the disks of both"
        return self._problem

    async def run(self) -> None:
        """Update `problem` until cancelled."""
        while True:
            await trio.sleep(CHECK_SECONDS)
            self._asked_at = monotonic()
            self._problem = await trio.to_thread.run_sync(
                _master_key_problem, self._store, abandon_on_cancel=True
            )
            self._asked_at = None

    def status(self) -> EncryptionStatus:
        """Return the field `encryption` of the status document."""
        with self._store.read() as reader:
            state = encryption_state(reader)
        return EncryptionStatus(
            is_encrypted=state.is_encrypted, bytes_left=state.bytes_left, problem=self.problem
        )

    def gauges(self) -> dict[str, int]:
        status = self.status()
        return {
            "kvp2p_node_store_encrypted": int(status.is_encrypted),
            "kvp2p_node_encryption_left_bytes": status.bytes_left,
            "kvp2p_node_master_key_lost": int(status.is_encrypted and self.problem != ""),
        }


def _master_key_problem(store: LmdbStore) -> str:
    ring = key_ring(store)
    directory = store.directory.parent
    if ring is not None:
        reason = restart_problem(ring.fingerprints(), directory)
        return f"the node works, but could not start again: {reason}" if reason else ""
    try:
        is_set = setting_of(directory) is not None
    except KvError:
        return ""  # the settings were changed, and will be checked at the next start
    return (
        "kvp2p.toml has a master key, but the store is not encrypted; run `kvp2p encrypt`"
        if is_set
        else ""
    )
