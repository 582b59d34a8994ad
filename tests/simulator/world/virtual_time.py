"""Virtual time. The schedule of a run is a heap of future actions.

Decides: which action runs next: the earliest. Actions at the same time run in the order in which
they were scheduled.
Keeps true: nothing reads a real clock. A run that never ends fails after `EVENTS_MAX` actions.
"""

import heapq
from collections.abc import Callable

MS = 1_000_000  # nanoseconds
SECOND = 1_000_000_000
EVENTS_MAX = 20_000_000  # a few hundred times what a run needs

Action = Callable[[], None]


class EndlessRun(Exception):
    """A run took far more events than usual. It would probably never end."""


class Schedule:
    """A heap of actions, and the virtual time."""

    __slots__ = ("_heap", "_scheduled", "events_run", "now_ns")

    def __init__(self) -> None:
        self.now_ns = 0
        self.events_run = 0
        self._heap: list[tuple[int, int, Action]] = []
        self._scheduled = 0

    def at(self, at_ns: int, action: Action) -> None:
        """Run an action at the time `at_ns`. If that is past, run it after the current action."""
        self._scheduled += 1
        heapq.heappush(self._heap, (max(at_ns, self.now_ns), self._scheduled, action))

    def after(self, delay_ns: float, action: Action) -> None:
        """Run an action after a delay."""
        self.at(self.now_ns + int(delay_ns), action)

    def run_until(self, until_ns: int, is_over: Callable[[], bool] | None = None) -> bool:
        """Run all actions up to the time `until_ns`, but stop as soon as `is_over()` is true.
        Return whether it was true.
        """
        heap = self._heap
        while heap and heap[0][0] <= until_ns:
            at_ns, _, action = heapq.heappop(heap)
            self.now_ns = at_ns
            self.events_run += 1
            if self.events_run > EVENTS_MAX:
                raise EndlessRun(f"{EVENTS_MAX} events by {at_ns / SECOND:.3f} s of virtual time")
            action()
            if is_over is not None and is_over():
                return True
        self.now_ns = max(self.now_ns, until_ns)
        return False
