"""C8: a list that is read page by page has every key that existed during the whole listing. It has
each key once, and in order.

Keeps true: a key is judged only if it certainly existed, or certainly was missing.
* A key certainly existed if the node had shown it to a reader, or had reported its put as visible,
  before the listing began, and if no client can have removed the key since then.
* A key was certainly missing if the node had reported its delete as visible before the listing
  began, and if no client can have put the key since then.
In and out: a history in; violations out.
"""

from collections.abc import Iterator, Sequence
from itertools import pairwise

from tests.simulator.checkers.possible_changes import (
    PossibleChanges,
    in_order_of_time,
    may_remove,
    may_store,
)
from tests.simulator.checkers.violations import Violation, show_key, show_time
from tests.simulator.history import Ended, Invoked, Listing, Read, Record

_Place = tuple[str, int, str]  # node, number of the node's disk, namespace


def check_listings_are_in_order(history: Sequence[Record]) -> Iterator[Violation]:
    """C8: the keys of a listing are in ascending order, and no key comes twice. All keys start with
    the prefix that the client asked for.
    """
    for record in history:
        if isinstance(record, Listing):
            for first, second in pairwise(record.keys):
                if first >= second:
                    yield Violation("C8", f"{_show(record)} had key {second} after {first}")
            for key in record.keys:
                if not key.startswith(record.prefix):
                    text = f"{_show(record)} had key {key}, which lacks the prefix {record.prefix}"
                    yield Violation("C8", text)


def check_listings_are_complete(history: Sequence[Record]) -> Iterator[Violation]:
    """C8: a listing has every key that existed during the whole listing, and no key that was
    missing during the whole listing.
    """
    known = _KnownKeys()
    removals, puts = PossibleChanges(may_remove), PossibleChanges(may_store)
    before: dict[int, tuple[dict[str, str], dict[str, str]]] = {}
    for index, record, begins in in_order_of_time(history):
        removals.add(record)
        puts.add(record)
        if not begins:
            known.add(record)
        if not isinstance(record, Listing):
            continue
        place = (record.node, record.disk, record.namespace)
        if begins:
            existing, missing = known.existing.get(place, {}), known.missing.get(place, {})
            before[index] = (dict(existing), dict(missing))
            continue
        existing, missing = before.pop(index)
        keys = set(record.keys)
        last = "" if record.is_whole or not record.keys else record.keys[-1]
        for key, version in existing.items():
            was_passed = record.is_whole or key <= last
            if key in keys or not key.startswith(record.prefix) or not was_passed:
                continue
            if not removals.may_follow((record.namespace, key), version):
                name = show_key((record.namespace, key))
                yield Violation(
                    "C8", f"{_show(record)} missed {name}, which existed with version {version}"
                )
        for key in record.keys:
            if key in missing and not puts.may_follow((record.namespace, key), missing[key]):
                name = show_key((record.namespace, key))
                yield Violation("C8", f"{_show(record)} had {name}, deleted as {missing[key]}")


class _KnownKeys:
    """For each node, the keys that it has shown to clients as existing, and those that it has shown
    as deleted. Each key is stored with the greatest version that the node has shown.
    """

    def __init__(self) -> None:
        self.existing: dict[_Place, dict[str, str]] = {}
        self.missing: dict[_Place, dict[str, str]] = {}
        self._writes: dict[int, Invoked] = {}

    def add(self, record: Record) -> None:
        if isinstance(record, Invoked):
            self._writes[record.write] = record
        elif isinstance(record, Read) and record.version is not None and record.content:
            place = (record.node, record.disk, record.namespace)
            _raise(self.existing.setdefault(place, {}), record.key, record.version)
        elif isinstance(record, Ended) and record.ending == "acked" and record.visible:
            invoked = self._writes[record.write]
            for operation, version in zip(invoked.operations, record.versions, strict=True):
                place = (invoked.node, record.disk, operation.namespace)
                if operation.kind == "put":
                    _raise(self.existing.setdefault(place, {}), operation.key, version)
                elif operation.kind == "delete":
                    _raise(self.missing.setdefault(place, {}), operation.key, version)


def _raise(versions: dict[str, str], key: str, version: str) -> None:
    versions[key] = max(version, versions.get(key, ""))


def _show(listing: Listing) -> str:
    when = f"from {show_time(listing.began_ns)} to {show_time(listing.at_ns)}"
    return f"a listing at {listing.node} {when}"
