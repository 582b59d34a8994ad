"""C5: every value that a node shows or stores was written by a client exactly as it is.

Keeps true: histories contain one hash for a value and its metadata together (`history.content_of`).
So the checker also notices if a node combines the value of one write with the metadata of another.
In and out: a history in; violations out.
"""

from collections.abc import Iterator, Sequence

from tests.simulator.checkers.violations import RECORDS, SYSTEM, Violation, show_key
from tests.simulator.history import Ended, Invoked, Read, Record, StoreState, Watched, WatchOpened


def check_nothing_invented(history: Sequence[Record]) -> Iterator[Violation]:
    """C5: each value that was read, watched or stored comes from a write to the same key, and this
    write was not refused [I10].
    """
    refused = {
        record.write
        for record in history
        if isinstance(record, Ended) and record.ending == "refused"
    }
    was_refused: dict[tuple[str, str, str], bool] = {}  # by namespace, key and content
    for record in history:
        if isinstance(record, Invoked):
            for operation in record.operations:
                written = (operation.namespace, operation.key, operation.content)
                was_refused[written] = was_refused.get(written, True) and record.write in refused
    for node, namespace, key, content in _contents(history):
        where = f"{show_key((namespace, key))} at {node}"
        if (namespace, key, content) not in was_refused:
            yield Violation("C5", f"{where} has a value that no client wrote: {content}")
        elif was_refused[namespace, key, content]:
            yield Violation("C5", f"{where} has a value whose write was refused: {content}")


def _contents(history: Sequence[Record]) -> Iterator[tuple[str, str, str, str]]:
    """Yield (node, namespace, key, content) for all values that were read, watched or stored.

    System rows are left out, because member machines write them too. The records of idempotency
    keys are left out only in stores: no client may read or watch one.
    """
    opened: dict[int, WatchOpened] = {}
    for record in history:
        if isinstance(record, WatchOpened):
            opened[record.watcher] = record
        elif isinstance(record, Watched):
            watch = opened[record.watcher]
            for event in record.events:
                if event.content:
                    yield watch.node, watch.namespace, event.key, event.content
        elif isinstance(record, Read):
            if record.content and record.namespace != SYSTEM:
                yield record.node, record.namespace, record.key, record.content
        elif isinstance(record, StoreState):
            for row in record.rows:
                if row.content and row.namespace not in (SYSTEM, RECORDS):
                    yield record.node, row.namespace, row.key, row.content
