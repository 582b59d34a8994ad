"""Simulate whole clusters from seeds, and check every promise of kvp2p.

    scripts/simulate --seed 7 --trace     one run, with a line for each event
    scripts/simulate --seeds 0..199       many runs; the processor cores share them
    scripts/simulate --minutes 20         run after run, for 20 minutes
    scripts/simulate --ci                 the 50 seeds that CI runs with this code
    scripts/simulate --release            1 000 seeds that have never run, judged for a release
    scripts/simulate --weeks 3            clusters that live for weeks, with days between events
    scripts/simulate --grade              how many seeds it takes to find each planted bug
    scripts/simulate --traffic            the bytes that a node sends, with 3 and with 24 members
    scripts/simulate --edges              the figures of a mesh of 10 000 edges

Each seed draws its own subset of all features, faults and commands of an operator. After several
seeds, the report lists the pairs of them that never had an effect in the same run.

Each violation has one of four verdicts:

    unsafe  something is lost, doubled, wrong, disclosed or falsely confirmed. The run fails
    stuck   there is no progress, long after the faults have ended. The run fails
    slow    a usual time was missed. With --release, at most 1 % of the runs may miss each time
    idle    a fault had no effect. A kind of fault that never has one, in 5 runs or more, fails

A seed determines the whole run: at the same commit it gives the same events on every machine. After
a failure the program prints the seed, the commit, the violated claim and the last events. With
--shrink it finds the few faults and client operations that the violation needs, and prints those.

kvp2p/docs/explanation/testing.md explains the claims, such as C1 and I3. Each line of a trace
begins with the virtual time in seconds and the name of a node. Then `<` marks an input of the node,
`>` its reaction, and `--` an action of the simulator.

Exit status: 0 nothing has failed; 1 a failure (with --twice: a seed gave two different runs; with
--grade: a planted bug was not found; with --traffic or --edges: a figure misses its goal); 2 wrong
usage.
"""

import argparse
import os
import time
from collections.abc import Iterable, Iterator
from dataclasses import replace
from pathlib import Path

from kvp2p.core.limits import EDGES_MAX
from kvp2p.tools.standard_streams import run_program
from tests.simulator.command.content_seeds import CI_SEEDS, content_seeds
from tests.simulator.command.edge_figures import show_figures
from tests.simulator.command.grading import GRADE_SEEDS, RANGE_STEP, grade
from tests.simulator.command.run_seeds import run_seed, run_seeds, seeds_for, with_progress
from tests.simulator.command.run_twice import compare
from tests.simulator.command.run_weeks import run_lives, show_lives
from tests.simulator.command.shrink_failure import read_part, shrink
from tests.simulator.command.simulation_report import show_failure, show_totals
from tests.simulator.command.tally import find_unusual_times, find_useless_faults
from tests.simulator.features.edges.figures import EDGES, SITE_EDGES
from tests.simulator.history import to_line
from tests.simulator.planted_bugs import ALL_PLANTED_BUGS, PLANTED_BUGS
from tests.simulator.real_nodes.planted_driver_bugs import PLANTED_DRIVER_BUGS
from tests.simulator.real_nodes.traffic import show_traffic
from tests.simulator.shrinking import failed_claim
from tests.simulator.simulation import Report

SEEDS = range(50)
REAL_SEEDS = range(20)  # a run of real nodes takes as long as a hundred other runs
WEEKS_SEEDS = range(10)
RELEASE_SEEDS = 1_000


def seed_range(text: str) -> range:
    """Parse A..B, both included."""
    first, dots, last = text.partition("..")
    if not dots or not first.isdecimal() or not last.isdecimal() or int(first) > int(last):
        raise argparse.ArgumentTypeError(f"must be A..B, for example 0..199, not {text!r}")
    return range(int(first), int(last) + 1)


