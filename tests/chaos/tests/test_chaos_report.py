"""The report of `scripts/chaos` on histories written by hand."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from kvp2p.core.ids import FIRST_EPOCH, VERSION_ZERO, Stamp, make_version
from tests.chaos.chaos_report import describe, print_table
from tests.chaos.main import check_again
from tests.chaos.target_cluster import LEADER_LOST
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


def test_report_has_the_figures_of_the_history(capsys: pytest.CaptureFixture[str]) -> None:
    document = describe(good_history(), [])
    assert document["outcomes"] == {"acked": 4, "refused": 1}
    assert (document["operations"], document["reads"], document["listings"]) == (7, 1, 1)
    assert document["faults"] == {"kill": 1, "cut": 1}
    assert document["without_effect"] == {"cut": 1}
    assert document["recovered_s"] == {"kill": {"median": 1.25, "greatest": 1.25}, "cut": None}
    assert document["without_leader_s"] == {"median": 1.51, "greatest": 1.51}
    assert document["windows_without_writes_s"] == [2.0]
    assert (document["equal_after_s"], document["rows_compared"]) == (0.4, 2)
    print_table(document)
    text = capsys.readouterr().out
    assert "kill 1, cut 1" in text
    assert "lose" in text.partition("not made")[2].partition("\n")[0], (
        "a fault that was not made must not count as survived"
    )
    print_table({**document, "outcomes": {"acked": 4, "lost": 1}})
    assert "acked 4, unanswered 1" in capsys.readouterr().out


def judge_again(directory: Path, history: list[Record]) -> int:
    file = directory / "history.jsonl"
    file.write_text("".join(to_line(record) + "\n" for record in history))
    return check_again(file, as_json=True)


def test_history_in_a_file_is_judged_again(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    history = good_history()
    assert judge_again(tmp_path, history) == 0
    assert json.loads(capsys.readouterr().out) == describe(history, [])


def test_lost_write_in_a_file_is_found_again(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    history = good_history()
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


def test_file_without_a_history_is_rejected(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "other.jsonl"
    file.write_text('{"record": "Rumour"}\n')
    assert check_again(file, as_json=False) == 2
    assert "cannot be judged: not a record of a history" in capsys.readouterr().err
