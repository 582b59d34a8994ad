"""Garbage collection: removes tombstones and expired rows, and trims the log.

A delete leaves a tombstone, so that an older row cannot bring the key back. Tombstones and expired
rows must go at some time, but replicas that removed them by their own clocks would differ. So the
leader plans a *Purge*, which is an entry of the log. Every replica then removes the same rows at
the same position [I7].

A Purge waits for no node. Instead, its transaction raises the GC horizon and the log start above
all that it removes. So a node that has missed a delete cannot pull past it. It must take a
snapshot, which removes its old row [I8].

A Purge is one transaction, so the leader limits how many rows it removes [I9]. *Trims* later free
the positions before the log start.

At each position, the log stores the key of a row. A Purge has no row, so the log stores a special
key of the system namespace: PURGE_MARK (1) ‖ horizon (20) ‖ expired_upto (24).
"""

from collections.abc import Iterator
from itertools import islice, takewhile
from typing import Final

from kvp2p.core.data.log_entry import EXPIRY_KEY_BYTES, PURGE_MARK, Purge, RowKey, is_purge_key
from kvp2p.core.data.row import row_version
from kvp2p.core.ids import (
    SYSTEM_NAMESPACE,
    VERSION_BYTES,
    VERSION_ZERO,
    Stamp,
    Version,
    first_stamp_at,
    version_stamp,
)
from kvp2p.core.state.batches import LogTrim, PurgeLimits
from kvp2p.core.state.last_writer_wins import RowJoiner
from kvp2p.core.state.lost_ranges import forget_lost_hashes
from kvp2p.core.state.store_port import Purged, ReadTransaction, WriteTransaction

# A leader that has lost rows keeps garbage longer by this time, for a peer to return. Guess.
LOST_ROWS_WAIT_SECONDS: Final = 86_400


def purge_at(row_key: RowKey) -> Purge | None:
    """Return the Purge that a key of the log contains, or None if it is the key of a row."""
    if not is_purge_key(*row_key):
        return None
    fields = row_key[1][len(PURGE_MARK) :]
    return Purge(Version(fields[:VERSION_BYTES]), fields[VERSION_BYTES:])


def plan_purge(txn: ReadTransaction, limits: PurgeLimits) -> Purge | None:
    """Return a Purge of the oldest garbage, or None if nothing is old enough."""
    if any(lost.state_hash for lost in txn.lost_ranges) and len(txn.members) > 1:
        # After a Purge, a member that is behind could not give back the lost rows.
        limits = limits._replace(
            deleted_before=Stamp(
                limits.deleted_before - first_stamp_at(1_000 * LOST_ROWS_WAIT_SECONDS)
            ),
            expired_by_s=max(0, limits.expired_by_s - LOST_ROWS_WAIT_SECONDS),
        )
    tombstones = (version for version, _ in islice(txn.tombstones_by_version(), limits.rows_max))
    versions = list(
        takewhile(lambda version: version_stamp(version) < limits.deleted_before, tombstones)
    )
    if len(versions) == limits.rows_max:
        # A newer expired row would raise the horizon above further tombstones. So it must wait.
        return Purge(versions[-1], bytes(EXPIRY_KEY_BYTES))
    last = limits.expired_by_s.to_bytes(8, "big").ljust(EXPIRY_KEY_BYTES, b"\xff")
    expired = list(islice(_expired(txn, last), limits.rows_max))
    versions += [version for _, _, version in expired]
    if not versions:
        return None
    return Purge(max(versions), expired[-1][0] if expired else bytes(EXPIRY_KEY_BYTES))


def apply_purge(txn: WriteTransaction, rows: RowJoiner, purge: Purge, position: Version) -> None:
    """Remove the rows that a Purge selects, and add the Purge to the log."""
    tombstones = takewhile(
        lambda tombstone: tombstone[0] <= purge.horizon, txn.tombstones_by_version()
    )
    keys = [row_key for _, row_key in tombstones]
    keys += [
        key for _, key, version in _expired(txn, purge.expired_upto) if version <= purge.horizon
    ]
    for namespace, key in dict.fromkeys(keys):
        row = txn.row(namespace, key)
        if row is None:  # damage; the state hash will differ, and a repair corrects the index
            continue
        rows.purge(namespace, key, row)
    forget_lost_hashes(txn)
    expired_s = purge.expired_upto_s
    txn.set_purged(Purged(position, expired_s or txn.purged.expired_s))
    log_key = PURGE_MARK + purge.horizon + purge.expired_upto
    txn.put_positions([(position, (SYSTEM_NAMESPACE, log_key))])
    txn.set_gc_horizon(max(txn.gc_horizon, purge.horizon))
    txn.set_log_start(max(txn.log_start, purge.horizon))


def _expired(txn: ReadTransaction, upto: bytes) -> Iterator[tuple[bytes, RowKey, Version]]:
    """Iterate over the expiry index up to a key: index key, row key and version of each row."""
    for index_key, row_key in takewhile(lambda expiring: expiring[0] <= upto, txn.expiring()):
        row = txn.row(*row_key)
        # A row is missing only in a damaged store. The state hash differs after the Purge.
        yield index_key, row_key, txn.position if row is None else row_version(row)


def trim_log(txn: WriteTransaction, trim: LogTrim) -> int:
    """Remove the oldest positions of the log, and raise its start. Return their number."""
    start = txn.log_start
    excess = txn.log_positions - trim.positions_max
    removed: list[Version] = []
    for position, _ in islice(txn.positions(VERSION_ZERO), trim.count_max):
        is_old = version_stamp(position) < trim.older_than or len(removed) < excess
        if position > start and not (is_old and position <= trim.removable):
            break
        removed.append(position)
    txn.remove_positions(removed)
    if removed and removed[-1] > start:
        txn.set_log_start(removed[-1])
    return len(removed)
