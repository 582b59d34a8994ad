"""C10: queues, caches and everything else that was measured stay within their limits [I9]."""

from collections.abc import Iterator, Sequence

from tests.simulator.checkers.violations import Violation, show_time
from tests.simulator.history import Measured, Record


def check_bounds_hold(history: Sequence[Record]) -> Iterator[Violation]:
    """C10: no measured value was above its limit. A limit of 0 means that there is no limit."""
    for record in history:
        if isinstance(record, Measured) and 0 < record.limit < record.value:
            yield Violation(
                "C10",
                f"{record.node} had {record.value} {record.what} at {show_time(record.at_ns)}; "
                f"the limit is {record.limit}",
            )
