"""The objects of an archive: their names, their contents, and how they are read from a store.

An archive has *segments*, which are pieces of the committed log, and snapshots of all rows. A
snapshot consists of *parts*, and of a *manifest* that lists them. Objects are immutable, and there
is no index: each name has the positions of its object, so a restore can plan from listings alone.

    {cluster}-{epoch}/log/{hour}/{position}-{after}-{random}     a segment: (after, position]
    {cluster}-{epoch}/parts/{hour}/{after}-{after}-{random}      a part of a snapshot
    {cluster}-{epoch}/snapshots/{position}-{after}-{random}      the manifest of a snapshot

Ids and positions are in hex. `hour` counts the hours from 1970 to the first position in the name.
So no folder has many more than 3 600 objects. A snapshot was read while the store went from `after`
to `position`.

Keeps true
* Each name has 64 random bits. So no two PUTs use the same one, and several members may upload at
  once [A1].
* A segment has the written rows of consecutive positions, and all their chunks. So a restore can
  end at any write in it [A2].
* An object has at most `bytes_max` of rows and chunks, plus one entry or one large value [I9].

In and out: a read transaction in, contents out. The host encodes them with MessagePack.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from msgspec import field, structs

from kvp2p.core.data.archive_row import ARCHIVE_KEY
from kvp2p.core.data.epoch import Epoch
from kvp2p.core.data.log_entry import KeyedRow, LogEntry, RowKey
from kvp2p.core.data.row import (
    STATE_HASH_MASK,
    ChunkId,
    chunk_id,
    counted_bytes,
    is_chunked,
    row_chunks,
    row_state_hash,
    row_version,
)
from kvp2p.core.errors import StoreCorrupt
from kvp2p.core.formats import ArrayStruct, MapStruct
from kvp2p.core.ids import (
    SYSTEM_NAMESPACE,
    VERSION_ZERO,
    AccountId,
    ClusterId,
    EpochId,
    Version,
    version_ms,
    with_stamp,
)
from kvp2p.core.state.last_writer_wins import state_hash_seed
from kvp2p.core.state.serving.snapshots import rows_of_snapshot
from kvp2p.core.state.store_port import Purged, ReadTransaction
from kvp2p.core.state.whole_state import why_rows_are_not_whole

LOG: Final = "log/"
PARTS: Final = "parts/"
SNAPSHOTS: Final = "snapshots/"
RANDOM_BYTES: Final = 8
_EPOCH_FOLDER: Final = re.compile(r"([0-9a-f]{32})-([0-9a-f]{8})/")
_HOUR_FOLDER: Final = re.compile(r".*/[0-9]{7,}/")
_NAME: Final = re.compile(r".*/([0-9a-f]{40})-([0-9a-f]{40})-[0-9a-f]{16}")
_HOUR_MS: Final = 3_600_000
_DAMAGED: Final = "the store has a damaged chunk; run `kvp2p scrub`"


class Segment(ArrayStruct, frozen=True):
    """A piece of the log. `data_hash` is that after its last entry, or "" if it is unknown."""

    entries: list[LogEntry]
    chunks: list[tuple[ChunkId, bytes]]
    data_hash: str

    def size(self) -> int:
        """Return the approximate size in bytes, before compression."""
        chunk_bytes = sum(len(content) for _, content in self.chunks)
        return chunk_bytes + sum(entry.size() for entry in self.entries)


class RowPart(ArrayStruct, frozen=True):
    """All rows with keys in (after, upto], and their chunks. The last part has no `upto`."""

    after: RowKey | None
    upto: RowKey | None
    rows: list[KeyedRow]
    chunks: list[tuple[ChunkId, bytes]]


class StoreOrigin(MapStruct, frozen=True):
    """What a restore needs of a store besides its rows, as of the start of a snapshot."""

    cluster: ClusterId = field(name="cluster")
    account: AccountId = field(name="account")
    cluster_key: bytes = field(name="cluster_key")
    epoch: Epoch = field(name="epoch")
    gc_horizon: Version = field(name="gc_horizon")
    purged: Purged = field(name="purged")


class SnapshotManifest(MapStruct, frozen=True):
    """The last object of a snapshot. `parts` has the name and the stored size of each part.

    `data_hash` is that of the store at the end of the snapshot.
    """

    origin: StoreOrigin = field(name="origin")
    parts: list[tuple[str, int]] = field(name="parts")
    data_hash: str = field(name="data_hash", default="")


ObjectContent = Segment | RowPart | SnapshotManifest


class FolderListing(NamedTuple):
    """The folders and objects directly in a folder, by their full names. Folders end with "/"."""

    folders: list[str]
    sizes: Mapping[str, int]


class StoredObject(NamedTuple):
    """An object in a listing. Objects are ordered by position."""

    position: Version
    after: Version
    name: str
    size: int


# --- names


def epoch_folder(cluster: ClusterId, epoch: EpochId) -> str:
    """Return the folder with all objects of an epoch."""
    return f"{cluster.hex()}-{epoch.hex()}/"


def epoch_folders(listing: FolderListing) -> dict[str, tuple[str, str]]:
    """Return the folders of epochs in a listing, each with its cluster and its epoch in hex."""
    found = filter(None, map(_EPOCH_FOLDER.fullmatch, sorted(listing.folders)))
    return {match[0]: (match[1], match[2]) for match in found}


def hour_folder(kind: str, position: Version) -> str:
    """Return the folder below `kind`, LOG or PARTS, for the objects at a position."""
    return f"{kind}{version_ms(position) // _HOUR_MS:07}/"


def hour_folders(listing: FolderListing) -> list[str]:
    """Return the folders of hours in a listing in order, without those of other programs."""
    return sorted(filter(_HOUR_FOLDER.fullmatch, listing.folders))


def object_name(folder: str, after: Version, position: Version, random: bytes) -> str:
    """Return the name of an object in a folder."""
    return f"{folder}{position.hex()}-{after.hex()}-{random.hex()}"


def objects_in(listing: FolderListing) -> list[StoredObject]:
    """Return the objects of a listing in order, without those that kvp2p has not named."""
    return sorted(
        StoredObject(Version(bytes.fromhex(match[1])), Version(bytes.fromhex(match[2])), name, size)
        for name, size in listing.sizes.items()
        if (match := _NAME.fullmatch(name))
    )


# --- contents


def data_hash(txn: ReadTransaction) -> str:
    """Return the state hash without the row `archive`, in hex. Recording progress keeps it."""
    row = txn.row(SYSTEM_NAMESPACE, ARCHIVE_KEY)
    own = row_state_hash(SYSTEM_NAMESPACE, ARCHIVE_KEY, row, state_hash_seed(txn)) if row else 0
    return f"{(txn.state_hash - own) & STATE_HASH_MASK:032x}"


def read_segment(txn: ReadTransaction, after: Version, bytes_max: int) -> tuple[Segment, int]:
    """Return the entries of the backlog that follow a position, and their size.

    The segment ends before a hole, or before an entry whose chunks are missing or damaged. So it
    may be empty.
    """
    segment = Segment([], [], "")
    size = 0
    for entry in _pieces(txn, after):
        chunks = _chunks_of(txn, entry.rows)
        if chunks is None or size >= bytes_max:
            break
        segment.entries.append(entry)
        segment.chunks.extend(chunks)
        size += entry.size() + sum(len(content) for _, content in chunks)
        after = entry.position
    if after == txn.position and txn.uncovered == VERSION_ZERO and not txn.lost_ranges:
        segment = structs.replace(segment, data_hash=data_hash(txn))
    return segment, size


def _pieces(txn: ReadTransaction, after: Version) -> Iterator[LogEntry]:
    """Iterate over the backlog up to its first hole. Split entries after each large value."""
    for entry in txn.backlog(after):
        if not entry.continues(after):
            return
        ends = []
        if any(is_chunked(row) for _, _, row in entry.rows):
            large = (stamp for stamp, index in entry.positions if is_chunked(entry.rows[index][2]))
            ends = [with_stamp(entry.position, stamp) for stamp in large]
        for end in (*ends, entry.position):
            if end > after:
                is_whole = (after, end) == (entry.after, entry.position)
                yield entry if is_whole else entry.part(after, end)
                after = end


def read_part(txn: ReadTransaction, after: RowKey | None, bytes_max: int) -> tuple[RowPart, int]:
    """Return the rows that follow a key, and their size.

    Raises StoreCorrupt if the first of them cannot be read now.
    """
    if reason := why_rows_are_not_whole(txn):
        raise StoreCorrupt(f"the store {reason}")
    part = RowPart(after, None, [], [])
    size = 0
    for row_key, keyed_row in rows_of_snapshot(txn, after):
        _, key, row = keyed_row
        if row_key[1] != key:
            continue  # a namespace was deleted during the snapshot, and the log has that delete
        chunks = _chunks_of(txn, [keyed_row]) if is_chunked(row) else ()
        if chunks is None or size >= bytes_max:
            if not part.rows:
                is_pending = txn.pending(row_version(row)) is not None
                raise StoreCorrupt("a large value has not arrived yet" if is_pending else _DAMAGED)
            return structs.replace(part, upto=part.rows[-1][:2]), size
        part.rows.append(keyed_row)
        part.chunks.extend(chunks)
        size += counted_bytes(key, row)
    return part, size


def _chunks_of(
    txn: ReadTransaction, rows: Iterable[KeyedRow]
) -> list[tuple[ChunkId, bytes]] | None:
    """Return the chunks that some rows list, or None if one is missing or damaged."""
    listed = (chunk for _, _, row in rows if is_chunked(row) for chunk in row_chunks(row))
    chunks = [(chunk, txn.chunk(chunk) or b"") for chunk in listed]
    return chunks if all(chunk_id(content) == chunk for chunk, content in chunks) else None
