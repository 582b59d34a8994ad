"""A simulated week of a cluster, without bugs and with planted ones."""

import pytest

from tests.simulator.long_simulation import LongSimulation
from tests.simulator.planted_bugs import PLANTED_BUGS

pytestmark = pytest.mark.slow


@pytest.mark.exhaustive
def test_week_finds_a_planted_bug() -> None:
    bug = PLANTED_BUGS["restart loses tombstones"]
    assert LongSimulation(1, weeks=1, host_type=bug).run().violations[0].verdict.fails


@pytest.mark.long
def test_week_of_restarts_and_absences_violates_no_promise() -> None:
    report = LongSimulation(0, weeks=1).run()
    assert report.violations == ()
    assert report.days >= 7
    assert {"restart_leader", "away", "set_clock", "force_leader", "cut"} <= report.struck.keys()
    assert report.acked > 20


@pytest.mark.exhaustive
def test_week_that_ends_during_a_cut_is_judged_when_all_nodes_hear_the_leader() -> None:
    assert LongSimulation(300, weeks=1).run().violations == ()
