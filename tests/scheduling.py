"""Decides which tests run in the same process of pytest-xdist, and how these processes share the
processor.
"""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from typing import TYPE_CHECKING

import pytest
from xdist.scheduler import LoadScopeScheduling

if TYPE_CHECKING:
    from execnet import Gateway

# All files of one of these folders use the same cluster, or the same S3 server.
FOLDERS_OF_ONE_PROCESS = (
    "tests/system/bad_input",
    "tests/system/cluster",
    "tests/system/conformance",
    "tests/system/seaweedfs",
    "tests/client",
)
# The tests of these folders share nothing, and some take long. So each may run in any process.
FOLDERS_OF_ALL_PROCESSES = ("tests/simulator/tests", "tests/simulator/tests/real_nodes")


def group_of(test: str) -> str:
    """Return the group of a test: a folder, a file or this test alone. One process runs a group."""
    file = test.partition("::")[0]
    folder = file.rpartition("/")[0]
    if folder in FOLDERS_OF_ONE_PROCESS:
        return folder
    return test if folder in FOLDERS_OF_ALL_PROCESSES else file


class SharedClusterScheduling(LoadScopeScheduling):
    """Run all tests of a group in one process."""

    def _split_scope(self, nodeid: str) -> str:
        return group_of(nodeid)


class OwnSessions:
    """A plugin that lets each test process lead its own session.

    Linux may share the processor equally between sessions ("autogroup" in sched(7)), and each node
    of a local cluster has one. In one shared session, all test processes and their children would
    together get as much time as one such node.

    Of the signals for the whole run, only Ctrl-C is passed on. If another one ends the run, execnet
    interrupts the test processes 5 s later.
    """

    def __init__(self) -> None:
        self._leaders: list[int] = []

    @pytest.hookimpl(optionalhook=True)
    def pytest_xdist_newgateway(self, gateway: Gateway) -> None:
        channel = gateway.remote_exec("import os; os.setsid(); channel.send(os.getpid())")
        self._leaders.append(channel.receive())
        channel.waitclose()  # the process runs one such program at a time

    def pytest_keyboard_interrupt(self) -> None:
        """Pass Ctrl-C on, because a terminal signals only its own session."""
        for leader in self._leaders:
            with suppress(ProcessLookupError):
                os.killpg(leader, signal.SIGINT)
