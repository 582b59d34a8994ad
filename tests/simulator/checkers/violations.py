"""What all checkers share: the type of a violation, and functions that show keys and times in its
text.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass

from kvp2p.core.ids import IDEMPOTENCY_NAMESPACE, SYSTEM_NAMESPACE
from tests.simulator.history import Forked, Record, StoreState
from tests.simulator.verdicts import Verdict

SYSTEM = SYSTEM_NAMESPACE.hex()
RECORDS = IDEMPOTENCY_NAMESPACE.hex()

Key = tuple[str, str]  # namespace and key


@dataclass(frozen=True, slots=True)
class Violation:
    """A broken promise. `claim` names the promise, such as C1. `text` says what happened.

    `subject` names the usual time that was missed, or the fault that was idle. It is the same in
    all runs, so that they can be counted.
    """

    claim: str
    text: str
    verdict: Verdict = Verdict.UNSAFE
    subject: str = ""

    def __str__(self) -> str:
        return f"{self.verdict} {self.claim}: {self.text}"


# A checker keeps no state between two calls, and changes nothing.
Checker = Callable[[Sequence[Record]], Iterator[Violation]]


def worst_first(violations: Iterable[Violation]) -> tuple[Violation, ...]:
    """Return violations in the order of their verdicts."""
    return tuple(sorted(violations, key=lambda violation: list(Verdict).index(violation.verdict)))


def worst_verdict(violations: Iterable[Violation]) -> Verdict | None:
    """Return the verdict of a run, or None if it has no violation."""
    return next((violation.verdict for violation in worst_first(violations)), None)


def states_of(history: Sequence[Record]) -> list[StoreState]:
    """Return the states of all stores at the end of the run."""
    return [record for record in history if isinstance(record, StoreState)]


def has_fork(history: Sequence[Record]) -> bool:
    """Return whether the log of the run may have branches."""
    return any(isinstance(record, Forked) for record in history)


def show_key(key: Key) -> str:
    """Return a short text that names a key in a violation."""
    return f"key {key[1][:24]} of {key[0][:8]}"


def show_time(at_ns: int) -> str:
    """Return the text for a time in a violation, in seconds since the start of the run."""
    return f"{at_ns / 1e9:.3f} s"
