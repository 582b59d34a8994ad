"""Hooks and fixtures for all tests.

An `async def test_...` needs no mark: it runs in `trio.run` with a deadline of 60 s.
`@pytest.mark.deadline_s(120)` sets another deadline. Fixtures: `short_tmp_path`, `disk_shim`.
A test gets ports from `choose_ports` (kvp2p/testing/ports.py).
"""

from __future__ import annotations

import gc
import inspect
import logging
import os
import re
import signal
import sys
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, cast

import pytest
import structlog
import trio
from hypothesis import is_hypothesis_test, settings

from tests import node_logs
from tests.early_failures import EarlyFailures
from tests.processor_time import ProcessorTime
from tests.scheduling import OwnSessions, SharedClusterScheduling, group_of
from tests.stall_free_clock import stall_free_clock
from tests.store.disk_shim import compile_shim

if TYPE_CHECKING:
    from xdist.remote import Producer

DEADLINE_S = 60  # the slowest test without its own deadline takes a tenth of this
# The longest groups. They mostly wait, so they should run while other processes compute.
RUN_FIRST = (
    "tests/test_static_checks.py",
    "tests/client/",
    "tests/system/bad_input/",
    "tests/system/cluster/",
    "tests/system/conformance/",
)
IS_ALL_LONG = re.compile(rb"^pytestmark = .*mark\.(long|exhaustive)\b", re.MULTILINE).search
MEASURED = "tests/core/"  # scripts/test names this folder, too
# These tests run servers and their clients in one event loop, with short timeouts.
STALL_FREE = (
    "tests/client/",
    "tests/net/",
    "tests/scripts/test_outcome_client.py",
    "tests/scripts/test_pipelining.py",
    "tests/http/gateway/",
    "tests/testing/test_fault_proxy.py",
)
ABOUT_STALLS = "tests/http/gateway/test_pauses.py"
RANDOM = "tests/core/member/garbage_collection/test_purge_model.py"

# Without stored bytecode, each run would compile all tests again, and each node that a test starts
# would compile kvp2p.
sys.dont_write_bytecode = False
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)

# Many tests expect that nothing is written. So only some let nodes store the last use of tokens.
os.environ["KVP2P_TEST_TOKEN_USE_SECONDS"] = "86400"

# No deadline for a Hypothesis example: its duration depends on the machine.
settings.register_profile("all", deadline=None)
settings.register_profile("quick", deadline=None, max_examples=25)
settings.load_profile("all")

# Collecting the tests makes over a million objects that stay until the end. The garbage collector
# would visit them again and again. So it is disabled until `pytest_collection_finish`.
gc.disable()

# Some tests start a program and send it SIGINT or SIGHUP. A program inherits ignored signals from
# its parent process. This process may have been started with SIGINT ignored (as a background job of
# a shell) or SIGHUP ignored (by nohup). So stop ignoring them here.
signal.signal(signal.SIGINT, signal.default_int_handler)
if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
    signal.signal(signal.SIGHUP, lambda _number, _frame: None)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Producer) -> SharedClusterScheduling:
    gc.enable()  # This process collects no tests, so it does not call pytest_collection_finish.
    # Keep the order that pytest_collection_modifyitems has made.
    config.option.loadscopereorder = False
    return SharedClusterScheduling(config, log)


def pytest_configure(config: pytest.Config) -> None:
    for plugin in (OwnSessions(), node_logs, EarlyFailures(config), ProcessorTime()):
        config.pluginmanager.register(plugin)
    # Let Hypothesis try fewer examples for each property, unless all tests run.
    if "not exhaustive" in config.option.markexpr:
        settings.load_profile("quick")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import a file whose tests are all left out. Each test process would pay for that."""
    is_test = collection_path.match("test_*.py") and "not long" in config.option.markexpr
    return True if is_test and IS_ALL_LONG(collection_path.read_bytes()) else None


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run groups with long tests first.

    A long group that starts last would keep one process busy after all others have finished.
    """
    marks = ("exhaustive", "long", "slow")
    groups = [
        {group_of(item.nodeid) for item in items if item.get_closest_marker(mark)} for mark in marks
    ]

    def place(item: pytest.Item) -> tuple[bool, ...]:
        is_first = item.nodeid.startswith(RUN_FIRST)
        return not is_first, *(group_of(item.nodeid) not in marked for marked in groups)

    items.sort(key=place)


def pytest_itemcollected(item: pytest.Item) -> None:
    """Mark the tests that must cover each branch of the core.

    Tests with random examples do not count, because the branches that they reach depend on chance.
    """
    is_random = is_hypothesis_test(getattr(item, "obj", None)) or item.nodeid.startswith(RANDOM)
    if item.nodeid.startswith(MEASURED) and not is_random:
        item.add_marker("measured")


def pytest_collection_finish() -> None:
    """Enable garbage collection, but exclude all objects that exist now."""
    gc.collect()
    gc.freeze()
    gc.enable()


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Run an `async def` test in trio; return None for other tests, which pytest runs."""
    if not inspect.iscoroutinefunction(pyfuncitem.obj):
        return None
    mark = pyfuncitem.get_closest_marker("deadline_s")
    deadline_s = mark.args[0] if mark is not None else DEADLINE_S
    arguments = {
        name: pyfuncitem.funcargs[name] for name in inspect.signature(pyfuncitem.obj).parameters
    }

    async def run_within_deadline() -> None:
        with trio.fail_after(deadline_s):
            await pyfuncitem.obj(**arguments)

    test = pyfuncitem.nodeid
    is_stall_free = test.startswith(STALL_FREE) and not test.startswith(ABOUT_STALLS)
    patches = cast("pytest.MonkeyPatch | None", pyfuncitem.funcargs.get("monkeypatch"))
    with stall_free_clock(patches) if is_stall_free else nullcontext() as clock:
        trio.run(run_within_deadline, clock=clock)
    return True


@pytest.fixture(autouse=True)
def default_logging() -> Iterator[None]:
    """Print plain tracebacks, and undo a test's changes to the logging configuration.

    By default, structlog lets rich format tracebacks. On a busy machine this takes seconds, during
    which a gateway in the same process cannot serve requests.
    """
    last = structlog.dev.ConsoleRenderer(
        colors=False, exception_formatter=structlog.dev.plain_traceback
    )
    structlog.configure([*structlog.get_config()["processors"][:-1], last])
    level = logging.root.level  # commands such as `scrub` raise it
    yield
    logging.root.setLevel(level)
    structlog.reset_defaults()


@pytest.fixture(autouse=True)
def restored_signal_handlers() -> Iterator[None]:
    """Undo a test's changes to the signal handlers.

    The `main` of a program sets handlers for the life of its process. They would change the result
    of later tests, depending on which tests xdist has sent to the same process.
    """
    before = {number: signal.getsignal(number) for number in signal.Signals}
    yield
    for number, handler in before.items():
        if signal.getsignal(number) is not handler:
            signal.signal(number, handler)


@pytest.fixture
def short_tmp_path() -> Iterator[Path]:
    """Return an empty directory whose path is short enough for the unix sockets of a node."""
    with node_logs.folder_for_nodes() as folder:
        yield folder


@pytest.fixture(scope="session")
def disk_shim(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the library that records file operations and makes them fail (store/disk_shim.c)."""
    return compile_shim(tmp_path_factory.mktemp("shim"))
