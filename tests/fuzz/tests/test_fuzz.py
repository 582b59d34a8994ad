"""The command `scripts/fuzz` runs, and its checks find planted faults."""

import re
from pathlib import Path
from random import Random

import pytest

from kvp2p.core.member.machine import MemberMachine
from kvp2p.http.gateway.flags import operators
from scripts.programs import ROOT
from tests.fuzz.container_limits import LIMITS
from tests.fuzz.flag_costs import costs_of_seed, excesses
from tests.fuzz.member_target import run_case, shorten_case
from tests.fuzz.storm_trial import StormResult
from tests.fuzz.targets import Target, find_fault, find_first_fault
from tests.programs import output_of

HEAD = {"seed": 1, "members": [0]}


@pytest.mark.slow
@pytest.mark.long
def test_command_runs_seeds_and_saves_nothing_without_a_failure(tmp_path: Path) -> None:
    options = ["--seconds", "0.5", "--first", "3", "--keep", tmp_path]
    printed = output_of([ROOT / "scripts" / "fuzz", "member", *options])
    assert re.search(
        r"^member: [1-9]\d* seeds, 3 to \d+; 0 kinds of failures$", printed, re.MULTILINE
    )
    assert list(tmp_path.iterdir()) == []


def test_error_of_a_target_is_found_with_its_input() -> None:
    def feed(data: bytes) -> None:
        if b"!" in data:
            raise ValueError("an exclamation mark")

    target = Target(feed, lambda: [b"quiet", b"loud!"])
    assert find_fault(target, b"loud!") == "ValueError: an exclamation mark"
    count, data, fault = find_first_fault(target, Random(1), target.seeds(), lambda fed: fed >= 100)
    assert fault
    assert b"!" in data
    assert count < 100


def test_failing_case_is_reported_and_shortened(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(machine: MemberMachine) -> None:
        if len(machine.shared.peers) > 1:
            raise AssertionError("two peers are too many")

    monkeypatch.setattr(MemberMachine, "check", fail)
    case = [HEAD, ["up", 0], ["pass", 250], ["disk", 1], ["up", 1], ["pass", 250]]
    failure = run_case(case)
    assert failure == "PeerUp: AssertionError: two peers are too many"
    assert shorten_case(case, failure) == [HEAD, ["up", 0], ["up", 1]]


def test_container_without_a_limit_is_a_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(LIMITS, "SharedState.peers")
    assert "has no limit" in run_case([HEAD])


@pytest.mark.slow
@pytest.mark.long
def test_operator_that_does_not_pay_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(operators.OPERATORS, "!==", lambda values, _: bool(repr(values)))
    assert any(excesses(costs_of_seed(seed)) for seed in range(2_000))


@pytest.mark.parametrize(
    ("before_ms", "during_ms", "is_slow"),
    [
        ((5.0, 50.0), (15.0, 600.0), False),
        ((0.5, 2.0), (15.0, 600.0), False),
        ((5.0, 50.0), (60.0, 600.0), True),
        ((5.0, 50.0), (15.0, 2_000.0), True),
        ((40.0, 400.0), (60.0, 2_000.0), False),
    ],
)
def test_storm_is_too_slow_in_comparison_with_the_time_before(
    before_ms: tuple[float, float], during_ms: tuple[float, float], is_slow: bool
) -> None:
    result = StormResult("a storm", before_ms, during_ms, 100, 0.0, ())
    assert (result.is_slow, "TOO SLOW" in result.line()) == (is_slow, is_slow)
