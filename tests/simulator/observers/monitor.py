"""The monitor: records during the faults how the nodes really are, and what `status` says.

Decides: which nodes and links count as healthy. That comes from the simulated processes, disks and
network, not from what a machine believes. A link that is only slow for chunks is healthy, because
small writes must not wait for large values.
Keeps true: `status` is made by the code of the product. When no client gets an ack, the monitor
writes too, because all clients may be waiting at nodes that are cut off.
In and out: a cluster in; `Health` and `StatusShown` out, for `checkers/availability.py`.
"""

import re
from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from itertools import combinations
from types import SimpleNamespace
from typing import Final, NamedTuple, cast

from kvp2p.core.data.operations import Put
from kvp2p.core.data.row import ChunkId
from kvp2p.core.data.voters import VoterId, VoterIds
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO, Version
from kvp2p.core.member.raft.log import chunks_of_entry
from kvp2p.core.member.settings import ReplicaSettings
from kvp2p.net.clocks import WallClock
from kvp2p.schema.admin_documents import ListedMember, MemberReport, NodeStatus
from kvp2p.schema.status.leadership import describe_leadership
from kvp2p.schema.status.members import NOT_OVER_LINKS, answers_in, with_status
from kvp2p.schema.status.report import State, state_of
from kvp2p.server.node.member_driver import MemberDriver
from kvp2p.server.node.status import status_document
from tests.simulator.checkers.availability import healthy_majority
from tests.simulator.exemptions import Exemption
from tests.simulator.history import NOTICE_MS_MAX, PAUSE_MS_MAX, Health, StatusShown
from tests.simulator.world.cluster import Cluster
from tests.simulator.world.host import Host
from tests.simulator.world.network_links import pair_of
from tests.simulator.world.virtual_time import MS

LOOK_MS: Final = 500
_PROMISE: Final = re.compile(r"writes go on if any (one|\d+) of them")


def status_shown(at_ns: int, reports: Sequence[MemberReport]) -> StatusShown:
    """Return what `kvp2p status` makes of the reports of all members."""
    answered = answers_in(reports)
    names = {report.node_id: report.name for report in reports}
    shown = StatusShown(at_ns, tuple(names.values()), is_well=state_of(reports) is State.WELL)
    line = next((remark.text for remark in describe_leadership(answered, names)), "")
    promise = _PROMISE.search(line)
    if promise is None:
        return shown
    leader = (answer for answer in answered if line.startswith(f"{answer.name} leads"))
    status = next(leader, answered[0]).status
    return replace(
        shown,
        voters=tuple(names.get(node, node) for node in status.next_voters or status.voters),
        survives=1 if promise[1] == "one" else int(promise[1]),
    )


class _Stored(NamedTuple):
    """What a disk has."""

    voter_id: VoterId
    committed: Version
    last: Version
    complete: Version  # it has all entries up to here, with their chunks
    tail_chunks: frozenset[ChunkId]


def _stored_at(host: Host) -> _Stored:
    with host.disk.store.read() as txn:
        tail = txn.tail
        is_covered = txn.bootstrapped and txn.uncovered == VERSION_ZERO
        complete = min((row.since for row in txn.pending_rows()), default=tail.last)
        return _Stored(
            voter_id=VoterId(host.node, txn.disk),
            committed=max(txn.position, txn.uncovered),
            last=tail.last,
            complete=complete if is_covered else VERSION_ZERO,
            tail_chunks=frozenset[ChunkId]().union(*map(chunks_of_entry, tail.entries)),
        )


def _has_chunks(host: Host, chunks: frozenset[ChunkId]) -> bool:
    with host.disk.store.read() as txn:
        return all(txn.chunk(chunk) is not None for chunk in chunks)


def _is_down(host: Host) -> bool:
    return not host.is_alive or host.is_paused or host.disk.is_full


