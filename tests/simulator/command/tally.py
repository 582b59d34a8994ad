"""Counts what does not fail a single run: missed times, idle faults, and exemptions.

Decides: when these counts fail many runs together.
In and out: reports in; lines of text out.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final

from tests.simulator.simulation import Report
from tests.simulator.verdicts import Verdict

SLOW_SHARE_MAX: Final = 0.01  # of the runs of a release, for each usual time
TRIES_MIN: Final = 5  # a fault can be idle by chance in fewer runs


def seeds_by_subject(reports: Sequence[Report], verdict: Verdict) -> dict[str, list[int]]:
    """Return the seeds that have missed each usual time, or in which each fault was idle."""
    seeds: dict[str, list[int]] = {}
    for report in reports:
        for subject in {found.subject for found in report.violations if found.verdict is verdict}:
            seeds.setdefault(subject, []).append(report.seed)
    return dict(sorted(seeds.items()))


def find_useless_faults(reports: Sequence[Report]) -> Iterator[str]:
    """Yield a text for each kind of fault that was drawn often, and never had an effect."""
    effects = sum((Counter(report.fired) for report in reports), Counter[str]())
    for kind, seeds in seeds_by_subject(reports, Verdict.IDLE).items():
        if len(seeds) >= TRIES_MIN and not effects[kind]:
            yield f"{kind} had no effect in any of its {len(seeds)} runs"


def find_unusual_times(reports: Sequence[Report]) -> Iterator[str]:
    """Yield a text for each usual time that too many runs have missed for a release."""
    for subject, seeds in seeds_by_subject(reports, Verdict.SLOW).items():
        if len(seeds) > SLOW_SHARE_MAX * len(reports):
            yield (
                f'{len(seeds)} of {len(reports)} runs have missed the usual time of "{subject}"; '
                f"the limit is {SLOW_SHARE_MAX:.0%}"
            )
