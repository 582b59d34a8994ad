"""The rows that a copy of a store must have, by the committed log.

Keeps true: the expected state follows from the entries that leaders have written, whatever a store
has received. An epoch begins with the rows of its first store.
In and out: the batches that disks have stored, and a copy in; a wrong key of the copy out.
"""

from itertools import takewhile
from typing import NamedTuple

from kvp2p.core.data.log_entry import KeyedRow, RowKey
from kvp2p.core.data.row import chunk_id, is_tombstone, row_chunks, row_expires_at
from kvp2p.core.data.system_rows import namespace_key
from kvp2p.core.ids import (
    RESERVED_NAMESPACES,
    SYSTEM_NAMESPACE,
    EpochId,
    Version,
    version_epoch,
    version_ms,
    with_stamp,
)
from kvp2p.core.state.archive_backlog import ARCHIVE_ROW
from kvp2p.core.state.batches import AppendBatch, ApplyBatch, Batch
from kvp2p.core.state.store_port import ReadTransaction
from tests.simulator.observers.commit_ledger import CommitLedger


class _Beginning(NamedTuple):
    """The first store that had an epoch: its position then, and its rows."""

    position: Version
    rows: list[KeyedRow]


class CommittedRows:
    """Knows what was committed in each epoch."""

    def __init__(self, ledger: CommitLedger) -> None:
        self._ledger = ledger
        self._written: dict[Version, KeyedRow] = {}
        self._beginnings: dict[EpochId, _Beginning] = {}

    def on_applied(self, txn: ReadTransaction, batch: Batch | None) -> None:
        """Look at a store that has applied a batch."""
        for entry in batch.entries if isinstance(batch, AppendBatch | ApplyBatch) else ():
            for stamp, index in entry.positions:  # the first disk has it from the leader
                self._written.setdefault(with_stamp(entry.position, stamp), entry.rows[index])
        if txn.epoch.id not in self._beginnings:
            rows = [row for row in txn.all_rows() if txn.totals(row[0]) is not None]
            self._beginnings[txn.epoch.id] = _Beginning(txn.position, rows)

    def wrong_key(self, txn: ReadTransaction, *, is_swept: bool) -> RowKey | None:
        """Return a key whose row or chunks are not those at the store's position.

        A store that `is_swept` has no rows of deleted namespaces.
        """
        beginning = self._beginnings[version_epoch(txn.position)]
        log = list(takewhile(lambda at: at > beginning.position, self._ledger.branch(txn.position)))
        written = [self._written[at] for at in reversed(log) if at in self._written]
        rows = {(namespace, key): row for namespace, key, row in (*beginning.rows, *written)}
        found = {(namespace, key): row for namespace, key, row in txn.all_rows()}
        now_s = version_ms(txn.position) // 1_000

        def is_garbage(row_key: RowKey) -> bool:
            """Return whether a Purge may have removed a row."""
            row = rows.get(row_key)
            return row is None or is_tombstone(row) or 0 < row_expires_at(row) <= now_s

        for row_key in sorted((rows.keys() | found.keys()) - {ARCHIVE_ROW}):
            expected, row = rows.get(row_key), found.get(row_key)
            if row_key[0] not in RESERVED_NAMESPACES:
                own = (SYSTEM_NAMESPACE, namespace_key(row_key[0]))
                if own not in found or is_tombstone(found[own]):  # compared as a row itself
                    expected = None if is_swept else row
            is_whole = all(
                chunk_id(txn.chunk(chunk) or b"") == chunk for chunk in row_chunks(row or b"\0")
            )
            if not is_whole or (row != expected and not (row is None and is_garbage(row_key))):
                return row_key
        return None
