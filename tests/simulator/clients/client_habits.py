"""The habits of clients: the kinds of writes that only some runs have.

Decides: how a plan gets a habit. A habit had an effect if one of its writes was acknowledged.
In and out: a history in; counts out, for the report of pairs.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from tests.simulator.checkers.violations import SYSTEM
from tests.simulator.history import Ended, Invoked, Record, Requested


class Habit(NamedTuple):
    """The `settings` of a `WorkloadPlan` that make a habit frequent, and how to recognise it."""

    settings: dict[str, Any]
    is_in: Callable[[Requested], bool]


HABITS: Final = {
    "atomic_writes": Habit({"bulk_share": 0.3}, lambda operation: operation.is_atomic),
    "conditions": Habit({"conditional_share": 0.3}, lambda operation: bool(operation.condition)),
    "expiry": Habit(
        {"expiry_share": 0.6, "expires_in_s_max": 15},
        lambda operation: operation.kind == "put" and operation.expires_in_s > 0,
    ),
    "large_values": Habit({"chunked_share": 0.6}, lambda operation: operation.is_large),
    "renames": Habit({"rename_share": 0.03}, lambda operation: operation.kind == "rename"),
    "undelete": Habit({"hide_share": 0.04}, lambda operation: operation.kind == "undelete"),
    "writes_by_title": Habit({"contend_ms": 100.0}, lambda operation: bool(operation.by_title)),
}


def count_habits(history: Sequence[Record]) -> Counter[str]:
    """Count the acknowledged operations of each habit."""
    acked = {end.write for end in history if isinstance(end, Ended) and end.ending == "acked"}
    return Counter(
        name
        for record in history
        if isinstance(record, Invoked) and record.write in acked
        for operation in record.operations
        for name, habit in HABITS.items()
        if operation.namespace != SYSTEM and habit.is_in(operation)
    )
