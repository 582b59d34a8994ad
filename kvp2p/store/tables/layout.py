"""The layout of a store: the key and the value of every entry in its tables.

Keeps true: `scan_rows` returns rows in the byte order of (namespace, key), for keys of every
length.

Each line shows a table, then key → value. ‖ joins fields, and the number behind a field is its
length in bytes. In the file, checksums follow each value (`records.py`).

    rows     namespace ‖ key → row, for a key below 495 bytes
             namespace ‖ first 495 bytes of the key → empty, for all other keys: a marker
    long_keys
             blake2b-16(marker) ‖ rest of the key → row
    system_copies
             blake2b-16(namespace ‖ key) → a second copy of a system row, encoded as in `journal`
    log      position 20 → namespace ‖ key, or a Purge (`core/state/apply_purge.py`)
    tail     position 20 → an entry that is not known to be committed (`encode_tail_entry`)
    journal  version 20 ‖ blake2b-16(namespace ‖ key) → length of namespace and key 2 ‖ namespace ‖
             key ‖ a row that this node lost when it changed its epoch
    expiry   expires_at 8 ‖ blake2b-16(namespace ‖ key) → namespace ‖ key
    graves   version 20 of a tombstone → namespace ‖ key
             version 20 ‖ blake2b-16(namespace ‖ key) → the same, if another tombstone of the same
             atomic write has the shorter key
    history, history_index, history_keys
             rows that newer writes have replaced (`history.py`)
    backlog  applied entries that wait for the archive (`backlog.py`)
    deltas   position 20 before a delta that an edge keeps → 0x00 ‖ its last position 20 ‖ the
             signed delta
    outbox, outbox_failed, outbox_applied, outbox_kept
             the queued writes of an edge (`core/data/outbox.py`), from format 2 on; the last from 3
    hashes   namespace → state hash 16 ‖ number of rows 8 ‖ number of values among them 8 ‖
             bytes of the values 8 ‖ bytes of the tombstones 8
    meta     name → value that describes the whole store (`meta.py`)
             'usage/' ‖ account → the five numbers of its `Usage`, 8 each. They are in this table
             because each commit changes it anyway
             'history/' ‖ namespace → its share of the history (`history_shares.py`)
    chunks   chunk id 32 ‖ 'c' → content, at most 256 KiB
             chunk id 32 ‖ 'r' → number of rows that refer to the chunk 8 ‖ is stored 1
    staging  chunk id 32 → empty, for a chunk that an unfinished write keeps
    pending  version 20 of a row that lacks chunks → length of namespace and key 2 ‖ namespace ‖
             key ‖ since 20 ‖ the row that readers see meanwhile

A chunk id is the blake2b-256 hash of the content. The content and the number of rows are separate
entries, so changing the number does not write the content again. If there is a number but no
content, the chunk must still be pulled. A chunk is removed when no row refers to it and no write
keeps it.

Long keys: LMDB allows 511 bytes for a key, but namespace and key have up to 528. So `rows` has the
first 511 bytes, the marker, and `long_keys` has the rest. This keeps the byte order:
* `rows` orders keys that differ in their first 511 bytes.
* `long_keys` orders keys with the same marker.
* A shorter key sorts before a marker exactly when it sorts before the long keys of that marker.
The rows of two markers mix in `long_keys` only when the 128-bit hashes of the markers collide. An
attacker needs 2^64 keys to find a collision with a chance of one half.

`store/encryption/encrypted_tables.py` says which of these values an encrypted store encrypts, and
how.
"""

import struct
from collections.abc import Iterable, Iterator, Sequence
from hashlib import blake2b
from typing import Final, Protocol

from kvp2p.core.data.log_entry import EXPIRY_KEY_BYTES, KeyedRow, LogEntry, Purge, RowKey
from kvp2p.core.data.row import ROW_VERSION, STATE_HASH_MASK
from kvp2p.core.ids import ID_BYTES, VERSION_BYTES, NamespaceId, Version
from kvp2p.core.state.store_port import ChunkState, KeptDelta, NamespaceTotals, PendingRow, Usage

ROWS: Final = "rows"
LONG_KEYS: Final = "long_keys"
SYSTEM_COPIES: Final = "system_copies"
TAIL: Final = "tail"
JOURNAL: Final = "journal"
LOG: Final = "log"
EXPIRY: Final = "expiry"
CHUNKS: Final = "chunks"
PENDING: Final = "pending"
STAGING: Final = "staging"
TOMBSTONES: Final = "graves"
HASHES: Final = "hashes"
HISTORY: Final = "history"
HISTORY_INDEX: Final = "history_index"
HISTORY_KEYS: Final = "history_keys"
BACKLOG: Final = "backlog"
DELTAS: Final = "deltas"
META: Final = "meta"
TABLE_NAMES: Final = (  # of the first format; `upgrade_steps.py` adds the others
    *(ROWS, LONG_KEYS, SYSTEM_COPIES, LOG, EXPIRY, CHUNKS, PENDING, STAGING, TOMBSTONES),
    *(TAIL, JOURNAL, HASHES, HISTORY, HISTORY_INDEX, HISTORY_KEYS, BACKLOG, DELTAS, META),
)

