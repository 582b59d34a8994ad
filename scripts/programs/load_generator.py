"""Run an operation many times and measure its latency.

Keeps true: a run has a limited time, and limited numbers of operations in total and in flight [I9].
In and out: an async operation in, a `LatencySummary` out. The operation returns the name of its
outcome, and the summary counts the outcomes.
Source: Tene, "How NOT to measure latency" (2013). An open loop measures latency from the time at
which an operation was scheduled. So a stall counts for every operation that it delays.
"""

from array import array
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field

import trio

from kvp2p.client import RequestFailed

# A function that performs one operation. It gets the number of the operation, from 0, and returns
# the name of the outcome. If it raises a `RequestFailed`, the `code` of the error is
# counted. Any other exception ends the run.
Operation = Callable[[int], Awaitable[str]]


@dataclass(frozen=True, slots=True, kw_only=True)
class LatencySummary:
    """The result of a run.

    `outcomes` is the number of operations with each outcome. Operations that had not ended when the
    run ended count as `unfinished` or `not_started`. Their latency is the time until the end of the
    run.
    `start_lag_ms_max` is the longest delay between the scheduled and the actual start of an
    operation.
    """

    count: int
    seconds: float
    p50_ms: float
    p99_ms: float
    max_ms: float
    start_lag_ms_max: float
    outcomes: dict[str, int]

    @property
    def per_second(self) -> float:
        """Completed operations per second."""
        ended = (
            self.count - self.outcomes.get("unfinished", 0) - self.outcomes.get("not_started", 0)
        )
        return ended / self.seconds if self.seconds else 0.0


@dataclass(slots=True)
class _Recorder:
    """Collects latencies during a run, with 8 bytes for each operation."""

    latencies_s: array[float] = field(default_factory=lambda: array("d"))
    outcomes: Counter[str] = field(default_factory=Counter)
    start_lag_s_max: float = 0.0

    def note(self, outcome: str, latency_s: float) -> None:
        self.outcomes[outcome] += 1
        self.latencies_s.append(latency_s)

    async def perform(self, operation: Operation, number: int, due: float) -> None:
        """Run one operation and record its outcome, even if the end of the run cancels it."""
        self.start_lag_s_max = max(self.start_lag_s_max, trio.current_time() - due)
        outcome = "unfinished"
        try:
            outcome = await operation(number)
        except RequestFailed as error:
            outcome = error.code
        finally:
            self.note(outcome, trio.current_time() - due)

    def summary(self, seconds: float) -> LatencySummary:
        ordered = sorted(self.latencies_s)
        return LatencySummary(
            count=len(ordered),
            seconds=seconds,
            p50_ms=percentile(ordered, 50) * 1000,
            p99_ms=percentile(ordered, 99) * 1000,
            max_ms=percentile(ordered, 100) * 1000,
            start_lag_ms_max=self.start_lag_s_max * 1000,
            outcomes=dict(self.outcomes),
        )


async def run_open_loop(
    operation: Operation,
    *,
    rate_per_s: float,
    duration_s: float,
    outstanding_max: int = 256,
    drain_s: float = 10.0,
) -> LatencySummary:
    """Start `rate_per_s` operations a second for `duration_s`, however slow the server is. Then
    wait up to `drain_s` for the last operations.

    If `outstanding_max` operations are in flight, the next operation starts late, and its latency
    includes the delay. Timers are exact to 1 ms (epoll), so latencies below 1 ms cannot be
    measured.
    """
    total = _whole(rate_per_s * duration_s, "rate_per_s * duration_s")
    workers = min(_whole(outstanding_max, "outstanding_max"), total)
    recorder = _Recorder()
    idle = trio.lowlevel.ParkingLot()
    start = trio.current_time()
    taken = released = 0

    async def perform_due() -> None:
        nonlocal taken
        while taken < total:
            if taken >= released:
                await idle.park()
                continue
            number = taken
            taken += 1
            await recorder.perform(operation, number, start + number / rate_per_s)

    async def keep_time() -> None:
        # Only this task has a timer. A timer for each operation would cost more than the operation.
        nonlocal released
        while released < total:
            await trio.sleep_until(start + released / rate_per_s)
            due_count = int((trio.current_time() - start) * rate_per_s) + 1
            # At least one more operation is due now, even if rounding makes `due_count` too low.
            released = min(max(released + 1, due_count), total)
            idle.unpark(count=released - taken)
        idle.unpark_all()

    with trio.move_on_at(start + duration_s + drain_s):
        async with trio.open_nursery() as nursery:
            for _ in range(workers):
                nursery.start_soon(perform_due)
            nursery.start_soon(keep_time)
    end = trio.current_time()
    for number in range(taken, total):
        recorder.note("not_started", end - (start + number / rate_per_s))
    return recorder.summary(end - start)


async def run_closed_loop(
    operations: Sequence[Operation],
    *,
    depth: int = 1,
    count_max: int = 1_000_000,
    duration_s: float = 60.0,
) -> LatencySummary:
    """Keep `depth` calls of each operation in flight, until `count_max` calls have started in
    total. After `duration_s` the run ends, and unfinished calls are cancelled.

    To load several connections, pass one function for each of them. A closed loop measures the
    throughput of the server. For the latency that users see, use `run_open_loop`.
    """
    workers = _whole(depth, "depth")
    recorder = _Recorder()
    start = trio.current_time()
    taken = 0

    async def perform_repeatedly(operation: Operation) -> None:
        nonlocal taken
        while taken < count_max:
            number = taken
            taken += 1
            await recorder.perform(operation, number, trio.current_time())

    with trio.move_on_at(start + duration_s):
        async with trio.open_nursery() as nursery:
            for operation in operations:
                for _ in range(workers):
                    nursery.start_soon(perform_repeatedly, operation)
    return recorder.summary(trio.current_time() - start)


def percentile(ordered: Sequence[float], percent: float) -> float:
    """Return a percentile of an ascending sequence (nearest rank); 0.0 if it is empty."""
    if not ordered:
        return 0.0
    rank = -(-len(ordered) * percent // 100)  # rounded up
    return ordered[max(int(rank), 1) - 1]


def _whole(number: float, name: str) -> int:
    if int(number) < 1:
        raise ValueError(f"{name} must be at least 1, not {number}")
    return int(number)
