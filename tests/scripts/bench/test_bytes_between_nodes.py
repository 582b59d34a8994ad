"""A node that catches up or repairs its rows receives little more than what it lacks.

The figures `catch-up-bytes` and `repair-bytes` count the bytes, which do not depend on the speed of
the machine.
"""

from dataclasses import replace
from typing import Any

import pytest

from kvp2p.core.limits import RUN_ROWS_MAX
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.figures import repair_bytes
from scripts.programs.bench.figures.catch_up_bytes import BUDGETS, CatchUp, measure
from scripts.programs.bench.results import Spread

KEYS = 20_000
GOOD = CatchUp(
    missed_entries=1_200,
    missed_bytes=300_000,
    overtaking_bytes=5_000,
    received_bytes=320_000,
    control_bytes=9_000,
    snapshots=0,
    lost_writes=0,
    caught_up_s=0.3,
    equal_s=0.1,
)


def broken_budgets(result: CatchUp) -> list[str]:
    cells = result.cells()
    return [
        budget.column
        for budget in BUDGETS
        if not budget.is_kept_by(Spread.of([cells[budget.column]]))
    ]


def test_good_result_keeps_all_budgets() -> None:
    assert broken_budgets(GOOD) == []


@pytest.mark.parametrize(
    ("change", "column"),
    [
        ({"caught_up_s": 11.0}, "caught_up_s"),
        ({"equal_s": 6.0}, "equal_s"),
        ({"lost_writes": 1}, "lost_writes"),
        ({"received_bytes": 340_000}, "received_to_sent"),
        ({"snapshots": 1}, "snapshots"),
        ({"received_bytes": 299_999}, "received_to_missed"),
    ],
)
def test_each_fault_breaks_its_budget(change: dict[str, Any], column: str) -> None:
    assert broken_budgets(replace(GOOD, **change)) == [column]


@pytest.mark.exhaustive
def test_node_that_was_cut_off_receives_only_what_it_missed() -> None:
    # With these timeouts, nodes give up their links during the cut, so no bytes of an old link
    # arrive after it. But a machine that stalls ends no link and no term.
    settings = {
        "mesh.ping_interval_ms": 200,
        "mesh.link_timeout_ms": 4_000,
        "replication.election_timeout_ms": 4_000,
    }
    effort = Effort(repetitions=1, is_quick=True)
    # No writes after the cut: how many of them arrive twice depends on the speed of this machine.
    # tests/core/member/raft/test_replication.py counts them without a real clock.
    figure = measure(effort, nodes=3, cut_s=8, after_s=0, settings=settings)
    cells = {name: spread for row in figure.rows for name, spread in row.cells.items()}
    times = ("caught_up_s", "equal_s")  # these depend on the speed of this machine
    for budget in BUDGETS:
        assert budget.column in times or budget.is_kept_by(cells[budget.column]), budget.column


@pytest.mark.long
def test_ten_differing_rows_would_cost_under_a_megabyte_among_a_million() -> None:
    rows = repair_bytes.measure(Effort(is_quick=True), KEYS).rows
    assert len(rows) == 2
    for row in rows:
        sent, received = (row.cells[name].median for name in ("sent_kb", "received_kb"))
        assert received > RUN_ROWS_MAX * repair_bytes.VALUE_BYTES / 1_000
        # The rows are the same in a larger store. The hashes grow with it.
        assert received + sent * 1_000_000 / KEYS < repair_bytes.KB_MAX
