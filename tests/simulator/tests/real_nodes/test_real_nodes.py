"""Real nodes on virtual time: correct nodes keep all promises, and planted bugs are found."""

import pytest

from kvp2p.core.data.operations import Ending, Outcome, Put
from kvp2p.core.ids import NamespaceId
from tests.simulator.faults.all_faults import SCENARIOS
from tests.simulator.real_nodes.planted_driver_bugs import PLANTED_DRIVER_BUGS
from tests.simulator.real_nodes.real_host import RealHost
from tests.simulator.real_nodes.real_simulation import draw_real_plan, prepared, simulate
from tests.simulator.run_plan import draw_plan
from tests.simulator.seeds import Seeds
from tests.simulator.tests.real_nodes.plans import short_plan

FOUND_WITHIN = 30  # the test tries up to this many seeds for each planted bug


@pytest.mark.long
@pytest.mark.parametrize(
    ("seed", "faults"),
    [
        (1, {"crash_leader": 2.0, "reset": 1.0}),
        pytest.param(2, {"pause": 2.0, "cut": 2.0}, marks=pytest.mark.long),
        pytest.param(
            3, {"crash_replica": 1.0, "slow": 1.0, "disk_stall": 2.0}, marks=pytest.mark.long
        ),
    ],
)
def test_real_nodes_keep_all_promises_under_faults(seed: int, faults: dict[str, float]) -> None:
    report = simulate(seed, plan=short_plan(faults, voters=3))
    assert report.violations == ()
    assert report.acked >= 200
    assert all(report.fired[kind] for kind in faults)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("name", "first", "faults", "nodes"),
    [  # the search begins with a seed that finds the bug
        ("unbounded inbox", 1, {"pause": 0.5}, 3),
        ("forwarded write sent twice", 1, {"reset": 1.0}, 3),
        ("batches reported in reverse order", 1, {"crash_leader": 0.5}, 3),
        ("batch reported before its sync", 3, {"crash_leader": 0.5}, 1),
    ],
)
def test_planted_bug_of_the_real_driver_is_found(
    name: str, first: int, faults: dict[str, float], nodes: int
) -> None:
    plan = short_plan(faults, nodes)
    reports = (
        simulate(seed, plan=plan, host_type=PLANTED_DRIVER_BUGS[name])
        for seed in range(first, first + FOUND_WITHIN)
    )
    assert any(report.failures for report in reports)


def is_written_late(seed: int, host_type: type[RealHost]) -> bool:
    """Return whether a paused leader applies a write after its deadline when it resumes."""
    outcomes: list[Outcome | None] = []
    with prepared(seed, short_plan({}), host_type=host_type) as simulation:
        cluster = simulation.cluster
        leader, follower, _ = cluster.hosts
        cluster.start()
        assert cluster.run_for(
            10.0, lambda: cluster.are_equal(cluster.hosts) and leader.machine is not None
        )
        cluster.run_for(3.0)
        leader.pause()
        cluster.write(
            follower, Put(NamespaceId(bytes(16)), b"k", b"late"), on_outcome=outcomes.append
        )
        cluster.run_for(8.0)
        assert [outcome and outcome.ending for outcome in outcomes] == [Ending.UNKNOWN]
        leader.resume()
        cluster.run_for(3.0)
        return cluster.read(leader, NamespaceId(bytes(16)), b"k").version is not None


@pytest.mark.long
def test_resumed_leader_does_not_apply_a_write_after_its_deadline() -> None:
    assert not any(is_written_late(seed, RealHost) for seed in range(3))
    assert any(
        is_written_late(seed, PLANTED_DRIVER_BUGS["deadline counted from arrival"])
        for seed in range(3)
    )


def test_scenario_keeps_all_its_nodes_when_they_are_real() -> None:
    for seeds in map(Seeds, range(50)):
        plan = draw_plan(seeds)
        if plan.faults[0].kind in SCENARIOS:
            assert draw_real_plan(seeds).cluster.nodes == plan.cluster.nodes
