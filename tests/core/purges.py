"""Helpers for tests of Purges, and a store with something to purge."""

from __future__ import annotations

from kvp2p.core.data import system_rows
from kvp2p.core.data.entry import Kind, encode_row
from kvp2p.core.data.messages import Frame, KeyedRow, Purge, SnapshotPart
from kvp2p.core.data.vector import VersionVector
from kvp2p.core.transaction.batches import BatchResult, FrameBatch, PurgeBatch
from kvp2p.core.transaction.purge_entry import EXPIRY_KEY_BYTES
from kvp2p.ids import SYSTEM_NAMESPACE, VERSION_ZERO, Issuer, Stamp, Version, make_version
from kvp2p.store.memory_store import MemoryStore
from tests.core.harness import apply, issuer_of, node_id, tombstone_row, value_row, vector, version

NOBODY = Issuer(bytes(8))
# As `expired_upto`, this key removes no expired values: it is before all keys of the index of
# expiries.
NOTHING = bytes(EXPIRY_KEY_BYTES)


def below(stamp: int) -> Version:
    """Return the GC horizon that covers all versions of term 1 whose stamps are less than
    `stamp`.
    """
    return make_version(1, Stamp(stamp), NOBODY)


def upto(second: int) -> bytes:
    """Return the greatest key of the index of expiries for values that expire at `second`."""
    return second.to_bytes(8, "big") + b"\xff" * (EXPIRY_KEY_BYTES - 8)


def purge_of(
    gc_horizon: Version,
    floor: VersionVector,
    base: Version = VERSION_ZERO,
    expired_upto: bytes = NOTHING,
) -> Purge:
    return Purge(expired_upto, floor, gc_horizon, base)


def purge_frame(after: int, at: int, purge: Purge, issuer: str = "x") -> Frame:
    return Frame(1, issuer_of(issuer), Stamp(after), Stamp(at), (), (), purge)


def give(store: MemoryStore, after: int, at: int, purge: Purge) -> BatchResult:
    """Apply a frame of issuer x that contains only a Purge, at the position `at`."""
    return apply(store, FrameBatch(purge_frame(after, at, purge)))


def order(
    store: MemoryStore,
    at: int,
    gc_horizon_max: Version,
    floor: VersionVector,
    *,
    before_s: int = 0,
    rows_max: int = 100,
) -> BatchResult:
    """Issue a Purge at the position `at`, as the leader of issuer x."""
    return apply(
        store, PurgeBatch(1, issuer_of("x"), Stamp(at), floor, gc_horizon_max, before_s, rows_max)
    )


def frame(*rows: bytes, after: int = 0, first: int = 1, issuer: str = "x") -> Frame:
    """Return a frame with these rows at consecutive positions. Each row has its own key."""
    keyed = tuple(
        (SYSTEM_NAMESPACE, b"key%d" % stamp, row) for stamp, row in enumerate(rows, first)
    )
    positions = tuple(
        (Stamp(stamp), index) for index, stamp in enumerate(range(first, first + len(rows)))
    )
    return Frame(1, issuer_of(issuer), Stamp(after), Stamp(first + len(rows) - 1), positions, keyed)


def expiring_row(stamp: int, expires_at: int) -> bytes:
    return encode_row(Kind.VALUE, b"value", None, expires_at, version(stamp))


def filled(store: MemoryStore) -> MemoryStore:
    """Add ten positions of issuer x to a store: tombstones at even stamps, values at odd ones.

    The values at the stamps 3 and 9 expire at the unix times 100 and 200.
    """
    rows = [tombstone_row(stamp) if stamp % 2 == 0 else value_row(stamp) for stamp in range(1, 11)]
    rows[2], rows[8] = expiring_row(3, 100), expiring_row(9, 200)
    apply(store, FrameBatch(frame(*rows)))
    return store


def issuer_row(stamp: int, issuer: str, closed: int | None) -> KeyedRow:
    """Return the system row of `issuer`, written by the issuer x at the position `stamp`.

    `closed` is the position at which the issuer was closed, or None if it is open.
    """
    ended = None if closed is None else Stamp(closed)
    key, text = system_rows.encode_issuer(
        system_rows.IssuerRow(issuer_of(issuer), node_id("a"), 1, ended)
    )
    return SYSTEM_NAMESPACE, key, encode_row(Kind.VALUE, text, None, 0, version(stamp))


def part_of(has: VersionVector, *rows: KeyedRow, to: bytes | None = None) -> SnapshotPart:
    """Make the first part of a snapshot. It ends at the key `to`. Without `to`, it is the only
    part.
    """
    return SnapshotPart(1, None, None if to is None else (SYSTEM_NAMESPACE, to), rows, has)


def with_gc_horizon(gc_horizon: Version, **stamps: int) -> VersionVector:
    return vector(**stamps).with_gc_horizon(gc_horizon)
