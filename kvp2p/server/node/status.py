"""The `status` and `metrics` documents of the node process, and whether this node is ready.

Keeps true: each fact has one source. `/readyz` and the status document use the same functions, and
a metric that the status document also has is read from it. `http/api/metrics.py` explains each.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import asdict
from typing import NamedTuple

import trio

from kvp2p.core.data.messages import Lane
from kvp2p.core.data.operations import Acknowledge
from kvp2p.core.ids import IDEMPOTENCY_NAMESPACE, SYSTEM_NAMESPACE, VERSION_ZERO, NodeId, version_ms
from kvp2p.core.limits import CLOCK_JUMP_WAIT_MS
from kvp2p.core.member.gossip.repair import RepairState
from kvp2p.core.member.machine import MemberMachine
from kvp2p.core.member.settings import ReplicaSettings
from kvp2p.core.member.shared_state import SharedState
from kvp2p.core.state.store_port import NO_TOTALS, Identity
from kvp2p.net.members.link import Traffic
from kvp2p.net.members.link_opening import FailedDial
from kvp2p.schema.admin_documents import (
    LinkedMember,
    NodeStatus,
    OtherEpoch,
    PeerStatus,
    PurgeStatus,
)
from kvp2p.server.node.member_driver import MemberDriver
from kvp2p.server.node.store_writer import Store
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.version import CLUSTER_VERSIONS, VersionRange, __version__

# The reason why a node is not ready names at most this many URLs that it cannot dial. Guess.
_FAILED_DIALS_SHOWN_MAX = 3
_NO_ROOM = "the disk of the leader, or of a majority of the voters, is full; only deletes work"
_NEEDS_ALL = (
    "writes need all voters, but one is missing. Start it, or run "
    "`kvp2p leader acknowledge majority`"
)
FailedDials = Mapping[NodeId | str, FailedDial]  # see `Mesh.failed_dials`


def readiness(
    driver: MemberDriver, lag_ms_max: int | None, failed_dials: FailedDials
) -> tuple[bool, str]:
    """Return whether this node is ready, and if not, the reason. For a ready node, the text is a
    warning for the operator, or "".
    """
    facts = driver.machine.readiness
    if driver.machine.shared.exclusion:
        return False, driver.machine.shared.exclusion
    is_left_out, other_version = _other_version(driver.machine, failed_dials)
    if is_left_out:
        return False, other_version
    if not facts.is_ready:
        # Do not show `disk_full_reason` here. It names directories, and everyone can read the
        # reason why a node is not ready.
        if driver.machine.shared.disk_full_reason:
            reason = (
                "the node's disk is full, so it cannot store its peers' data."
                " Free disk space; the node then continues by itself"
            )
        elif failed_dials and not driver.machine.shared.peers:
            shown = list(failed_dials.values())[:_FAILED_DIALS_SHOWN_MAX]
            reason = "no peer can be reached "
            reason += "; ".join(f"at {dial.url}: {dial.problem}" for dial in shown)
            reason += ". If the address is wrong, correct join in kvp2p.toml and restart this node"
        elif facts.is_diverged:
            reason = "a peer has the same writes, but other data: one of the two stores is damaged"
        elif facts.has_fallen_behind:
            reason = "the node has not yet caught up with its peers since its disk was full"
        elif facts.lacks_chunks:
            reason = (
                "the node has not yet received all parts of the large values that its peers had"
                " when it started"
            )
        else:
            reason = "the node has not yet caught up with its peers since its start"
        return False, reason
    if lag_ms_max is not None:
        lag_ms = facts.lag_ms()
        if lag_ms > lag_ms_max:
            return False, f"the node is {lag_ms} ms behind; ready_lag_ms_max is {lag_ms_max}"
    return True, other_version or _clock_warning(driver)


def _other_version(machine: MemberMachine, failed_dials: FailedDials) -> tuple[bool, str]:
    """Return whether the cluster goes on without this node, at another cluster version. Also
    return a text with both versions, unless this node works together with other nodes.

    A node is left out if the members with one other version are at least half of all members, and
    include a majority of the voters. So at most half of the nodes become unready, and never those
    that can lead. A member counts only while it refuses dials: after a partition, reads go on.
    """
    others: defaultdict[VersionRange, set[NodeId]] = defaultdict(set)
    for node, failed in failed_dials.items():
        if failed.versions and not isinstance(node, str):
            others[failed.versions].add(node)
    if not others:
        return False, ""
    shared = machine.shared
    voters = machine.shared.voters
    versions, nodes = max(others.items(), key=lambda item: len(item[1]))
    is_left_out = 2 * len(nodes) >= len(machine.members.all()) and voters.is_majority(
        {voter for voter in voters.voter_ids() if voter.node in nodes}
    )
    if shared.peers and machine.takes_writes and not is_left_out:
        return False, ""
    is_too_old = CLUSTER_VERSIONS.newest < versions.oldest
    wanted = "a newer release on this node" if is_too_old else "this release on them"
    return is_left_out, (
        f"this node runs kvp2p {__version__} with cluster version {CLUSTER_VERSIONS}, and gets no "
        f"data from the nodes with cluster version {versions}: {machine.members.names_of(nodes)}; "
        f"install {wanted}"
    )


def write_refusal(machine: MemberMachine) -> str:
    """Return why this node accepts no writes now, or "" if it accepts them."""
    shared = machine.shared
    if shared.exclusion:
        return shared.exclusion
    if machine.takes_writes:
        # Only voters are expected to have links to all voters. The leader checks each write.
        is_lacking = shared.lacks_voter() and shared.is_voter and shared.transit_peer is None
        return _NEEDS_ALL if _needs_all(shared) and is_lacking else _stall(machine)
    if shared.is_stopping:
        return "this node is stopping"
    return machine.forwarder.why_no_leader() or (
        "there is no leader at this moment. Writes wait until a node leads"
    )


def _needs_all(shared: SharedState) -> bool:
    return shared.cluster_settings.acknowledge is Acknowledge.ALL


def _stall(machine: MemberMachine) -> str:
    """Return why this node leads, but acknowledges no writes, or ""."""
    shared = machine.shared
    leader = machine.election.leader
    if leader is None:
        return ""
    quorum = leader.quorum
    lacks_acks = _needs_all(shared) and len(quorum.keeping_up()) < len(shared.other_voters)
    if not (quorum.is_stalled or lacks_acks):
        return ""
    if lacks_acks or leader.commit.position < quorum.overdue:
        return (
            "too few voters have stored the last writes. Check the links and disks of "
            + machine.members.names_of(late_voters(machine) or shared.voters.nodes())
        )
    return "the leader's disk has not stored the last writes. Check this disk"


def has_room(machine: MemberMachine) -> bool:
    """Return False if the leader refuses puts, because its disk or a majority of the voters are
    full.
    """
    shared = machine.shared
    leader = machine.election.leader
    if leader is not None:
        return leader.has_room
    return shared.leader_has_room()


def put_refusal(machine: MemberMachine) -> str:
    """Return why this node accepts no puts now, or "" if it accepts them."""
    return write_refusal(machine) or ("" if has_room(machine) else _NO_ROOM)


def late_voters(machine: MemberMachine) -> set[NodeId]:
    """Return the voters that would not ack a put now. Only the leader knows them."""
    leader = machine.election.leader
    if leader is None:
        return set()
    late = machine.shared.voters.voter_ids() - leader.quorum.able_voters()
    return {voter_id.node for voter_id in late}


def spare_voters(machine: MemberMachine) -> int:
    """Return how many more voters may fail before the majority is lost.

    A voter counts only if this node has a link to it, and if it still has its disk. A number
    below 0 means that there is no majority. At the leader, a late voter does not count as spare.
    """
    shared = machine.shared
    leader = machine.election.leader
    spare = shared.voters.spare(shared.connected_voter_ids())
    if leader is None or spare < 0:
        return spare
    return max(0, shared.voters.spare(leader.quorum.able_voters()))


def other_epochs(machine: MemberMachine) -> list[OtherEpoch]:
    """Return the linked peers that have data in another epoch."""
    return [
        OtherEpoch(
            node_id=node.hex(),
            epoch=digest.epoch.id.hex(),
            has_leader=digest.leader is not None,
            would_lose_rows=machine.epochs.has_more_than(digest.epoch, machine.log.last),
        )
        for node, peer in machine.shared.peers.items()
        if (digest := peer.foreign) is not None and digest.bootstrapped
    ]


def _clock_warning(driver: MemberDriver) -> str:
    """Return what is wrong with the clock by which values expire, or "". Only the leader knows."""
    shared = driver.machine.shared
    ahead_ms = shared.leader_clock_ahead_ms()
    if ahead_ms is None or abs(ahead_ms) <= shared.settings.skew_alarm_ms:
        return ""
    seconds = f"{abs(ahead_ms) / 1_000:.0f} s"
    if ahead_ms > 0:
        return (
            f"values expire {seconds} too early: the cluster's clock is ahead of this machine's"
            " clock. Check the time of all machines. Then stop all nodes, and start them again"
        )
    return f"this machine's clock has jumped ahead by {seconds}. The cluster ignores the jump " + (
        "because no majority of the clocks agrees. Correct the clocks that are wrong"
        if shared.peers or not shared.decides_alone
        else f"until it has lasted for {CLOCK_JUMP_WAIT_MS // 60_000} minutes"
    )


def skew_problem(skew_ms: int | None, settings: ReplicaSettings) -> Iterator[str]:
    """Yield what is wrong with this machine's clock. The leader's is `skew_ms` ahead of it."""
    if skew_ms is not None and abs(skew_ms) > settings.skew_alarm_ms:
        yield (
            f"its clock is {abs(skew_ms) / 1_000:.1f} s {'behind' if skew_ms > 0 else 'ahead of'} "
            "the leader's. Check the time service of both machines"
        )


def deleted_keys(store: Store) -> int:
    """Return the number of tombstones, without those of the cluster's own rows."""
    with store.read() as txn:
        system = txn.totals(SYSTEM_NAMESPACE)
        return txn.tombstones - (0 if system is None else system.rows - system.live)


