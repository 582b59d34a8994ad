"""C11 and I2: each log position is issued once, and each term has one leader.

Keeps true: the checkers use the `Issued` records of a history. The simulator writes such a record
for each operation that became durable on any disk. In histories of real clusters, these records are
derived from the acknowledgements.
In and out: a history in; violations out.
"""

from collections.abc import Iterator, Sequence

from tests.simulator.checkers.acknowledged_writes import epoch_of, nonce_of, term_of
from tests.simulator.checkers.violations import Violation, show_time
from tests.simulator.history import Forked, Issued, Record


def check_positions_issued_once(history: Sequence[Record]) -> Iterator[Violation]:
    """C11: no log position is used for two different operations [I2]."""
    issued: dict[tuple[str, str], Issued] = {}
    for record in history:
        if not isinstance(record, Issued):
            continue
        # The operations of an atomic write have the same version, but different keys.
        operation = record.operation
        part = operation.namespace + operation.key if operation.is_atomic else ""
        before = issued.setdefault((record.version, part), record)
        if before.operation != record.operation:
            yield Violation(
                "C11",
                f"position {record.version} was issued for {before.operation} at "
                f"{show_time(before.at_ns)} and for {record.operation} at "
                f"{show_time(record.at_ns)}",
            )


def check_terms_have_one_leader(history: Sequence[Record]) -> Iterator[Violation]:
    """I2: at most one node leads in each term of an epoch.

    An only voter that starts from an unmarked copy cannot know which terms it has forgotten. Its
    nonce must then tell it from the other leader of its term.
    """
    leaders: dict[tuple[str, int, str], str] = {}
    has_copy = any(isinstance(record, Forked) and record.is_unmarked for record in history)
    for record in history:
        if isinstance(record, Issued):
            nonce = nonce_of(record.version) if has_copy else ""
            term = (epoch_of(record.version), term_of(record.version), nonce)
            if leaders.setdefault(term, record.node) != record.node:
                text = f"{leaders[term]} and {record.node} both led in term {term[1]}"
                yield Violation("I2", text)
                leaders[term] = record.node


def check_stamps_grow(history: Sequence[Record]) -> Iterator[Violation]:
    """I2: the versions that a node issues in an epoch only grow, even if its clock is set back.

    After its disk was replaced, a node may begin again with smaller versions.
    """
    last: dict[tuple[str, int, str], Issued] = {}
    for record in history:
        if isinstance(record, Issued):
            place = (record.node, record.disk, epoch_of(record.version))
            before, last[place] = last.get(place, record), record
            if record.version < before.version:
                yield Violation(
                    "I2",
                    f"{record.node} issued {record.version} at {show_time(record.at_ns)}, after "
                    f"the greater version {before.version} at {show_time(before.at_ns)}",
                )
