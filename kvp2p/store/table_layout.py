"""The layout of a store: the key and the value of every entry in its tables.

Keeps true: `scan_rows` returns rows in the byte order of (namespace, key), for keys of every
length.

Each line shows a table, then key → value. ‖ joins fields, and the number behind a field is its
length in bytes.

    rows     namespace ‖ key → row, for a key below 495 bytes
             namespace ‖ first 495 bytes of the key → empty, for all other keys: a marker
    tails    blake2b-16(marker) ‖ rest of the key → row
    log      issuer 8 ‖ stamp 8 → namespace ‖ key, or a Purge (`core/transaction/purge_entry.py`)
    expiry   expires_at 8 ‖ blake2b-16(namespace ‖ key) → namespace ‖ key
    graves   version 20 of a tombstone → namespace ‖ key
             version 20 ‖ blake2b-16(namespace ‖ key) → the same, if another tombstone of the same
             atomic write has the shorter key
    history  rows that newer writes have replaced (`history_table.py`)
    hashes   namespace → state hash 16 ‖ number of rows 8 ‖ number of values among them 8
    meta     name → value that describes the whole store (`meta_table.py`)
    chunks   chunk id 32 ‖ 'c' → content, at most 256 KiB
             chunk id 32 ‖ 'r' → number of rows that refer to the chunk 8 ‖ is stored 1
    staging  chunk id 32 → empty, for a chunk that an unfinished write keeps
    pending  version 20 of a row that lacks chunks → length of namespace and key 2 ‖ namespace ‖
             key ‖ is from a snapshot 1 ‖ number of hidden ranges 2 ‖ first version 20 and last
             version 20 of each hidden range ‖ the row that readers see meanwhile

A chunk id is the blake2b-256 hash of the content. The content and the number of rows are separate
entries, so changing the number does not write the content again. If there is a number but no
content, the chunk must still be pulled. A chunk is removed when no row refers to it and no write
keeps it.

A hidden range spans the versions of the key, by one issuer, that readers cannot see until the
chunks arrive.

Long keys: LMDB allows 511 bytes for a key, but namespace and key have up to 528. So `rows` has the
first 511 bytes, the marker, and `tails` has the rest. This keeps the byte order:
* `rows` orders keys that differ in their first 511 bytes.
* `tails` orders keys with the same marker.
* A shorter key sorts before a marker exactly when it sorts before the long keys of that marker.
The rows of two markers mix in `tails` only when the 128-bit hashes of the markers collide. An
attacker needs 2^64 keys to find a collision with a chance of one half.

`encrypted_tables.py` says which of these values an encrypted store encrypts, and how.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from hashlib import blake2b
from typing import Final

from kvp2p.core.data.entry import STATE_HASH_MASK
from kvp2p.core.data.messages import RowKey
from kvp2p.core.transaction.store_port import (
    ChunkState,
    HiddenRange,
    NamespaceTotals,
    PendingRow,
)
from kvp2p.ids import ID_BYTES, NamespaceId, Version
from kvp2p.store.tables import (
    ROWS,
    TABLE_KEY_BYTES_MAX,
    TAILS,
    TOMBSTONES,
    ReadableTables,
)

MARKER_BYTES: Final = TABLE_KEY_BYTES_MAX
LONG_KEY_BYTES_MIN: Final = MARKER_BYTES - ID_BYTES  # 495
HASH_BYTES = 16
TOTALS_BYTES = 32  # the totals of a namespace
NEVER = bytes(8)  # the expiry of a row that does not expire
HIDDEN_RANGE = struct.Struct(">20s20s")
CONTENT_MARK = b"c"
STATE_MARK = b"r"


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


def tail_key(full_key: bytes) -> bytes:
    """Return the key of a row in `tails`. `full_key` is namespace ‖ key, 511 bytes or more."""
    return short_hash(full_key[:MARKER_BYTES]) + full_key[MARKER_BYTES:]


def encode_totals(totals: NamespaceTotals) -> bytes:
    """Encode the totals of a namespace in 32 bytes."""
    return (
        totals.state_hash.to_bytes(16, "big")
        + totals.rows.to_bytes(8, "big")
        + totals.live.to_bytes(8, "big")
    )


def decode_totals(raw: bytes) -> NamespaceTotals:
    """Decode the totals of a namespace."""
    return NamespaceTotals(
        int.from_bytes(raw[:16], "big"),
        int.from_bytes(raw[16:24], "big"),
        int.from_bytes(raw[24:], "big"),
    )


def sum_hashes(totals: Iterable[NamespaceTotals]) -> int:
    """Return the state hash H over several namespaces, from their totals."""
    return sum(one.state_hash for one in totals) & STATE_HASH_MASK


def encode_chunk_state(state: ChunkState) -> bytes:
    """Encode the state of a chunk in 9 bytes."""
    return state.references.to_bytes(8, "big") + bytes([state.is_stored])


def decode_chunk_state(raw: bytes) -> ChunkState:
    """Decode the state of a chunk."""
    return ChunkState(int.from_bytes(raw[:8], "big"), raw[8] == 1)


def decode_pending(version: bytes, raw: bytes) -> PendingRow:
    """Decode an entry of the table `pending`."""
    end = 2 + int.from_bytes(raw[:2], "big")
    first = end + 3
    shown_at = first + int.from_bytes(raw[end + 1 : first], "big") * HIDDEN_RANGE.size
    hidden = [
        HiddenRange(Version(least), Version(greatest))
        for least, greatest in HIDDEN_RANGE.iter_unpack(raw[first:shown_at])
    ]
    return PendingRow(
        Version(version), *split_key(raw[2:end]), raw[shown_at:], tuple(hidden), raw[end] == 1
    )


def split_key(full_key: bytes) -> RowKey:
    """Split namespace ‖ key into its parts."""
    return NamespaceId(full_key[:ID_BYTES]), full_key[ID_BYTES:]


def scan_rows(
    tables: ReadableTables, start: bytes, *, after: bool, include_empty_markers: bool = False
) -> Iterator[tuple[bytes, bytes]]:
    """Iterate over (namespace ‖ key, row) of all namespaces in byte order, from `start` on.

    With `after`, leave out `start` itself. A marker without rows in `tails` is damage. Normally it
    is skipped. With `include_empty_markers` it is returned with an empty row, so that a check can
    report it.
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
        for tail, tail_row in tables.scan(TAILS, first, after=after and is_first):
            if tail[:HASH_BYTES] != prefix:
                break
            has_rows = True
            yield marker + tail[HASH_BYTES:], tail_row
        if include_empty_markers and not has_rows:
            yield marker, b""