def audit_log_problem(samples: Mapping[str, float]) -> str:
    """Return what is wrong with the audit log of this node, or "". `samples` are its metrics."""
    failing = int(samples["kvp2p_audit_failing_processes"])
    dropped = int(samples["kvp2p_audit_dropped_lines_total"])
    problem = (
        f"{failing} {'process' if failing == 1 else 'processes'} of this node cannot write the"
        " audit log. The node's own log gives the reason"
        if failing
        else ""
    )
    if dropped:
        problem += f"{'. ' if problem else ''}{dropped} lines of the audit log were dropped"
    return problem


def status_document(
    driver: MemberDriver,
    identity: Identity,
    lag_ms_max: int | None,
    failed_dials: FailedDials,
) -> NodeStatus:
    """Return the state of this node as far as the member machine knows it."""
    machine = driver.machine
    shared = machine.shared
    shared.now = driver.now()
    is_ready, reason = readiness(driver, lag_ms_max, failed_dials)
    refusal = write_refusal(machine)
    store = shared.store
    sets = shared.voters.sets
    link_problems = {node: dial.problem for node, dial in failed_dials.items()}
    peers = [
        PeerStatus(
            node_id=node.hex(),
            covered=peer.digest is not None and shared.position >= peer.digest.position,
            state_hash=peer.digest.state_hash.hex() if peer.digest is not None else None,
            diverged=peer.diverged,
        )
        for node, peer in shared.peers.items()
    ]
    return NodeStatus(
        name=identity.name,
        node_id=identity.node.hex(),
        cluster_id=identity.cluster.hex(),
        account_id=identity.account.hex(),
        leader=shared.leads,
        role=str(machine.election.role),
        waiting=machine.epochs.waiting,
        leader_node_id=None if shared.leader is None else shared.leader.hex(),
        term=shared.term,
        takes_writes=not refusal,
        write_refusal=refusal,
        has_room=has_room(machine),
        ready=is_ready,
        ready_reason=reason,
        disk_full=shared.disk_full_reason,
        pending_values=len(shared.pending.since),
        bootstrapped=store.bootstrapped,
        restored=not shared.is_voter and identity.node in shared.voters.nodes(),
        copied_nodes={node.hex(): text for node, text in machine.copied_nodes.texts().items()},
        problems=list(skew_problem(machine.readiness.skew_ms, shared.settings)),
        lag_ms=machine.readiness.lag_ms(),
        skew_ms=machine.readiness.skew_ms,
        leader_clock_ahead_ms=shared.leader_clock_ahead_ms(),
        clock_offset_ms=driver.wall_clock.offset_ms if driver.wall_clock.is_adjustable else None,
        state_hash=f"{store.state_hash:032x}",
        position=shared.position.hex(),
        last=store.tail.last.hex(),
        uncovered=None if store.uncovered == VERSION_ZERO else store.uncovered.hex(),
        tail_entries=len(store.tail.entries),
        epoch=store.epoch.id.hex(),
        fork=store.epoch.forks[-1].hex() if store.epoch.forks else None,
        other_epochs=other_epochs(machine),
        journal_rows=store.journal_size,
        diverged=machine.readiness.is_diverged,
        repair=str(machine.repair.state),
        repaired_rows=machine.repair.replaced_rows,
        voters=sorted(node.hex() for node in shared.voters.nodes()),
        next_voters=sorted(voter.node.hex() for voter in sets[1]) if len(sets) > 1 else None,
        spare_voters=spare_voters(machine),
        late_voters=sorted(node.hex() for node in late_voters(machine)),
        needs_all_voters=_needs_all(shared),
        purge=PurgeStatus(
            gc_horizon=store.gc_horizon.hex(),
            gc_horizon_ms=version_ms(store.gc_horizon),
            tombstones=store.garbage.tombstones,
            deleted_keys=deleted_keys(driver.store),
            log_positions=store.garbage.log_positions,
        ),
        peers=peers,
        members=[
            LinkedMember(
                node_id=member.node.hex(),
                name=member.name,
                incarnation=member.incarnation,
                mesh_url=member.mesh_url,
                data_url=member.data_url,
                linked=member.node in shared.peers or member.node == identity.node,
                no_vote=member.node in shared.no_vote,
                link_problem=link_problems.get(member.node, ""),
            )
            for member in machine.members.all()
            if member.node not in shared.removals
        ],
    )


