"""The comparison of this checkout's performance with the committed baseline."""

import json
import sys
from pathlib import Path

import pytest

from tests.guard import guard
from tests.guard.counted_imports import count_imports, imports_of_get
from tests.guard.counted_work import WORK, count_all


@pytest.mark.long
def test_no_work_takes_more_instructions_than_the_baseline_allows() -> None:
    baseline = guard.read_baseline()["instructions"]
    assert baseline
    assert all(counts.keys() == WORK.keys() for counts in baseline.values())
    changes = guard.compare(count_all(), baseline.get(guard.PYTHON, {}))
    lost = {change.name: change.added for change in changes if change.added > guard.LOSS_MAX}
    assert not lost, "if the loss has a good reason, run scripts/guard --update"


@pytest.mark.long
def test_get_imports_no_more_modules_than_the_baseline_allows() -> None:
    changes = guard.compare(count_imports(), guard.read_baseline()["imports"].get(guard.PYTHON, {}))
    lost = {change.name: change.added for change in changes if change.added > guard.LOSS_MAX}
    assert not lost, "if the loss has a good reason, run scripts/guard --update"


@pytest.mark.long
def test_get_imports_no_library_that_it_does_not_use() -> None:
    packages = {name.partition(".")[0] for name in imports_of_get()}
    used = {"click", "kvp2p", "msgspec", "typing_extensions", "xxhash"}
    standard = {*sys.stdlib_module_names, "_missing_stdlib_info"}  # the build of 3.15 makes it
    assert packages - standard <= used
    assert "asyncio" not in packages


def test_more_instructions_and_smaller_ratios_are_losses() -> None:
    (slower,) = guard.compare({"GET": 180, "new": 1}, {"GET": 150, "old": 1})
    assert slower.added == pytest.approx(0.2)
    (faster,) = guard.compare({"GET": 100}, {"GET": 150})
    assert faster.added < 0
    (worse,) = guard.compare({"get": 0.5}, {"get": 0.6}, more_is_better=True)
    assert worse.added == pytest.approx(0.2)


def test_guard_fails_after_a_loss_until_the_baseline_is_updated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    baseline = tmp_path / "baseline.json"
    before = {"instructions": {guard.PYTHON: {"GET": 100}, "2.7": {"GET": 1}}, "ratios": {"get": 1}}
    baseline.write_text(json.dumps(before))
    monkeypatch.setattr(guard, "BASELINE", baseline)
    monkeypatch.setattr(guard, "count_all", lambda: {"GET": 130})
    monkeypatch.setattr(guard, "count_imports", dict)
    monkeypatch.setattr(guard, "_measure_ratios", lambda _: {"get": 0.9})
    assert guard.run(updates=False) == 1
    assert capsys.readouterr().out.endswith("More than 15% slower: GET.\n")
    assert guard.run(updates=True) == 0
    assert guard.run(updates=False) == 0
    assert capsys.readouterr().out.endswith("More than 15% slower: nothing.\n")
    assert json.loads(baseline.read_text())["instructions"]["2.7"] == {"GET": 1}
    baseline.write_text('{"instructions": {}, "ratios": {}}')
    assert guard.run(updates=False) == 1
    assert "There is no baseline" in capsys.readouterr().out
