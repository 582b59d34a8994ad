"""The commands of `--check` and `--reload` have limits for their time and their output."""

from kvp2p.tools.sync.hooks import OUTPUT_BYTES_MAX, run_hook
from tests.waiting import WAIT_S


def test_command_that_takes_too_long_fails() -> None:
    assert run_hook("sleep 100", 0.1) == "did not end within 0.1 s"


def test_failure_has_only_the_end_of_the_output() -> None:
    problem = run_hook("printf %05000d 7; exit 3", WAIT_S)
    assert problem == "exited with 3: " + "7".zfill(OUTPUT_BYTES_MAX)
