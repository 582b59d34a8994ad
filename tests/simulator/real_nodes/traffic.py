"""The traffic between members: how many bytes a node sends, in small and in large clusters.

Real drivers, links and websockets run with the default settings, so everything on the links counts:
entries, digests, heartbeats, pings and credit. The simulated network has no TLS and no TCP, so
their headers are added to each segment.
In and out: a number of members in; bytes out. `scripts/simulate --traffic` prints them.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, cast

from kvp2p.core.data.operations import CreateNamespace, Ending, Outcome, Put
from kvp2p.core.ids import NamespaceId, NodeId
from tests.simulator.clients.workload import WorkloadPlan
from tests.simulator.real_nodes.byte_network import ByteNetwork
from tests.simulator.real_nodes.real_simulation import prepared
from tests.simulator.run_plan import RunPlan
from tests.simulator.seeds import Seeds
from tests.simulator.world.cluster import Cluster, ClusterPlan

FEW, MANY = 3, 24  # members
GROWTH_MAX: Final = 1.5
WRITES_PER_S: Final = 5
VALUE_BYTES: Final = 200
# A record of TLS 1.3 adds 22 bytes, and IPv4 and TCP with timestamps add 52.
HEADER_BYTES: Final = 74
SECONDS: Final = 24  # of each measurement; each quiet link has a ping in this time
_NAMESPACE: Final = NamespaceId(b"traffic".ljust(16))


@dataclass(frozen=True, slots=True)
class Sent:
    """Bytes that were sent: the mean of all nodes, without and with headers, and the leader's."""

    bare: float
    mean: float
    leader: float


@dataclass(frozen=True, slots=True)
class Traffic:
    """`idle` is for each second. `write` is everything that is sent, divided by the writes."""

    idle: Sent
    write: Sent


def measure(members: int) -> Traffic:
    """Measure a cluster with three voters. The writes go to all nodes in turn."""
    plan = RunPlan(ClusterPlan(nodes=members, voters=3), WorkloadPlan(), (), 0.0)
    random = Seeds(0).random("traffic")
    with prepared(0, plan) as simulation:
        cluster = simulation.cluster
        cluster.start()
        cluster.run_for(8.0)
        cluster.write(cluster.hosts[0], CreateNamespace(_NAMESPACE, cluster.account, "traffic"))
        cluster.run_for(4.0)
        links = len(list(cluster.network.links_up()))
        assert links == members * (members - 1) // 2, "all nodes are linked"
        outcomes: list[Outcome | None] = []

        def write() -> None:
            for number in range(WRITES_PER_S * SECONDS):
                key = random.randbytes(8).hex().encode()
                put = Put(_NAMESPACE, key, random.randbytes(VALUE_BYTES))
                cluster.write(cluster.hosts[number % members], put, on_outcome=outcomes.append)
                cluster.run_for(1 / WRITES_PER_S)

        idle = _count(cluster, lambda: cluster.run_for(SECONDS), SECONDS)
        busy = _count(cluster, write, WRITES_PER_S * SECONDS)
        acked = sum(outcome is not None and outcome.ending is Ending.ACKED for outcome in outcomes)
        assert acked == WRITES_PER_S * SECONDS, "all writes are acknowledged"
        assert cluster.are_equal(cluster.hosts), "all nodes have all writes"
        return Traffic(idle, busy)


def _count(cluster: Cluster, run: Callable[[], object], units: int) -> Sent:
    network = cast("ByteNetwork", cluster.network)
    leader = cluster.running_leader()
    assert leader is not None, "a calm cluster has a leader"
    network.sent_bytes.clear()
    network.sent_segments.clear()
    run()
    whole: Counter[NodeId] = network.sent_bytes + Counter(
        {node: HEADER_BYTES * count for node, count in network.sent_segments.items()}
    )
    shares = units * len(cluster.hosts)
    bare = network.sent_bytes.total() / shares
    return Sent(bare, whole.total() / shares, whole[leader.node] / units)


def growth(few: Sent, many: Sent) -> float:
    """Return by which factor the mean has grown, with or without headers, whichever is more."""
    return max(many.bare / few.bare, many.mean / few.mean)


def show_traffic() -> int:
    """Print the figures, and return 1 if one misses its goal."""
    few, many = measure(FEW), measure(MANY)
    rows = {"idle, each second": (few.idle, many.idle), "each write": (few.write, many.write)}
    print("bytes that a node sends: the mean with headers (without; the leader with headers)")
    for name, pair in rows.items():
        sizes = (
            f"{members} members {traffic.mean:.0f} ({traffic.bare:.0f}; {traffic.leader:.0f})"
            for members, traffic in zip((FEW, MANY), pair, strict=True)
        )
        print(f"{name:18} {', '.join(sizes)}: {growth(*pair):.2f} times; goal {GROWTH_MAX} at most")
    return int(any(growth(*pair) > GROWTH_MAX for pair in rows.values()))
