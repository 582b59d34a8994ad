"""A simulated cluster for tests that cut links, kill nodes and move the leadership by hand."""

from collections.abc import Callable, Sequence

from kvp2p.core.data.operations import CreateNamespace, Delete, Ending, Operation, Outcome, Put
from kvp2p.core.ids import NamespaceId
from kvp2p.core.member.settings import ReplicaSettings
from tests.simulator.checkers import Violation, check
from tests.simulator.seeds import Seeds
from tests.simulator.world.cluster import Cluster, ClusterPlan
from tests.simulator.world.host import Host
from tests.simulator.world.network_links import Direction, NetworkProfile

NAMESPACE = NamespaceId(b"namespace number")
SYNC_MS = 2.0
SETTINGS = ReplicaSettings()


class SimulatedCluster:
    """A cluster of nodes n1, n2 and so on. n1 leads first.

    The first `voters` nodes are the voters. If n1 is the only one, it leads until an
    operator moves the leadership or forces another node to lead.
    """

    def __init__(
        self,
        nodes: int = 3,
        *,
        voters: int = 1,
        joining: int = 0,
        delay_ms: float = 1.0,
        seed: int = 1,
        host_type: type[Host] = Host,
        settings: ReplicaSettings = SETTINGS,
        drifts_ppm: tuple[int, ...] = (),
    ) -> None:
        plan = ClusterPlan(
            nodes=nodes,
            voters=voters,
            joining=joining,
            network=NetworkProfile(delay_ms=delay_ms, jitter_ms=0.1),
            sync_ms=SYNC_MS,
            settings=settings,
            drifts_ppm=drifts_ppm,
        )
        self.cluster = Cluster(Seeds(seed), plan, host_type)
        self._cut: list[Direction] = []
        self.cluster.start()
        self.run(5)
        assert (
            self.write(self.node(1), CreateNamespace(NAMESPACE, self.cluster.account, "title"))
            is Ending.ACKED
        )
        self.run(2)
        assert self.cluster.are_equal(self.cluster.alive())

    def node(self, number: int) -> Host:
        return self.cluster.hosts[number - 1]

    def run(self, seconds: float) -> None:
        self.cluster.run_for(seconds)

    def until(self, what: Callable[[], bool], seconds: float = 30.0) -> None:
        assert self.cluster.run_for(seconds, what), f"still not true after {seconds:g} s"

    def write(self, host: Host, *operations: Operation) -> Ending | None:
        """Write, and return how the write ended."""
        ended: list[Outcome | None] = []
        self.cluster.write(host, *operations, on_outcome=ended.append)
        self.until(lambda: bool(ended))
        return ended[0].ending if ended[0] is not None else None

    def put(self, host: Host, key: bytes, value: bytes) -> Ending | None:
        return self.write(host, Put(NAMESPACE, key, value))

    def delete(self, host: Host, key: bytes) -> Ending | None:
        return self.write(host, Delete(NAMESPACE, key))

    def force_leader(self, host: Host) -> Ending | None:
        """Order a node to lead without the other voters."""
        return self._command(lambda on_outcome: self.cluster.force_leader(host, on_outcome))

    def move_leader(self, successor: Host) -> Ending | None:
        """Order the leader to hand over to another node."""
        leader = self.cluster.running_leader()
        assert leader is not None, "no node leads"
        return self._command(
            lambda on_outcome: self.cluster.move_leader(leader, successor, on_outcome)
        )

    def rejoin(self, host: Host, peer: Host) -> None:
        """Order a node to change to the epoch of a peer, and wait until it has its data."""

        def command(on_outcome: Callable[[Outcome | None], None]) -> None:
            self.cluster.rejoin(host, peer, on_outcome)

        self.until(lambda: self.are_linked(host, peer))
        self.run(1)  # until it has a digest of the peer
        assert self._command(command) is Ending.ACKED
        self.until(lambda: self.cluster.are_equal([host, peer]))
        self.run(1)  # until all its links are up again

    def journal_keys(self, host: Host) -> list[bytes]:
        """Return the keys of clients in the journal of a node."""
        with host.disk.store.read() as txn:
            return [key for namespace, key, _ in txn.journal_rows() if namespace == NAMESPACE]

    def _command(
        self, command: Callable[[Callable[[Outcome | None], None]], None]
    ) -> Ending | None:
        """Give an admin command, and return how it ended."""
        ended: list[Outcome | None] = []
        command(ended.append)
        self.until(lambda: bool(ended))
        return ended[0].ending if ended[0] is not None else None

    def shows(self, host: Host, key: bytes) -> bool:
        return bool(self.cluster.read(host, NAMESPACE, key).content)

    def has_row(self, host: Host, key: bytes) -> bool:
        """Return whether a node has a row at the key, even a tombstone or an expired value."""
        with host.disk.store.read() as txn:
            return txn.row(NAMESPACE, key) is not None

    def connect_only(self, *groups: Sequence[Host]) -> None:
        """Connect the nodes within each group, and cut all other links."""
        together = {
            (sender.node, receiver.node)
            for hosts in groups
            for sender in hosts
            for receiver in hosts
        }
        nodes = [host.node for host in self.cluster.hosts]
        cut = [
            (sender, receiver)
            for sender in nodes
            for receiver in nodes
            if sender != receiver and (sender, receiver) not in together
        ]
        self.cluster.network.heal([pair for pair in self._cut if pair not in cut])
        self.cluster.network.cut([pair for pair in cut if pair not in self._cut])
        self._cut = cut

    def are_linked(self, one: Host, other: Host) -> bool:
        pairs = list(self.cluster.network.links_up())
        return (one.node, other.node) in pairs or (other.node, one.node) in pairs

    def assert_recovered(self) -> None:
        """Assert that all nodes become equal and no promise was broken."""
        self.until(lambda: self.cluster.are_equal(self.cluster.hosts))
        assert self.violations() == []

    def violations(self) -> list[Violation]:
        """Connect all nodes, give them time to become equal, and return all violations."""
        self.connect_only(self.cluster.hosts)
        self.cluster.run_for(30, lambda: self.cluster.are_equal(self.cluster.hosts))
        self.run(5)
        self.cluster.history.extend(self.cluster.final_records(self.cluster.schedule.now_ns))
        return check(self.cluster.history)
