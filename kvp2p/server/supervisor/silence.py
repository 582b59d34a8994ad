"""For how long a child has had no heartbeat, although it could have had one.

Decides: which time counts as silence.
1. Time in which the supervisor did not run either does not count: the whole node was paused.
2. While the child waits for a processor, or makes progress between waits for the disk, only the
   processor time that it gets counts. So a busy machine restarts nothing, but an endless loop does.
3. A starting node process needs no heartbeat while it computes or waits for the disk, because a
   salvage may take hours. `status` gets no answer from it meanwhile.
In and out: the heartbeat and the state of a process in; seconds out.
"""

from time import monotonic
from typing import Final

from kvp2p.runtime.heartbeat import BEAT_SECONDS, ProcessHeartbeat
from kvp2p.server.supervisor.process_group import (
    RUNNABLE,
    WAITS_FOR_DISK,
    processor_seconds,
    thread_states,
)

_STEP_SECONDS_MAX: Final = 2 * BEAT_SECONDS


class Silence:
    """The silence of one process. Call `measure` about every BEAT_SECONDS."""

    def __init__(self, process_id: int, heartbeat: ProcessHeartbeat) -> None:
        self._process_id = process_id
        self._heartbeat = heartbeat
        self._seconds = 0.0
        # at the last call:
        self._measured_at = monotonic()
        self._processor_s = 0.0
        self._beat_ms = heartbeat.last_ms

    def measure(self, *, is_starting_node: bool) -> float:
        """Return the seconds of silence, and record them in the heartbeat."""
        now = monotonic()
        processor_s = processor_seconds(self._process_id)
        beat_ms = self._heartbeat.last_ms
        passed_s = min(now - self._measured_at, _STEP_SECONDS_MAX)
        worked_s = max(0.0, processor_s - self._processor_s)
        if beat_ms != self._beat_ms:
            self._seconds = 0.0
        else:
            states = thread_states(self._process_id)
            if is_starting_node and (worked_s or states & {RUNNABLE, WAITS_FOR_DISK}):
                self._seconds = 0.0
            elif RUNNABLE in states or (WAITS_FOR_DISK in states and worked_s):
                self._seconds += min(passed_s, worked_s)
            else:
                self._seconds += passed_s
        self._measured_at, self._processor_s, self._beat_ms = now, processor_s, beat_ms
        self._heartbeat.set_silence(self._seconds)
        return self._seconds
