"""C9: conditional writes to one key take effect one after the other.

Decides: whether every condition held when its write was applied, and whether the order of versions
agrees with real time.
Keeps true: the checkers need not search for a possible order of the writes, because writes take
effect in the order of their versions. If a majority has elected each leader (`history.Elected`),
this holds for the writes of all leaders together. In other histories two nodes may lead at the same
time. Then each leader is judged only by its own writes, because the writes of another leader may
have reached it late, or never. And rejected writes are judged only if the history has one term and
no replaced disk, because a leader may have rejected a write without knowing the newest writes.
In and out: a history in; violations out. The time grows with n log n.
Source: Herlihy and Wing, *Linearizability* (1990). Here the order of versions is the linearization.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate, chain, islice

from kvp2p.sim.checkers.acknowledged_writes import issuer_of, term_of
from kvp2p.sim.checkers.possible_changes import may_remove
from kvp2p.sim.checkers.violations import Key, Violation, is_elected, show_key, show_time
from kvp2p.sim.history import Ended, Invoked, Read, Record, Requested

REJECTED = "precondition_failed"
VERSION_DIGITS = 40


@dataclass(frozen=True, slots=True)
class _AckedChange:
    """An acknowledged change of one key."""

    version: str
    operation: Requested
    write: Invoked
    ended_ns: int


@dataclass(frozen=True, slots=True)
class _UnknownChange:
    """A change of one key that may have been applied."""

    operation: Requested
    invoked_ns: int
    until_ns: int  # the write's deadline; the change is not applied later


class _KeyHistory:
    """All changes of one key."""

    def __init__(self) -> None:
        self.acked: list[_AckedChange] = []  # in the order of versions
        self.unknown: list[_UnknownChange] = []  # in the order of time

    def sort(self) -> None:
        """Sort the changes. Call this after all changes are added, and before the methods below."""
        self.acked.sort(key=lambda change: change.version)
        self.unknown.sort(key=lambda change: change.invoked_ns)
        self._by_start = sorted(self.acked, key=lambda change: change.write.at_ns)
        self._by_end = sorted(self.acked, key=lambda change: change.ended_ns)
        self._newest = list(accumulate(self._by_end, _newer))
        self._longest_acked_ns = max(
            (change.ended_ns - change.write.at_ns for change in self.acked), default=0
        )
        self._longest_unknown_ns = max(
            (change.until_ns - change.invoked_ns for change in self.unknown), default=0
        )

    def newest_before(self, at_ns: int) -> _AckedChange | None:
        """Return the newest change that was acknowledged up to this time, or None.

        The newest change has the greatest version. Another change may have been acknowledged later.
        """
        count = bisect_right(self._by_end, at_ns, key=lambda change: change.ended_ns)
        return self._newest[count - 1] if count else None

    def acked_during(self, first_ns: int, last_ns: int) -> Iterator[_AckedChange]:
        """Yield the acknowledged changes that may have been applied between two times."""
        start = bisect_left(
            self._by_start,
            first_ns - self._longest_acked_ns,
            key=lambda change: change.write.at_ns,
        )
        for change in islice(self._by_start, start, None):
            if change.write.at_ns > last_ns:
                return
            if change.ended_ns > first_ns:
                yield change

    def unknown_during(self, first_ns: int, last_ns: int) -> Iterator[Requested]:
        """Yield the changes of unknown outcome that may have been applied between two times."""
        start = bisect_left(
            self.unknown,
            first_ns - self._longest_unknown_ns,
            key=lambda change: change.invoked_ns,
        )
        for change in islice(self.unknown, start, None):
            if change.invoked_ns > last_ns:
                return
            if change.until_ns >= first_ns:
                yield change.operation


def _newer(one: _AckedChange, other: _AckedChange) -> _AckedChange:
    return one if one.version > other.version else other


def check_versions_follow_real_time(history: Sequence[Record]) -> Iterator[Violation]:
    """C9: if a write ended before another write began, the later write has the greater version."""
    logs: dict[str, list[_AckedChange]] = {}
    order_of = _order_of(history)
    for key_history in _key_histories(history).values():
        for change in key_history.acked:
            logs.setdefault(order_of(change.version), []).append(change)
    for log in logs.values():
        log.sort(key=lambda change: change.version)
        latest = log[0]
        for change in log:
            if change.ended_ns < latest.write.at_ns:
                yield Violation(
                    "C9",
                    f"write {latest.write.write} began at {show_time(latest.write.at_ns)}, after "
                    f"write {change.write.write} was acknowledged as {change.version}, but has the "
                    f"smaller version {latest.version}",
                )
            if change.write.at_ns > latest.write.at_ns:
                latest = change


def check_conditions_held(history: Sequence[Record]) -> Iterator[Violation]:
    """C9: the condition of a write held when the leader applied it."""
    order_of = _order_of(history)
    for key, key_history in _key_histories(history).items():
        logs: dict[str, list[int]] = {}
        acked = key_history.acked
        for index, change in enumerate(acked):
            log = logs.setdefault(order_of(change.version), [])
            if change.operation.condition:
                # Find the previous change of the key by another write. Changes by the same write do
                # not matter, because the leader checks all conditions of a write before it applies
                # any of its operations.
                before = next(
                    (one for one in reversed(log) if acked[one].write is not change.write), None
                )
                if before is not None and not _may_have_held(key_history, before, index):
                    yield Violation(
                        "C9",
                        f"write {change.write.write} was applied to {show_key(key)} as "
                        f"{change.version} with the condition {change.operation.condition!r}, but "
                        f"the key had the {acked[before].operation.kind} of write "
                        f"{acked[before].write.write}, {acked[before].version}",
                    )
            log.append(index)


def _order_of(history: Sequence[Record]) -> Callable[[str], str]:
    """Return a function that names the group of a version. Compare only versions of one group.

    If a majority has elected all leaders, they form one group. Otherwise each issuer has its own.
    """
    return (lambda _: "all leaders") if is_elected(history) else issuer_of


def _may_have_held(key_history: _KeyHistory, before: int, index: int) -> bool:
    """Return whether the condition of a change may have held.

    `index` is the place of the change in `key_history.acked`. `before` is the place of the last
    earlier change by another write of the same issuer.
    """
    change, previous = key_history.acked[index], key_history.acked[before]
    condition = change.operation.condition
    if condition == previous.version:
        return previous.operation.kind == "put"
    if len(condition) == VERSION_DIGITS:
        # The condition names a version. If this version is older than `previous`, another write had
        # already replaced it, and the condition was false.
        return condition > previous.version
    others = (
        one.operation for one in key_history.acked[before:index] if one.write is not change.write
    )
    unknown = key_history.unknown_during(previous.write.at_ns, change.ended_ns)
    return any(_may_meet(condition, operation) for operation in chain(others, unknown))


def check_refusals_were_right(history: Sequence[Record]) -> Iterator[Violation]:
    """C9: no write was rejected because of a condition that certainly held."""
    key_histories = _key_histories(history)
    terms = {term_of(change.version) for one in key_histories.values() for change in one.acked}
    has_rivals = len(terms) > 1 or any(
        isinstance(record, Ended | Read) and record.disk for record in history
    )
    if has_rivals and not is_elected(history):
        return
    writes = {record.write: record for record in history if isinstance(record, Invoked)}
    for record in history:
        if isinstance(record, Ended) and record.code == REJECTED:
            write = writes[record.write]
            times = (write.at_ns, record.at_ns)
            if not any(
                _may_have_failed(key_histories, operation, *times)
                for operation in write.operations
                if operation.condition
            ):
                yield Violation(
                    "C9",
                    f"write {write.write} was rejected because of its condition, which held from "
                    f"{show_time(times[0])} to {show_time(times[1])}",
                )


def _may_have_failed(
    key_histories: dict[Key, _KeyHistory], operation: Requested, first_ns: int, last_ns: int
) -> bool:
    """Return whether the condition of an operation may have been false at some moment between two
    times.
    """
    key_history = key_histories.get((operation.namespace, operation.key), _UNCHANGED)
    newest = key_history.newest_before(first_ns)
    if newest is None and operation.condition != "absent":
        return True  # the key may have been missing
    changes = [] if newest is None else [newest]
    changes += [
        change
        for change in key_history.acked_during(first_ns, last_ns)
        if newest is None or change.version > newest.version
    ]
    since_ns = -1 if newest is None else newest.write.at_ns
    unknown = list(key_history.unknown_during(since_ns, last_ns))
    if len(operation.condition) == VERSION_DIGITS:
        return bool(unknown) or any(
            change.version != operation.condition or may_remove(change.operation)
            for change in changes
        )
    opposite = "present" if operation.condition == "absent" else "absent"
    return any(
        _may_meet(opposite, one) for one in chain((change.operation for change in changes), unknown)
    )


def _may_meet(condition: str, last: Requested) -> bool:
    """Return whether `condition` may be true when `last` was the last operation on the key.

    `condition` is "absent" or "present".
    """
    return may_remove(last) if condition == "absent" else last.kind == "put"


def _key_histories(history: Sequence[Record]) -> dict[Key, _KeyHistory]:
    key_histories: dict[Key, _KeyHistory] = {}
    ends = {record.write: record for record in history if isinstance(record, Ended)}
    for write in history:
        if not isinstance(write, Invoked):
            continue
        end = ends.get(write.write)
        for index, operation in enumerate(write.operations):
            if not operation.key or (end is not None and end.ending == "refused"):
                continue
            key_history = key_histories.setdefault(
                (operation.namespace, operation.key), _KeyHistory()
            )
            if end is not None and end.ending == "acked":
                key_history.acked.append(
                    _AckedChange(end.versions[index], operation, write, end.at_ns)
                )
            else:
                until_ns = write.at_ns + write.deadline_ms * 1_000_000
                key_history.unknown.append(_UnknownChange(operation, write.at_ns, until_ns))
    for key_history in key_histories.values():
        key_history.sort()
    return key_histories


_UNCHANGED = _KeyHistory()
_UNCHANGED.sort()
