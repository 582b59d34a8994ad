"""After the leader of a large cluster dies, the members soon drop their old routes to it."""

import pytest

from tests.simulator.seeds import Seeds
from tests.simulator.world.cluster import Cluster, ClusterPlan

MEMBERS = 24


@pytest.mark.long
def test_failover_among_many_members_takes_few_rounds_of_digests() -> None:
    cluster = Cluster(Seeds(0), ClusterPlan(nodes=MEMBERS, voters=3))
    cluster.start()
    cluster.run_for(4)
    leader = cluster.running_leader()
    counts = cluster.network.counts
    assert leader is not None
    sent_max = counts["sent"] + 20 * MEMBERS * MEMBERS
    cluster.crash(leader)
    cluster.run_for(4, lambda: counts["sent"] > sent_max)
    assert counts["sent"] <= sent_max
    assert any(host.serves for host in cluster.alive())
