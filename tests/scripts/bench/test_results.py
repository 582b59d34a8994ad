"""The spread of results, their budgets, and the text of a report, which must show everything that
the JSON document has.
"""

from typing import Any

import pytest
import trio

from kvp2p.client import Unavailable
from scripts.programs.bench.arrival_time import time_in_log
from scripts.programs.bench.bench_report import format_number, text_of
from scripts.programs.bench.main import FIGURES, parse
from scripts.programs.bench.results import (
    CannotMeasure,
    Figure,
    Row,
    Spread,
    at_least,
    at_most,
    document_head,
    quantiles_ms,
    run_async,
)

LOG = """\
2026-11-25T19:06:34.000000Z [info     ] link_up                  [kvp2p.mesh] peer=1 process=node
  a line of a traceback about link_up
2026-11-25T19:06:35.250000Z [warning  ] link_up                  [kvp2p.mesh] peer=2 process=node
"""


def make_document() -> dict[str, Any]:
    rows = (
        Row("GET", {"per_s": Spread(51_285.2, 50_898, 52_576), "p50_ms": Spread(0.612, 0.6, 0.62)}),
        Row(
            "ratio",
            {"per_s": Spread(0.4, 0.3, 0.9)},
            (at_least(0.5, "per_s"), at_most(0.4, "per_s")),
        ),
        Row("memory", {"node_mb": Spread(23.5, 23.5, 23.5)}),
    )
    figure = Figure("get", "closed loop.", 3, rows)
    return {
        **document_head(),
        "figures": [figure.as_json()],
        "not_measured": {"large": "this version cannot."},
    }


def test_spread_has_the_median_the_least_and_the_greatest_number() -> None:
    assert Spread.of([3.0, 1.0, 10.0]) == Spread(3.0, 1.0, 10.0)


def test_quantiles_have_a_spread_over_the_repetitions() -> None:
    runs = [[float(number) for number in range(100, 0, -1)], [2.0] * 10, []]
    assert quantiles_ms(runs) == {
        "p50_ms": Spread(26.0, 2.0, 50.0),
        "p99_ms": Spread(50.5, 2.0, 99.0),
        "mean_ms": Spread(26.25, 2.0, 50.5),
    }
    with pytest.raises(CannotMeasure):
        quantiles_ms([[], []])


def test_budget_is_judged_by_the_median() -> None:
    spread = Spread(4.0, 1.0, 9.0)
    assert at_most(4.0, "p50_ms").is_kept_by(spread)
    assert not at_most(3.9, "p50_ms").is_kept_by(spread)
    assert at_least(4.0, "p50_ms").is_kept_by(spread)
    assert not at_least(4.1, "p50_ms").is_kept_by(spread)


def test_text_has_everything_that_the_document_has() -> None:
    document = make_document()
    text = text_of(document)
    assert document["machine"]["processor"] in text
    assert document["commit"] in text
    assert "get: closed loop. Median of 3 repetitions (least–greatest)." in text
    assert "GET    51,285 (50,898–52,576)  0.61 (0.60–0.62)" in text
    assert "ratio        0.40 (0.30–0.90)\n" in text
    # This result shares no column with the others, so the report shows it in a separate table.
    assert "node mb\n  memory  23.5 (23.5–23.5)" in text
    assert "ratio, per s  ≥ 0.5  0.40 (0.30–0.90)   MISSED" in text
    assert "ratio, per s  ≤ 0.4  0.40 (0.30–0.90)  reached" in text
    assert "large: not measured. this version cannot." in text


def test_numbers_are_shown_with_about_three_digits() -> None:
    assert [
        format_number(number)
        for number in (1_234_567.8, 100.4, 99.96, 12.345, 1.0, 0.054, -12.0, 0.0)
    ] == ["1,234,568", "100", "100.0", "12.3", "1.00", "0.05", "-12.0", "0.00"]


def test_error_of_a_nested_task_is_raised_without_its_groups() -> None:
    async def fail(error: Exception) -> None:
        async def raise_it() -> None:
            await trio.lowlevel.checkpoint()
            raise error

        async with trio.open_nursery() as outer, trio.open_nursery() as inner:
            outer.start_soon(trio.sleep_forever)
            inner.start_soon(raise_it)

    with pytest.raises(CannotMeasure, match="too slow"):
        run_async(fail, CannotMeasure("too slow"))
    with pytest.raises(CannotMeasure, match="nobody there"):
        run_async(fail, Unavailable("not_sent", "nobody there"))
    with pytest.raises(BaseExceptionGroup):  # `run_async` does not unwrap a failed assertion
        run_async(fail, AssertionError())


def test_time_of_an_event_is_read_from_the_log() -> None:
    first = time_in_log(LOG, "link_up", 0)
    assert time_in_log(LOG, "link_up", first + 1) == first + 1.25
    with pytest.raises(CannotMeasure, match="snapshot_started"):
        time_in_log(LOG, "snapshot_started", 0)


def test_unknown_figure_is_wrong_usage(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        parse(["replica", "nix"])
    assert ended.value.code == 2
    assert "'nix'; there are replica, acknowledge," in capsys.readouterr().err


def test_help_names_every_figure(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        parse(["--help"])
    text = capsys.readouterr().out
    assert all(f"\n    {name} " in text for name in FIGURES)
