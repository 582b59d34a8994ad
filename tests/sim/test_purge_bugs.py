"""Planted bugs of purging, each in a scenario that shows the broken promise to a user.

In random runs, these orders of events are rare. Each scenario runs twice: with correct nodes, and
with nodes that have the bug. The assertions in a scenario only check that the events happen as
planned, so they hold in both runs. The history checker must find the broken promise in the second
run, and nothing in the first.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import pytest

from kvp2p.core.data import system_rows
from kvp2p.core.data.operations import Acknowledge, Ending, Put
from kvp2p.core.data.system_rows import ClusterSettings
from kvp2p.core.machine.settings import ReplicaSettings
from kvp2p.core.transaction import serve as serving
from kvp2p.ids import SYSTEM_NAMESPACE, Version
from kvp2p.sim.host import Host
from kvp2p.sim.planted_bugs import PLANTED_BUGS
from tests.sim.simulated_cluster import NAMESPACE, SimulatedCluster

SETTINGS = ReplicaSettings(
    purge_interval_ms=100,
    purge_after_ms=3_000,
    pull_timeout_ms=60_000,  # long, so that a node keeps waiting for a paused peer
)
PART_BYTES = 400  # one or two rows, so that snapshots have many parts


def put(sim: SimulatedCluster, host: Host, *keys: bytes) -> None:
    for key in keys:
        assert sim.put(host, key, b"value of " + key) is Ending.ACKED


def gc_horizon(host: Host) -> Version:
    with host.disk.store.read() as txn:
        return txn.vector.gc_horizon


def is_fetching_snapshot(host: Host) -> bool:
    """Return whether a node has stored parts of a snapshot, but not the last one."""
    with host.disk.store.read() as txn:
        return not txn.uncovered.is_empty


def purge(sim: SimulatedCluster, leader: Host, key: bytes) -> None:
    """Wait until the leader has removed the tombstone of a key."""
    sim.until(lambda: not sim.has_row(leader, key))


# --- the scenarios


def replaced_leader_has_acknowledged_a_write_alone(sim: SimulatedCluster) -> None:
    """n1 is cut off, and acknowledges a write without the other voters, as a setting allows.

    n4 becomes a voter in its place, so the next leader purges without n1.
    """
    n1, n2, n3, n4 = sim.cluster.hosts
    settings = ClusterSettings(3, Acknowledge.LEADER, replace_after_s=1)
    row = system_rows.encode_settings(settings)
    assert sim.write(n1, Put(SYSTEM_NAMESPACE, system_rows.SETTINGS_KEY, row)) is Ending.ACKED
    put(sim, n1, b"gone")
    assert sim.delete(n1, b"gone") is Ending.ACKED
    sim.run(1)
    sim.connect_only([n2, n3, n4], [n1])
    put(sim, n1, b"kept")
    sim.until(lambda: sim.cluster.running_leader() in (n2, n3))
    leader = sim.cluster.running_leader()
    assert leader is not None
    purge(sim, leader, b"gone")


def purge_arrives_before_the_log_below_it(sim: SimulatedCluster) -> None:
    """n4 pulls the old leader's log from n5, which is paused. Meanwhile n4 gets a Purge."""
    n1, n2, n3, n4, n5 = sim.cluster.hosts
    others = [n1, n2, n3, n5]
    put(sim, n1, b"gone")
    sim.run(1)
    sim.connect_only(others)
    put(sim, n1, b"kept")
    sim.until(lambda: sim.shows(n5, b"kept"))
    sim.run(6)  # until the links of n4 have timed out
    sim.connect_only(others, [n4, n5])
    sim.until(lambda: sim.are_linked(n4, n5))
    n5.pause()
    sim.connect_only(sim.cluster.hosts)
    sim.until(lambda: sim.are_linked(n4, n1) and sim.are_linked(n4, n2))
    assert sim.move_leader(n2) is Ending.ACKED
    assert sim.delete(n2, b"gone") is Ending.ACKED
    sim.until(lambda: not sim.shows(n4, b"gone"))
    purge(sim, n2, b"gone")
    sim.run(1)
    assert not sim.shows(n4, b"kept")
    n5.resume()


def log_has_a_position_whose_row_was_removed(sim: SimulatedCluster) -> None:
    """n4 has the log position of a delete, but an unfinished snapshot has removed the tombstone.

    n3, which still has the deleted key, pulls the log from n4. n3 gets the rest of the log from n5,
    which does not know the Purge. From a node that knows the Purge, n3 would have to fetch a
    snapshot, and the snapshot would remove the key.
    """
    n1, n2, n3, n4, n5 = sim.cluster.hosts
    put(sim, n1, b"a gone", *(b"filler %d" % number for number in range(10)))
    sim.run(1)
    sim.connect_only([n1, n2, n4, n5], [n3])
    assert sim.delete(n1, b"a gone") is Ending.ACKED
    put(sim, n1, b"second")
    sim.run(0.1)
    sim.connect_only([n1, n2, n5], [n3], [n4])
    put(sim, n1, b"third")
    sim.run(0.1)
    sim.connect_only([n1, n2], [n3], [n4], [n5])
    purge(sim, n1, b"a gone")
    sim.run(6)  # until all cut links have timed out
    sim.connect_only([n1, n2, n4], [n3], [n5])
    sim.until(lambda: not sim.has_row(n4, b"a gone"))
    sim.connect_only([n1, n2], [n3, n4], [n5])
    sim.cluster.crash(n4)
    n4.start()
    assert is_fetching_snapshot(n4)
    assert sim.shows(n3, b"a gone")
    sim.until(lambda: sim.shows(n3, b"second"))
    sim.connect_only([n1, n2], [n4], [n3, n5])
    sim.until(lambda: sim.shows(n3, b"third"))


