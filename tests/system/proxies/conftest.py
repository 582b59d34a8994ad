"""On a machine without nginx or haproxy, pytest leaves out the tests of this folder, and says so
at the end. With CI=true it runs them, and they fail.
"""

import os

import pytest

from tests.system.proxies.programs import PROGRAMS

MISSING_PROGRAMS = [name for name, path in PROGRAMS.items() if path is None]
collect_ignore_glob = ["test_*.py"] if MISSING_PROGRAMS and os.environ.get("CI") != "true" else []


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Report the tests that were not collected."""
    if collect_ignore_glob:
        terminalreporter.write_line(
            f"tests/system/proxies: not run without {', '.join(MISSING_PROGRAMS)}"
        )
