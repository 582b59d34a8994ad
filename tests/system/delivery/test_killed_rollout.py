"""A rollout is killed before each of its writes, and another process takes over."""

import hashlib
import itertools
import json
import signal

import pytest

from kvp2p.tools.reserved_keys import ROLLOUT_KEY, marks_incomplete
from tests.system.delivery.rig import AFTER_CHANGE, Fleet

pytestmark = [pytest.mark.slow, pytest.mark.long]

# Each direction takes an atomic write and an upload.
OLD = {"a": b"old", "gone": bytes(200_000)}
NEW = {"a": b"new", "added": b"n" * 200_000}
RECORDS_STATE = "(cd {} && echo $(cat a) $(wc -c *)) >> states"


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
    check = f"{AFTER_CHANGE}test $KVP2P_STAGE != {stages[1]}" if fails else "true"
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


def test_stage_with_half_a_change_cannot_be_freed_by_a_delete(fleet: Fleet) -> None:
    stage = fleet.namespace(OLD)
    command = ("rollout", fleet.source(NEW), "--stage", stage, "--bake", 0, "--check", "true")
    free = ("delete", stage, "--prefix", ".kvp2p/", "--yes")
    for step in itertools.count(2):
        fleet.start(*command, dies_at=f"KILL:write:{step}").ends_with(-signal.SIGKILL)
        record = fleet.kv.find(stage, ROLLOUT_KEY)
        if record is not None and marks_incomplete(record.metadata):
            break
        fleet.run(*free)
    assert "half a change" in fleet.run(*free, status=3)
    fleet.run("rollout", "--undo", "--stage", stage)
    assert fleet.keys(stage) == OLD


@pytest.mark.exhaustive
@pytest.mark.parametrize(("check", "status"), [("true", 0), (f"{AFTER_CHANGE}false", 8)])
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


def killed_in_second_stage(fleet: Fleet) -> tuple[str, str, list[object]]:
    """Return both stages, which have the bad files, and the command."""
    canary, production = fleet.namespace({"a": b"good"}), fleet.namespace({"a": b"good"})
    command = ["rollout", fleet.source({"a": b"bad"}), "--stage", canary, "--stage", production]
    command += ["--bake", 0, "--check"]
    fleet.run(
        *command,
        f"{AFTER_CHANGE}test $KVP2P_STAGE = {canary} || kill -9 $PPID",
        status=-signal.SIGKILL,
    )
    assert fleet.kv.get(production, "a") == b"bad"
    return canary, production, [*command, f"{AFTER_CHANGE}test $KVP2P_STAGE = {canary}"]


def forge(fleet: Fleet, stage: str, **fields: object) -> None:
    record = json.loads(fleet.kv.get(stage, ".kvp2p/rollout") or b"")
    fleet.kv.put(stage, ".kvp2p/rollout", json.dumps(record | fields))


@pytest.mark.parametrize("forged", ["phase", "rollout", "stages", "has_check"])
def test_forged_record_of_the_first_stage_stops_a_takeover(fleet: Fleet, forged: str) -> None:
    canary, production, command = killed_in_second_stage(fleet)
    unrelated = fleet.namespace()
    ids = [fleet.kv.namespace_id(title) for title in (canary, production, unrelated)]
    values = {"phase": "done", "rollout": "other", "stages": ids, "has_check": False}
    forge(fleet, canary, **{forged: values[forged]})
    before = [fleet.keys(title) for title in (canary, production, unrelated)]
    assert "the stages disagree" in fleet.run(*command, "--continue", status=3)
    assert "the stages disagree" in fleet.run("rollout", "--undo", "--stage", canary, status=3)
    assert [fleet.keys(title) for title in (canary, production, unrelated)] == before
    fleet.run("delete", canary, "--prefix", ".kvp2p/", "--yes")
    fleet.run("rollout", "--undo", "--stage", production)
    assert fleet.keys(production) == {"a": b"good"}


def test_undo_finds_a_stage_that_the_first_record_hides(fleet: Fleet) -> None:
    canary, production, _ = killed_in_second_stage(fleet)
    forge(fleet, canary, stages=[fleet.kv.namespace_id(canary)])
    fleet.run("rollout", "--undo", "--stage", canary, "--stage", production, status=3)
    printed = fleet.run("rollout", "--undo", "--stage", canary, status=9)
    fleet.run(*printed.rpartition("run: kvp2p ")[2].split())
    assert fleet.keys(canary) == fleet.keys(production) == {"a": b"good"}


def test_continued_rollout_checks_a_stage_although_the_first_looks_untouched(fleet: Fleet) -> None:
    canary, production, command = killed_in_second_stage(fleet)
    forge(fleet, canary, phase="waiting")
    fleet.run(*command, "--continue", status=8)
    assert fleet.keys(production) == {"a": b"good"}


def test_undo_finds_a_stage_although_the_first_record_is_deleted(fleet: Fleet) -> None:
    canary, production, _ = killed_in_second_stage(fleet)
    fleet.kv.delete(canary, ".kvp2p/rollout")
    printed = fleet.run("rollout", "--undo", "--stage", canary, status=9)
    assert f"--undo --stage {production}" in printed


def test_invalid_plan_of_the_last_stage_does_not_keep_the_first_from_its_undo(fleet: Fleet) -> None:
    canary, production, _ = killed_in_second_stage(fleet)
    digest = hashlib.sha256(b"[").hexdigest()
    fleet.kv.put(production, f".kvp2p/saved/{digest}", b"[")
    forge(fleet, production, plan=digest)
    printed = fleet.run("rollout", "--undo", "--stage", canary, status=9)
    assert f"the saved plan of {production} is invalid" in printed
    assert fleet.kv.get(canary, "a") == b"good"


def test_writer_of_another_namespace_cannot_prevent_an_undo(fleet: Fleet) -> None:
    canary, production, _ = killed_in_second_stage(fleet)
    fleet.namespace({".kvp2p/rollout": b'{"x":' + b"[" * 100_000 + b"]" * 100_000 + b"}"})
    fleet.namespace({".kvp2p/rollout": fleet.kv.get(canary, ".kvp2p/rollout") or b""})
    fleet.run("rollout", "--undo", "--stage", canary, "--stage", production, status=9)
    assert fleet.keys(canary) == fleet.keys(production) == {"a": b"good"}


def test_forged_end_of_a_rollout_that_has_not_reached_a_stage_is_no_success(fleet: Fleet) -> None:
    canary, production = fleet.namespace({"a": b"old"}), fleet.namespace({"a": b"old"})
    command = ["rollout", fleet.source({"a": b"new"}), "--stage", canary, "--stage", production]
    command += ["--bake", 0, "--check", "true"]
    fleet.start(*command, dies_at="KILL:write:2").process.wait()
    forge(fleet, canary, phase="done")
    assert "has other files" in fleet.run(*command, "--continue", status=3)


@pytest.mark.exhaustive
def test_killed_rollout_without_a_change_can_be_continued(fleet: Fleet) -> None:
    for step in itertools.count(2):
        first, second = fleet.namespace({"a": b"same"}), fleet.namespace({"a": b"same"})
        command = ["rollout", fleet.source({"a": b"same"}), "--stage", first, "--stage", second]
        command += ["--bake", 0, "--check", "true"]
        if fleet.start(*command, dies_at=f"KILL:write:{step}").process.wait() == 0:
            break
        fleet.run(*command, "--continue")
        assert fleet.keys(first) == fleet.keys(second) == {"a": b"same"}
    assert step > 4
