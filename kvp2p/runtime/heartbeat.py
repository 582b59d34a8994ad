"""How each process of a node proves that it runs, and that its log is written.

Decides: after how long a process counts as hung, and when it is restarted.
Keeps true: a heartbeat is in memory that all processes of the node share. So reading it needs no
answer from any process, and no lock that a paused one could hold.
In and out: the event loop of a process calls `beat`. The supervisor judges the silence
(`server/supervisor/silence.py`). Gateways read the heartbeat of the node process, and the node
process reads all of them for `status`.
"""

import mmap
from collections.abc import Mapping
from time import monotonic_ns
from typing import Final

from kvp2p.core.limits import STUCK_MS
from kvp2p.runtime.log_stream import STDERR

SUPERVISOR: Final = "supervisor"  # the name of its heartbeat; the others have those of the children
BEAT_SECONDS: Final = 1.0
# Guess: four times the longest wait of a write, and well within the minute of a liveness probe.
RESTART_SECONDS: Final = 20.0
# Only the supervisor can tell a busy machine from a hang. Without it, a hang must last longer.
_UNJUDGED_MS: Final = 2 * STUCK_MS
_LATE_MS: Final = 3_000  # a heartbeat that is younger may still be on time; guess

# Each number has 8 aligned bytes, so no process reads half of a change.
_BEAT_MS, _LOG_WAIT_MS, _DROPPED_LINES, _SILENT_MS, _RESTARTS, _AWAITS_MIGRATION = range(6)


class ProcessHeartbeat:
    """The heartbeat of one process, and of those that replace it. Create it before the forks.

    `supervisor` is the heartbeat of the process that judges this one.
    """

    def __init__(self, supervisor: ProcessHeartbeat | None = None) -> None:
        self._supervisor = supervisor
        self._numbers = memoryview(mmap.mmap(-1, mmap.PAGESIZE)).cast("Q")

    # --- the process itself

    def beat(self) -> None:
        """Record that this process runs, and the state of its log."""
        self._numbers[_BEAT_MS] = monotonic_ns() // 1_000_000
        self._numbers[_LOG_WAIT_MS] = int(1_000 * STDERR.waiting_s())
        self._numbers[_DROPPED_LINES] += STDERR.take_dropped()

    def set_awaits_migration(self, awaits: bool) -> None:
        """Record whether the node process waits for other members before it migrates its store."""
        self._numbers[_AWAITS_MIGRATION] = awaits

    # --- the supervisor

    def set_silence(self, seconds: float) -> None:
        """Record for how long the process could have run, but has had no heartbeat."""
        self._numbers[_SILENT_MS] = int(1_000 * seconds)

    def count_restart(self) -> None:
        """Record that the process is killed because of its silence."""
        self._numbers[_RESTARTS] += 1

    def end(self) -> None:
        """Record that the process has ended. The time of its last heartbeat stays."""
        self._numbers[_SILENT_MS] = self._numbers[_LOG_WAIT_MS] = 0
        self._numbers[_AWAITS_MIGRATION] = 0

    # --- any process

    @property
    def last_ms(self) -> int:
        """The time of the last heartbeat on CLOCK_MONOTONIC, or 0 before the first one."""
        return self._numbers[_BEAT_MS]

    def late_ms(self) -> int:
        """Return the age of the last heartbeat if the next is overdue, for any reason, or 0."""
        last_ms = self.last_ms
        age_ms = monotonic_ns() // 1_000_000 - last_ms
        return age_ms if last_ms and age_ms >= _LATE_MS else 0

    def hung_ms(self) -> int:
        """Return the silence that the supervisor has found, if it is STUCK_MS or more, or 0.

        Unlike `late_ms`, this is 0 on a busy machine. Without a supervisor that runs, it is
        `late_ms` from _UNJUDGED_MS on.
        """
        if self._supervisor is None or self._supervisor.hung_ms():
            late_ms = self.late_ms()
            return late_ms if late_ms >= _UNJUDGED_MS else 0
        silent_ms = self._numbers[_SILENT_MS]
        if silent_ms < STUCK_MS:
            return 0
        has_returned = self.last_ms and not self.late_ms()  # the supervisor does not know it yet
        return 0 if has_returned else silent_ms

    @property
    def awaits_migration(self) -> bool:
        return bool(self._numbers[_AWAITS_MIGRATION])

    @property
    def log_wait_ms(self) -> int:
        """For how long the oldest unwritten line of its log had waited at the last heartbeat."""
        return self._numbers[_LOG_WAIT_MS]

    @property
    def dropped_log_lines(self) -> int:
        return self._numbers[_DROPPED_LINES]

    @property
    def restarts(self) -> int:
        """How often the supervisor has killed the process because of its silence."""
        return self._numbers[_RESTARTS]


def api_outage(heartbeats: Mapping[str, ProcessHeartbeat]) -> str:
    """Return why the api process would not answer a request, as far as the heartbeats show."""
    api = heartbeats["api"]
    is_running = api.last_ms and not api.late_ms()
    if not is_running and (hung_ms := heartbeats[SUPERVISOR].hung_ms()):
        return (
            f"the supervisor of this node has been silent for {hung_ms // 1_000} s, and does not"
            " start the api process until the node is restarted"
        )
    if hung_ms := api.hung_ms():
        return f"the api process of this node has been silent for {hung_ms // 1_000} s"
    return ""
