"""C6 and I10: a write is applied once and completely, or not at all. It is not applied after its
deadline.

Decides: whether any put was applied twice, whether a write of unknown outcome was applied only in
part, and whether it won over a write that began after its deadline.
Keeps true: a write is recognised by the contents that it stored. So the checkers ignore contents
that several operations have written.
In and out: a history in; violations out.

Why the deadline matters: when a link ends, the sending node tells its client that the outcome of a
write is unknown. The client may then write again through another node, while the first write is
still on its way to the leader. If the first write arrives last, it wins over the second write,
although the second write is newer and acknowledged. No system can avoid this without long waits.
But it can happen only if the second write begins before the deadline of the first write.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterator, Sequence

from kvp2p.sim.checkers.acknowledged_writes import issuer_of, position_of
from kvp2p.sim.checkers.possible_changes import may_remove
from kvp2p.sim.checkers.violations import SYSTEM, Key, Violation, show_key, show_time, states_of
from kvp2p.sim.history import Ended, Invoked, Issued, Read, Record

# A write may be applied this long after its deadline. Guess: the deadline is measured with the
# clocks of two machines, and these may differ by 2 ms after 5 s.
SLACK_MS = 50

_Content = tuple[str, str, str]  # namespace, key, content
_Position = tuple[str, int]  # issuer, stamp


def check_writes_are_applied_once(history: Sequence[Record]) -> Iterator[Violation]:
    """I10: no operation is applied at two log positions. A second position would show that a node
    has sent the write twice.
    """
    for content, positions in _positions(history).items():
        if len(positions) > 1:
            (first, other), key = sorted(positions)[:2], (content[0], content[1])
            yield Violation(
                "I10",
                f"one put of {show_key(key)} was applied at position {_show(first)} and again at "
                f"{_show(other)}",
            )


def check_unknown_writes_are_atomic(history: Sequence[Record]) -> Iterator[Violation]:
    """C6: a write of unknown outcome was applied completely or not at all.

    This is checked in the stores at the end of the run. An operation also counts as applied if a
    newer write has replaced its value.
    """
    positions = _positions(history)
    states = states_of(history)
    stored = [{(row.namespace, row.key): row.version for row in state.rows} for state in states]
    may_be_gone = _possibly_removed(history)
    terms = _terms(history)
    for write in _unknown(history):
        first = _first_position(write, positions)
        if first is None or len(write.operations) == 1 or first[0] not in terms:
            continue
        issuer, stamp = first
        for state, versions in zip(states, stored, strict=True):
            for index, operation in enumerate(write.operations):
                key = (operation.namespace, operation.key)
                version = versions.get(key)
                if version is None:
                    is_applied = key in may_be_gone or operation.namespace not in state.namespaces
                else:
                    own = stamp if operation.is_atomic else stamp + index
                    is_applied = version >= f"{terms[issuer]}{own:016x}{issuer}"
                if not is_applied:
                    yield Violation(
                        "C6",
                        f"{state.node} has only a part of write {write.write}, whose outcome was "
                        f"unknown: {show_key(key)} has version {version}",
                    )


def check_no_write_applied_after_its_deadline(history: Sequence[Record]) -> Iterator[Violation]:
    """C6: a write of unknown outcome does not win over a write that began after its deadline."""
    invoked = {record.write: record for record in history if isinstance(record, Invoked)}
    # For each issuer, all acknowledged operations as (time when the write began, stamp, number of
    # the write). They are sorted below.
    acked: dict[str, list[tuple[int, int, int]]] = {}
    for record in history:
        if isinstance(record, Ended) and record.ending == "acked":
            write = invoked[record.write]
            for operation, version in zip(write.operations, record.versions, strict=True):
                if operation.key:
                    acked.setdefault(issuer_of(version), []).append(
                        (write.at_ns, position_of(version), write.write)
                    )
    # `least[issuer][i]` is the smallest (stamp, number of the write) in `acked[issuer][i:]`.
    least: dict[str, list[tuple[int, int]]] = {}
    for issuer, writes in acked.items():
        writes.sort()
        so_far = [(writes[-1][1], writes[-1][2])]
        for _, stamp, number in reversed(writes[:-1]):
            so_far.append(min(so_far[-1], (stamp, number)))
        least[issuer] = so_far[::-1]
    positions = _positions(history)
    for write in _unknown(history):
        first = _first_position(write, positions)
        if first is None or first[0] not in acked:
            continue
        issuer, stamp = first
        deadline_ns = write.at_ns + (write.deadline_ms + SLACK_MS) * 1_000_000
        later = bisect_right(acked[issuer], deadline_ns, key=lambda one: one[0])
        if later < len(least[issuer]) and least[issuer][later][0] < stamp:
            newer = invoked[least[issuer][later][1]]
            yield Violation(
                "C6",
                f"write {write.write} of {show_time(write.at_ns)} had an unknown outcome and was "
                f"applied after its deadline, over write {newer.write} of "
                f"{show_time(newer.at_ns)}",
            )


def _positions(history: Sequence[Record]) -> dict[_Content, set[_Position]]:
    """Return the log positions at which each content was seen. Contents that several operations
    have written are left out.
    """
    operations = Counter(
        (operation.namespace, operation.key, operation.content)
        for record in history
        if isinstance(record, Invoked)
        for operation in record.operations
        if operation.kind == "put" and operation.namespace != SYSTEM
    )
    positions: dict[_Content, set[_Position]] = {
        content: set() for content, count in operations.items() if count == 1
    }

    def note(namespace: str, key: str, content: str, position: _Position) -> None:
        if (namespace, key, content) in positions:
            positions[namespace, key, content].add(position)

    def note_version(namespace: str, key: str, content: str, version: str) -> None:
        note(namespace, key, content, (issuer_of(version), position_of(version)))

    for record in history:
        if isinstance(record, Read) and record.version is not None:
            note_version(record.namespace, record.key, record.content, record.version)
        elif isinstance(record, Issued):
            put = record.operation
            note(put.namespace, put.key, put.content, (record.issuer, record.stamp))
    for state in states_of(history):
        for row in state.rows:
            note_version(row.namespace, row.key, row.content, row.version)
    return positions


def _terms(history: Sequence[Record]) -> dict[str, str]:
    """Return the term of each issuer, as the first 8 digits of its versions."""
    stored = [row.version for state in states_of(history) for row in state.rows]
    read = [
        record.version
        for record in history
        if isinstance(record, Read) and record.version is not None
    ]
    return {issuer_of(version): version[:8] for version in stored + read}


def _first_position(write: Invoked, positions: dict[_Content, set[_Position]]) -> _Position | None:
    """Return the log position of a write's first operation, or None if nothing of the write was
    seen.

    The operations of a write have successive stamps, or the same one if the write is atomic. So the
    position of the first operation can be computed from the position of any other.
    """
    for index, operation in enumerate(write.operations):
        content = (operation.namespace, operation.key, operation.content)
        for issuer, stamp in sorted(positions.get(content, ())):
            return issuer, stamp if operation.is_atomic else stamp - index
    return None


def _unknown(history: Sequence[Record]) -> list[Invoked]:
    """Return the writes of unknown outcome."""
    known = {
        record.write
        for record in history
        if isinstance(record, Ended) and record.ending in ("acked", "refused")
    }
    return [
        record for record in history if isinstance(record, Invoked) and record.write not in known
    ]


def _possibly_removed(history: Sequence[Record]) -> set[Key]:
    """Return the keys that a client wanted to delete, or to which it wrote a value that expires."""
    return {
        (operation.namespace, operation.key)
        for record in history
        if isinstance(record, Invoked)
        for operation in record.operations
        if may_remove(operation)
    }


def _show(position: _Position) -> str:
    return f"{position[1]:x} of {position[0]}"
