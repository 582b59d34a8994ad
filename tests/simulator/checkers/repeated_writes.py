"""I10: no write is applied twice, even if no client sees both copies.

Keeps true: a write is recognised by the contents that it stored. So the checker ignores contents
that several operations have written.
In and out: a history in; violations out.
"""

from collections import Counter
from collections.abc import Iterator, Sequence

from tests.simulator.checkers.violations import SYSTEM, Violation, has_fork, show_key, states_of
from tests.simulator.exemptions import Exemption
from tests.simulator.history import NO_DEADLINE_MS, Invoked, Issued, Read, Record

_Content = tuple[str, str, str]  # namespace, key, content


def check_writes_are_applied_once(history: Sequence[Record]) -> Iterator[Violation]:
    """I10: no operation is applied at two log positions. A second position would show that a node
    has sent the write twice.
    """
    for content, positions in _positions(history).items():
        if len(positions) > 1:
            (first, other), key = sorted(positions)[:2], (content[0], content[1])
            yield Violation(
                "I10",
                f"one put of {show_key(key)} was applied at position {first} and again at {other}",
            )


def _positions(history: Sequence[Record]) -> dict[_Content, set[str]]:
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
    positions: dict[_Content, set[str]] = {
        content: set() for content, count in operations.items() if count == 1
    }

    # The next leader may issue a queued write or a sale again. Their features count the commits.
    queued = {
        operation.content
        for record in history
        if isinstance(record, Invoked) and record.deadline_ms == NO_DEADLINE_MS
        for operation in record.operations
    }

    def note(namespace: str, key: str, content: str, position: str) -> None:
        if (namespace, key, content) in positions:
            positions[namespace, key, content].add(position)

    # A new epoch writes the shown value of a key again, if the key's row lacks chunks.
    is_exact = not Exemption.AFTER_A_FORK.applies(has_fork(history))
    for record in history:
        if is_exact and isinstance(record, Read) and record.version is not None:
            note(record.namespace, record.key, record.content, record.version)
        elif isinstance(record, Issued) and record.operation.content not in queued:
            put = record.operation
            note(put.namespace, put.key, put.content, record.version)
    for state in states_of(history) if is_exact else ():
        for row in state.rows:
            note(row.namespace, row.key, row.content, row.version)
    return positions
