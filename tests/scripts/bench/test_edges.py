"""The figure `edges` of `scripts/bench`."""

import pytest

from scripts.programs.bench.effort import Effort
from scripts.programs.bench.figures import edges
from scripts.programs.bench.main import exit_status, parse
from scripts.programs.bench.results import Figure, Row, Spread, at_most


@pytest.mark.parametrize(
    ("name", "p99_ms", "status"), [("edges", 250, 0), ("edges", 251, 1), ("watch", 251, 0)]
)
def test_missed_goal_of_the_edges_fails_the_run(name: str, p99_ms: int, status: int) -> None:
    row = Row("a write", {"p99_ms": Spread.of([p99_ms])}, (at_most(250, "p99_ms"),))
    figures = [Figure(name, "", 1, (row,)).as_json()]
    assert exit_status({"figures": figures, "not_measured": {}}) == status


def test_part_measures_only_its_own_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    row = Row("a wait", {})
    monkeypatch.setitem(edges.PARTS, "waits", (lambda _effort: (row,), "Waits."))
    effort = Effort(seconds=0.3, repetitions=1, is_quick=True)
    figure = edges.measure(effort, parse(["edges", "--part", "waits"]).part)
    assert figure == Figure("edges", "Waits.", 1, (row,))


@pytest.mark.slow
@pytest.mark.exhaustive
@pytest.mark.deadline_s(300)
def test_writes_reads_and_memory_are_measured_with_their_goals() -> None:
    figure = edges.measure(Effort(seconds=0.3, repetitions=1, is_quick=True))
    goals = [
        (row.cells[budget.column], budget.limit) for row in figure.rows for budget in row.budgets
    ]
    thin_line = [1.3, 1.15, 5, 5, 5, 0.03, 0.08]
    limits = [250, 1.5, 0.95, 70, 100, 1_000, 0, 0.3, 1_000, 1_000, *thin_line, 1.5]
    assert [limit for _, limit in goals] == limits
    assert all(measured.median > 0 for measured, limit in goals if limit)
    memory = next(row.cells for row in figure.rows if row.what == "memory of an edge")
    assert 10 < memory["anonymous_mb"].median < memory["sum_of_processes_mb"].median
