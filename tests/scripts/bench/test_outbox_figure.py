"""The figures `outbox` and `idempotency` of `scripts/bench`."""

import pytest

from scripts.programs.bench.effort import Effort
from scripts.programs.bench.figures import idempotency, outbox
from scripts.programs.bench.main import parse


@pytest.mark.slow
@pytest.mark.exhaustive
@pytest.mark.deadline_s(300)
@pytest.mark.parametrize(
    ("part", "limits"), [("queue", [1, 1, 1, 1]), ("drain", [2]), ("return", [0, 0, 1_000])]
)
def test_part_is_measured_with_its_goals(part: str, limits: list[int]) -> None:
    effort = Effort(seconds=0.2, repetitions=1, is_quick=True)
    rows = outbox.measure(effort, parse(["outbox", "--part", part]).part).rows
    goals = [(row.cells[budget.column], budget.limit) for row in rows for budget in row.budgets]
    assert [limit for _, limit in goals] == limits
    assert all(measured.median > 0 for measured, limit in goals if limit)


@pytest.mark.slow
@pytest.mark.exhaustive
@pytest.mark.deadline_s(300)
@pytest.mark.parametrize(("part", "goal_count"), [("named-writes", 4), ("named-drain", 2)])
def test_cost_of_idempotency_keys_is_measured(part: str, goal_count: int) -> None:
    effort = Effort(seconds=0.2, repetitions=1, is_quick=True)
    rows = idempotency.measure(effort, parse(["idempotency", "--part", part]).part).rows
    ratios = [row.cells[budget.column].median for row in rows for budget in row.budgets]
    assert len(ratios) == goal_count
    assert min(ratios) > 0
