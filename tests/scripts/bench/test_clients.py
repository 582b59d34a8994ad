"""The figure `clients` of `scripts/bench`."""

from collections import Counter

import pytest

from scripts.programs.bench import main as bench
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.figures import clients
from scripts.programs.bench.figures.clients import Work
from scripts.programs.bench.peers import protocols
from scripts.programs.bench.peers.protocols import WrongResponseError
from scripts.programs.bench.results import Spread


def test_ratio_compares_two_times_of_the_same_repetition() -> None:
    theirs, ours = Work("theirs"), Work("ours", "theirs", 2.5)
    runs = [{theirs: 1.0, ours: 3.0}, {theirs: 10.0, ours: 20.0}, {theirs: 2.0, ours: 8.0}]
    beside, compared = clients.rows_of(runs, "ms", "ratio")
    assert (beside.cells, beside.budgets) == ({"ms": Spread(2, 1, 10)}, ())
    assert compared.cells["ratio"] == Spread(3, 2, 4)
    assert compared.as_json()["budgets"] == [{"column": "ratio", "at_most": 2.5, "is_kept": False}]


def test_get_with_another_status_than_the_expected_one_ends_the_measurement() -> None:
    is_complete = protocols.kvp2p_gets(lambda _: iter(()), 304).is_complete
    assert not is_complete(b"HTTP/1.1 304 Not Modified\r\n")
    assert is_complete(b"HTTP/1.1 304 Not Modified\r\n\r\n")
    with pytest.raises(WrongResponseError):
        is_complete(b"HTTP/1.1 200 OK\r\n\r\n")


def test_part_must_belong_to_the_figure(capsys: pytest.CaptureFixture[str]) -> None:
    assert bench.parse(["clients", "--part", "gateway"]).part == ["gateway"]
    with pytest.raises(SystemExit):
        bench.parse(["bucket", "--part", "gateway"])
    assert "scripts/bench --part gateway clients" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.exhaustive
@pytest.mark.deadline_s(300)
def test_each_goal_is_measured(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clients, "TASKS", (1, 10))
    figure = clients.measure(Effort(seconds=0.1, repetitions=1, is_quick=True))
    goals = Counter((budget.column, budget.limit) for row in figure.rows for budget in row.budgets)
    assert goals == {
        ("to_redis-py", 3): 1,
        ("to_redis-py", 6): 4,
        ("to_python", 4): 1,
        ("to_bulk_route", 2): 2,
        ("to_bulk_route", 4): 1,
        ("to_list", 1.5): 1,
        ("to_admin_token", 1.5): 6,
    }
    assert all(cell.least > 0 for row in figure.rows for cell in row.cells.values())