class CounterSums:
    """Sums the counters and gauges that the other processes of the node report.

    A counter never decreases while the node process runs. So when another process ends,
    its counters stay in the sums. Its gauges, such as the number of open connections, do not.
    Reports have only integers. So a sum of durations arrives in microseconds, and leaves in
    seconds.
    """

    def __init__(self) -> None:
        self._live: dict[int, dict[str, int]] = {}
        self._ended: dict[str, int] = {}

    def report(self, connection: int, counters: tuple[tuple[str, int], ...]) -> None:
        """Store the newest counters of a process, in place of its previous ones."""
        self._live[connection] = dict(counters)

    def end(self, connection: int) -> None:
        """Record that a process has ended."""
        for name, value in self._live.pop(connection, {}).items():
            if not _is_gauge(name):
                self._ended[name] = self._ended.get(name, 0) + value

    def sums(self) -> dict[str, float]:
        """Return the sum over all processes for each counter and gauge."""
        sums: dict[str, float] = {}
        for counters in (self._ended, *self._live.values()):
            for reported, number in counters.items():
                name, value = _in_seconds(reported, number)
                sums[name] = sums.get(name, 0) + value
        return sums


def _in_seconds(name: str, value: int) -> tuple[str, float]:
    if name.endswith("_microseconds_sum"):
        return name.replace("_microseconds_sum", "_seconds_sum"), value / 1e6
    return name, value


