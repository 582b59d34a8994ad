"""Runs seeds, one after the other or in several processes.

Keeps true: reports come in the order of their seeds. `run_seeds` removes the histories from its
reports, because the histories of many runs would fill the memory.
"""

import gc
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ProcessPoolExecutor
from dataclasses import replace
from functools import partial
from multiprocessing import get_context
from typing import Protocol

from scripts.programs.progress import elapsed, progress
from tests.simulator.checkers import Violation
from tests.simulator.planted_bugs import (
    ALL_PLANTED_BUGS,
    needs_of,
)
from tests.simulator.real_nodes.planted_driver_bugs import PLANTED_DRIVER_BUGS
from tests.simulator.real_nodes.real_host import RealHost
from tests.simulator.real_nodes.real_simulation import simulate
from tests.simulator.run_plan import draw_plan
from tests.simulator.seeds import Seeds
from tests.simulator.simulation import Part, Report, Simulation
from tests.simulator.world.host import Host

Printer = Callable[[str], None]


class AnyReport(Protocol):
    """The report of a short or a long simulation."""

    @property
    def seed(self) -> int: ...
    @property
    def violations(self) -> tuple[Violation, ...]: ...
    @property
    def lines(self) -> tuple[str, ...]: ...


SEEDS_AHEAD = 8  # for each process; few seeds take eight times as long as the usual one
# A run keeps most of its objects until its end. Rare collections save a sixth of its time.
OBJECTS_PER_COLLECTION = 100_000


def has_failed(report: AnyReport) -> bool:
    """Return whether a run is unsafe or stuck."""
    return any(violation.verdict.fails for violation in report.violations)


def seeds_for(minutes: float, first: int) -> Iterator[int]:
    """Yield `first` and the following seeds until time is up. Yield at least one seed."""
    end = time.monotonic() + 60 * minutes
    seed = first
    while seed == first or time.monotonic() < end:
        yield seed
        seed += 1


def in_processes[AReport: AnyReport](
    run: Callable[[int], AReport], seeds: Iterable[int], jobs: int
) -> Iterator[AReport]:
    """Run seeds in `jobs` processes, and yield the reports in the order of the seeds."""
    collect_rarely = partial(gc.set_threshold, OBJECTS_PER_COLLECTION)
    with ProcessPoolExecutor(jobs, get_context("spawn"), initializer=collect_rarely) as pool:
        running: deque[Future[AReport]] = deque()
        for seed in seeds:
            running.append(pool.submit(run, seed))
            # Submit more seeds than there are processes, so that none is idle while the oldest seed
            # is slow.
            if len(running) > SEEDS_AHEAD * jobs:
                yield running.popleft().result()
        while running:
            yield running.popleft().result()


def run_seed(
    seed: int,
    planted: str | None,
    printer: Printer | None = None,
    *,
    is_real: bool = False,
    part: Part | None = None,
) -> Report:
    """Simulate one seed, or only the given part of its run. `planted` is the name of a planted bug,
    or None. With `is_real`, the simulated cluster consists of real nodes.
    """
    if is_real:
        return simulate(
            seed, host_type=PLANTED_DRIVER_BUGS[planted] if planted else RealHost, printer=printer
        )
    plan = draw_plan(Seeds(seed), needs_of(planted) if planted else ())
    host_type = ALL_PLANTED_BUGS[planted] if planted else Host
    return Simulation(seed, plan=plan, part=part, host_type=host_type, printer=printer).run()


def _without_history(planted: str | None, is_real: bool, seed: int) -> Report:
    try:
        return replace(run_seed(seed, planted, is_real=is_real), history=())
    except Exception as error:
        error.add_note(f"the simulator itself has failed with seed {seed}")
        raise


def run_seeds(
    seeds: Iterable[int], planted: str | None, jobs: int, *, is_real: bool = False
) -> Iterator[Report]:
    """Run seeds in `jobs` processes, and yield their reports without histories."""
    return in_processes(partial(_without_history, planted, is_real), seeds, jobs)


def with_progress[AReport: AnyReport](reports: Iterable[AReport]) -> Iterator[AReport]:
    """Yield reports, and show on stderr how many seeds are done."""
    done = bad = 0
    passed = elapsed()
    with progress("simulate") as shown:
        shown.begin(lambda: f"{passed()}, seeds done: {done}, failed: {bad}")
        for report in reports:
            done, bad = done + 1, bad + has_failed(report)
            with shown.aside():
                yield report
