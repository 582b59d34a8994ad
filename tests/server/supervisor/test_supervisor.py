"""The supervisor with real forked children: restarts, draining, and no process that outlives it."""

import json
import os
import pty
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from kvp2p.server.supervisor.process_group import group_members, read_process
from kvp2p.server.supervisor.supervisor import STARTS_MAX
from tests.waiting import WAIT_S, wait_until

CHILDREN = Path(__file__).with_name("children.py")


class RunningSupervisor:
    """A running supervisor, with the events and the log of its processes."""

    def __init__(
        self, directory: Path, name: str, terminal: int | None = None, **environment: str
    ) -> None:
        self.directory = directory
        self.log_file = directory / "log"
        with self.log_file.open("wb") as log:
            self.process = subprocess.Popen(
                # `setsid` gives the new session a terminal.
                [
                    *(() if terminal is None else ("setsid", "--ctty")),
                    *(sys.executable, str(CHILDREN), str(directory), name),
                ],
                stdin=subprocess.DEVNULL if terminal is None else terminal,
                stderr=log,
                cwd=directory,
                start_new_session=terminal is None,
                env={**os.environ, **environment},
            )

    def events(self) -> list[str]:
        path = self.directory / "events"
        return path.read_text().splitlines() if path.exists() else []

    def log(self, event: str) -> list[dict[str, Any]]:
        lines = [
            json.loads(line)
            for line in self.log_file.read_text().splitlines()
            if line.startswith("{")
        ]
        return [line for line in lines if line["event"] == event]

    def pids(self) -> dict[str, Any]:
        found: dict[str, Any] = json.loads((self.directory / "pids.json").read_text())
        return found

    def wait_until_ready(self) -> dict[str, Any]:
        wait_until(lambda: self.log("all_children_ready"))
        return self.pids()

    def stop(self) -> float:
        """Send SIGTERM, and return how many seconds the supervisor needs to end."""
        before = time.monotonic()
        self.process.terminate()
        self.process.wait(WAIT_S)
        return time.monotonic() - before

    def stop_by_draining(self) -> None:
        """Send SIGTERM, and check that all children end without SIGKILL."""
        self.stop()
        assert not self.log("drain_took_too_long")
        assert not self.log("ending_at_once")


@contextmanager
def running(
    directory: Path, name: str, terminal: int | None = None, **environment: str
) -> Iterator[RunningSupervisor]:
    supervisor = RunningSupervisor(directory, name, terminal, **environment)
    try:
        yield supervisor
    finally:
        if supervisor.process.poll() is None:
            supervisor.process.kill()
            supervisor.process.wait()
        assert wait_until(lambda: not group_members(supervisor.process.pid, directory))


@pytest.mark.long
def test_child_that_was_not_needed_starts_again_for_the_next_request(short_tmp_path: Path) -> None:
    with running(short_tmp_path, "on demand") as supervisor:
        assert supervisor.wait_until_ready()["api"] is None
        for count, request in enumerate(("first", "second"), 1):
            (short_tmp_path / "requests").write_text(request)
            wait_until(lambda: len(supervisor.log("child_ended")) == count)  # noqa: B023
        assert supervisor.events()[1:] == ["api got first", "api got second"]
        assert not supervisor.log("child_died")
        supervisor.stop_by_draining()


@pytest.mark.long
def test_pids_file_lists_all_child_processes(short_tmp_path: Path) -> None:
    with running(short_tmp_path, "obedient") as supervisor:
        pids = supervisor.wait_until_ready()
        assert pids["supervisor"] == supervisor.process.pid
        children = [pids["node"], pids["api"], *pids["gateways"]]
        assert sorted(int(line.split()[2]) for line in supervisor.events()) == sorted(children)
        assert {
            process.process_id for process in group_members(supervisor.process.pid, short_tmp_path)
        } == {
            supervisor.process.pid,
            *children,
        }


@pytest.mark.long
def test_gateways_and_api_drain_before_the_node(short_tmp_path: Path) -> None:
    with running(short_tmp_path, "obedient") as supervisor:
        supervisor.wait_until_ready()
        supervisor.stop_by_draining()
        assert supervisor.process.returncode == 0
        events = [line for line in supervisor.events() if " up " not in line]
        assert events[-2:] == ["node draining", "node done"]
        assert {"api done", "gateway-1 done", "gateway-2 done"} <= set(events[:-2])
        assert not (short_tmp_path / "pids.json").exists()


