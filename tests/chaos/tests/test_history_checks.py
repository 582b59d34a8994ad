"""The checks that judge the history of a chaos run find faults in histories written by hand."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from kvp2p.core.ids import FIRST_EPOCH, VERSION_ZERO, Stamp, make_version
from tests.chaos.faults.store_commands import differences_from_history
from tests.chaos.journal import issued_positions
from tests.chaos.main import check_again
from tests.chaos.presets import PRESETS
from tests.chaos.swarm import sum_up
from tests.chaos.target_cluster import LEADER_LOST
from tests.simulator.checkers.log_positions import check_positions_issued_once
from tests.simulator.history import (
    Ended,
    Expected,
    FaultEffect,
    Invoked,
    Listing,
    Measured,
    Read,
    Record,
    Requested,
    StoredRow,
    StoreState,
    to_line,
)

SECOND = 1_000_000_000
PLACE = ("0a" * 16, b"shared/001".hex())


def version(number: int) -> str:
    return make_version(1, Stamp(number << 16), FIRST_EPOCH).hex()


def good_history() -> list[Record]:
    """Return the history of a run with five writes. One write was refused, and between two writes
    there is a gap of 2 s, because the leader of term 0 was lost. n2 was killed once.
    """
    records: list[Record] = [Expected(("kill", "cut"), 4)]
    for number, at_s in enumerate((1.2, 1.5, 2.0, 4.0, 4.5), 1):
        if number == 4:
            records.append(Measured(round(2.5 * SECOND), "n1", LEADER_LOST, 0, 0))
        asked = Requested("put", *PLACE, f"{number:024x}")
        records.append(Invoked(round(at_s * SECOND), number, 1, "n1", (asked,)))
        at_ns = round((at_s + 0.01) * SECOND)
        if number == 2:
            records.append(
                Ended(at_ns, number, "refused", "no_leader", (), visible=False, covered=False)
            )
        else:
            records.append(
                Ended(at_ns, number, "acked", "", (version(number),), visible=True, covered=True)
            )
    at_ns = 5 * SECOND
    records += [
        Read(at_ns, "n1", 0, *PLACE, version(5), f"{5:024x}", 1, "", at_ns - 1),
        Listing(at_ns, at_ns - 1, 1, "n1", 0, PLACE[0], "", (PLACE[1],), is_whole=True),
        FaultEffect(at_ns, "kill", "n2", "away for 1 s"),
        Measured(at_ns, "n2", "recovered after ms: kill", 1_250, 0),
        FaultEffect(at_ns, "cut", "n2", "n2>n1"),
        Measured(at_ns, "n2", "without an effect: cut", 1, 0),
        Measured(at_ns, "", "equal after ms", 400, 60_000),
    ]
    row = StoredRow(*PLACE, version(5), f"{5:024x}", is_tombstone=False)
    for node in ("n1", "n2"):
        state = StoreState(
            node=node,
            bootstrapped=True,
            epoch=FIRST_EPOCH.hex(),
            position=version(5),
            gc_horizon=VERSION_ZERO.hex(),
            log_start=version(5),
            state_hash="0",
            recount="0",
            namespaces=(PLACE[0],),
            rows=(row,),
            log=(),
            clock_ms=1,
        )
        records.append(replace(state, leads=node == "n1"))
    return records


def judge_again(directory: Path, history: list[Record]) -> int:
    file = directory / "history.jsonl"
    file.write_text("".join(to_line(record) + "\n" for record in history))
    return check_again(file, as_json=True)


def test_lost_write_in_a_file_is_found_again(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    history = good_history()
    assert judge_again(tmp_path, history) == 0
    capsys.readouterr()
    state = history[-1]
    assert isinstance(state, StoreState)
    history[-1] = replace(
        state, rows=(replace(state.rows[0], version=version(4), content=f"{4:024x}"),)
    )
    assert judge_again(tmp_path, history) == 1
    assert any(
        violation.startswith("unsafe C2")
        for violation in json.loads(capsys.readouterr().out)["violations"]
    )


def test_run_fails_when_a_fault_had_no_effect_but_not_when_it_is_slow(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    history = good_history()[1:]
    assert judge_again(tmp_path, [Expected(("kill",), 5), *history]) == 0
    assert len(json.loads(capsys.readouterr().out)["slow"]) == 1
    assert judge_again(tmp_path, [Expected(("kill", "pause"), 4), *history]) == 1
    violations = json.loads(capsys.readouterr().out)["violations"]
    assert violations == ["idle harness: pause never had an effect"]


def acked(write: int, version: str) -> list[Record]:
    asked = Requested("put", "0a", "0b", f"content {write}")
    return [
        Invoked(write, write, 1, "n2", (asked,)),
        Ended(write, write, "acked", "", (version,), visible=True, covered=True),
    ]


def test_acknowledgements_give_the_leaders_log_in_its_order() -> None:
    refused: list[Record] = [
        Invoked(7, 3, 1, "n2", ()),
        Ended(8, 3, "refused", "no_leader", (), visible=False, covered=False),
    ]
    issued = issued_positions([*acked(1, version(5)), *refused, *acked(2, version(4))])
    assert [(record.version, record.operation.content) for record in issued] == [
        (version(4), "content 2"),
        (version(5), "content 1"),
    ]
    assert list(check_positions_issued_once(issued)) == []


def test_version_that_two_writes_got_is_found() -> None:
    issued = issued_positions([*acked(1, version(5)), *acked(2, version(5))])
    assert [violation.claim for violation in check_positions_issued_once(issued)] == ["C11"]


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


def test_fault_without_an_effect_in_any_round_fails_the_run() -> None:
    good = {"features": [], "clients": {}, "slow": [], "idle": [], "violations": []}
    rounds = [
        {**good, "faults": {"kill": 1, "cut": 2}, "clients": {"reads": 1}},
        {**good, "faults": {"kill": 1, "cut": 0, "undo": 0}, "idle": ["cut", "reads", "undo"]},
    ]
    total = sum_up(PRESETS["mixed"].only(["kill", "cut", "undo"]), rounds)
    assert total["violations"] == ["idle harness: undo never had an effect"]
