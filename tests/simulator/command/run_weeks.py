"""Simulates clusters that live for weeks: `scripts/simulate --weeks`.

The other simulations look for races within seconds. This one looks for errors that need days to
appear. Their causes are tombstones and logs that are removed while a member is away, leaders that
restart again and again, clocks that drift, and old backups.
"""

import time
from collections import Counter
from collections.abc import Iterable, Iterator
from functools import partial

from tests.simulator.command.run_seeds import Printer, has_failed, in_processes
from tests.simulator.command.simulation_report import show_failure
from tests.simulator.long_simulation import LongReport, LongSimulation
from tests.simulator.planted_bugs import PLANTED_BUGS
from tests.simulator.world.host import Host


def run_life(
    weeks: int, planted: str | None, seed: int, printer: Printer | None = None
) -> LongReport:
    """Simulate the weeks of one seed."""
    host_type = PLANTED_BUGS[planted] if planted else Host
    return LongSimulation(seed, weeks, host_type=host_type, printer=printer).run()


def run_lives(
    seeds: Iterable[int], weeks: int, planted: str | None, jobs: int, printer: Printer | None
) -> Iterator[LongReport]:
    """Yield the report of each seed. `jobs` processes share the seeds. With a `printer` for events,
    all seeds run in this process.
    """
    if jobs < 2 or printer is not None:
        return (run_life(weeks, planted, seed, printer) for seed in seeds)
    return in_processes(partial(run_life, weeks, planted), seeds, jobs)


def show_lives(
    reports: Iterable[LongReport], weeks: int, planted: str | None, *, is_traced: bool
) -> int:
    """Print a line for each report, its violations, and totals. Return the exit status."""
    began = time.monotonic()
    faults: Counter[str] = Counter()
    days = node_days = processor_s = 0.0
    lives = bad = acked = 0
    for report in reports:
        print(
            f"seed {report.seed}: {report.days:.0f} days of {report.nodes} nodes in "
            f"{report.processor_s:.0f} s, {report.acked} writes; {_show(report.struck)}; "
            f"{len(report.violations)} violations",
            flush=True,
        )
        if report.violations:
            show_failure(report, is_traced=is_traced, planted=planted, weeks=weeks)
        faults.update(report.struck)
        days += report.days
        node_days += report.days * report.nodes
        processor_s += report.processor_s
        lives += 1
        bad += has_failed(report)
        acked += report.acked
    seconds = time.monotonic() - began
    print(f"seeds        {lives}, {bad} of them failed")
    print(f"faults       {_show(faults)}")
    print(f"writes       {acked} acknowledged")
    print(
        f"simulated    {days:.0f} days of clusters, {node_days:.0f} days of nodes in {seconds:.0f} "
        f"s; {days / processor_s * 60:.0f} days of clusters per minute of processor time"
    )
    return 1 if bad else 0


def _show(counts: dict[str, int]) -> str:
    return ", ".join(f"{count} {kind}" for kind, count in sorted(counts.items()))
