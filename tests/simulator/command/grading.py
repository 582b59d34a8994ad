"""Grades the simulator: how many seeds it takes to find each planted bug, and which checkers find
it.

Keeps true: the program looks for each bug in all given ranges of seeds. If most ranges do not show
the bug with its right verdict, it counts as not found, and the exit status is 1.
"""

from collections.abc import Iterable, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from multiprocessing import get_context
from statistics import median

from tests.simulator.checkers import CHECKERS, check
from tests.simulator.checkers.violations import worst_verdict
from tests.simulator.command.run_seeds import run_seed
from tests.simulator.history import Record
from tests.simulator.planted_bugs import needs_of, verdict_of
from tests.simulator.run_plan import draw_plan
from tests.simulator.seeds import Seeds
from tests.simulator.simulation import Report, Simulation
from tests.simulator.verdicts import Verdict

GRADE_SEEDS = 50  # the length of a range; a bug that needs more seeds counts as not found
RANGE_STEP = 1_000  # between the first seeds of two successive ranges


@dataclass(frozen=True, slots=True)
class Found:
    """The first run in a range of seeds that shows a planted bug. `seeds` is the number of runs
    that it took to find the bug, or 0 when no run shows it.
    """

    name: str
    seed: int
    seeds: int
    claim: str
    finders: tuple[str, ...]


def finders_of(report: Report, verdict: Verdict) -> tuple[str, ...]:
    """Return who has given a run this verdict: the claims of the violations that only the
    simulation itself reported, then the names of the checkers.
    """
    found = check(report.history)
    others = {
        violation.claim
        for violation in report.violations
        if violation.verdict is verdict and violation not in found
    }
    return (*sorted(others), *checkers_with(report.history, verdict))


def checkers_with(history: Sequence[Record], verdict: Verdict) -> tuple[str, ...]:
    """Return the names of the checkers that give a history this verdict."""
    return tuple(
        checker.__name__
        for checker in CHECKERS
        if any(violation.verdict is verdict for violation in checker(history))
    )


def find(name: str, seeds: Iterable[int]) -> Found:
    """Run seeds with a planted bug until one run gets the verdict of that bug."""
    verdict = verdict_of(name)
    for tried, seed in enumerate(seeds, 1):
        report = run_seed(seed, name)
        violations = report.violations
        if any(found.claim == "machine" for found in violations):
            continue  # an exception shows nothing about the checkers
        if worst_verdict(violations) is Verdict.SLOW is verdict:
            # A run can miss a time without any bug.
            plan = draw_plan(Seeds(seed), needs_of(name))
            anyway = {found.subject for found in Simulation(seed, plan=plan).run().violations}
            violations = tuple(found for found in violations if found.subject not in anyway)
        if worst_verdict(violations) is verdict:
            claim = f"{verdict} {violations[0].claim}"
            return Found(name, seed, tried, claim, finders_of(report, verdict))
    return Found(name, 0, 0, "", ())


def grade(
    names: Sequence[str], ranges: Sequence[range], jobs: int, *, by_checkers: bool = False
) -> int:
    """Print how many seeds each bug took. Return 1 when a bug is not found."""
    width = max(map(len, names))
    counts = []
    finders: dict[str, list[tuple[str, ...]]] = {}
    with ProcessPoolExecutor(jobs, mp_context=get_context("spawn")) as pool:
        tasks = {name: [pool.submit(find, name, seeds) for seeds in ranges] for name in names}
        for name, searches in tasks.items():
            found = [search.result() for search in searches]
            finders[name] = [grade.finders for grade in found if grade.seeds]
            counts.append(median([grade.seeds or GRADE_SEEDS + 1 for grade in found]))
            results = ", ".join(
                f"{grade.seeds} (seed {grade.seed}: {grade.claim})" if grade.seeds else "not found"
                for grade in found
            )
            print(f"{name:{width}}  {results}", flush=True)
    missed = [name for name, count in zip(names, counts, strict=True) if count > GRADE_SEEDS]
    print(
        f"{len(names) - len(missed)} of {len(names)} found, after {median(counts):.0f} seeds in "
        f"the median, {max(counts):.0f} at most"
    )
    for name in missed:
        print(f"not found: {name}")
    if by_checkers:
        show_checkers(finders)
    return 1 if missed else 0


def show_checkers(finders: dict[str, list[tuple[str, ...]]]) -> None:
    """Print for each checker the bugs that no other checker finds."""
    for checker in CHECKERS:
        alone = [
            name
            for name, runs in finders.items()
            if runs and all(run == (checker.__name__,) for run in runs)
        ]
        print(f"{checker.__name__}: {', '.join(alone) or 'no bug that only it finds'}")
