"""A minority that stays broken for good: the other nodes must recover without it.

Repairing everything would hide a cluster that waits for a node which never returns.

Decides: which nodes stay broken when the other faults end, and how.
Keeps true: the other nodes are a majority of the voters, with intact disks. The broken ones leave
`Cluster.hosts`, so no later step waits for them, and no checker compares their stores. Those that
run still talk to members, edges and buckets.
Source: the liveness mode of TigerBeetle's simulator, which repairs only a *core* of the replicas.
"""

from collections.abc import Callable
from typing import Final

from tests.simulator.exemptions import Exemption
from tests.simulator.faults.nemesis import are_intact_majority
from tests.simulator.features.feature import Feature
from tests.simulator.world.cluster import Cluster
from tests.simulator.world.host import Host


def _stop(cluster: Cluster, host: Host) -> None:
    cluster.crash(host, notice_ms=3_000.0)


def _cut_off(cluster: Cluster, host: Host) -> None:
    cluster.cut_off([host])


def _fill_disk(_cluster: Cluster, host: Host) -> None:
    host.disk.is_full = True


_BREAKS: Final[dict[str, Callable[[Cluster, Host], None]]] = {
    "stopped": _stop,
    "cut off": _cut_off,
    "full disk": _fill_disk,
}


class BrokenMinority(Feature):
    """The nodes that no operator repairs."""

    NAME = "broken_minority"
    CHANCE = 0.25

    def stop(self) -> None:
        """Break as many nodes as the others can spare. The first one is often the leader."""
        cluster, random = self.cluster, self.seeds.random("victims")
        recorder = cluster.recorder
        is_split = recorder.ledger.may_fork or cluster.has_unknown_handover
        needs_all = is_split or recorder.damaged or cluster.removals
        if Exemption.RECOVERY_NEEDS_ALL_MEMBERS.applies(needs_all):
            return
        candidates = random.sample(cluster.hosts, len(cluster.hosts))
        if random.random() < 0.5:
            candidates.sort(key=lambda host: host is not cluster.leader())
        victims: list[Host] = []
        for candidate in candidates:
            others = [host for host in cluster.hosts if host not in (*victims, candidate)]
            is_minority = len(others) > len(victims) + 1
            if is_minority and are_intact_majority(cluster, others):
                victims.append(candidate)
        for victim in victims:
            how = random.choice(list(_BREAKS))
            cluster.note(f"{victim.name} stays broken: {how}")
            _BREAKS[how](cluster, victim)
            self.counts[how] += 1
        for victim in victims:
            cluster.hosts.remove(victim)
        cluster.broken = victims

    def finish(self) -> None:
        for host in self.cluster.broken:
            if host.is_alive:
                host.check()
