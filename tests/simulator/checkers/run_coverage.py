"""Checks that enough happened in a run, because a run without writes or faults proves nothing.

Decides: a kind of fault or of client that had no effect is idle. Too little work is slow.
Keeps true: the history itself says what had to happen, in its `Expected` record. So a stored
history can be checked again later. A history without this record always passes, such as one from a
test or from a repeated part of a run.
In and out: a history in; violations out.
"""

from collections import Counter
from collections.abc import Iterator, Sequence

from tests.simulator.checkers.violations import Violation, states_of
from tests.simulator.checkers.watch_streams import count_watching
from tests.simulator.history import Ended, Expected, FaultEffect, Read, Record
from tests.simulator.verdicts import Verdict

# The clients are counted as faults are: each kind must have an effect.
WRITES, READS, CHANGES, RESUMES = "acked writes", "reads", "watched changes", "resumed watches"


def idle(kind: str) -> Violation:
    """Return the violation for a kind of fault or client that had no effect."""
    return Violation("harness", f"no effect: {kind}", Verdict.IDLE, kind)


def count_client_work(history: Sequence[Record]) -> dict[str, int]:
    """Return how often each kind of client had an effect."""
    watching = count_watching(history)
    return {
        WRITES: sum(isinstance(record, Ended) and record.ending == "acked" for record in history),
        READS: sum(isinstance(record, Read) for record in history),
        CHANGES: watching["changes"],
        RESUMES: watching["resumes"],
    }


def check_run_exercised_enough(history: Sequence[Record]) -> Iterator[Violation]:
    """Check that enough writes were acknowledged, that clients have read and watched, and that
    every kind of fault had an effect.
    """
    for expected in history:
        if not isinstance(expected, Expected):
            continue
        if not states_of(history):
            yield Violation("harness", "the history has no state of a store", Verdict.STUCK)
        effects = Counter(record.kind for record in history if isinstance(record, FaultEffect))
        effects.update(count_client_work(history))
        minimums = {WRITES: expected.acked_min, READS: 1, **dict.fromkeys(expected.faults, 1)}
        if expected.changes_min:
            minimums |= {CHANGES: expected.changes_min, RESUMES: 1}
        for kind, minimum in minimums.items():
            if minimum and not effects[kind]:
                yield idle(kind)
            elif effects[kind] < minimum:
                text = f"{effects[kind]} {kind}; the minimum is {minimum}"
                yield Violation("harness", text, Verdict.SLOW, f"enough {kind}")
