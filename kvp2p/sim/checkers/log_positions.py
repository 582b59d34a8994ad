"""C11, I2 and I8: each log position is issued once, and no issuer is closed before its last
position.

Keeps true: the checkers use the `Issued` records of a history. The simulator writes such a record
for each operation that became durable on the disk of a leader. In histories of real clusters, these
records are derived from the acknowledgements.
In and out: a history in; violations out.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from kvp2p.sim.checkers.acknowledged_writes import issuer_of, position_of
from kvp2p.sim.checkers.violations import Violation, show_time, states_of
from kvp2p.sim.history import Elected, Ended, Issued, Record


def check_positions_issued_once(history: Sequence[Record]) -> Iterator[Violation]:
    """C11: no log position is used for two different operations, and no issuer is used by two nodes
    [I2].
    """
    issued: dict[tuple[str, int, str], Issued] = {}
    nodes: dict[str, str] = {}
    for record in history:
        if not isinstance(record, Issued):
            continue
        # The operations of an atomic write have the same stamp, but different keys.
        operation = record.operation
        part = operation.namespace + operation.key if operation.is_atomic else ""
        before = issued.setdefault((record.issuer, record.stamp, part), record)
        if before.operation != record.operation:
            yield Violation(
                "C11",
                f"position {record.issuer} {record.stamp:x} was issued for {before.operation} at "
                f"{show_time(before.at_ns)} and for {record.operation} at "
                f"{show_time(record.at_ns)}",
            )
        if nodes.setdefault(record.issuer, record.node) != record.node:
            yield Violation(
                "C11",
                f"issuer {record.issuer} was used by {nodes[record.issuer]} and {record.node}",
            )


def check_terms_have_one_leader(history: Sequence[Record]) -> Iterator[Violation]:
    """I2: a majority elects at most one leader in a term."""
    if not any(isinstance(record, Elected) for record in history):
        return
    leaders: dict[int, Issued] = {}
    for record in history:
        if isinstance(record, Issued):
            first = leaders.setdefault(record.term, record)
            if first.issuer != record.issuer:
                yield Violation(
                    "I2", f"{first.node} and {record.node} were both elected in term {record.term}"
                )
                leaders[record.term] = record


def check_stamps_grow(history: Sequence[Record]) -> Iterator[Violation]:
    """I2: the stamps that a node issues only grow, even if its clock is set back.

    After its disk was replaced, a node may begin again with smaller stamps.
    """
    last: dict[tuple[str, int], Issued] = {}
    for record in history:
        if isinstance(record, Issued):
            before = last.setdefault((record.node, record.disk), record)
            if record.stamp < before.stamp:
                yield Violation(
                    "I2",
                    f"{record.node} issued the stamp {record.stamp:x} at "
                    f"{show_time(record.at_ns)}, after the greater stamp {before.stamp:x} at "
                    f"{show_time(before.at_ns)}",
                )
            last[record.node, record.disk] = record


def check_issuers_are_closed(history: Sequence[Record]) -> Iterator[Violation]:
    """I8: at the end all issuers except the leader's are closed in every store.

    The position at which an issuer is closed must not be before its last write.
    """
    leaders = [record.issuer for record in history if isinstance(record, Issued)]
    if not leaders:
        return
    current = leaders[-1]
    last: dict[str, int] = {}
    for record in history:
        if isinstance(record, Ended) and record.ending == "acked":
            for version in record.versions:
                issuer = issuer_of(version)
                last[issuer] = max(position_of(version), last.get(issuer, 0))
    for state in states_of(history):
        closed_at = {row.issuer: row.closed for row in state.issuers}
        for issuer, stamp in state.vector:
            closed = closed_at.get(issuer)
            top = max(stamp, last.get(issuer, 0))
            if issuer == current:
                if closed is not None:
                    yield Violation(
                        "I8", f"{state.node} has closed the leader's issuer {issuer} at {closed:x}"
                    )
            elif closed is None:
                yield Violation(
                    "I8", f"{state.node} has the issuer {issuer} open, but its node does not lead"
                )
            elif closed < top:
                yield Violation(
                    "I8",
                    f"{state.node} has closed the issuer {issuer} at {closed:x}, before its last "
                    f"position {top:x}",
                )
