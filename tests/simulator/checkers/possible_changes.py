"""What may have happened to a key up to some moment of a history, as far as clients know.

Decides: whether an existing key may have been removed, and whether a removed key may have been put
again.
Keeps true: a change is possible from the moment when a client sent it, until it is refused. If its
outcome stays unknown, it stays possible for ever.
In and out: the caller adds the records of a history in the order of time. Each answer is for the
time of the record that was added last.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence

from tests.simulator.checkers.violations import Key
from tests.simulator.history import Ended, Invoked, Listing, Read, Record, Requested

_DELETES_NAMESPACE = ("drop", "hide")


def may_remove(operation: Requested) -> bool:
    """Return whether an operation removes its key, at once or when the stored value expires."""
    return operation.kind == "delete" or operation.expires_in_s > 0


def may_store(operation: Requested) -> bool:
    """Return whether an operation stores a value."""
    return operation.kind == "put"


class PossibleChanges:
    """The possible changes of one sort, such as removals. `counts` tells whether an operation is of
    this sort.

    The deletion of a namespace counts for every sort, because it changes all keys of the namespace.
    Unless it was refused, it stays possible for ever: a node may not have applied an undelete yet.
    """

    def __init__(self, counts: Callable[[Requested], bool]) -> None:
        self._counts = counts
        self._open: dict[int, Invoked] = {}
        # for each key: number of changes without an outcome
        self._unknown: Counter[Key] = Counter()
        # for each key: version of the newest acknowledged change
        self._greatest: dict[Key, str] = {}
        self._deleted_namespaces: Counter[str] = Counter()

    def add(self, record: Record) -> None:
        """Add the next record of the history."""
        if isinstance(record, Invoked):
            if any(
                operation.kind in _DELETES_NAMESPACE or self._counts(operation)
                for operation in record.operations
            ):
                self._open[record.write] = record
                self._count(record, 1)
        elif isinstance(record, Ended) and record.ending in ("acked", "refused"):
            invoked = self._open.pop(record.write, None)
            if invoked is None:
                return
            self._count(invoked, -1)
            # A refused write has no versions.
            for operation, version in zip(invoked.operations, record.versions, strict=False):
                if operation.kind in _DELETES_NAMESPACE:
                    self._deleted_namespaces[operation.namespace] += 1
                elif self._counts(operation):
                    key = (operation.namespace, operation.key)
                    self._greatest[key] = max(version, self._greatest.get(key, ""))

    def _count(self, invoked: Invoked, count: int) -> None:
        for operation in invoked.operations:
            if operation.kind in _DELETES_NAMESPACE:
                self._deleted_namespaces[operation.namespace] += count
            elif self._counts(operation):
                self._unknown[operation.namespace, operation.key] += count

    def is_namespace_deleted(self, namespace: str) -> bool:
        """Return whether a namespace may have been deleted."""
        return self._deleted_namespaces[namespace] > 0

    def may_follow(self, key: Key, version: str) -> bool:
        """Return whether a change of this sort may have given the key `version` or a greater
        version.
        """
        return (
            self.is_namespace_deleted(key[0])
            or self._unknown[key] > 0
            or self._greatest.get(key, "") >= version
        )


def in_order_of_time(history: Sequence[Record]) -> Iterator[tuple[int, Record, bool]]:
    """Yield (index, record, begins) for all records that have a time, in the order of time.

    Reads and listings come twice: when they begin (`begins` is true) and when they end. When a read
    begins at the same time as another record, the read comes first, because it may have missed the
    effect of that record. But a read that also ends at this time keeps its place in the history.
    """
    order = []
    for index, record in enumerate(history):
        at_ns = getattr(record, "at_ns", None)
        if at_ns is None:
            continue  # records without a time describe the end of the run
        if isinstance(record, Read | Listing):
            begins_ns = record.began_ns or at_ns
            order.append((begins_ns, begins_ns == at_ns, index, False))
        order.append((at_ns, True, index, True))
    order.sort()
    for _, _, index, has_ended in order:
        yield index, history[index], not has_ended
