"""The rounds of a run of `scripts/chaos`, without clusters."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import trio

from tests.chaos import swarm
from tests.chaos.faults.fault_plan import ALL_KINDS
from tests.chaos.main import parse
from tests.chaos.presets import PRESETS, Preset
from tests.chaos.swarm import draw_rounds, run_rounds, sum_up

MIXED = replace(PRESETS["mixed"], minutes=20)
GOOD: dict[str, Any] = {
    "features": [],
    "faults": {},
    "clients": {},
    "slow": [],
    "idle": [],
    "violations": [],
}


def test_rounds_differ_and_the_last_one_has_everything() -> None:
    rounds = draw_rounds(MIXED, 7)
    assert rounds == draw_rounds(MIXED, 7) != draw_rounds(MIXED, 8)
    assert [drawn.minutes for drawn in rounds] == [*[2.5] * 6, 5]
    assert len({tuple(drawn.names) for drawn in rounds}) == len(rounds)
    assert rounds[-1].names == ["edges", "archive", "bucket", "encryption", *ALL_KINDS]


def test_each_name_is_in_some_subsets_and_missing_in_others() -> None:
    subsets = [set(drawn.names) for seed in range(10) for drawn in draw_rounds(MIXED, seed)[:-1]]
    assert set.union(*subsets) == set(MIXED.names)
    assert set.intersection(*subsets) == set()


def test_fault_brings_the_feature_that_it_needs() -> None:
    assert parse(["--only", "forge,kill"]).preset.names == ["edges", "kill", "forge"]


async def test_run_ends_at_a_violation_with_the_options_that_repeat_each_round(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = []

    async def run(preset: Preset, seed: int, directory: Path, **_: bool) -> dict[str, Any]:
        await trio.Path(directory).mkdir()  # fails if the last cluster is still there
        calls.append((preset, seed))
        return {**GOOD, "violations": ["C2: lost"] if len(calls) == 4 else []}

    monkeypatch.setattr(swarm, "run", run)
    document = await run_rounds(MIXED, 7, tmp_path / "cluster")
    assert document["violations"] == ["C2: lost"]
    repeated = [parse(figures["options"].split()) for figures in document["rounds"]]
    assert [(parsed.preset, parsed.seed) for parsed in repeated] == calls
    assert [parsed.has_rounds for parsed in repeated] == [False] * 4


def test_only_faults_with_an_effect_meet_and_one_without_any_fails_the_run() -> None:
    documents = [
        {**GOOD, "faults": {"kill": 1, "cut": 2}, "clients": {"reads": 1}, "slow": ["C20"]},
        {
            **GOOD,
            "features": ["archive"],
            "faults": {"kill": 1, "cut": 0, "undo": 0},
            "idle": ["cut", "reads", "undo"],
        },
    ]
    total = sum_up(MIXED.only(["archive", "kill", "cut", "undo"]), documents)
    assert total["pairs"][1:] == ["without any effect: undo", "archive never met cut"]
    assert total["violations"] == ["idle harness: undo never had an effect"]
    assert total["slow"] == ["C20"]
