"""The monitor must tell one lasting fault from two that follow each other closely."""

import pytest

from kvp2p.core.ids import DiskId
from tests.simulator.history import Health
from tests.simulator.observers.monitor import Monitor
from tests.simulator.tests.simulated_cluster import SimulatedCluster


@pytest.mark.long
@pytest.mark.parametrize("next_fault", [None, "pause", "full disk"])
def test_node_is_down_all_the_time_unless_it_runs_between_two_looks(next_fault: str | None) -> None:
    sim = SimulatedCluster(voters=3)
    host = sim.node(3)
    host.pause()
    Monitor(sim.cluster).start()
    sim.run(4.1)
    if next_fault:
        host.resume()
        sim.run(0.2)
    if next_fault == "pause":
        host.pause()
    host.disk.is_full = next_fault == "full disk"
    sim.run(4)
    looks = [record for record in sim.cluster.history if isinstance(record, Health)]
    assert sum(host.name not in health.down for health in looks) == (1 if next_fault else 0)


def test_node_that_acks_and_then_loses_its_disk_was_able_in_between() -> None:
    sim = SimulatedCluster(voters=3)
    host = sim.node(3)
    Monitor(sim.cluster).start()
    sim.run(4.1)
    host.disk.is_full = True
    sim.run(1)
    before = len(sim.cluster.history)
    host.disk.is_full = False
    sim.run(0.3)
    host.crash(share_kept=0, notice_ms=1)
    host.disk.wipe(DiskId(b"new disk"))
    sim.run(2)
    looks = [record for record in sim.cluster.history[before:] if isinstance(record, Health)]
    assert sum(host.name not in (*health.down, *health.far_behind) for health in looks) == 1