@pytest.mark.long
def test_child_that_does_not_drain_is_killed_after_five_seconds(short_tmp_path: Path) -> None:
    with running(short_tmp_path, "busy") as supervisor:
        supervisor.wait_until_ready()
        assert supervisor.stop() > 4
        assert "node done" in supervisor.events()
        assert supervisor.log("drain_took_too_long")[0]["left"] == ["gateway-1"]


@pytest.mark.long
def test_second_signal_kills_all_children_at_once(short_tmp_path: Path) -> None:
    with running(short_tmp_path, "busy") as supervisor:
        supervisor.wait_until_ready()
        supervisor.process.terminate()
        wait_until(lambda: supervisor.log("draining"))
        time.sleep(0.6)  # signals less than 0.5 s apart count as one
        supervisor.stop()
        assert supervisor.log("ending_at_once")
        assert not supervisor.log("drain_took_too_long")


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGQUIT])
def test_signal_to_the_whole_process_group_drains(
    short_tmp_path: Path, number: signal.Signals
) -> None:
    with running(short_tmp_path, "obedient") as supervisor:
        supervisor.wait_until_ready()
        supervisor.process.send_signal(number)
        os.killpg(supervisor.process.pid, number)
        assert supervisor.process.wait(WAIT_S) == 0
        assert {"node done", "gateway-1 done"} <= set(supervisor.events())
        assert not supervisor.log("ending_at_once")


@pytest.mark.long
def test_signals_that_do_not_stop_a_node_are_logged_and_ignored(short_tmp_path: Path) -> None:
    numbers = (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM)
    with running(short_tmp_path, "obedient") as supervisor:
        pids = supervisor.wait_until_ready()
        for number in numbers:
            os.killpg(supervisor.process.pid, number)
        ignored = wait_until(
            lambda: len(found := supervisor.log("signal_ignored")) == 5 * len(numbers) and found
        )
        assert {line["signal"] for line in ignored} == {number.name for number in numbers}
        assert supervisor.pids() == pids
        supervisor.stop_by_draining()
        assert not supervisor.log("child_died")


@pytest.mark.long
def test_closed_terminal_drains_the_node(short_tmp_path: Path) -> None:
    keyboard, terminal = pty.openpty()
    with running(short_tmp_path, "obedient", terminal) as supervisor:
        os.close(terminal)
        supervisor.wait_until_ready()
        supervisor.process.send_signal(signal.SIGHUP)
        assert wait_until(lambda: supervisor.log("signal_ignored"))
        os.close(keyboard)
        assert supervisor.process.wait(WAIT_S) == 0
        assert supervisor.log("draining")[0]["why"] == "the terminal was closed"
        assert "node done" in supervisor.events()


@pytest.mark.long
def test_killed_child_is_restarted_and_the_log_names_the_signal(short_tmp_path: Path) -> None:
    with running(short_tmp_path, "obedient") as supervisor:
        pids = supervisor.wait_until_ready()
        first, second = pids["gateways"]
        os.kill(first, signal.SIGKILL)
        os.kill(second, signal.SIGRTMIN + 1)  # this signal has no name
        wait_until(lambda: not {None, first, second} & set(supervisor.pids()["gateways"]))
        assert {
            (line["child"], line["signal"], line["pid"]) for line in supervisor.log("child_died")
        } == {
            ("gateway-1", "SIGKILL", first),
            ("gateway-2", str(signal.SIGRTMIN + 1), second),
        }
        assert {**supervisor.pids(), "gateways": pids["gateways"]} == pids


@pytest.mark.long
def test_supervisor_calls_prepare_before_each_start(short_tmp_path: Path) -> None:
    with running(short_tmp_path, "failing") as supervisor:
        wait_until(
            lambda: len([line for line in supervisor.events() if line.startswith("failing")]) >= 2
        )
        events = [line for line in supervisor.events() if line.startswith(("failing", "prepared"))]
        assert events[0::2] == [f"prepared {supervisor.process.pid}"] * len(events[0::2])
        assert all(line.startswith("failing") for line in events[1::2])