def parse() -> argparse.Namespace:
    summary, _, rest = (__doc__ or "").partition("\n")
    parser = argparse.ArgumentParser(
        prog="scripts/simulate",
        description=summary,
        epilog=rest,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    which = parser.add_mutually_exclusive_group()
    which.add_argument("--seed", type=int, help="simulate one seed")
    which.add_argument(
        "--seeds",
        type=seed_range,
        help="simulate the seeds A..B, both included (default: 0..49, with --real 0..19, with "
        "--weeks 0..9)",
    )
    which.add_argument(
        "--minutes",
        type=float,
        help="simulate seed after seed for this many minutes, beginning with --first",
    )
    which.add_argument(
        "--ci",
        action="store_true",
        help=f"simulate {CI_SEEDS} seeds that follow from the content of kvp2p/core and of the "
        "simulator",
    )
    which.add_argument(
        "--release",
        action="store_true",
        help=f"simulate {RELEASE_SEEDS} seeds from --first, and also fail if too many are slow",
    )
    which.add_argument(
        "--traffic",
        action="store_true",
        help="measure the bytes between members, and fail if they grow with their number",
    )
    parser.add_argument(
        "--first",
        type=int,
        help="the first seed (default: the current unix time in ms, with --grade 0)",
    )
    parser.add_argument(
        "--jobs", type=int, help="how many processes share the seeds (default: one for each core)"
    )
    kind = parser.add_mutually_exclusive_group()
    kind.add_argument("--weeks", type=int, help="simulate clusters that live for this many weeks")
    kind.add_argument(
        "--real",
        action="store_true",
        help="simulate real nodes, with their driver, mesh, links and websockets, in virtual time",
    )
    kind.add_argument(
        "--edges",
        type=int,
        nargs="?",
        const=EDGES,
        metavar="N",
        help=f"print the figures of N edges, {SITE_EDGES} in each site (default: {EDGES})",
    )
    parser.add_argument(
        "--planted",
        choices=sorted([*ALL_PLANTED_BUGS, *PLANTED_DRIVER_BUGS]),
        metavar="BUG",
        help="plant this bug in the code; an unknown name prints the names of all bugs (some bugs "
        "need --real)",
    )
    parser.add_argument(
        "--part",
        type=read_part,
        metavar="PART",
        help="run only a part of the run of --seed; --shrink prints the PART to use",
    )
    parser.add_argument("--trace", action="store_true", help="print a line for each event")
    parser.add_argument(
        "--history", type=Path, help="write the history of the last seed to a file of JSON lines"
    )
    how = parser.add_mutually_exclusive_group()
    how.add_argument(
        "--shrink",
        action="store_true",
        help="reduce a failing run to the faults and operations that it needs",
    )
    how.add_argument(
        "--twice",
        action="store_true",
        help="run each seed in two processes with different hash seeds, and compare the traces",
    )
    how.add_argument(
        "--grade",
        action="store_true",
        help="count the seeds until each planted bug is found, or only the bug of --planted",
    )
    parser.add_argument(
        "--ranges",
        type=int,
        default=1,
        help=f"with --grade: use this many ranges of {GRADE_SEEDS} seeds (default: 1)",
    )
    parser.add_argument(
        "--checkers",
        action="store_true",
        help="with --grade: print for each checker the bugs that only it finds",
    )
    options = parser.parse_args()
    if fault := _find_wrong_usage(options):
        parser.error(fault)
    return options


def _find_wrong_usage(options: argparse.Namespace) -> str:
    """Return what is wrong with the given options, or "" if nothing is."""
    for name in ("minutes", "jobs", "weeks"):
        if (number := getattr(options, name)) is not None and not number > 0:
            return f"--{name} must be greater than 0, not {number:g}"
    if options.history is not None and not options.history.parent.is_dir():
        return f"--history needs a file in a folder that exists, not in {options.history.parent}"
    other = options.shrink or options.twice or options.grade
    if options.release and (other or options.weeks or options.edges or options.planted):
        return "--release can be combined only with --first, --jobs and --real"
    if options.edges is not None:
        unfit = (options.seeds, options.minutes, options.planted, options.part, options.history)
        if other or options.trace or any(unfit):
            return "--edges can be combined only with --seed"
        return "" if 1 <= options.edges <= EDGES_MAX else f"--edges must be from 1 to {EDGES_MAX}"
    if options.planted in {*ALL_PLANTED_BUGS} - {*PLANTED_BUGS} and options.weeks:
        return f"the bug {options.planted!r} does not go with --weeks"
    if options.real and other:
        return "--real cannot be combined with --shrink, --twice or --grade"
    if options.weeks and (other or options.part or options.history):
        return "--weeks cannot be combined with --shrink, --twice, --grade, --part or --history"
    if options.part and (options.seed is None or options.real or other):
        return (
            "--part needs --seed, and cannot be combined with --real, --shrink, --twice or --grade"
        )
    if options.planted and options.twice:
        return "--planted cannot be combined with --twice, which plants no bug"
    if options.planted and options.planted not in (
        PLANTED_DRIVER_BUGS if options.real else ALL_PLANTED_BUGS
    ):
        need = "does not go with" if options.real else "needs"
        return f"the bug {options.planted!r} {need} --real"
    return ""


def seeds_of(options: argparse.Namespace) -> Iterable[int]:
    """Return the seeds that the options name."""
    if options.seed is not None:
        return (options.seed,)
    if options.ci:
        return content_seeds()
    first = options.first if options.first is not None else time.time_ns() // 1_000_000
    if options.minutes is not None:
        return seeds_for(options.minutes, first)
    if options.release:
        return range(first, first + RELEASE_SEEDS)
    return options.seeds or (
        WEEKS_SEEDS if options.weeks else REAL_SEEDS if options.real else SEEDS
    )


def run_here(options: argparse.Namespace) -> Iterator[Report]:
    """Run the seeds in this process, and yield their reports. Unlike `run_seeds`, this function
    supports --trace, --history and --part.
    """
    for seed in seeds_of(options):
        report = run_seed(
            seed,
            options.planted,
            print if options.trace else None,
            is_real=options.real,
            part=options.part,
        )
        if options.history is not None:
            options.history.write_text("".join(f"{to_line(record)}\n" for record in report.history))
        yield replace(report, history=())


def grade_all(options: argparse.Namespace, jobs: int) -> int:
    """Grade the simulator, and return the exit status."""
    first = options.first or 0
    firsts = range(first, first + options.ranges * RANGE_STEP, RANGE_STEP)
    names = [options.planted] if options.planted else list(ALL_PLANTED_BUGS)
    return grade(
        names,
        [range(start, start + GRADE_SEEDS) for start in firsts],
        jobs,
        by_checkers=options.checkers,
    )


def simulate_weeks(options: argparse.Namespace, jobs: int) -> int:
    """Simulate clusters that live for weeks, and return the exit status."""
    printer = print if options.trace else None
    reports = run_lives(seeds_of(options), options.weeks, options.planted, jobs, printer)
    if not options.trace:
        reports = with_progress(reports)
    return show_lives(reports, options.weeks, options.planted, is_traced=options.trace)


def main() -> int:
    options = parse()
    if options.traffic:
        return show_traffic()
    jobs = options.jobs if options.jobs is not None else os.cpu_count() or 1
    is_alone = jobs < 2 or options.seed is not None or options.trace or options.history is not None
    if options.edges is not None:
        return show_figures(options.edges, options.seed or 0)
    if options.weeks:
        return simulate_weeks(options, 1 if is_alone else jobs)
    if options.grade:
        return grade_all(options, jobs)
    if options.twice:
        return 1 if compare(seeds_of(options)) else 0
    began = time.monotonic()
    reports = []
    found = (
        run_here(options)
        if is_alone
        else run_seeds(seeds_of(options), options.planted, jobs, is_real=options.real)
    )
    for report in found if options.seed is not None or options.trace else with_progress(found):
        # Among many seeds, a slow or idle one is only counted.
        is_shown = bool(report.failures or (report.violations and options.seed is not None))
        if is_shown and options.shrink and failed_claim(report) is not None:
            shrink(report, options.planted)
        elif is_shown:
            show_failure(
                report, is_traced=options.trace, is_real=options.real, planted=options.planted
            )
        reports.append(replace(report, lines=(), strikes=(), acts=()))
    # After --shrink, print no totals. Then the last line is the command that repeats the failure.
    is_shrunk = options.shrink and len(reports) == 1 and failed_claim(reports[0]) is not None
    if not is_shrunk:
        show_totals(reports, time.monotonic() - began)
    problems = list(find_useless_faults(reports))
    if options.release:
        problems += find_unusual_times(reports)
    for problem in problems:
        print(f"{'failed':<12} {problem}")
    return 1 if problems or any(report.failures for report in reports) else 0


if __name__ == "__main__":
    run_program("simulate", main)
