"""The simulated administrator: makes one cluster again after a fork, as the documents advise.

Decides: when a node is ordered to rejoin, which epoch stays, and when a leader is forced.
Keeps true: the administrator repairs only what kvp2p does not promise to repair by itself. Without
a fork or a handover of unknown outcome, no command is given.
In and out: a cluster in; `Rejoin` and `ForceLeader` out.
"""

from random import Random
from typing import Final

from kvp2p.core.data.operations import Outcome
from kvp2p.core.data.voters import VoterId
from tests.simulator.exemptions import Exemption
from tests.simulator.world.cluster import Cluster
from tests.simulator.world.host import Host
from tests.simulator.world.virtual_time import SECOND

# After how many looks the administrator acts. Meanwhile, nodes may solve the problem themselves.
REJOIN_LOOKS: Final = (2, 6, 15)
FORCE_LOOKS: Final = 15


class Administrator:
    """Looks at the cluster every `every_s`."""

    def __init__(self, cluster: Cluster, random: Random, every_s: float = 1.0) -> None:
        self._cluster = cluster
        self._random = random
        self._every_s = every_s
        self._looks_to_rejoin = random.choice(REJOIN_LOOKS)
        self._looks_without_leader = 0
        self._preferred: Host | None = None  # the epoch of this node stays, as long as it leads

    def start(self) -> None:
        """Begin to look."""
        self._cluster.schedule.after(self._every_s * SECOND, self._look)

    def _look(self) -> None:
        cluster = self._cluster
        self.start()
        if not (cluster.recorder.ledger.may_fork or cluster.has_unknown_handover):
            return
        leaders = [host for host in cluster.hosts if host.serves]
        self._looks_without_leader = 0 if leaders else self._looks_without_leader + 1
        if self._looks_without_leader >= FORCE_LOOKS:
            self._force()
        elif cluster.has_one_epoch():
            self._looks_to_rejoin = self._random.choice(REJOIN_LOOKS)
            self._preferred = None
        elif self._looks_to_rejoin:
            self._looks_to_rejoin -= 1
        elif leaders and not Exemption.NO_FAULT_BEFORE_TWO_LOGS_MEET.applies(
            cluster.has_unnoticed_fork()
        ):
            self._rejoin(leaders)

    def _rejoin(self, leaders: list[Host]) -> None:
        cluster = self._cluster
        if self._preferred is None or self._preferred not in leaders:
            self._preferred = self._random.choice(leaders)
        epoch = cluster.epoch_of(self._preferred)
        peers = [host for host in cluster.alive() if cluster.epoch_of(host) == epoch]
        for host in cluster.alive():
            if host not in peers and not host.is_paused:
                cluster.rejoin(host, self._random.choice(peers), self._on_rejoin_ended)

    def _on_rejoin_ended(self, outcome: Outcome | None) -> None:
        """Choose the epoch anew if the refusal advises that."""
        if outcome is not None and "has lost rows" in outcome.message:
            self._preferred = None

    def _force(self) -> None:
        """Force a node to lead, unless the disks that are left could elect a leader."""
        cluster = self._cluster
        if not any(map(self._may_be_elected, cluster.hosts)) and cluster.alive():
            self._looks_without_leader = FORCE_LOOKS - 5
            host = self._random.choice(cluster.alive())
            cluster.note(f"the administrator forces {host.name}")
            cluster.force_leader(host, lambda _: None)

    def _may_be_elected(self, host: Host) -> bool:
        """Return whether a node has the last position of its epoch, and its voters have disks."""
        cluster = self._cluster
        disks, lasts = {}, {}
        for other in cluster.hosts:
            with other.disk.store.read() as txn:
                if txn.epoch.id == cluster.epoch_of(host):
                    disks[other] = VoterId(other.node, txn.disk)
                    lasts[other] = txn.tail.last
        sets = cluster.voters_of(host)
        present = set(disks.values())
        return (
            lasts[host] == max(lasts.values())
            and any(disks[host] in voters for voters in sets)
            and all(2 * len(voters & present) > len(voters) for voters in sets)
        )
