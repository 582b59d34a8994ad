"""The history: rows that newer writes of their keys have replaced.

An undo, or a read of an earlier state, needs the old rows of a key. The history keeps them as an
undo log with version chains: it stores rows in the order of their replacement, and each version
leads to the row that it has replaced. A sparse index gives entry points into long chains.

The history has a size limit. Each namespace has a *share* of it, and within a share, the rows that
were replaced first are dropped first. `history_shares.py` decides which share drops rows.

In and out: replaced rows in; the earlier rows of a key out, or its row at an earlier stamp.

    history        share ‖ place → links 1 ‖ row
                   share ‖ stamp 8 of a Purge ‖ hash → 0x7f ‖ namespace ‖ key
    history_index  hash ‖ version 20 of a row → its key in `history`, without the hash
    history_keys   namespace ‖ key, with the hash in place of all after 495 bytes →
                   stamp 8 of a Purge ‖ namespace ‖ key

    share          0xff ‖ namespace, or nothing in an entry that was added before format 4
    hash           blake2b-16(namespace ‖ key)
    place          version 20 that replaced the row, with its term moved to the end ‖ hash
                   or, for a loose row: stamp 8 of the store ‖ the same with its own version

A place begins with the time of the replacement. So a share grows at its end and shrinks at its
start, and a transaction changes few of its pages. The rows of a key form a chain: the version of
each row is a *link* to the place of the row before it, in the share of its namespace or among the
entries without one. A *loose* row has no link that leads to it: it has arrived after a newer row,
or a Purge has removed it. `history_keys` has the keys that a Purge has left with only a history.
Such a key is removed when its entry in `history` is dropped.

Keeps true
1. A row is in the index, or the next newer row of its key in the history links to it. For the
   newest row in the history, the link comes from the stored row of the key.
2. `links` is 0 for a row in the index. Otherwise it counts the rows since the last such row, and
   stays below HISTORY_LINKS_MAX. So a search follows at most that many links [I9].
3. A transaction that adds rows also drops old ones, so the history keeps its size limit [I9].
4. Each row that was written after the stamp `start` of its namespace is stored or in the history,
   and links to the row that it has replaced. So a missing link means that the key had no row. The
   exception is a purged row that has expired and has replaced nothing.
5. Each row of the history counts as a reference to its chunks, and with its whole value for the
   size limit. The chunks themselves are missing if the row was replaced before they had arrived.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import Final, NamedTuple

from msgspec import structs

from kvp2p.core.data.row import (
    ROW_HEAD_BYTES,
    ROW_VERSION,
    counted_bytes,
    is_chunked,
    is_tombstone,
    row_checksum_holds,
    row_version,
)
from kvp2p.core.errors import StoreCorrupt
from kvp2p.core.formats import ArrayStruct, VersionField
from kvp2p.core.ids import (
    FIRST_EPOCH,
    ID_BYTES,
    VERSION_ZERO,
    Stamp,
    Version,
    make_version,
    stamp_first,
    version_stamp,
    version_term,
)
from kvp2p.core.state.chunk_rows import ChunkRows
from kvp2p.core.state.store_port import Replacement
from kvp2p.store.tables.layout import (
    HASH_BYTES,
    HISTORY,
    HISTORY_INDEX,
    HISTORY_KEYS,
    TABLE_KEY_BYTES_MAX,
    ReadableTables,
    WritableTables,
    short_hash,
)

# Links that a search for one version of a key follows. One in so many overwrites of a key changes a
# page of the index. Guess.
HISTORY_LINKS_MAX: Final = 16
# A row counts as this many bytes more: 47 for its place and for LMDB, and a share of the index.
ROW_OVERHEAD_BYTES: Final = 84
UNDIVIDED: Final = b""  # the owner of the entries that do not name their namespace
_SHARE_MARK: Final = b"\xff"  # no stamp begins with it
_LINKS: Final = [bytes([links]) for links in range(HISTORY_LINKS_MAX)]
_ENTRY_VERSION: Final = slice(1 + ROW_VERSION.start, 1 + ROW_VERSION.stop)  # after `links`
_KEY_MARK: Final = b"\x7f"
_ORDERED_BYTES: Final = TABLE_KEY_BYTES_MAX - HASH_BYTES


class HistoryTotals(ArrayStruct, frozen=True):
    """The size of the history in bytes, and two bounds.

    A stored row with a version above `unordered_upto` is newer than the history of its key. The
    history may lack the state of any key at a stamp below `start`.
    """

    kept: int = 0
    unordered_upto: VersionField = VERSION_ZERO
    start: Stamp = Stamp(0)


class Dropped(NamedTuple):
    """The rows that a share has dropped, and when the `newest` of them was replaced.

    `oldest` says the same of the first row that stays. It is None if the share is empty now.
    """

    rows: int
    freed_bytes: int
    newest: Stamp
    oldest: Stamp | None


class _Kept(NamedTuple):
    """A row of the history. `entry_key` is its key in the table `history`."""

    version: bytes
    entry_key: bytes
    row: bytes


def _share_of(owner: bytes) -> bytes:
    return owner and _SHARE_MARK + owner


def _owner_of(entry_key: bytes) -> bytes:
    return bytes(entry_key[1 : 1 + ID_BYTES]) if entry_key[:1] == _SHARE_MARK else UNDIVIDED


class _Chain:
    """Finds the rows of one key."""

    __slots__ = ("_shares", "_tables", "key_hash")

    def __init__(self, tables: ReadableTables, full_key: bytes) -> None:
        self._tables = tables
        self._shares = [_share_of(full_key[:ID_BYTES]), _share_of(UNDIVIDED)]
        self.key_hash = short_hash(full_key)

    def entry_at(self, when: bytes) -> tuple[bytes, bytes] | None:
        """Return the key and the value of the entry whose place is `when` ‖ hash."""
        for _ in range(2):
            entry_key = self._shares[0] + when + self.key_hash
            if (entry := self._tables.get(HISTORY, entry_key)) is not None:
                return entry_key, entry
            self._shares.reverse()  # the next entry is most likely where this one is
        return None

    def linked(self, version: bytes, newest: bytes | None = None) -> _Kept | None:
        """Return the row that a version has replaced. Follow further links down to `newest`."""
        while True:
            entry_key, entry = self.entry_at(stamp_first(version)) or (b"", b"")
            older = bytes(entry[_ENTRY_VERSION])
            if len(entry) <= ROW_HEAD_BYTES or older >= version:  # missing or damaged
                return None
            if newest is None or older <= newest:
                return _Kept(older, entry_key, entry[1:])
            version = older

    def replaced_at(self, version: bytes) -> bytes | None:
        """Return the row that a version has replaced. Raises StoreCorrupt if it is damaged."""
        if (found := self.entry_at(stamp_first(version))) is None:
            return None
        row = bytes(found[1][1:])
        if not row_checksum_holds(row) or row_version(row) >= version:
            raise StoreCorrupt("an earlier version of a key is damaged")
        return row

    def indexed_below(self, bound: bytes) -> _Kept | None:
        """Return the newest row in the index whose version is below `bound`."""
        tables, key_hash = self._tables, self.key_hash
        while (found := tables.last_before(HISTORY_INDEX, key_hash + bound)) is not None:
            if found[0][:HASH_BYTES] != key_hash:
                break
            bound = found[0][HASH_BYTES:]
            entry_key = found[1] + key_hash
            entry = tables.get(HISTORY, entry_key) or b""
            if entry[_ENTRY_VERSION] == bound:  # otherwise it is damaged
                return _Kept(bound, entry_key, entry[1:])
        return None

    def indexed_from(self, bound: bytes) -> bytes | None:
        """Return the oldest version in the index that is not below `bound`."""
        key, _ = next(self._tables.scan(HISTORY_INDEX, self.key_hash + bound), (b"", b""))
        return bytes(key[HASH_BYTES:]) if key[:HASH_BYTES] == self.key_hash else None

    def walk(self, stored: bytes | None, newest: bytes) -> Iterator[_Kept]:
        """Iterate over the rows from the version `newest` to the oldest one."""
        above = newest + b"\x00"
        start = self.indexed_from(above) or (stored and bytes(stored[ROW_VERSION]))
        linked = self.linked(start, newest) if start else None
        is_exact = linked is not None and linked.version == newest  # most callers need only this
        indexed = linked if is_exact else self.indexed_below(above)
        while (kept := max(filter(None, (linked, indexed)), default=None)) is not None:
            yield kept
            linked = self.linked(kept.version)
            if indexed is not None and indexed.version == kept.version:
                indexed = self.indexed_below(kept.version)


def replaced_rows(
    tables: ReadableTables, full_key: bytes, stored: bytes | None, newest: Version
) -> Iterator[bytes]:
    """Iterate over the replaced rows of a key, from the version `newest` to the oldest one.

    `stored` is the stored row of the key.
    """
    return (kept.row for kept in _Chain(tables, full_key).walk(stored, newest))


def replaced_by(tables: ReadableTables, full_key: bytes, row: bytes) -> bytes | None:
    """Return the row that `row` has replaced, or None if the key had none.

    `row` must have been written after the stamp `start`. Raises StoreCorrupt.
    """
    return _Chain(tables, full_key).replaced_at(row_version(row))


def row_before(
    tables: ReadableTables, full_key: bytes, stored: bytes | None, stamp: Stamp, last: Stamp
) -> bytes | None:
    """Return the row that a key had at a stamp, which must not be below `start`. None is no row.

    `stored` is missing or newer than `stamp`. `last` is the stamp of the store's position. Raises
    StoreCorrupt if a row is damaged, or has a stamp from a leader whose clock was ignored later.
    """
    chain = _Chain(tables, full_key)
    version = chain.indexed_from(b"")
    while version is not None and version_stamp(Version(version)) <= stamp:
        # Stamps are sure to rise only within one term: the history may have rows of another epoch.
        following = make_version(version_term(Version(version)), Stamp(stamp + 1), FIRST_EPOCH)
        version = chain.indexed_from(following)
    version = version or (stored and row_version(stored))
    while version:
        if version_stamp(Version(version)) > last:
            raise StoreCorrupt("a version of a key has a stamp beyond the position of the store")
        if (row := chain.replaced_at(version)) is None:
            break
        version = row_version(row)
        if version_stamp(version) <= stamp:
            return row
    return None


def purged_keys(tables: ReadableTables, first: bytes) -> Iterator[bytes]:
    """Iterate in byte order over the full keys from `first` on that may have only a history."""
    entries = tables.scan(HISTORY_KEYS, first[:_ORDERED_BYTES])
    for _, same_start in groupby(entries, lambda entry: entry[0][:_ORDERED_BYTES]):
        full_keys = sorted(bytes(value[8:]) for _, value in same_start)
        yield from (full_key for full_key in full_keys if full_key >= first)


def chunked_row_in(entry: bytes) -> bytes | None:
    """Return the row in an entry of `history` if it refers to chunks, and is not damaged."""
    is_row = len(entry) > ROW_HEAD_BYTES and entry[:1] != _KEY_MARK
    row = entry[1:] if is_row and is_chunked(entry[1 : 1 + ROW_HEAD_BYTES]) else None
    return row if row and row_checksum_holds(row) else None


def _counted(chunks: ChunkRows, entry: bytes, *, is_added: bool) -> int:
    """Add or drop the references of an entry to chunks, and return its size."""
    if (row := chunked_row_in(entry)) is not None:
        (chunks.add_references if is_added else chunks.drop_references)(row)
    return _entry_bytes(entry)


def _entry_bytes(entry: bytes) -> int:
    row = chunked_row_in(entry)
    return (len(entry) - 1 if row is None else counted_bytes(b"", row)) + ROW_OVERHEAD_BYTES


def sizes_of(tables: ReadableTables) -> Counter[bytes]:
    """Count the size of each share, by its owner."""
    sizes: Counter[bytes] = Counter()
    for entry_key, entry in tables.scan(HISTORY):
        sizes[_owner_of(entry_key)] += _entry_bytes(entry)
    return sizes


def add_replaced(
    tables: WritableTables,
    chunks: ChunkRows,
    totals: HistoryTotals,
    owner: bytes,
    replacements: Sequence[Replacement],
    *,
    has_undivided: bool,
) -> HistoryTotals:
    """Add stored rows that newer ones replace to the share of `owner`. Return the new totals."""
    share = _share_of(owner)
    hashes = [short_hash(replacement[0]) for replacement in replacements]
    links = [
        share + stamp_first(row[ROW_VERSION]) + key_hash
        for (_, row, _), key_hash in zip(replacements, hashes, strict=True)
    ]
    earlier = tables.get_many(HISTORY, links)
    if share and has_undivided:
        places = [link[len(share) :] for link in links if link not in earlier]
        earlier |= {share + at: entry for at, entry in tables.get_many(HISTORY, places).items()}
    entries: list[tuple[bytes, bytes]] = []
    added = 0
    unordered_upto = totals.unordered_upto
    for (full_key, row, new), key_hash, link in zip(replacements, hashes, links, strict=True):
        when = stamp_first(new[ROW_VERSION])
        chain = _Chain(tables, full_key) if row[ROW_VERSION] <= unordered_upto else None
        if chain is not None and (chain.indexed_from(row[ROW_VERSION]) or chain.entry_at(when)):
            # The key has gone back to an older row, when this store changed its epoch.
            stamp = version_stamp(row_version(new))
            totals = add_loose(tables, chunks, totals, owner, full_key, row, row, stamp)
            if chain.entry_at(when):
                totals = structs.replace(totals, start=max(totals.start, stamp))
                continue
            count = 1  # the index has the loose row; this copy is for the link
        else:
            before = earlier.get(link)
            count = (before[0] + 1) % HISTORY_LINKS_MAX if before else 1
        if not count:
            tables.put(HISTORY_INDEX, key_hash + row[ROW_VERSION], share + when)
        entry_key = share + when + key_hash
        entry = earlier[entry_key] = _LINKS[count] + row
        entries.append((entry_key, entry))
        if is_chunked(row):
            added += _counted(chunks, entry, is_added=True)
        else:
            added += len(row) + ROW_OVERHEAD_BYTES
    tables.put_many(HISTORY, entries)
    return HistoryTotals(totals.kept + added, unordered_upto, totals.start)


def add_loose(
    tables: WritableTables,
    chunks: ChunkRows,
    totals: HistoryTotals,
    owner: bytes,
    full_key: bytes,
    stored: bytes | None,
    row: bytes,
    stamp: Stamp,
) -> HistoryTotals:
    """Add a row that counts as replaced at `stamp`, unless it is there. Return the new totals."""
    chain = _Chain(tables, full_key)
    version = row_version(row)
    before = next(chain.walk(stored, version), None)
    if before is not None:
        if before.version == version:
            return totals
        _put_indexed(tables, before)  # the new row comes between this one and its link
    place = stamp.to_bytes(8, "big") + stamp_first(version) + chain.key_hash
    _put_indexed(tables, _Kept(version, _share_of(owner) + place, row))
    kept = totals.kept + _counted(chunks, _LINKS[0] + row, is_added=True)
    return HistoryTotals(kept, max(totals.unordered_upto, version), totals.start)


def add_purged(
    tables: WritableTables,
    chunks: ChunkRows,
    totals: HistoryTotals,
    owner: bytes,
    full_key: bytes,
    row: bytes,
    stamp: Stamp,
) -> HistoryTotals:
    """Add a row that a Purge has removed at `stamp`, with its key. Return the new totals."""
    chain = _Chain(tables, full_key)
    at = stamp.to_bytes(8, "big")
    has_link = chain.entry_at(stamp_first(row_version(row))) is not None
    if has_link and chain.entry_at(at) is None:
        tables.put(HISTORY, _share_of(owner) + at + chain.key_hash, _KEY_MARK + full_key)
        tables.put(HISTORY_KEYS, _listed_as(full_key), at + full_key)
        totals = structs.replace(totals, kept=totals.kept + len(full_key) + ROW_OVERHEAD_BYTES)
    if has_link or is_tombstone(row):  # so that the history of the key still shows the delete
        return add_loose(tables, chunks, totals, owner, full_key, None, row, stamp)
    return totals


def _listed_as(full_key: bytes) -> bytes:
    is_short = len(full_key) <= _ORDERED_BYTES
    return full_key if is_short else full_key[:_ORDERED_BYTES] + short_hash(full_key)


def detach(
    tables: WritableTables, totals: HistoryTotals, full_key: bytes, version: Version
) -> HistoryTotals:
    """Index the predecessor of a stored row that is about to be removed. Return the new totals."""
    linked = _Chain(tables, full_key).linked(version)
    if linked is None:
        return totals
    _put_indexed(tables, linked)
    return structs.replace(totals, unordered_upto=max(totals.unordered_upto, version))


def _put_indexed(tables: WritableTables, kept: _Kept) -> None:
    index_key = kept.entry_key[-HASH_BYTES:] + kept.version
    if tables.get(HISTORY_INDEX, index_key) != kept.entry_key[:-HASH_BYTES]:
        tables.put(HISTORY, kept.entry_key, _LINKS[0] + kept.row)
        tables.put(HISTORY_INDEX, index_key, kept.entry_key[:-HASH_BYTES])


def drop_oldest(
    tables: WritableTables,
    chunks: ChunkRows,
    owner: bytes,
    wanted_bytes: int,
    older_than: Stamp,
    rows_max: int,
) -> Dropped:
    """Drop the oldest rows of a share: `wanted_bytes`, and all that were replaced before a stamp.

    Stop after `rows_max` rows.
    """
    share = _share_of(owner)
    entry_keys: list[bytes] = []
    freed = 0
    newest, oldest = Stamp(0), None
    for entry_key, entry in tables.scan(HISTORY, share):
        if _owner_of(entry_key) != owner:
            break
        at = entry_key[len(share) : len(share) + 8]
        stamp = Stamp(int.from_bytes(at, "big"))
        if (freed >= wanted_bytes and stamp >= older_than) or len(entry_keys) == rows_max:
            oldest = stamp
            break
        entry_keys.append(entry_key)
        newest = stamp
        freed += _counted(chunks, entry, is_added=False)
        if entry[:1] == _LINKS[0]:
            tables.delete(HISTORY_INDEX, entry_key[-HASH_BYTES:] + entry[_ENTRY_VERSION])
        elif entry[:1] == _KEY_MARK:
            listed = _listed_as(entry[1:])
            if (tables.get(HISTORY_KEYS, listed) or b"")[:8] == at:  # no later Purge
                tables.delete(HISTORY_KEYS, listed)
    tables.delete_many(HISTORY, entry_keys)
    return Dropped(len(entry_keys), freed, newest, oldest)
