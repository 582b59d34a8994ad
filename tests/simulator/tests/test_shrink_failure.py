"""What `scripts/simulate --shrink` prints. The printed command repeats the reduced run."""

import re
from itertools import islice

import pytest

from tests.simulator.command.run_seeds import run_seed
from tests.simulator.command.shrink_failure import (
    LINES_SHOWN_MAX,
    history_until_violation,
    read_part,
    shrink,
    without_routine,
    write_part,
)
from tests.simulator.history import Alarm
from tests.simulator.shrinking import failed_claim
from tests.simulator.simulation import Part
from tests.simulator.tests.bug_runs import short_seeds

BUG = "write reported visible too early"


def test_part_of_a_run_can_be_written_and_read() -> None:
    part = Part(0.265625, frozenset({("reset", 3), ("cut", 0)}), frozenset({(10, 2), (2, 17)}))
    assert write_part(part) == "0.265625,cut:0,reset:3,2:17,10:2"
    assert read_part(write_part(part)) == part
    assert read_part("1.5") == Part(1.5, frozenset(), frozenset())
    with pytest.raises(ValueError, match="soon"):
        read_part("soon")


def test_history_is_shown_up_to_the_first_violation() -> None:
    history = [Alarm(number, "n1", "I3" if number == 7 else "I4", "") for number in range(20)]
    assert history_until_violation(history, "I3") == history[:8]
    assert history_until_violation(history, "I4") == history[:1]
    assert history_until_violation(history, "C1") == history


def test_routine_events_are_left_out() -> None:
    lines = [
        "   1.000000 n1 < TimerFired 7",
        "   1.000000 n1 > Persist 3 LogTrim",
        "   1.000000 n1 > Persist 4 AppendBatch (1:1, 1:2] 1 of 1",
        "   1.000000 n2 < 41ee: Digest <6e77:1> H 252c49",
        "   1.000000 n3 < 41ee: Digest <6e77:1> H 252c49",
        "   2.000000 n1 < Persisted 3 <6e77:1>",
        "   2.000000 n1 < Persisted 4 <6e77:2>",
        "   2.000000 n3 < 41ee: Digest <6e77:2> H 252c49",
    ]
    assert list(without_routine(lines)) == [lines[2], lines[3], lines[6], lines[7]]


@pytest.mark.long
def test_shrunk_run_fits_on_a_screen_and_fails_again(
    capsys: pytest.CaptureFixture[str],
) -> None:
    reports = (run_seed(seed, BUG, part=read_part("0.5")) for seed in islice(short_seeds(3), 30))
    report = next(report for report in reports if failed_claim(report) == "I3")
    seed = report.seed
    shrink(report, BUG)
    output = capsys.readouterr().out
    assert output.startswith(f"seed {seed} violates I3 (commit ")
    assert "the run itself asks n" in output
    assert len(output.splitlines()) <= 2 * LINES_SHOWN_MAX + 6
    command = re.fullmatch(
        rf"reproduce: scripts/simulate --seed {seed} --planted '{BUG}' --part (\S+) --trace",
        output.splitlines()[-1],
    )
    assert command is not None
    assert failed_claim(run_seed(seed, BUG, part=read_part(command[1]))) == "I3"