class Monitor:
    """Looks at a cluster every LOOK_MS."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        # The promised times are those of the default settings.
        scale = cluster.plan.settings.election_timeout_ms / ReplicaSettings().election_timeout_ms
        self._pause_ms_max = int(scale * PAUSE_MS_MAX)
        self._notice_ms_max = int(scale * NOTICE_MS_MAX)
        self._is_stopped = False
        self._looks = 0
        # The rest is what the last looks have found.
        self._committed = deque([VERSION_ZERO], maxlen=self._notice_ms_max // LOOK_MS)
        self._lives: dict[Host, int] = {}
        self._syncs: dict[Host, int] = {}
        self._acked = 0
        self._majority: tuple[str, ...] = ()
        self._far_behind: tuple[str, ...] = ()

    def start(self) -> None:
        """Begin to look."""
        self._cluster.schedule.after(LOOK_MS * MS, self._look)

    def stop(self) -> None:
        """Look and write no more."""
        self._is_stopped = True

    def _look(self) -> None:
        if self._is_stopped:
            return
        self.start()
        self._looks += 1
        cluster = self._cluster
        health = self._health()
        running = [host for host in cluster.alive() if host.machine and not host.is_paused]
        self._record_short_runs(health)
        self._far_behind = health.far_behind
        cluster.history.append(health)
        self._majority = healthy_majority(health) or self._majority
        if running and self._looks % 2:
            cluster.history.append(self._status(running))
        if running and cluster.recorder.acked == self._acked:
            hosts = [host for host in running if host.name in self._majority] or running
            probe = Put(SYSTEM_NAMESPACE, b"probe of the monitor", b"%d" % self._looks)
            cluster.write(hosts[self._looks % len(hosts)], probe)
        self._acked = cluster.recorder.acked

    # --- how the nodes are

    def _record_short_runs(self, health: Health) -> None:
        """Record the nodes that are down, but have worked since the last look.

        They may have acked, so their fault does not continue one that the last look has found.
        A node that is only now far behind may have lost its disk after its ack.
        """
        looked_ns = health.at_ns - LOOK_MS * MS
        ran = [
            host.name
            for host in self._cluster.hosts
            if host.name in health.down and host.worked_at_ns > looked_ns
        ]
        if ran:
            down = tuple(name for name in health.down if name not in ran)
            far_behind = tuple(
                name for name in health.far_behind if name not in ran or name in self._far_behind
            )
            troubled = (*health.troubled, *ran)
            between = replace(health, down=down, troubled=troubled, far_behind=far_behind)
            self._cluster.history.append(between)

    def _health(self) -> Health:
        cluster = self._cluster
        hosts = self._cluster.hosts
        now_ns = self._cluster.schedule.now_ns
        lives, self._lives = self._lives, {host: host.life for host in hosts}
        syncs, self._syncs = self._syncs, {host: host.disk.syncs for host in hosts}
        ledger = cluster.recorder.ledger
        has_two_logs = Exemption.EPOCH_WITH_TWO_LOGS.applies(
            ledger.may_branch(cluster.epoch_of(hosts[0]))
        )
        if has_two_logs or Exemption.AFTER_A_FORK.applies(not cluster.has_one_epoch()):
            return Health(now_ns, voters=())
        stored = {host: _stored_at(host) for host in hosts}
        committed = max(disk.committed for disk in stored.values())
        self._committed.append(committed)
        # Each of these logs may be the one that goes on.
        current = [host for host in hosts if stored[host].last >= committed]
        voters = dict.fromkeys(ids for host in current for ids in cluster.voters_of(host))
        chunks = frozenset[ChunkId]().union(*(stored[host].tail_chunks for host in current))
        names = {disk.voter_id: host.name for host, disk in stored.items()}
        lost = {voter_id for voter_ids in voters for voter_id in voter_ids} - names.keys()
        names |= {voter: f"lost disk {voter.node.hex()} {voter.disk.hex()}" for voter in lost}
        stalled = [host for host in hosts if host.disk.stalled_until_ns > now_ns]
        # Between two stalls a disk acks, so they are not one lasting fault.
        stuck = [host for host in stalled if host.disk.syncs == syncs.get(host)]
        down = [host.name for host in hosts if _is_down(host) or host in stuck]
        cut_links, poor_links = self._bad_links()
        return Health(
            now_ns,
            voters=tuple(_names_of(voter_ids, names) for voter_ids in voters),
            down=(*down, *_names_of(frozenset(lost), names)),
            troubled=tuple(
                host.name
                for host in hosts
                if host.life != lives.get(host)
                or host in stalled
                or host is cluster.recorder.damaged
                or host.disk.store.is_damaged
            ),
            behind=tuple(
                host.name
                for host in hosts
                if stored[host].complete < committed or not _has_chunks(host, chunks)
            ),
            far_behind=tuple(
                host.name for host in hosts if stored[host].complete < min(self._committed)
            ),
            cut_links=cut_links,
            poor_links=poor_links,
            pause_ms_max=self._pause_ms_max,
        )

    def _bad_links(self) -> tuple[tuple[tuple[str, str], ...], tuple[tuple[str, str], ...]]:
        """Return the links that are closed, and those that are open, but delay or lose messages."""
        network = self._cluster.network
        links_up = set(network.links_up())
        cut, poor = [], []
        for host, peer in combinations(self._cluster.hosts, 2):
            pair = pair_of(host.node, peer.node)
            if pair not in links_up:
                cut.append((host.name, peer.name))
            elif network.is_disturbed(pair):
                poor.append((host.name, peer.name))
        return tuple(cut), tuple(poor)

    # --- what `status` says

    def _status(self, running: list[Host]) -> StatusShown:
        """Run `status` as an operator who reaches all running nodes, and asks each in turn."""
        statuses = {host.node.hex(): self._status_of(host) for host in running}
        asked = running[self._looks // 2 % len(running)]
        reports = [
            with_status(
                ListedMember(node_id=member.node_id, name=member.name),
                statuses.get(member.node_id, NOT_OVER_LINKS),
            )
            for member in statuses[asked.node.hex()].members
        ]
        shown = status_shown(self._cluster.schedule.now_ns, reports)
        return replace(shown, notice_ms_max=self._notice_ms_max)

    def _status_of(self, host: Host) -> NodeStatus:
        store = host.disk.store
        driver = SimpleNamespace(
            machine=host.machine, now=host.now, store=store, wall_clock=WallClock(None)
        )
        with store.read() as txn:
            identity = txn.identity
        status = status_document(cast(MemberDriver, driver), identity, None, {})
        self._cluster.recorder.note_clock(host)  # a leader has just read its clock
        return status


def _names_of(voter_ids: VoterIds, names: dict[VoterId, str]) -> tuple[str, ...]:
    return tuple(sorted(names[voter_id] for voter_id in voter_ids))