@pytest.mark.long
def test_child_that_cannot_start_is_tried_with_doubling_delays_and_then_ends_the_node(
    short_tmp_path: Path,
) -> None:
    with running(short_tmp_path, "failing") as supervisor:
        assert supervisor.process.wait(WAIT_S) == 3
        deaths = supervisor.log("child_died")
        assert [death["restart_in_ms"] for death in deaths] == [100, 200, 400, 800]
        assert {death["exit_status"] for death in deaths} == {70}
        ups = [float(line.split()[2]) for line in supervisor.events() if line.startswith("failing")]
        assert ups[2] - ups[1] >= 0.2
        assert "a planted failure" in supervisor.log_file.read_text()
        assert "open files (ulimit -n" in supervisor.log("child_cannot_run")[0]["check"]
        assert not supervisor.log("drain_took_too_long")


@pytest.mark.long
def test_failing_disk_does_not_end_a_node_that_is_starting(short_tmp_path: Path) -> None:
    with running(short_tmp_path, "failing disk") as supervisor:
        wait_until(lambda: len(supervisor.log("child_died")) > STARTS_MAX)
        supervisor.stop_by_draining()
        assert supervisor.process.returncode == 0


@pytest.mark.long
def test_failed_forks_end_a_starting_node_but_not_a_running_one(short_tmp_path: Path) -> None:
    forbidden = short_tmp_path / "no-forks"
    with running(short_tmp_path, "obedient") as supervisor:
        pids = supervisor.wait_until_ready()
        forbidden.touch()
        os.kill(pids["node"], signal.SIGKILL)
        wait_until(lambda: len(supervisor.log("child_failed")) >= STARTS_MAX)
        forbidden.unlink()
        wait_until(lambda: supervisor.pids()["node"])
        assert supervisor.pids()["gateways"] == pids["gateways"]
    forbidden.touch()
    with running(short_tmp_path, "obedient") as supervisor:
        assert supervisor.process.wait(WAIT_S) == 3
        assert "Traceback" not in supervisor.log_file.read_text()


@pytest.mark.long
def test_child_with_a_fatal_error_ends_the_node(short_tmp_path: Path) -> None:
    with running(short_tmp_path, "fatal") as supervisor:
        assert supervisor.process.wait(WAIT_S) == 3
        assert [line for line in supervisor.events() if line.startswith("fatal")] == ["fatal up"]
        assert (
            supervisor.log("child_cannot_start")[0]["reason"]
            == "the store has format 9; this program reads 1"
        )


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSEGV])
@pytest.mark.parametrize("scenario", ["obedient", "busy"])
def test_children_end_soon_after_the_supervisor(
    short_tmp_path: Path, scenario: str, number: signal.Signals
) -> None:
    with running(short_tmp_path, scenario) as supervisor:
        supervisor.wait_until_ready()
        supervisor.process.send_signal(number)
        assert supervisor.process.wait(WAIT_S) == -number
        assert wait_until(lambda: not group_members(supervisor.process.pid, short_tmp_path))


@pytest.mark.long
def test_restarted_child_ends_with_the_supervisor_too(short_tmp_path: Path) -> None:
    with running(short_tmp_path, "obedient") as supervisor:
        pids = supervisor.wait_until_ready()
        os.kill(pids["node"], signal.SIGKILL)
        wait_until(lambda: sum(line.startswith("node up") for line in supervisor.events()) == 2)
        supervisor.process.kill()
        supervisor.process.wait()
        assert wait_until(lambda: not group_members(supervisor.process.pid, short_tmp_path))


@pytest.mark.long
def test_systemd_is_notified_when_the_node_is_ready_and_stopping(short_tmp_path: Path) -> None:
    with ExitStack() as stack:
        manager = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        manager.bind(str(short_tmp_path / "notify"))
        manager.settimeout(WAIT_S)
        supervisor = stack.enter_context(
            running(short_tmp_path, "obedient", NOTIFY_SOCKET=str(short_tmp_path / "notify"))
        )
        assert manager.recv(100) == b"READY=1"
        assert len([line for line in supervisor.events() if " up " in line]) == 4
        supervisor.stop()
        assert manager.recv(100) == b"STOPPING=1"


def test_ended_process_counts_as_gone_before_it_is_reaped() -> None:
    ended = subprocess.Popen([sys.executable, "-c", ""])
    wait_until(lambda: read_process(ended.pid) is None)
    assert ended.wait() == 0
    mine = read_process(os.getpid())
    assert mine is not None
    assert mine.group == os.getpgrp()
