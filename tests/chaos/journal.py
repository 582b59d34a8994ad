"""The history of a run: records in memory for the checkers, and in a file that can be judged again.

Keeps true: records are in the order in which things were observed. All their times come from one
clock. When the program dies, only the last records are missing in the file.
"""

import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from operator import itemgetter
from pathlib import Path
from typing import IO

from tests.simulator.checkers.acknowledged_writes import stamp_of
from tests.simulator.history import (
    Alarm,
    Ended,
    FaultEffect,
    Invoked,
    Issued,
    Record,
    from_line,
    to_line,
)
from tests.simulator.verdicts import Verdict


class Journal:
    """The records of a run.

    `counts` has the number of records of each type, and `disks` how many disks each node has lost.
    """

    def __init__(self, stream: IO[str], *, are_clocks_right: bool) -> None:
        self.records: list[Record] = []
        self.counts: Counter[type[Record]] = Counter()
        self.disks: Counter[str] = Counter()
        self._are_clocks_right = are_clocks_right
        self._began_unix_ms = time.time_ns() // 1_000_000
        self._stream = stream
        self._began_ns = time.monotonic_ns()
        self._writes = 0

    def now_ns(self) -> int:
        """Return the time since the journal began, at least 1: in records, 0 means "unknown"."""
        return time.monotonic_ns() - self._began_ns + 1

    def clock_ms(self) -> int:
        """Return a lower bound of the leader's clock, or 0 when a fault may have changed it."""
        return time.time_ns() // 1_000_000 if self._are_clocks_right else 0

    def stamps_ahead_ms(self) -> int:
        """Return how far the cluster's clock was ahead at most, by the versions of the writes."""
        leads_ms = (
            (stamp_of(version) >> 16) - self._began_unix_ms - record.at_ns // 1_000_000
            for record in self.records
            if isinstance(record, Ended)
            for version in record.versions
        )
        return max([0, *leads_ms])

    def next_write(self) -> int:
        """Return the number of a new write."""
        self._writes += 1
        return self._writes

    def add(self, record: Record) -> None:
        """Add the record of something that has just happened."""
        self.records.append(record)
        self.counts[type(record)] += 1
        self._stream.write(to_line(record) + "\n")

    def add_fault(self, kind: str, nodes: tuple[str, ...], text: str) -> None:
        """Record a fault that had an effect."""
        self.add(FaultEffect(self.now_ns(), kind, nodes[0] if len(nodes) == 1 else "", text))

    def add_alarm(self, who: str, claim: str, text: str, verdict: Verdict = Verdict.UNSAFE) -> None:
        """Record a violation that the run itself has noticed, not a checker."""
        self.add(Alarm(self.now_ns(), who, claim, text, verdict, subject=claim))

    def add_stuck(self, who: str, text: str) -> None:
        """Record that a step has not ended, long after its faults [L]."""
        self.add_alarm(who, "L", text, Verdict.STUCK)


@contextmanager
def journal_at(path: Path, *, are_clocks_right: bool) -> Iterator[Journal]:
    """Write a journal to a new file."""
    with path.open("w", encoding="ascii") as stream:
        yield Journal(stream, are_clocks_right=are_clocks_right)


def read_journal(path: Path) -> list[Record]:
    """Read the history in a file. Raises OSError, and ValueError for a line that is no record."""
    with path.open(encoding="ascii") as stream:
        return [from_line(line) for line in stream]


def issued_positions(history: Sequence[Record], ahead_ms: int = 0) -> list[Issued]:
    """Return the acknowledged writes as positions of the log, in the order of versions.

    All of them get the same node, because clients do not know the leader. So the checkers require
    that stamps also grow from one leader to the next.

    The clocks of the leaders were ahead by at most `ahead_ms`. Values may have expired this much
    too early, and they stay expired after the clock is right again. So each write gets a time that
    is `ahead_ms` earlier. Then the checkers accept that these values are missing.
    """
    writes = {record.write: record for record in history if isinstance(record, Invoked)}
    acknowledged = [
        (version, record.at_ns, operation)
        for record in history
        if isinstance(record, Ended) and not record.existing
        # Only acknowledged writes have versions.
        for operation, version in zip(
            writes[record.write].operations, record.versions, strict=False
        )
    ]
    return [
        Issued(at_ns, "the leader", version, operation, (stamp_of(version) >> 16) - ahead_ms)
        for version, at_ns, operation in sorted(acknowledged, key=itemgetter(0))
    ]
