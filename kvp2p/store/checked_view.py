"""The questions that `consistency_check.py` asks about one read transaction."""

from __future__ import annotations

from kvp2p.core.data import system_rows
from kvp2p.core.data.entry import ROW_HEAD_BYTES, is_value
from kvp2p.core.transaction.row_join import state_hash_seed
from kvp2p.ids import ID_BYTES, SYSTEM_NAMESPACE, VERSION_ZERO, NamespaceId, Version, moved_version
from kvp2p.limits import ATOMIC_OPERATIONS_MAX
from kvp2p.store.read_transaction import StoreReadTransaction
from kvp2p.store.table_layout import tombstone_key
from kvp2p.store.tables import LOG, TOMBSTONES, ReadableTables


class CheckedView:
    """A read transaction, and some of its values, which are decoded only once."""

    def __init__(self, reader: StoreReadTransaction) -> None:
        self.reader = reader
        self.tables: ReadableTables = reader.tables
        self.position = reader.position
        self.log_start = reader.log_start
        self.has_uncovered_rows = reader.uncovered != VERSION_ZERO
        self.seed = state_hash_seed(reader)
        self._deleted: dict[NamespaceId, bool] = {SYSTEM_NAMESPACE: False}

    def row(self, full_key: bytes) -> bytes | None:
        """Return a row, or None if it is missing or too short to be a row."""
        row = self.reader.row(NamespaceId(full_key[:ID_BYTES]), full_key[ID_BYTES:])
        return row if row is not None and len(row) >= ROW_HEAD_BYTES else None

    def is_deleted(self, namespace: NamespaceId) -> bool:
        """Return whether a namespace has no live system row. Its rows only wait for a sweep."""
        is_deleted = self._deleted.get(namespace)
        if is_deleted is None:
            row = self.row(SYSTEM_NAMESPACE + system_rows.namespace_key(namespace))
            is_deleted = row is None or not is_value(row)
            self._deleted[namespace] = is_deleted
        return is_deleted

    def may_be_uncovered(self, version: Version) -> bool:
        """Return whether a row beyond the position of the store may have this version.

        A store that is not bootstrapped may still have rows of the epoch that it has left.
        """
        return version <= self.reader.uncovered or not self.reader.bootstrapped

    def has_tombstone(self, version: Version, full_key: bytes) -> bool:
        """Return whether a tombstone is in the table of tombstones."""
        place = tombstone_key(self.tables, version, full_key)
        return self.tables.get(TOMBSTONES, place) == full_key

    def lacks_position(self, version: Version, full_key: bytes) -> bool:
        """Return whether the log lacks the position of a covered row, although it reaches that far.

        The position of a row of an atomic write may be before its version.
        """
        for back in range(ATOMIC_OPERATIONS_MAX):
            position = moved_version(version, -back)
            if position <= self.log_start:
                return False
            found = self.tables.get(LOG, position)
            if found == full_key:
                return False
            if found is None:
                break
        return True
