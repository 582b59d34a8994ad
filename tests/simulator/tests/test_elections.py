"""What a cluster with three or more voters promises when nodes are lost, also their disks."""

from itertools import combinations

import pytest

from kvp2p.core.data.operations import Ending, Put
from kvp2p.core.ids import DISK_BYTES, DiskId
from tests.simulator.tests.simulated_cluster import NAMESPACE, SimulatedCluster
from tests.simulator.world.host import Host
from tests.simulator.world.virtual_time import SECOND

# From the loss of a leader to the next acknowledged write. Most elections take half of this time.
WITHOUT_WRITES_S_MAX = 6.0


def leader_of(sim: SimulatedCluster) -> Host:
    leader = sim.cluster.running_leader()
    assert leader is not None, "no node leads"
    return leader


def seconds_until_writes_work(sim: SimulatedCluster, host: Host) -> float:
    """Write at a node, again and again, until a write is acknowledged. Return how long it took."""
    began_ns = sim.cluster.schedule.now_ns
    sim.until(lambda: sim.put(host, b"after the loss", b"value") is Ending.ACKED)
    return (sim.cluster.schedule.now_ns - began_ns) / SECOND


@pytest.mark.long
@pytest.mark.parametrize(
    ("voters", "step"),  # of all minorities of the voters, lose each `step`-th one
    [
        (3, 1),
        pytest.param(5, 3, marks=pytest.mark.slow),
        pytest.param(7, 9, marks=(pytest.mark.slow, pytest.mark.long)),
    ],
)
def test_acknowledged_write_survives_the_loss_of_a_minority_of_disks(
    voters: int, step: int
) -> None:
    """Only the lost nodes and one other node have the write when it is acknowledged."""
    sim = SimulatedCluster(voters, voters=voters)
    hosts = sim.cluster.hosts
    for number, lost in enumerate([*combinations(hosts, voters // 2)][::step]):
        leader = leader_of(sim)
        key = b"key %d" % number
        rest = [host for host in hosts if host not in lost]
        witness = leader if leader in rest else rest[0]
        sim.connect_only([*lost, witness])
        assert sim.put(leader, key, b"value") is Ending.ACKED
        for host in lost:
            sim.cluster.crash(host, notice_ms=0)  # messages that are on their way are lost, too
            host.disk.wipe(DiskId(number.to_bytes(DISK_BYTES - 1, "big") + b"w"))
        sim.connect_only(hosts)
        assert seconds_until_writes_work(sim, witness) < WITHOUT_WRITES_S_MAX
        sim.run(1)
        assert all(sim.shows(host, key) for host in rest)
        for host in lost:
            host.start()
        # The next loss may be another minority only when these nodes are voters again.
        sim.until(lambda: sim.cluster.are_equal(hosts) and are_all_voters(sim))
    sim.assert_recovered()


def are_all_voters(sim: SimulatedCluster) -> bool:
    """Return whether each node is a voter with the disk that it has now."""
    (*sets,) = sim.cluster.voters_of(leader_of(sim))
    disks = set()
    for host in sim.cluster.hosts:
        with host.disk.store.read() as txn:
            disks.add((host.node, txn.disk))
    return sets == [disks]


def test_writes_go_on_soon_after_each_loss_of_a_leader() -> None:
    sim = SimulatedCluster(voters=3)
    for notice_ms in (5.0, 200.0, 3_000.0):  # the process ends, or its machine loses its power
        leader = leader_of(sim)
        other = next(host for host in sim.cluster.hosts if host is not leader)
        sim.cluster.crash(leader, notice_ms=notice_ms)
        assert seconds_until_writes_work(sim, other) < WITHOUT_WRITES_S_MAX
        leader.start()
        sim.until(lambda: sim.cluster.are_equal(sim.cluster.hosts))
    sim.assert_recovered()


def test_election_is_the_same_in_two_runs_with_one_seed() -> None:
    def run() -> str:
        sim = SimulatedCluster(voters=3)
        sim.cluster.crash(sim.node(1))
        seconds_until_writes_work(sim, sim.node(2))
        return sim.cluster.trace.digest()

    assert run() == run()


def test_distant_member_can_become_a_voter_while_writes_go_on() -> None:
    sim = SimulatedCluster(voters=1, delay_ms=300)

    def keep_writing() -> None:
        sim.cluster.write(sim.node(1), Put(NAMESPACE, b"key", b"value"))
        sim.cluster.schedule.after(SECOND / 10, keep_writing)

    keep_writing()
    sim.run(3)
    assert sim.move_leader(sim.node(2)) is Ending.ACKED
