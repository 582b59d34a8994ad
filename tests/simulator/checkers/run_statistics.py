"""C12: statistics of a run, such as how stale its reads were. They are reported, not judged.

Keeps true: a read is stale if it missed a newer write that was acknowledged before the read began.
Its staleness is the time from the first such acknowledgement to the beginning of the read.
In and out: a history in; numbers out.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from tests.simulator.checkers.possible_changes import in_order_of_time
from tests.simulator.checkers.violations import Key
from tests.simulator.checkers.watch_streams import count_watching
from tests.simulator.history import Ended, FaultEffect, Invoked, Listing, Measured, Read, Record


@dataclass(frozen=True, slots=True)
class Figures:
    """What happened in a run, in numbers.

    `measured` has, for each `Measured.what`, the sum of all measured values and the greatest one.
    `watching` is explained at `count_watching`.
    """

    endings: dict[str, int]
    reads: int
    listings: int
    stale_reads: int
    stale_ms_p50: float  # the median of the stale reads only
    stale_ms_p99: float
    stale_ms_max: float
    faults: dict[str, int]
    measured: dict[str, tuple[int, int]]
    watching: dict[str, int]

    def total(self, what: str) -> int:
        """Return the sum of all values that were measured as `what`, or 0 if there are none."""
        return self.measured.get(what, (0, 0))[0]


def figures(history: Sequence[Record]) -> Figures:
    """Return the figures of a history."""
    stale = sorted(_staleness_ms(history))
    measured: dict[str, tuple[int, int]] = {}
    for record in history:
        if isinstance(record, Measured):
            total, greatest = measured.get(record.what, (0, 0))
            measured[record.what] = (total + record.value, max(greatest, record.value))
    return Figures(
        endings=dict(Counter(record.ending for record in history if isinstance(record, Ended))),
        reads=sum(isinstance(record, Read) for record in history),
        listings=sum(isinstance(record, Listing) for record in history),
        stale_reads=len(stale),
        stale_ms_p50=_percentile(stale, 0.5),
        stale_ms_p99=_percentile(stale, 0.99),
        stale_ms_max=_percentile(stale, 1.0),
        faults=dict(Counter(record.kind for record in history if isinstance(record, FaultEffect))),
        measured=measured,
        watching=dict(count_watching(history)),
    )


def _percentile(ascending: list[float], share: float) -> float:
    """Return the percentile for `share`, such as the median for 0.5. Return 0 for an empty list."""
    return ascending[min(len(ascending) - 1, int(share * len(ascending)))] if ascending else 0.0


def _staleness_ms(history: Sequence[Record]) -> Iterator[float]:
    """Yield the staleness of each stale read, in ms."""
    # For each key: the acknowledged versions and the times of their acknowledgements. A version is
    # left out if a greater version had been acknowledged before.
    newest: dict[Key, tuple[list[str], list[int]]] = {}
    writes: dict[int, Invoked] = {}
    # For each read that has begun, by its index in the history: how many versions `newest` had for
    # the key at that time, and the time itself.
    began: dict[int, tuple[int, int]] = {}
    for index, record, begins in in_order_of_time(history):
        if isinstance(record, Invoked):
            writes[record.write] = record
        elif isinstance(record, Ended) and record.ending == "acked":
            operations = writes[record.write].operations
            for operation, version in zip(operations, record.versions, strict=True):
                key = (operation.namespace, operation.key)
                versions, times = newest.setdefault(key, ([], []))
                if not versions or versions[-1] < version:
                    versions.append(version)
                    times.append(record.at_ns)
        elif isinstance(record, Read) and record.version is not None:
            versions, times = newest.get((record.namespace, record.key), ([], []))
            if begins:
                began[index] = (len(versions), record.began_ns or record.at_ns)
                continue
            count, began_ns = began.pop(index)
            oldest_missed = bisect_right(versions, record.version, hi=count)
            if oldest_missed < count:
                yield (began_ns - times[oldest_missed]) / 1e6
