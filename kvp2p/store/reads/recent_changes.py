"""The latest writes to a namespace, the newest first, each with the rows that it has replaced.

Decides: where the writes are found. A small namespace merges the versions of all its keys. That
reaches as far as the history, and has the last write of each key however old it is. A large one
reads the log backwards. All namespaces share the log, and a Purge cuts it after about an hour.
Keeps true
* An atomic write is one change, and no page ends within it.
* The row before a write is exact, or it is marked as unknown. A write without its row is left out.
* A page reads a limited number of rows, so it may be empty [I9].
In and out: a read transaction of a member and a version in, a page of changes out.
"""

import heapq
from collections.abc import Iterable, Iterator
from itertools import groupby, islice, starmap, takewhile
from operator import itemgetter
from typing import Final, NamedTuple

from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.row import row_version
from kvp2p.core.ids import LAST_POSITION, NamespaceId, Stamp, Version, moved_version, version_stamp
from kvp2p.core.limits import ATOMIC_ROWS_MAX, CHANGES_MERGED_KEYS_MAX, LIST_ROWS_SCANNED_MAX
from kvp2p.core.state.log_positions import written_row
from kvp2p.store.read_transaction import StoreReadTransaction
from kvp2p.store.reads.key_history import ROWS_PER_VERSION, known_keys, require_whole_log
from kvp2p.store.tables import history

_ROWS_PER_KEY: Final = 3 * ROWS_PER_VERSION  # the row of a write, the one before, the stored one


class KeyChange(NamedTuple):
    """The row that a write has given a key, the one that it has replaced, and the stored one."""

    key: bytes
    after: bytes
    before: bytes | None
    now: bytes | None


class PastWrite(NamedTuple):
    """One write. With `is_before_unknown`, the history does not say what its keys had before."""

    version: Version
    keys: list[KeyChange]
    is_before_unknown: bool


class ChangePage(NamedTuple):
    """Some changes. If more may follow, the last item is the version at which the next page begins.

    The pages have each write after the stamp `complete_since`. The exception is a value that has
    replaced nothing, and has expired: a Purge leaves no trace of it.
    """

    items: Iterator[PastWrite | Version]
    complete_since: Stamp


def changes_upto(txn: StoreReadTransaction, namespace: NamespaceId, newest: Version) -> ChangePage:
    """Return the page that begins at the version `newest`. Raises RequestError and StoreError."""
    require_whole_log(txn)
    start = txn.history_start(namespace)
    keys = islice(known_keys(txn, namespace, b"", None), CHANGES_MERGED_KEYS_MAX + 1)
    stored = {key: row and row_version(row) for key, row in keys}
    if len(stored) <= CHANGES_MERGED_KEYS_MAX:
        return ChangePage(_from_keys(txn, namespace, stored.items(), newest), start)
    # The start of the log may be within an atomic write.
    oldest = moved_version(txn.log_start, ATOMIC_ROWS_MAX)
    return ChangePage(_from_log(txn, namespace, oldest, newest), max(start, version_stamp(oldest)))


# --- a small namespace


def _from_keys(
    txn: StoreReadTransaction,
    namespace: NamespaceId,
    stored_versions: Iterable[tuple[bytes, bytes | None]],
    newest: Version,
) -> Iterator[PastWrite | Version]:
    def versions_of(key: bytes, stored: bytes | None) -> Iterator[tuple[Version, bytes]]:
        if stored is not None and stored <= newest:
            yield Version(stored), key  # most keys need no look into the history
        for version in map(row_version, txn.replaced_rows((namespace, key), newest)):
            if version != stored and not txn.epoch.excludes(version):
                yield version, key

    rows_left = LIST_ROWS_SCANNED_MAX
    merged = heapq.merge(*starmap(versions_of, stored_versions), reverse=True)
    for version, written in groupby(merged, itemgetter(0)):
        if rows_left <= 0:
            yield version
            return
        rows = {key: _row_of(txn, (namespace, key), version) for _, key in written}
        rows_left -= _ROWS_PER_KEY * len(rows)
        yield _change(txn, namespace, version, rows)


def _row_of(txn: StoreReadTransaction, row_key: RowKey, version: Version) -> bytes:
    stored = txn.row(*row_key)
    if stored is not None and row_version(stored) == version:
        return stored
    return next(txn.replaced_rows(row_key, version))


# --- a large namespace


def _from_log(
    txn: StoreReadTransaction, namespace: NamespaceId, oldest: Version, newest: Version
) -> Iterator[PastWrite | Version]:
    rows_left = LIST_ROWS_SCANNED_MAX
    lowest = None  # the first position of the change that was yielded last
    for position, row_key in txn.positions_backwards(newest):
        if position <= oldest:
            return
        if lowest is not None and position >= lowest:
            continue
        if rows_left <= 0:
            yield position
            return
        rows_left -= 1
        if row_key[0] != namespace:
            continue
        rows_left -= _ROWS_PER_KEY
        row = _row_near(txn, position, row_key)
        if row is None or not _is_written_at(txn, position, row_key, row):
            continue
        version = row_version(row)
        rows = {row_key[1]: row}
        lowest = position
        for earlier, key, other in _rest_of_write(txn, namespace, position, version):
            rows_left -= _ROWS_PER_KEY
            if other is not None and key not in rows:
                rows[key], lowest = other, earlier
        yield _change(txn, namespace, version, rows)


def _rest_of_write(
    txn: StoreReadTransaction, namespace: NamespaceId, position: Version, version: Version
) -> Iterator[tuple[Version, bytes, bytes | None]]:
    """Walk back from `position` to find the other keys of the atomic write with this version.

    Yields (position, key, row) for each step, so that the caller can count the work. `row` is None
    if it was purged, or belongs to a later write.
    """
    for earlier, row_key in islice(txn.positions_backwards(position), 1, None):
        if row_key[0] != namespace or moved_version(earlier, ATOMIC_ROWS_MAX) <= version:
            return
        row = _row_near(txn, earlier, row_key)
        if row is not None and row_version(row) < version:
            return
        yield earlier, row_key[1], row if row and row_version(row) == version else None


def _row_near(txn: StoreReadTransaction, position: Version, row_key: RowKey) -> bytes | None:
    """Return the row of a position. If that is gone, it may be the row of a later write."""
    # After a Purge, the last row of a deleted key is only in the history.
    last = txn.row(*row_key) or next(txn.replaced_rows(row_key, LAST_POSITION), None)
    return last and written_row(txn, position, row_key, last)


def _is_written_at(
    txn: StoreReadTransaction, position: Version, row_key: RowKey, row: bytes
) -> bool:
    """Return whether a row belongs to this position, and not to a later one of its key."""
    version = row_version(row)
    following = takewhile(lambda indexed: indexed[0] <= version, txn.positions(position))
    return version == position or all(other != row_key for _, other in following)


# --- both


def _change(
    txn: StoreReadTransaction, namespace: NamespaceId, version: Version, rows: dict[bytes, bytes]
) -> PastWrite:
    is_before_unknown = version_stamp(version) <= txn.history_start(namespace)
    keys = [
        KeyChange(
            key=key,
            after=row,
            before=None
            if is_before_unknown
            else history.replaced_by(txn.tables, namespace + key, row),
            now=txn.row(namespace, key),
        )
        for key, row in sorted(rows.items())
    ]
    return PastWrite(version, keys, is_before_unknown)
