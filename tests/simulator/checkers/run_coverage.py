"""Checks that enough happened in a run, because a run without writes or faults proves nothing.

Keeps true: the history itself says what had to happen, in its `Expected` record. So a stored
history can be checked again later. A history without this record always passes, such as one from a
test or from a repeated part of a run.
In and out: a history in; violations out.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

from tests.simulator.checkers.violations import Violation, states_of
from tests.simulator.checkers.watch_streams import count_watching
from tests.simulator.history import Ended, Expected, FaultEffect, Read, Record


def check_run_exercised_enough(history: Sequence[Record]) -> Iterator[Violation]:
    """Check that enough writes were acknowledged, that clients have read and watched, and that
    every kind of fault had enough effects.
    """
    endings = Counter(record.ending for record in history if isinstance(record, Ended))
    effects = Counter(record.kind for record in history if isinstance(record, FaultEffect))
    for expected in history:
        if not isinstance(expected, Expected):
            continue
        if endings["acked"] < expected.acked_min:
            yield Violation(
                "harness",
                f"{endings['acked']} acknowledged writes; the minimum is {expected.acked_min}",
            )
        if endings and not endings["acked"] and not endings["refused"]:
            yield Violation("harness", f"all {endings.total()} writes have an unknown outcome")
        if not any(isinstance(record, Read) for record in history):
            yield Violation("harness", "no client read anything")
        if not states_of(history):
            yield Violation("harness", "the history has no state of a store")
        if expected.changes_min:
            yield from _check_watching(count_watching(history), expected.changes_min)
        for kind in expected.faults:
            if effects[kind] < expected.fired_min:
                yield Violation(
                    "harness",
                    f"the fault {kind} had {effects[kind]} effects; the minimum is "
                    f"{expected.fired_min}",
                )


def _check_watching(counts: Counter[str], changes_min: int) -> Iterator[Violation]:
    if counts["changes"] < changes_min:
        text = f"watchers got {counts['changes']} changes; the minimum is {changes_min}"
        yield Violation("harness", text)
    if not counts["resumes"]:
        # A node that answers each position with `reset` would pass all other checks.
        yield Violation("harness", "no watcher resumed without a reset")