TABLE_KEY_BYTES_MAX: Final = 511
MARKER_BYTES: Final = TABLE_KEY_BYTES_MAX
LONG_KEY_BYTES_MIN: Final = MARKER_BYTES - ID_BYTES  # 495
HASH_BYTES = 16
TOTALS_BYTES = 48  # the totals of a namespace
USAGE_PREFIX: Final = b"usage/"
SHARE_PREFIX: Final = b"history/"
# Sizes have a sign: when a damaged row is replaced, more may be subtracted than was added.
_SIZES = struct.Struct(">2q")
_USAGE = struct.Struct(">5q")
NEVER = bytes(8)  # the expiry of a row that does not expire
_ENTRY_HEAD = struct.Struct(">20sHH")
_ENTRY_POSITION = struct.Struct(">QH")
_ENTRY_ROW = struct.Struct(">16sHI")
CONTENT_MARK = b"c"
STATE_MARK = b"r"


class ReadableTables(Protocol):
    """The tables of a store in one transaction, as LMDB and the memory store both offer them.

    Keys have 1 to 511 bytes (the limit of LMDB), and values are below 4 GiB. A scan returns keys in
    ascending byte order, from one consistent state.
    """

    def get(self, table: str, key: bytes) -> bytes | None:
        """Return the value of a key, or None."""

    def get_many(self, table: str, keys: Sequence[bytes]) -> dict[bytes, bytes]:
        """Return the values of all keys that exist. This is faster than several calls of `get`."""

    def scan(
        self, table: str, start: bytes = b"", *, after: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over (key, value) from the key `start` on. With `after`, leave out `start`.

        The table must not change during the iteration.
        """

    def last_before(self, table: str, key: bytes) -> tuple[bytes, bytes] | None:
        """Return the last (key, value) before a key, or None. The value is not decrypted."""

    def count(self, table: str) -> int:
        """Return the number of keys in a table."""


class WritableTables(ReadableTables, Protocol):
    """The tables of a store in a write transaction. Reads see the changes of the transaction."""

    def put(self, table: str, key: bytes, value: bytes) -> None:
        """Set the value of a key."""

    def put_many(self, table: str, items: Sequence[tuple[bytes, bytes]]) -> None:
        """Set the values of several keys. It is fastest for keys beyond the last one."""

    def delete(self, table: str, key: bytes) -> None:
        """Remove a key if it exists."""

    def delete_many(self, table: str, keys: Iterable[bytes]) -> None:
        """Remove several keys, from any table but `chunks`."""

    def add_table(self, table: str) -> None:
        """Create a table of `upgrade_steps.py`, unless it exists."""


def short_hash(data: bytes) -> bytes:
    """Return a 16-byte hash. Tables use it in place of a key that may be too long for them."""
    return blake2b(data, digest_size=HASH_BYTES).digest()


def expiry_key(expires_at: int, full_key: bytes) -> bytes:
    """Return the key of a row in `expiry`."""
    return expires_at.to_bytes(8, "big") + short_hash(full_key)


def tombstone_key(tables: ReadableTables, version: bytes, full_key: bytes) -> bytes:
    """Return the key under which a stored tombstone is in `graves`."""
    is_first = tables.get(TOMBSTONES, version) == full_key
    return version if is_first else version + short_hash(full_key)


def long_key(full_key: bytes) -> bytes:
    """Return the key of a row in `long_keys`. `full_key` is namespace ‖ key, 511 bytes or more."""
    return short_hash(full_key[:MARKER_BYTES]) + full_key[MARKER_BYTES:]


def encode_totals(totals: NamespaceTotals) -> bytes:
    """Encode the totals of a namespace in 48 bytes."""
    return (
        totals.state_hash.to_bytes(16, "big")
        + totals.rows.to_bytes(8, "big")
        + totals.live.to_bytes(8, "big")
        + _SIZES.pack(totals.live_bytes, totals.deleted_bytes)
    )


def decode_totals(raw: bytes) -> NamespaceTotals:
    """Decode the totals of a namespace."""
    return NamespaceTotals(
        int.from_bytes(raw[:16], "big"),
        int.from_bytes(raw[16:24], "big"),
        int.from_bytes(raw[24:32], "big"),
        int.from_bytes(raw[32:40], "big", signed=True),
        int.from_bytes(raw[40:], "big", signed=True),
    )


def encode_usage(usage: Usage) -> bytes:
    """Encode the usage of an account in 40 bytes."""
    return _USAGE.pack(*usage)


def decode_usage(raw: bytes | None) -> Usage:
    """Decode the usage of an account. A missing entry counts as nothing."""
    return Usage(*_USAGE.unpack(raw)) if raw else Usage()


def sum_hashes(totals: Iterable[NamespaceTotals]) -> int:
    """Return the state hash over several namespaces, from their totals."""
    return sum(part.state_hash for part in totals) & STATE_HASH_MASK


def encode_chunk_state(state: ChunkState) -> bytes:
    """Encode the state of a chunk in 9 bytes."""
    return state.references.to_bytes(8, "big") + bytes([state.is_stored])


def decode_chunk_state(raw: bytes) -> ChunkState:
    """Decode the state of a chunk."""
    return ChunkState(int.from_bytes(raw[:8], "big"), raw[8] == 1)


def encode_keyed_row(namespace: NamespaceId, key: bytes, row: bytes) -> bytes:
    """Encode an entry of the table `journal`."""
    return (ID_BYTES + len(key)).to_bytes(2, "big") + namespace + key + row


def decode_keyed_row(raw: bytes) -> KeyedRow:
    """Decode an entry of the table `journal`."""
    end = 2 + int.from_bytes(raw[:2], "big")
    return *split_key(raw[2:end]), raw[end:]


def journal_key(keyed_row: KeyedRow) -> bytes:
    """Return the key of a row in `journal`."""
    namespace, key, row = keyed_row
    return row[ROW_VERSION] + short_hash(namespace + key)


def decode_pending(version: bytes, raw: bytes) -> PendingRow:
    """Decode an entry of the table `pending`."""
    namespace, key, rest = decode_keyed_row(bytes(raw))  # `raw` may be a view of the file
    since = Version(rest[:VERSION_BYTES])
    return PendingRow(Version(version), namespace, key, rest[VERSION_BYTES:], since)


def encode_kept_delta(kept: KeptDelta) -> bytes:
    """Encode an entry of the table `deltas`."""
    return b"\x00" + kept.upto + kept.signed


def decode_kept_delta(after: bytes, raw: bytes) -> KeptDelta:
    """Decode an entry of the table `deltas`."""
    end = 1 + VERSION_BYTES
    return KeptDelta(Version(bytes(after)), Version(bytes(raw[1:end])), bytes(raw[end:]))


def encode_tail_entry(entry: LogEntry) -> bytes:
    """Encode an entry of the table `tail`.

    0x00 ‖ after 20 ‖ number of positions 2 ‖ number of rows 2 ‖
    for each position: stamp 8 ‖ index of its row 2 ‖
    for each row: namespace 16 ‖ length of the key 2 ‖ length of the row 4 ‖ key ‖ row ‖
    for a Purge: horizon 20 ‖ expired_upto 24
    """
    parts = [_ENTRY_HEAD.pack(entry.after, len(entry.positions), len(entry.rows))]
    parts += [_ENTRY_POSITION.pack(*position) for position in entry.positions]
    for namespace, key, row in entry.rows:
        parts += (_ENTRY_ROW.pack(namespace, len(key), len(row)), key, row)
    if entry.purge is not None:
        parts += (entry.purge.horizon, entry.purge.expired_upto)
    return b"".join([b"\x00", *parts])


def decode_tail_entry(position: bytes, raw: bytes) -> LogEntry:
    """Decode an entry of the table `tail`."""
    body = bytes(raw[1:])
    after, position_count, row_count = _ENTRY_HEAD.unpack_from(body)
    at = _ENTRY_HEAD.size + position_count * _ENTRY_POSITION.size
    positions = tuple(_ENTRY_POSITION.iter_unpack(body[_ENTRY_HEAD.size : at]))
    rows = []
    for _ in range(row_count):
        namespace, key_bytes, row_bytes = _ENTRY_ROW.unpack_from(body, at)
        key_at = at + _ENTRY_ROW.size
        at = key_at + key_bytes + row_bytes
        rows.append((namespace, body[key_at : at - row_bytes], body[at - row_bytes : at]))
    rest = body[at:]
    purge = Purge(Version(rest[:VERSION_BYTES]), rest[-EXPIRY_KEY_BYTES:]) if rest else None
    return LogEntry(after, Version(bytes(position)), positions, tuple(rows), purge)


def split_key(full_key: bytes) -> RowKey:
    """Split namespace ‖ key into its parts."""
    return NamespaceId(full_key[:ID_BYTES]), full_key[ID_BYTES:]


def scan_rows(
    tables: ReadableTables, start: bytes, *, after: bool, include_empty_markers: bool = False
) -> Iterator[tuple[bytes, bytes]]:
    """Iterate over (namespace ‖ key, row) of all namespaces in byte order, from `start` on.

    With `after`, leave out `start` itself. A marker without rows in `long_keys` is damage. Normally
    it is skipped. With `include_empty_markers` it is returned with an empty row, so that a check
    can report it.
    """
    head = start[:MARKER_BYTES]
    for physical, row in tables.scan(ROWS, head, after=after and len(start) < MARKER_BYTES):
        if len(physical) < MARKER_BYTES:
            yield bytes(physical), row
            continue
        marker = bytes(physical)
        prefix = short_hash(marker)
        is_first = marker == head
        first = prefix + start[MARKER_BYTES:] if is_first else prefix
        has_rows = is_first  # the rows of the first marker may all be before `start`
        for tail, tail_row in tables.scan(LONG_KEYS, first, after=after and is_first):
            if tail[:HASH_BYTES] != prefix:
                break
            has_rows = True
            yield marker + tail[HASH_BYTES:], tail_row
        if include_empty_markers and not has_rows:
            yield marker, b""
