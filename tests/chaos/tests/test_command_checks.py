"""The checks of counters and backups, on answers and stores written by hand."""

from dataclasses import replace

import pytest

from tests.chaos.clients.namespace_commands import CounterHistory
from tests.chaos.faults.store_commands import differences_from_history
from tests.chaos.tests.test_chaos_report import good_history, version
from tests.simulator.history import StoreState


def test_increment_that_is_lost_or_counts_twice_is_found() -> None:
    counter = CounterHistory()
    counter.possible = 4
    assert counter.judge(3, before=0) == counter.judge(1, before=0) == ""
    assert counter.judge(3, before=1) == "two increments have returned 3"
    assert "returned 2, not 4 to 4" in counter.judge(2, before=3)
    assert "returned 5, not 4 to 4" in counter.judge(5, before=3)


@pytest.mark.parametrize(
    ("stored", "problems"),
    [([4], []), ([], ["it lacks"]), ([3], ["it lacks"]), ([5], ["it has the later"])],
)
def test_backup_must_have_the_last_write_up_to_its_position(
    stored: list[int], problems: list[str]
) -> None:
    *history, state = good_history()
    assert isinstance(state, StoreState)
    rows = tuple(replace(state.rows[0], version=version(number)) for number in stored)
    found = differences_from_history(replace(state, position=version(4), rows=rows), history)
    assert [text.partition(" version")[0] for text in found] == problems
