"""The questions that `consistency_check.py` asks about one read transaction."""

from __future__ import annotations

from kvp2p.core.data import system_rows
from kvp2p.core.data.entry import ROW_HEAD_BYTES, is_tombstone
from kvp2p.core.transaction.apply import state_hash_seed
from kvp2p.ids import (
    ID_BYTES,
    SYSTEM_NAMESPACE,
    VERSION_ZERO,
    Issuer,
    NamespaceId,
    Stamp,
    Version,
    make_version,
    version_issuer,
    version_stamp,
    version_term,
)
from kvp2p.limits import ATOMIC_OPERATIONS_MAX
from kvp2p.store.read_transaction import StoreReadTransaction
from kvp2p.store.table_layout import tombstone_key
from kvp2p.store.tables import LOG, TOMBSTONES, ReadableTables


class CheckedView:
    """A read transaction, and some of its values, which are decoded only once."""

    def __init__(self, reader: StoreReadTransaction) -> None:
        self.reader = reader
        self.tables: ReadableTables = reader.tables
        self.vector = reader.vector
        self.log_start = reader.log_start
        self.has_uncovered_rows = not reader.uncovered.is_empty
        self.seed = state_hash_seed(reader)
        self._deleted: dict[NamespaceId, bool] = {}

    def row(self, full_key: bytes) -> bytes | None:
        """Return a row, or None if it is missing or too short to be a row."""
        row = self.reader.row(NamespaceId(full_key[:ID_BYTES]), full_key[ID_BYTES:])
        return row if row is not None and len(row) >= ROW_HEAD_BYTES else None

    def is_deleted(self, namespace: NamespaceId) -> bool:
        is_deleted = self._deleted.get(namespace)
        if is_deleted is None:
            row = self.row(SYSTEM_NAMESPACE + system_rows.namespace_key(namespace))
            is_deleted = row is not None and namespace != SYSTEM_NAMESPACE and is_tombstone(row)
            self._deleted[namespace] = is_deleted
        return is_deleted

    def covers_position(self, issuer: Issuer, stamp: Stamp) -> bool:
        """Return whether the vector covers a position.

        If the vector does not contain the issuer, the whole log may be below the GC horizon. So the
        result is True if there is a GC horizon.
        """
        top = self.vector.top_of(issuer)
        return self.vector.gc_horizon > VERSION_ZERO if top is None else stamp <= version_stamp(top)

    def is_in_log(self, issuer: Issuer, stamp: Stamp) -> bool:
        """Return whether the log still has a position that the vector covers."""
        top = self.vector.top_of(issuer)
        return top is not None and stamp > self.log_start.covered_upto(version_term(top), issuer)

    def version_at(self, issuer: Issuer, stamp: Stamp) -> Version:
        """Return the version of a position. If its term is unknown, return the lowest possible
        version.
        """
        top = self.vector.top_of(issuer)
        return make_version(0 if top is None else version_term(top), stamp, issuer)

    def has_tombstone(self, version: Version, full_key: bytes) -> bool:
        """Return whether a tombstone is in the table of tombstones."""
        place = tombstone_key(self.tables, version, full_key)
        return self.tables.get(TOMBSTONES, place) == full_key

    def lacks_position(self, version: Version, full_key: bytes) -> bool:
        """Return whether the log lacks the position of a covered row, although it reaches that far.

        The position of a row of an atomic write may be before its version.
        """
        issuer, last = version_issuer(version), version_stamp(version)
        for stamp in map(Stamp, range(last, max(0, last - ATOMIC_OPERATIONS_MAX), -1)):
            if not self.is_in_log(issuer, stamp):
                return False
            found = self.tables.get(LOG, issuer + stamp.to_bytes(8, "big"))
            if found == full_key:
                return False
            if found is None:
                break
        return True
