"""Garbage collection: what a Purge removes from the store, and what a trim removes from the log.

Decides: which rows and positions are removed.
Keeps true
* I7: no replica removes rows by its own clock. Every replica removes the same rows at the same
  position of the log.
* I8: below its GC horizon, a Purge removes tombstones, rows that expired before the time that it
  names, and the system rows of closed issuers. In the same transaction it raises the GC horizon. It
  also raises the log start, because positions below the GC horizon may have lost their rows.
* I4, I9: a Purge is one transaction, so the leader limits how many rows it removes. Positions below
  the log start cannot be pulled any more. Trims free their space later.
In and out: an open write transaction in; changed rows, vector and log start out.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from itertools import islice, takewhile

from kvp2p.core.data import system_rows
from kvp2p.core.data.entry import decode_row, is_tombstone, is_value, row_version
from kvp2p.core.data.messages import Purge, RowKey
from kvp2p.core.data.vector import EVERY_STAMP, VersionVector
from kvp2p.core.transaction.batches import LogTrim
from kvp2p.core.transaction.purge_entry import purge_key
from kvp2p.core.transaction.row_join import RowJoiner
from kvp2p.core.transaction.store_port import (
    Purged,
    ReadTransaction,
    WriteTransaction,
    system_rows_under,
)
from kvp2p.ids import (
    SYSTEM_NAMESPACE,
    Issuer,
    NamespaceId,
    Stamp,
    Version,
    make_version,
    version_issuer,
    version_stamp,
    version_term,
)
from kvp2p.limits import PURGED_ISSUERS_MAX


class GarbageCollector:
    """Applies a Purge in one transaction."""

    def __init__(self, txn: WriteTransaction, rows: RowJoiner) -> None:
        self._txn = txn
        self._rows = rows

    def has_work(self, purge: Purge) -> bool:
        """Return whether a Purge would remove anything."""
        return next(self._rows_to_remove(purge), None) is not None

    def is_sweep_needed(self, gc_horizon: Version) -> bool:
        """Return whether a Purge would remove the tombstone of a namespace that is not swept yet.

        Then the Purge has to wait: without the tombstone, the remaining rows of the namespace would
        stay for ever.
        """
        return any(
            next(self._txn.rows(namespace), None) is not None
            for _, namespace in self._deleted_namespaces(gc_horizon)
        )

    def gc_horizon_below_namespaces(self, gc_horizon: Version) -> Version:
        """Return the GC horizon, lowered so that a Purge keeps the tombstones of all namespaces."""
        return next((version for version, _ in self._deleted_namespaces(gc_horizon)), gc_horizon)

    def _deleted_namespaces(self, gc_horizon: Version) -> Iterator[tuple[Version, NamespaceId]]:
        """Iterate over the deleted namespaces whose tombstones are below a GC horizon."""
        for version, (namespace, key) in self._txn.tombstones_by_version():
            if version >= gc_horizon:
                break
            deleted = system_rows.namespace_of_key(key) if namespace == SYSTEM_NAMESPACE else None
            if deleted is not None:
                yield version, deleted

    def apply(self, purge: Purge, at: Version) -> None:
        """Remove the rows that a Purge selects, and add the Purge to the log at the version `at`.

        Afterwards the vector covers `at` and everything below the GC horizon of the Purge.
        """
        txn = self._txn
        for namespace, key in list(dict.fromkeys(self._rows_to_remove(purge))):
            row = txn.row(namespace, key)
            assert row is not None, "an index contains only stored rows"
            self._rows.remove(namespace, key, row)
            if is_tombstone(row):
                self._rows.keep(namespace, key, row)  # so that the history still shows the delete
        txn.set_purged(_including(txn.purged, purge))
        txn.put_positions(version_issuer(at), [(version_stamp(at), purge_key(purge))])
        txn.set_vector(txn.vector.raised(at).with_gc_horizon(purge.gc_horizon))
        txn.set_log_start(txn.log_start.with_gc_horizon(purge.gc_horizon))

    def _rows_to_remove(self, purge: Purge) -> Iterator[RowKey]:
        txn, gc_horizon = self._txn, purge.gc_horizon
        for version, row_key in txn.tombstones_by_version():
            if version >= gc_horizon:
                break
            yield row_key
        for index_key, row_key in txn.expiring():
            if index_key > purge.expired_upto:
                break
            row = txn.row(*row_key)
            if row is not None and row_version(row) < gc_horizon:
                yield row_key
        yield from _closed_issuers(txn, gc_horizon)


def _including(purged: Purged, purge: Purge) -> Purged:
    """Return what Purges may have removed after one more of them."""
    below_gc_horizon = purge.floor.minimum(VersionVector((), purge.gc_horizon))
    positions = purged.positions.join(VersionVector(below_gc_horizon.tops()))
    tops = sorted(positions.tops())
    if len(tops) > PURGED_ISSUERS_MAX:
        positions = positions.with_gc_horizon(tops[-PURGED_ISSUERS_MAX])
    return Purged(positions, max(purged.expired_s, int.from_bytes(purge.expired_upto[:8], "big")))


def _closed_issuers(txn: ReadTransaction, gc_horizon: Version) -> Iterator[RowKey]:
    """Iterate over the system rows of closed issuers whose logs ended below the GC horizon.

    These rows are no longer needed, because vectors with this GC horizon have no entries for the
    issuers.
    """
    for key, row in system_rows_under(txn, system_rows.ISSUER_PREFIX):
        if not is_value(row) or row_version(row) >= gc_horizon:
            continue
        issuer_row = system_rows.decode_issuer(key, decode_row(SYSTEM_NAMESPACE, key, row).value)
        if issuer_row is None or issuer_row.closed is None:
            continue
        if make_version(issuer_row.term, issuer_row.closed, issuer_row.issuer) < gc_horizon:
            yield SYSTEM_NAMESPACE, key


def trim_log(txn: WriteTransaction, trim: LogTrim) -> int:
    """Remove positions below the log start, then the oldest positions above it. Raise the log
    start.

    Return the number of removed positions.
    """
    log_start, remaining = txn.log_start, trim.count_max
    trimmable: list[Iterator[tuple[Stamp, Issuer]]] = []
    terms: dict[Issuer, int] = {}
    for issuer in list(txn.log_issuers()):
        top = txn.vector.top_of(issuer)
        # if the vector has no entry for the issuer, its whole log is below the GC horizon
        start_stamp = (
            EVERY_STAMP if top is None else log_start.covered_upto(version_term(top), issuer)
        )
        freed = list(islice(_positions(txn, issuer, Stamp(0), start_stamp), remaining))
        txn.remove_positions(issuer, [stamp for stamp, _ in freed])
        remaining -= len(freed)
        if top is not None:
            terms[issuer] = version_term(top)
            trimmable.append(
                _positions(
                    txn, issuer, start_stamp, trim.removable.covered_upto(terms[issuer], issuer)
                )
            )
    excess = txn.log_positions - trim.positions_max
    chosen: dict[Issuer, list[Stamp]] = {}
    for count, (stamp, issuer) in enumerate(islice(heapq.merge(*trimmable), remaining)):
        if stamp >= trim.older_than and count >= excess:
            break
        chosen.setdefault(issuer, []).append(stamp)
        remaining -= 1
    for issuer, stamps in chosen.items():
        txn.remove_positions(issuer, stamps)
        log_start = log_start.raised(make_version(terms[issuer], stamps[-1], issuer))
    if log_start is not txn.log_start:
        txn.set_log_start(log_start)
    return trim.count_max - remaining


def _positions(
    txn: ReadTransaction, issuer: Issuer, after: Stamp, upto: Stamp
) -> Iterator[tuple[Stamp, Issuer]]:
    for stamp, _ in takewhile(lambda position: position[0] <= upto, txn.positions(issuer, after)):
        yield stamp, issuer
