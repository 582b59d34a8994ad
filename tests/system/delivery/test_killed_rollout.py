"""A rollout is killed before each of its writes, and another process takes over."""

import itertools
import signal

import pytest

from tests.system.delivery.rig import Fleet

pytestmark = [pytest.mark.slow, pytest.mark.long]

# Each direction takes an atomic write and an upload.
OLD = {"a": b"old", "gone": bytes(200_000)}
NEW = {"a": b"new", "added": b"n" * 200_000}
RECORDS_STATE = "cd {} && echo $(cat a) $(wc -c *) >> ../../../states"


@pytest.mark.parametrize(
    ("option", "fails", "every"),
    [
        ("--undo", False, 8),
        pytest.param("--continue", False, 1, marks=pytest.mark.exhaustive),
        pytest.param("--undo", False, 1, marks=pytest.mark.exhaustive),
        pytest.param("--continue", True, 1, marks=pytest.mark.exhaustive),
    ],
)
def test_rollout_that_is_killed_at_each_step_ends_whole(
    fleet: Fleet, option: str, fails: bool, every: int
) -> None:
    stages = [fleet.namespace(OLD), fleet.namespace(OLD)]
    for stage in stages:
        fleet.machine(stage, stage, "--quiet-ms", 0, "--check", RECORDS_STATE)
    check = f"test $KVP2P_STAGE != {stages[1]}" if fails else "true"
    present, other = OLD, NEW
    kills = 0
    for step in itertools.count(2, every):  # before the first write, there is nothing to take over
        command = [*fleet.rollout(other, *stages), "--check", check]
        killed = fleet.start(*command, dies_at=f"KILL:write:{step}")
        if "KILL now" not in killed.ends_with(8 if fails else 0, -signal.SIGKILL):
            break
        kills += 1
        is_committed = b'"done"' in (fleet.kv.get(stages[0], ".kvp2p/rollout") or b"")
        if option == "--undo":
            fleet.run("rollout", "--undo", "--stage", stages[0], status=3 if is_committed else 0)
        else:
            fleet.run(*command, "--continue", status=8 if fails else 0)
        if is_committed or (option == "--continue" and not fails):
            present, other = other, present
        for stage in stages:
            assert fleet.keys(stage) == fleet.files(stage) == present, step
    assert kills > 20 // every
    assert set((fleet.folder / "states").read_text().splitlines()) == {
        "old 3 a 200000 gone 200003 total",
        "new 3 a 200000 added 200003 total",
    }


@pytest.mark.exhaustive
@pytest.mark.parametrize(("check", "status"), [("true", 0), ("false", 8)])
def test_rollout_outlasts_the_lost_answer_of_each_write(
    fleet: Fleet, check: str, status: int
) -> None:
    for step in itertools.count(1):
        stage = fleet.namespace(OLD)
        command = ("rollout", fleet.source(NEW), "--stage", stage, "--bake", 0, "--check", check)
        printed = fleet.start(*command, dies_at=f"LOSE:answer:{step}").ends_with(status)
        assert fleet.keys(stage) == (OLD if status else NEW), step
        if "LOSE now" not in printed:
            assert step > 10
            break
