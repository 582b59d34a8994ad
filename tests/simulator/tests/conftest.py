"""Prints a summary of the simulated runs after all tests."""

import pytest


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print how fast the seeds ran, and which seed found each planted bug."""
    properties = [
        pair for report in terminalreporter.getreports("passed") for pair in report.user_properties
    ]
    runs = [value for name, value in properties if name == "simulated"]
    if runs:
        hours, minutes = sum(run[0] for run in runs) / 3600, sum(run[1] for run in runs) / 60
        terminalreporter.write_line(
            f"simulated: {len(runs)} seeds, {hours:.2f} cluster-hours, "
            f"{hours / minutes:.1f} per real minute"
        )
    for name, value in properties:
        if name == "planted bug":
            terminalreporter.write_line(f"{name} {value}")
