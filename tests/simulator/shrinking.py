"""Shrinking: makes a failing run small, by leaving out faults and client actions.

Decides: what is left out next: half of the strikes, then quarters, and so on, down to single
strikes. Then client actions are left out in the same way. Finally the run gets shorter.
Keeps true: leaving something out does not change the random numbers of the rest. The smaller run
violates the same claim, though perhaps for another reason.
In and out: the report of a failing run, and a function that runs parts of it, in; the smallest
failing part and its report out.
Source: Zeller and Hildebrandt, *Simplifying and Isolating Failure-Inducing Input* (2002). Their
algorithm also runs each part alone. This module only leaves parts out, and tries each size once.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace

from tests.simulator.simulation import Part, Report

SHORTEST_S = 0.5
LATER_S = 5.0  # a smaller run may fail this much later than the original run


def failed_claim(report: Report) -> str | None:
    """Return the claim of the worst violation, or None if the run is at most idle."""
    violations = (found for found in report.violations if found.claim != "harness")
    return next((violation.claim for violation in violations), None)


def needed[Item](
    items: Sequence[Item], fails_with: Callable[[frozenset[Item]], bool]
) -> frozenset[Item]:
    """Return a subset of the items with which the run still fails."""
    kept = frozenset(items)
    size = len(items)
    while size > 1:
        size = (size + 1) // 2
        rest = [item for item in items if item in kept]
        for at in range(0, len(rest), size):
            fewer = kept.difference(rest[at : at + size])
            if fails_with(fewer):
                kept = fewer
    return kept


class Shrinking:
    """The search for a small part of a failing run. `part` is the smallest part so far that fails,
    and `report` is its report.
    """

    def __init__(
        self, report: Report, run: Callable[[Part], Report], log: Callable[[str], None]
    ) -> None:
        self.claim = failed_claim(report)
        assert self.claim is not None, "only a failing run can be shrunk"
        self.report = report
        self.part = Part(
            report.safety_s + LATER_S, frozenset(report.strikes), frozenset(report.acts)
        )
        self.tries = 0
        self._run = run
        self._log = log

    def go(self) -> None:
        """Search until nothing more can be left out."""
        strikes = self.report.strikes
        acts = self.report.acts
        safety_s = self.report.safety_s
        if not self._fails(self.part):  # the additional time hides the failure
            self.part = replace(self.part, safety_s=safety_s)
        needed(strikes, lambda kept: self._fails(replace(self.part, strikes=kept)))
        needed(acts, lambda kept: self._fails(replace(self.part, acts=kept)))
        while self.part.safety_s > SHORTEST_S and self._fails(
            replace(self.part, safety_s=self.part.safety_s / 2)
        ):
            pass

    def _fails(self, part: Part) -> bool:
        self.tries += 1
        report = self._run(part)
        if failed_claim(report) != self.claim or (self.report.failures and not report.failures):
            return False
        self.part = part
        self.report = report
        self._log(
            f"try {self.tries}: still {self.claim} with {len(report.strikes)} strikes of faults, "
            f"{len(report.acts)} client actions, {part.safety_s:.1f} s"
        )
        return True
