"""A schedule that also runs trio tasks. Actions and tasks use the same virtual time.

Decides: when virtual time passes. When no task can run, it jumps to the next deadline of trio or to
the next action of the schedule, whichever is earlier.
Keeps true: there is only one thread. trio runs as a guest (`trio.lowlevel.start_guest_run`), and
`run_until` is its host loop. So phases, clients and faults need not know about tasks. All actions
run in one task, between the steps of other tasks.
In and out: the same as in `tests.simulator.world.virtual_time`. In addition, `nursery` starts
tasks, and `fail` ends the run with an exception.
"""

from collections import deque
from collections.abc import Callable

import trio
from outcome import Outcome
from trio.testing import MockClock

from tests.simulator.world.virtual_time import EVENTS_MAX, SECOND, Action, EndlessRun, Schedule


class TrioSchedule(Schedule):
    """A schedule that runs trio tasks. Call `close` at the end."""

    def __init__(self) -> None:
        super().__init__()
        self.nursery: trio.Nursery
        # functions that trio wants its host loop to call next
        self._ticks: deque[Callable[[], object]] = deque()
        self._clock = MockClock(autojump_threshold=0)
        self._changed = trio.lowlevel.ParkingLot()
        self._until_ns = 0
        self._has_arrived = False
        self._failure: Exception | None = None
        self._ending: Outcome[None] | None = None
        trio.lowlevel.start_guest_run(
            self._main,
            run_sync_soon_threadsafe=self._ticks.append,
            done_callback=self._end,
            clock=self._clock,
            instruments=[_TimeKeeper(self, self._clock)],
        )
        self.run_until(0)

    def at(self, at_ns: int, action: Action) -> None:
        """Run an action at the time `at_ns`.

        If that time has passed, run the action next, after the current action or task.
        """
        is_next = not self._heap or at_ns < self._heap[0][0]
        super().at(at_ns, action)
        if is_next:
            self._changed.unpark()

    def run_until(self, until_ns: int, is_over: Callable[[], bool] | None = None) -> bool:
        """Run until the time `until_ns`, but stop as soon as `is_over()` is true. Return whether it
        was true.

        `is_over` is called after each step of trio.
        """
        self._until_ns = until_ns
        self._has_arrived = False
        self._changed.unpark()
        while not self._has_arrived:
            self._tick()
            if is_over is not None and is_over():
                return True
        return False

    def fail(self, failure: Exception) -> None:
        """Let `run_until` raise this exception."""
        self._failure = self._failure or failure

    def close(self) -> None:
        """End all tasks."""
        self.nursery.cancel_scope.cancel()
        self._failure = None
        while self._ending is None:
            self._ticks.popleft()()

    def _tick(self) -> None:
        """Run one step of trio: either every task that can run continues, or time passes."""
        self.events_run += 1
        if self.events_run > EVENTS_MAX:
            raise EndlessRun(
                f"{EVENTS_MAX} steps of trio by {self.now_ns / SECOND:.3f} s of virtual time"
            )
        self._ticks.popleft()()
        if self._failure is not None:
            raise self._failure
        if self._ending is not None:
            self._ending.unwrap()

    def _end(self, ending: Outcome[None]) -> None:
        self._ending = ending

    async def _main(self) -> None:
        async with trio.open_nursery() as self.nursery:
            await self._act()

    async def _act(self) -> None:
        while True:
            try:
                super().run_until(self.now_ns)
            except Exception as failure:  # noqa: BLE001  raised by `run_until`
                self.fail(failure)
            self._has_arrived = self.now_ns >= self._until_ns
            if self._has_arrived:
                # The next call of `run_until` wakes this task.
                await self._changed.park()
            else:
                next_ns = min([self._until_ns, *(at_ns for at_ns, _, _ in self._heap[:1])])
                with trio.CancelScope(deadline=next_ns / SECOND):
                    await self._changed.park()


class _TimeKeeper(trio.abc.Instrument):
    """Copies trio's time to the schedule whenever it has changed, before any task runs."""

    def __init__(self, schedule: TrioSchedule, clock: MockClock) -> None:
        self._schedule = schedule
        self._clock = clock

    def after_io_wait(self, timeout: float) -> None:
        self._schedule.now_ns = round(self._clock.current_time() * SECOND)
