"""Finds the processes of a node, examines them and signals them, from another process.

Keeps true: a reused process id is never mistaken for a process of the node. A supervisor is
identified by its id and start time, its children by their process group and their working
directory.
Source: /proc (Linux, proc(5)).
"""

import os
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

POLL_SECONDS = 0.02
RUNNABLE, WAITS_FOR_DISK = "R", "D"  # two states of a thread


class Process(NamedTuple):
    """A living process.

    `started` is in clock ticks since boot. `state` is a letter that proc(5) explains.
    """

    process_id: int
    group: int
    state: str
    started: int

    @property
    def is_stopped(self) -> bool:
        """Return whether the process is stopped, as after SIGSTOP."""
        return self.state in "Tt"


def read_process(process_id: int) -> Process | None:
    """Return a process, or None if it has ended. A zombie has ended too."""
    try:
        text = Path(f"/proc/{process_id}/stat").read_text(encoding="utf-8", errors="replace")
    except FileNotFoundError, ProcessLookupError:
        return None
    # The name is in parentheses and may contain spaces and parentheses. The other fields follow the
    # last parenthesis.
    fields = text[text.rindex(")") + 2 :].split()
    if fields[0] in "ZXx":
        return None
    return Process(process_id, int(fields[2]), fields[0], int(fields[19]))


def thread_states(process_id: int) -> set[str]:
    """Return the states of the living threads of a process."""
    try:
        threads = [int(path.name) for path in Path(f"/proc/{process_id}/task").iterdir()]
    except OSError:
        return set()
    return {thread.state for thread in map(read_process, threads) if thread is not None}


def process_name(process_id: int) -> str:
    """Return the short name of a process. Its command line is not used: it may have secrets."""
    try:
        return Path(f"/proc/{process_id}/comm").read_text(encoding="ascii", errors="replace")[:-1]
    except OSError:
        return "unknown"


def processor_seconds(process_id: int) -> float:
    """Return the processor time that a process has used, or 0 if it is unknown."""
    clock = ~process_id << 3 | 2  # what clock_getcpuclockid(3) returns; Python lacks that call
    try:
        return time.clock_gettime(clock)
    except OSError:
        return 0.0


def group_members(group: int, directory: Path) -> list[Process]:
    """Return the living processes of a group that work in `directory`, ordered by id."""
    # The linter's rule PTH208 demands Path.iterdir. But that is several times slower, because it
    # makes a Path for each of some hundred names.
    numbers = [int(name) for name in os.listdir("/proc") if name.isdecimal()]  # noqa: PTH208
    return [
        member
        for number in sorted(numbers)
        if (member := _member(number, group, directory)) is not None
    ]


def signal_group(group: int, directory: Path, number: signal.Signals) -> list[Process]:
    """Signal the supervisor, then all other members of its group. Return all that were signalled.

    The id of the group is the process id of the supervisor.
    """
    supervisor = _member(group, group, directory)
    members = [] if supervisor is None else [supervisor]
    _signal(members, number)
    others = [process for process in group_members(group, directory) if process.process_id != group]
    _signal(others, number)
    return members + others


def _member(process_id: int, group: int, directory: Path) -> Process | None:
    process = read_process(process_id)
    if process is None or process.group != group:
        return None
    try:
        works_in = Path(f"/proc/{process_id}/cwd").readlink()
    except OSError:
        return None  # the process has just ended, or belongs to another user
    return process if str(works_in).removesuffix(" (deleted)") == str(directory) else None


def _signal(processes: list[Process], number: signal.Signals) -> None:
    for process in processes:
        with suppress(ProcessLookupError):
            os.kill(process.process_id, number)


def wait_for_group(
    group: int, directory: Path, is_done: Callable[[list[Process]], bool], timeout_seconds: float
) -> list[Process]:
    """Wait until `is_done` returns True for the members of a group, or until the timeout.

    Return the members that the group still has at the end.
    """
    deadline = time.monotonic() + timeout_seconds
    while True:
        members = group_members(group, directory)
        if is_done(members) or time.monotonic() > deadline:
            return members
        time.sleep(POLL_SECONDS)
