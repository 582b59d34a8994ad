"""The versions of a key that a store still has, the keys at an earlier time, and deleted keys.

Keeps true
* A large value is listed only when readers see it, that is when all its chunks are stored [I3].
* The content of an expired value is never returned [I7].
* An earlier state is exact, or it is refused. Values that have expired since are not part of it.
* The work for one key is limited, however many versions it has [I9].
In and out: a read transaction and a key or a prefix in, rows out.
"""

import heapq
import time
from collections.abc import Iterable, Iterator
from itertools import groupby, islice, takewhile
from operator import itemgetter
from typing import Final, NamedTuple

from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.row import has_same_content, is_tombstone, row_chunks, row_version
from kvp2p.core.errors import RemoteProtocolError, RequestError, StoreCorrupt
from kvp2p.core.ids import (
    ID_BYTES,
    LAST_POSITION,
    VERSION_ZERO,
    NamespaceId,
    Stamp,
    Version,
    stamp_wall_ms,
    version_stamp,
)
from kvp2p.core.limits import DELETES_SEARCHED_MAX
from kvp2p.core.state.chunk_rows import shown_row
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.store.read_transaction import StoreReadTransaction
from kvp2p.store.reads.listing import is_hidden
from kvp2p.store.tables import history
from kvp2p.store.tables.history_shares import Room, size_after_drop

ROWS_PER_VERSION: Final = 5  # guess: the cost of a lookup in the history, in listed rows


class KeyVersion(NamedTuple):
    """A row of a key. `is_current` means that a read returns it now.

    `has_value` is False for a delete, an expired value, and a large value that lacks chunks.
    """

    row: bytes
    is_current: bool
    has_value: bool


def versions_of(
    txn: ReadTransaction, row_key: RowKey, now_s: float, newest: Version = LAST_POSITION
) -> Iterator[KeyVersion]:
    """Iterate over the versions of a key, from the version `newest` to the oldest one."""
    shown = shown_row(txn, *row_key)
    first = [] if shown is None or row_version(shown) > newest else [shown]
    rows = heapq.merge(first, txn.replaced_rows(row_key, newest), key=row_version, reverse=True)
    # While a large value lacks chunks, readers see a row that is in the history, too.
    for _, (row, *_) in groupby(rows, row_version):
        is_live = not is_hidden(row, lambda: now_s)
        is_current = is_live and row == shown
        is_readable = is_current or (is_live and has_value(txn, row_key[0], row))
        yield KeyVersion(row, is_current, is_readable)


def has_value(txn: ReadTransaction, namespace: NamespaceId, row: bytes) -> bool:
    """Return whether the store has the value of a row, or a read would try to fetch it."""
    return has_chunks(txn, row) or txn.edge_progress.caching.covers(namespace)


def has_chunks(txn: ReadTransaction, row: bytes) -> bool:
    """Return whether the store has all chunks of a row. A small value needs none."""
    return all(state and state.is_stored for state in map(txn.chunk_state, row_chunks(row)))


class PastKey(NamedTuple):
    """The row of a key at an earlier time, and its stored row. None means that it has no value."""

    key: bytes
    then: bytes | None
    now: bytes | None

    @property
    def is_changed(self) -> bool:
        """Whether value, metadata or expiry differ. Versions and the storage do not count."""
        if self.then is None or self.now is None:
            return self.then != self.now
        try:
            return not has_same_content(self.then, self.now)
        except RemoteProtocolError as error:
            raise StoreCorrupt(f"the chunk list of a row is damaged: {error}") from error


def require_whole_log(txn: ReadTransaction) -> None:
    """Raise RequestError `not_caught_up` while the store has rows that its log has not reached."""
    if not txn.bootstrapped or txn.uncovered != VERSION_ZERO:
        raise RequestError("not_caught_up", "this node is still catching up with the log")


def history_since_ms(txn: StoreReadTransaction, namespace: NamespaceId) -> int:
    """Return the earliest time at which the state of a namespace is known, or 0 for any time."""
    return stamp_wall_ms(txn.history_start(namespace))


def history_rooms(
    txn: StoreReadTransaction, namespaces: Iterable[NamespaceId], bytes_max: int
) -> Iterator[int]:
    """Yield how many bytes each namespace can have in the history now, if its limit is this."""
    if not txn.divides_history:
        return (size_after_drop(bytes_max) for _ in namespaces)
    room = Room(txn.tables, txn.history_bytes, bytes_max)
    return (room.for_share(space, txn.history_share(space).kept) for space in namespaces)


def keys_at(
    txn: StoreReadTransaction,
    namespace: NamespaceId,
    prefix: bytes,
    after: bytes | None,
    stamp: Stamp,
    now_s: float,
) -> Iterator[PastKey]:
    """Iterate in byte order over the keys after `after` that may have had a value at a stamp, or
    have one now. The stamp must not be beyond the position of a member.

    Raises RequestError `not_caught_up` and `history_too_short`, and StoreCorrupt.
    """
    require_whole_log(txn)
    if stamp < (start := txn.history_start(namespace)):
        seconds, ms = divmod(stamp_wall_ms(start), 1_000)
        since = time.strftime(f"%Y-%m-%dT%H:%M:%S.{ms:03}Z", time.gmtime(seconds))
        message = f"in this namespace, the history of this node reaches back only to {since}"
        raise RequestError("history_too_short", message)
    last = version_stamp(txn.position)

    def if_live(row: bytes | None) -> bytes | None:
        return None if row is None or is_hidden(row, lambda: now_s) else row

    for key, stored in known_keys(txn, namespace, prefix, after):
        then = stored
        if stored is None or version_stamp(row_version(stored)) > stamp:
            then = history.row_before(txn.tables, namespace + key, stored, stamp, last)
        yield PastKey(key, if_live(then), if_live(stored))


def deleted_keys(
    txn: StoreReadTransaction,
    namespace: NamespaceId,
    prefix: bytes,
    after: bytes | None,
    now_s: float,
) -> Iterator[tuple[bytes, list[KeyVersion]]]:
    """Iterate in byte order over all keys after `after`, so that the caller can limit its work.

    For a deleted key, the list has its latest deletes, followed by its last put if that is found.
    For any other key, the list is empty.
    """
    for key, stored in known_keys(txn, namespace, prefix, after):
        found: list[KeyVersion] = []
        if stored is None or is_tombstone(stored):
            for kept in islice(versions_of(txn, (namespace, key), now_s), DELETES_SEARCHED_MAX + 1):
                found.append(kept)
                if not is_tombstone(kept.row):
                    break
        yield key, found if found and is_tombstone(found[0].row) else []


def known_keys(
    txn: StoreReadTransaction, namespace: NamespaceId, prefix: bytes, after: bytes | None
) -> Iterator[tuple[bytes, bytes | None]]:
    """Iterate over keys and their stored rows. A key that has only a history comes with None."""
    first = prefix if after is None else max(prefix, after + b"\0")
    full_keys = history.purged_keys(txn.tables, namespace + first)
    purged = takewhile(lambda full_key: full_key.startswith(namespace), full_keys)
    # Of two items with the same key, the one with the stored row comes first.
    rows = heapq.merge(
        txn.rows(namespace, first, prefix=prefix),
        ((full_key[ID_BYTES:], None) for full_key in purged),
        key=itemgetter(0),
    )
    for key, ((_, stored), *_) in groupby(rows, itemgetter(0)):
        if not key.startswith(prefix):
            return
        yield key, stored