def _is_gauge(name: str) -> bool:
    base = name.partition("{")[0]
    return not base.endswith(("_total", "_bucket", "_count", "_sum"))


def own_counters(driver: MemberDriver, status: NodeStatus) -> dict[str, float]:
    """Return the counters and gauges of the node process. `status` is its present status."""
    machine = driver.machine
    large_values = machine.large_values
    others = [member for member in status.members if member.node_id != status.node_id]
    with driver.store.read() as txn:
        records = txn.totals(IDEMPOTENCY_NAMESPACE) or NO_TOTALS
    return {
        "kvp2p_node_members": len(status.members),
        "kvp2p_node_links": sum(member.linked for member in others),
        "kvp2p_node_missing_links": _missing_links(machine.shared, others),
        "kvp2p_node_ready": int(status.ready),
        "kvp2p_node_leads": int(status.leader),
        "kvp2p_node_takes_writes": int(status.takes_writes and status.has_room),
        "kvp2p_node_term": status.term,
        "kvp2p_node_voters": len(status.voters),
        "kvp2p_node_spare_voters": status.spare_voters,
        "kvp2p_node_lag_seconds": (status.lag_ms or 0) / 1_000,
        "kvp2p_node_clock_skew_seconds": (status.skew_ms or 0) / 1_000,
        "kvp2p_node_leader_clock_ahead_seconds": (status.leader_clock_ahead_ms or 0) / 1_000,
        "kvp2p_node_diverged": int(status.diverged),
        "kvp2p_node_repairing": int(status.repair != RepairState.NONE),
        "kvp2p_node_repaired_rows_total": status.repaired_rows,
        "kvp2p_node_copied_nodes": len(status.copied_nodes),
        "kvp2p_node_disk_full": int(bool(status.disk_full)),
        "kvp2p_node_tail_entries": status.tail_entries,
        "kvp2p_node_other_epoch_peers": len(status.other_epochs),
        "kvp2p_node_journal_rows": status.journal_rows,
        "kvp2p_node_tombstones": status.purge.tombstones,
        "kvp2p_node_deleted_keys": status.purge.deleted_keys,
        "kvp2p_node_log_positions": status.purge.log_positions,
        "kvp2p_node_pending_values": status.pending_values,
        # The status document does not have these.
        "kvp2p_node_syncs_total": driver.writer.syncs,
        "kvp2p_node_dropped_pushes_total": driver.messages_dropped,
        "kvp2p_node_tasks": trio.lowlevel.current_statistics().tasks_living,
        "kvp2p_node_batches_in_flight": machine.shared.batches_in_flight(),
        "kvp2p_node_terms_led_total": machine.election.terms_led,
        "kvp2p_node_repairs_total": machine.repair.repairs,
        "kvp2p_node_idempotency_records": records.live,
        "kvp2p_node_refused_idempotent_writes_total": machine.shared.full_share_refusals,
        "kvp2p_node_purges_total": machine.purge_schedule.purges,
        "kvp2p_node_uploads": len(large_values.uploads),
        "kvp2p_node_pulled_chunks_total": large_values.pulls.pulled,
        "kvp2p_node_chunk_received_bytes_total": large_values.pulls.received_bytes,
        "kvp2p_node_refused_chunks_total": large_values.pulls.refused,
    }