def store_row_of_unknown_leader(sim: SimulatedCluster) -> None:
    """Let n3 store a row that n4 wrote while n4 led. Then n3 gets a Purge of the leader n1.

    An operator forced n4 to lead while it was cut off, and n4 crashed before it could send its
    write. Messages from n3 to n1 are lost, so n1 does not learn that n4 has led.
    """
    n1, n2, n3, n4 = sim.cluster.hosts
    put(sim, n1, b"gone")
    sim.connect_only([n1, n2, n3], [n4])
    sim.run(5)  # until n4 misses its leader
    assert sim.force_leader(n4) is Ending.ACKED
    sim.cluster.write(n4, Put(NAMESPACE, b"foreign", b"value"))
    sim.cluster.crash(n4, share_kept=1)
    assert sim.shows(n4, b"foreign")
    for host in (n2, n1):  # the second move raises the term above that of n4
        assert sim.move_leader(host) is Ending.ACKED
    assert sim.delete(n1, b"gone") is Ending.ACKED
    sim.run(0.1)
    with sim.cluster.network.cut_during([(n3.node, n1.node), (n3.node, n2.node)]):
        sim.connect_only([n1, n2, n3], [n3, n4])
        n4.start()
        sim.until(lambda: sim.shows(n3, b"foreign"))
        assert sim.has_row(n1, b"gone")
        purge(sim, n1, b"gone")
        sim.run(0.1)
        assert sim.are_linked(n3, n1)


def replica_has_a_row_of_an_unknown_leader(sim: SimulatedCluster) -> None:
    """n3 has a row of n4, a leader that n1 does not know, when it gets a Purge of n1."""
    store_row_of_unknown_leader(sim)


def replica_with_such_a_row_abandons_a_snapshot(sim: SimulatedCluster) -> None:
    """n3 has a row of n4, a leader that n1 does not know. It stores parts of a snapshot, crashes,
    and gets the Purge of n1 again.
    """
    store_row_of_unknown_leader(sim)
    n1, n2, n3, n4 = sim.cluster.hosts
    assert sim.shows(n3, b"foreign")
    sim.connect_only([n1, n2, n3], [n4])
    sim.until(lambda: is_fetching_snapshot(n3))
    sim.cluster.crash(n3)
    n3.start()
    assert is_fetching_snapshot(n3)
    assert sim.shows(n3, b"foreign")
    sim.until(lambda: gc_horizon(n3) == gc_horizon(n1))


@dataclass(frozen=True, slots=True)
class Scenario:
    nodes: int
    run: Callable[[SimulatedCluster], None]
    claim: str  # the promise that the bug breaks
    voters: int = 1


SCENARIOS = {
    "GC horizon above an open issuer": Scenario(
        4, replaced_leader_has_acknowledged_a_write_alone, "C2", voters=3
    ),
    "frame skips a missing row": Scenario(5, log_has_a_position_whose_row_was_removed, "C3"),
    "purge applied before its floor is reached": Scenario(
        5, purge_arrives_before_the_log_below_it, "C2", voters=3
    ),
    "purge ignores rows of unknown leaders": Scenario(
        4, replica_has_a_row_of_an_unknown_leader, "C1"
    ),
    "abandoned snapshot keeps the GC horizon of its peer": Scenario(
        4, replica_with_such_a_row_abandons_a_snapshot, "C1"
    ),
}


# The default run tests only this bug, which loses an acknowledged write.
QUICK = "GC horizon above an open issuer"


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=() if name == QUICK else pytest.mark.long) for name in SCENARIOS],
)
def test_planted_purge_bug_breaks_a_promise_in_its_scenario(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(serving, "FRAME_BYTES_MAX", PART_BYTES)
    scenario = SCENARIOS[name]
    broken = []
    for host_type in (Host, PLANTED_BUGS[name]):
        sim = SimulatedCluster(
            scenario.nodes,
            voters=scenario.voters,
            settings=SETTINGS,
            host_type=host_type,
        )
        if sim.cluster.running_leader() is not sim.node(1):
            assert sim.move_leader(sim.node(1)) is Ending.ACKED
        scenario.run(sim)
        broken.append({violation.claim for violation in sim.violations()})
    correct, planted = broken
    assert correct == set()
    assert scenario.claim in planted
