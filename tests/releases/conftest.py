"""A copy without the history has no code of an earlier release, so one test cannot run there."""

import pytest

from scripts.programs.other_commits import has_history

collect_ignore = [] if has_history() else ["test_outdated_members.py"]


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Report the tests that were not collected."""
    for name in collect_ignore:
        terminalreporter.write_line(f"tests/releases/{name}: not run without the history")
