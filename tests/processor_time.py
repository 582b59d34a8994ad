"""A plugin that prints the processor time of each folder of tests.

Wall time says little: it depends on the cores, and most tests wait. The time of a folder is that of
the test process and of all its descendants. A process that outlives its parent is not counted.
"""

import os
from collections import Counter
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path
from typing import Final

import pytest

_PROPERTY: Final = "processor time"
_COLLECTION: Final = "(collection)"


def folder_of(test: str) -> str:
    """Return the folder that counts for a test. Each folder of `tests/system` counts by itself."""
    folders = test.partition("::")[0].split("/")[:-1]
    return "/".join(folders[: 3 if folders[1:2] == ["system"] else 2])


def used_s(process: int) -> float:
    """Return the processor time of a process and its descendants, including the ended ones."""
    ticks: dict[int, int] = {}
    children: dict[int, list[int]] = {}
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):  # it has just ended
            # The fields after the name, from the state on. See proc_pid_stat(5).
            fields = stat.read_bytes().rpartition(b") ")[2].split()
            parent, times = fields[1], fields[11:15]
            ticks[int(stat.parent.name)] = sum(map(int, times))
            children.setdefault(int(parent), []).append(int(stat.parent.name))
    family = [process]
    for member in family:
        family.extend(children.get(member, ()))
    return sum(ticks[member] for member in family) / os.sysconf("SC_CLK_TCK")


class ProcessorTime:
    """Measures whenever a test process leaves a folder. The reports carry the times to xdist."""

    def __init__(self) -> None:
        self._counted_s = 0.0
        self._totals = Counter[str]()

    def _count(self, item: pytest.Item, folder: str) -> None:
        before_s, self._counted_s = self._counted_s, used_s(os.getpid())
        item.user_properties.append((_PROPERTY, (folder, self._counted_s - before_s)))

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item: pytest.Item) -> None:
        if not self._counted_s:
            self._count(item, _COLLECTION)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_teardown(
        self, item: pytest.Item, nextitem: pytest.Item | None
    ) -> Generator[None]:
        try:
            return (yield)
        finally:
            if nextitem is None or folder_of(nextitem.nodeid) != folder_of(item.nodeid):
                self._count(item, folder_of(item.nodeid))

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        for name, value in report.user_properties if report.when == "teardown" else ():
            if name == _PROPERTY:
                assert isinstance(value, tuple | list), "it is a folder and a time"
                self._totals[value[0]] += value[1]

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if len(self._totals.keys() - {_COLLECTION}) > 1:
            terminalreporter.section("processor time")
            for folder, seconds in (*self._totals.most_common(), ("all", self._totals.total())):
                terminalreporter.write_line(f"{seconds:6.0f} s  {folder}")
