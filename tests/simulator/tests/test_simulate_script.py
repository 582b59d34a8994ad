"""`scripts/simulate`: what it prints, and its exit status."""

import shlex
import subprocess
import sys
from dataclasses import replace
from functools import cache
from pathlib import Path

import pytest

from scripts.programs import ROOT
from tests.simulator.checkers import Violation, check
from tests.simulator.checkers.run_coverage import WRITES, idle
from tests.simulator.command import grading, run_weeks
from tests.simulator.command.main import main
from tests.simulator.features.all_features import FEATURES
from tests.simulator.history import from_line
from tests.simulator.long_simulation import LongReport
from tests.simulator.run_plan import draw_plan
from tests.simulator.seeds import Seeds
from tests.simulator.simulation import Report, Simulation
from tests.simulator.tests.bug_runs import needs, short_seeds
from tests.simulator.verdicts import Verdict

pytestmark = pytest.mark.slow
BUG = "watch repeats its events"  # every run shows it
SEED = next(short_seeds(nodes=1))
SLOW = Violation("L", "", Verdict.SLOW, "it is late")


class Program:
    """Runs `scripts/simulate` in this process, and returns its exit status and its output."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
        self._monkeypatch = monkeypatch
        self._capsys = capsys

    def __call__(self, *arguments: str) -> tuple[int, str]:
        self._monkeypatch.setattr(sys, "argv", ["simulate", *arguments])
        return main(), self._capsys.readouterr().out

    def wrong_usage(self, *arguments: str) -> str:
        """Return the error message of a wrong command line."""
        with pytest.raises(SystemExit) as ended:
            self(*arguments)
        assert ended.value.code == 2
        return self._capsys.readouterr().err


@pytest.fixture
def simulate(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Program:
    return Program(monkeypatch, capsys)


@pytest.mark.long
def test_good_seed_ends_with_totals_and_status_0(simulate: Program, tmp_path: Path) -> None:
    file = tmp_path / "history"
    status, output = simulate("--seeds", f"{SEED}..{SEED}", "--history", str(file))
    assert status == 0, output
    assert f"1 ({SEED} to {SEED}), 0 unsafe or stuck" in output
    assert "cluster-hours" in output
    assert check([from_line(line) for line in file.read_text().splitlines()]) == []


@pytest.mark.long
def test_violation_ends_with_its_seed_its_claim_and_status_1(simulate: Program) -> None:
    status, output = simulate("--seed", str(SEED), "--planted", BUG)
    assert status == 1, output
    assert f"seed {SEED} is unsafe: it violates " in output
    assert "(commit " in output
    assert "the last events:" in output
    assert f"reproduce: scripts/simulate --seed {SEED} --planted '{BUG}' --trace" in output


@pytest.mark.long
def test_trace_has_a_line_for_every_event_and_ends_in_silence_without_a_reader() -> None:
    program = f"{shlex.quote(sys.executable)} -m tests.simulator.command.main"
    done = subprocess.run(
        ["sh", "-c", f"{program} --seed 2 --trace | head -n 1000"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert "n1 < Start" in done.stdout
    assert len(done.stdout.splitlines()) == 1_000
    assert done.stderr == ""


@pytest.mark.long
def test_minutes_begin_with_the_first_seed(simulate: Program) -> None:
    assert (
        f"({SEED} to {SEED})"
        in simulate("--minutes", "0.001", "--first", str(SEED), "--jobs", "1")[1]
    )


@pytest.mark.exhaustive
def test_processes_share_seeds_and_report_them_in_order(simulate: Program) -> None:
    status, output = simulate("--seeds", f"{SEED}..{SEED + 1}", "--jobs", "2", "--planted", BUG)
    assert status == 1, output
    failed = [int(line.split()[1]) for line in output.splitlines() if " violates " in line]
    assert failed
    assert failed == sorted(failed)
    assert f"2 ({SEED} to {SEED + 1})" in output
    assert " never met" in output


@pytest.mark.exhaustive
def test_seed_gives_the_same_run_with_different_hash_seeds(simulate: Program) -> None:
    seed = next(seed for seed in range(10_000) if draw_plan(Seeds(seed)).names.issuperset(FEATURES))
    status, output = simulate("--seed", str(seed), "--twice")
    assert status == 0, output
    assert f"seed {seed}: the same twice, " in output
    assert output.endswith("0 differ\n")


@cache
def good_report() -> Report:
    report = Simulation(SEED, plan=needs(nodes=1)).run()
    return replace(report, violations=(), history=(), fired={WRITES: 1})


@pytest.mark.long
@pytest.mark.parametrize(
    ("option", "violation", "runs", "status", "text"),
    [
        ("--seeds=0..999", SLOW, 500, 0, "it is late: 500 of 1000 runs, such as seed 0"),
        ("--release", SLOW, 10, 0, "it is late: 10 of 1000 runs"),
        ("--release", SLOW, 11, 1, '11 of 1000 runs have missed the usual time of "it is late"'),
        ("--seeds=0..9", idle("flap"), 4, 0, "flap: 4 of 10 runs"),
        ("--seeds=0..9", idle("flap"), 5, 1, "flap had no effect in any of its 5 runs"),
        ("--seeds=0..9", idle(WRITES), 9, 0, "acked writes: 9 of 10 runs"),
        ("--seeds=0..9", Violation("L", "", Verdict.STUCK), 1, 1, "seed 0 is stuck"),
    ],
)
def test_slow_and_idle_runs_are_counted_and_fail_only_together(
    simulate: Program,
    monkeypatch: pytest.MonkeyPatch,
    option: str,
    violation: Violation,
    runs: int,
    status: int,
    text: str,
) -> None:
    def run(seed: int, *_: object, **__: object) -> Report:
        return replace(good_report(), seed=seed, violations=(violation,) * (seed < runs))

    monkeypatch.setattr("tests.simulator.command.main.run_seed", run)
    found, output = simulate(option, "--first", "0", "--jobs", "1")
    assert found == status
    assert text in output


def test_weeks_are_reported_with_their_faults_and_violations(
    simulate: Program, monkeypatch: pytest.MonkeyPatch
) -> None:
    good = LongReport(1, (), 3, 7.1, 40, {"restart_leader": 2}, 1.0, "", ())
    bad = replace(good, seed=2, violations=(Violation("C2", "a write is lost"),), lines=("event",))
    reports = {1: good, 2: bad}
    monkeypatch.setattr(run_weeks, "run_life", lambda weeks, planted, seed, printer: reports[seed])
    status, output = simulate("--weeks", "1", "--seeds", "1..2", "--jobs", "1")
    assert status == 1
    assert "seed 1: 7 days of 3 nodes in 1 s, 40 writes; 2 restart_leader; 0 violations" in output
    assert "  unsafe C2: a write is lost" in output
    assert "reproduce: scripts/simulate --weeks 1 --seed 2 --trace" in output
    assert "2, 1 of them failed" in output


@pytest.mark.long
def test_grade_counts_neither_an_exception_nor_a_milder_verdict(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    report = Simulation(SEED).run()
    outcomes = (Violation("machine", "it raises"), SLOW, Violation("C2", "a write is lost"))
    reports = [replace(report, violations=(outcome,)) for outcome in outcomes]
    monkeypatch.setattr(grading, "run_seed", lambda seed, _bug: reports[seed])
    assert grading.find(BUG, range(2)).seeds == 0
    found = grading.find(BUG, range(3))
    assert (found.seed, found.claim) == (2, "unsafe C2")


def test_wrong_command_lines_end_with_status_2(simulate: Program) -> None:
    simulate.wrong_usage("--seeds", "9..1")
    for option, number in (("--minutes", "nan"), ("--jobs", "0"), ("--weeks", "0")):
        assert f"{option} must be greater than 0" in simulate.wrong_usage(option, number)
    assert "a folder that exists" in simulate.wrong_usage("--history", "no/such/folder")
    simulate.wrong_usage("--seed", "1", "--minutes", "1")
    assert "--real cannot be combined" in simulate.wrong_usage("--real", "--seed", "1", "--twice")
    driver_bug = "batches reported in reverse order"
    assert "needs --real" in simulate.wrong_usage("--seed", "1", "--planted", driver_bug)
    assert "--weeks cannot be combined" in simulate.wrong_usage("--weeks", "1", "--grade")