def _missing_links(shared: SharedState, others: list[LinkedMember]) -> int:
    """Return how many links this node needs and lacks. Without a route, any link may help."""
    missing = {NodeId(bytes.fromhex(member.node_id)) for member in others if not member.linked}
    if shared.route is None:
        return len(missing)
    return len(missing.intersection(shared.other_voters)) if shared.is_voter else 0


def store_gauges(store: LmdbStore) -> dict[str, int]:
    """Return the size of the store, and by how much it can grow."""
    return {
        "kvp2p_node_store_bytes": store.used_bytes(),
        "kvp2p_node_store_used_bytes": store.bytes_in_use(),
        "kvp2p_node_disk_free_bytes": store.free_bytes(),
    }


def mesh_counters(traffic: Mapping[Lane, Traffic]) -> dict[str, int]:
    """Return the traffic of the mesh by lane. Websocket and TCP headers are not counted."""
    return {
        f'kvp2p_node_mesh_{name}_total{{lane="{lane.name.lower()}"}}': count
        for lane, lane_traffic in traffic.items()
        for name, count in asdict(lane_traffic).items()
    }


class PublisherSamples(NamedTuple):
    """The metrics of the publisher process."""

    links: int = 0
    streams: int = 0
    signed_deltas_total: int = 0
    dropped_deltas_total: int = 0
    sent_bytes_total: int = 0
    received_bytes_total: int = 0
    writes_total: int = 0
    congested_links_total: int = 0
    rejected_links_total: int = 0
    refused_connections_total: int = 0

    def named(self) -> dict[str, int]:
        return {f"kvp2p_publisher_{name}": value for name, value in self._asdict().items()}
