"""Join rows in one write transaction, and update the counts that depend on them.

Decides: which of two rows of a key stays, and the new totals and state hash of each namespace.
Keeps true
* I1: the result does not depend on the order, grouping or repetition of rows.
* I4: rows and totals change in the same transaction. `finish` stores the totals once for each
  batch.
* I7: rows exist only in a namespace whose system row has a value. Without it, the state hash no
  longer counts the namespace, even if its rows are not swept yet.
* A row of a client that loses against another one is added to the history.
In and out: rows in; changed rows and totals out. The attributes of `RowJoiner` say what else the
batch changed, such as the deleted namespaces.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from typing import Final

from xxhash import xxh3_128_intdigest

from kvp2p.core.data import system_rows
from kvp2p.core.data.entry import (
    PLAIN_HEAD,
    ROW_HEAD_BYTES,
    STATE_HASH_MASK,
    is_chunked,
    is_tombstone,
    is_value,
    join_rows,
    row_state_hash,
)
from kvp2p.core.data.log_entry import KeyedRow
from kvp2p.core.ids import ID_BYTES, SYSTEM_NAMESPACE, NamespaceId
from kvp2p.core.limits import NAMESPACE_SWEEP_ROWS_MAX
from kvp2p.core.transaction.chunk_rows import ChunkRows
from kvp2p.core.transaction.store_port import NamespaceTotals, ReadTransaction, WriteTransaction
from kvp2p.core.transaction.system_state import is_namespace_deleted

# Keys and prefixes of the system rows that a replica machine needs to know.
_SETTINGS: Final = (system_rows.VOTERS_KEY, system_rows.REMOVED_PREFIX, system_rows.SETTINGS_KEY)


def state_hash_seed(txn: ReadTransaction) -> int:
    """Return the seed of the state hash: the first 64 bits of the cluster's id."""
    return int.from_bytes(txn.identity.cluster[:8], "big")


class _NamespaceState:
    """The totals of a namespace during a batch. `finish` reduces `state_hash` to 128 bits."""

    __slots__ = ("is_changed", "is_live", "live", "rows", "state_hash")

    def __init__(self, totals: NamespaceTotals | None, *, is_live: bool) -> None:
        self.is_live = is_live
        self.state_hash = totals.state_hash if totals is not None else 0
        self.rows = totals.rows if totals is not None else 0
        self.live = totals.live if totals is not None else 0
        self.is_changed = False

    def clear(self) -> None:
        """Set the totals of a deleted namespace to 0. Its rows are swept only later [I7]."""
        self.state_hash = self.rows = self.live = 0
        self.is_changed = True


class RowJoiner:
    """Joins and removes rows during one batch. It reads the totals of a namespace only once.

    Without `keeps_history`, rows that are replaced free their space at once.
    """

    def __init__(self, txn: WriteTransaction, *, keeps_history: bool = True) -> None:
        self._txn = txn
        self._keeps_history = keeps_history
        self._seed = state_hash_seed(txn)
        self._states: dict[NamespaceId, _NamespaceState] = {}
        self.chunks = ChunkRows(txn)
        self.deleted_namespaces: list[NamespaceId] = []
        # The keys and prefixes of `_SETTINGS` under which system rows have changed.
        self.changed_settings: set[bytes] = set()

    def join(self, namespace: NamespaceId, key: bytes, row: bytes, *, wins: bool = False) -> None:
        """Store a row, unless the stored row is newer or the namespace is deleted.

        With `wins`, replace a newer row too: it is from an epoch that this node has left.
        """
        state = self._states.get(namespace) or self._state_of(namespace)
        if not state.is_live:
            return
        txn = self._txn
        stored = txn.row(namespace, key)
        if stored is None:
            state.rows += 1
        else:
            if not wins:
                self._keep_older(namespace, key, stored, row)
                if join_rows(stored, row) is stored:
                    if is_chunked(stored):
                        self.chunks.show_if_newer(stored, row)
                    return
            state.state_hash -= row_state_hash(namespace, key, stored, self._seed)
            state.live -= not is_tombstone(stored)
        txn.put_row(namespace, key, row)
        if is_chunked(row) or (stored is not None and is_chunked(stored)):
            self.chunks.replace(namespace, key, stored, row)
        state.state_hash += row_state_hash(namespace, key, row, self._seed)
        state.live += not is_tombstone(row)
        state.is_changed = True
        if namespace == SYSTEM_NAMESPACE:
            self._system_row_changed(key, stored, row)

    def join_all(self, rows: Iterable[KeyedRow], *, are_new: bool = False) -> None:
        """Join many rows. The result is the same as that of `join` for each of them.

        Most rows have only a value, and replace such a row or none. They are joined in one loop,
        which takes a third of the time. With `are_new`, the caller knows that none of the keys has
        a row yet.
        """
        plain: dict[NamespaceId, dict[bytes, bytes]] = {}  # the newest row of each full key
        last, group = SYSTEM_NAMESPACE, {}  # no plain row is in this namespace
        for namespace, key, row in rows:
            if not row.startswith(PLAIN_HEAD) or namespace == SYSTEM_NAMESPACE:
                self.join(namespace, key, row)
                continue
            if namespace != last:  # most rows are in the namespace of the row before
                last, group = namespace, plain.setdefault(namespace, {})
            full_key = namespace + key
            if full_key in group:
                self._keep_older(namespace, key, group[full_key], row)
                group[full_key] = join_rows(group[full_key], row)
            else:
                group[full_key] = row
        for namespace, group in plain.items():
            self._join_plain(namespace, group, are_new=are_new)

    def _join_plain(
        self, namespace: NamespaceId, rows: dict[bytes, bytes], *, are_new: bool
    ) -> None:
        state = self._state_of(namespace)
        if not state.is_live:
            return
        stored_rows = {} if are_new else self._txn.stored_rows(list(rows))
        seed, state_hash, created = self._seed, 0, 0
        newer: dict[bytes, bytes] = {}
        replaced: list[tuple[bytes, bytes]] = []
        for full_key, row in rows.items():
            stored = stored_rows.get(full_key)
            if stored is None:
                created += 1
            elif stored.startswith(PLAIN_HEAD):
                if stored[12:32] >= row[12:32] and join_rows(stored, row) is stored:
                    self._keep_older(namespace, full_key[ID_BYTES:], stored, row)
                    continue
                replaced.append((full_key, stored))
                state_hash -= xxh3_128_intdigest(full_key + stored[12:ROW_HEAD_BYTES], seed)
            else:
                self.join(namespace, full_key[ID_BYTES:], row)
                continue
            state_hash += xxh3_128_intdigest(full_key + row[12:ROW_HEAD_BYTES], seed)
            newer[full_key] = row
        if replaced and self._keeps_history:
            self._txn.keep_replaced(replaced)
        if newer:
            self._txn.put_plain_rows(newer)
            state.state_hash += state_hash
            state.rows += created
            state.live += created
            state.is_changed = True

    def _keep_older(self, namespace: NamespaceId, key: bytes, one: bytes, other: bytes) -> None:
        if one[12:32] != other[12:32]:
            self.keep(namespace, key, one if one[12:32] < other[12:32] else other)

    def keep(self, namespace: NamespaceId, key: bytes, row: bytes) -> None:
        """Add a row to the history, unless it is a system row."""
        if self._keeps_history and namespace != SYSTEM_NAMESPACE:
            self._txn.keep_replaced([(namespace + key, row)])

    def remove(self, namespace: NamespaceId, key: bytes, row: bytes) -> None:
        """Remove the stored row of a key."""
        self._txn.delete_row(namespace, key)
        self.chunks.remove(row)
        state = self._state_of(namespace)
        if state.rows:  # `rows` is 0 for a deleted namespace: its rows are not counted
            state.state_hash -= row_state_hash(namespace, key, row, self._seed)
            state.rows -= 1
            state.live -= not is_tombstone(row)
            state.is_changed = True
        if namespace == SYSTEM_NAMESPACE:
            self._system_row_changed(key, row, None)

    def finish(self) -> None:
        """Store the totals that have changed."""
        for namespace, state in self._states.items():
            if state.is_changed:
                totals = NamespaceTotals(state.state_hash & STATE_HASH_MASK, state.rows, state.live)
                self._txn.set_totals(namespace, totals if state.is_live else None)

    def _state_of(self, namespace: NamespaceId) -> _NamespaceState:
        state = self._states.get(namespace)
        if state is None:
            is_live = not is_namespace_deleted(self._txn, namespace)
            state = _NamespaceState(self._txn.totals(namespace), is_live=is_live)
            self._states[namespace] = state
        return state

    def _system_row_changed(self, key: bytes, before: bytes | None, row: bytes | None) -> None:
        self.changed_settings.update(filter(key.startswith, _SETTINGS))
        namespace = system_rows.namespace_of_key(key)
        was_live, is_live = (one is not None and is_value(one) for one in (before, row))
        if namespace is None or was_live == is_live:
            return
        state = self._state_of(namespace)
        state.is_live = is_live
        state.clear()
        if was_live:
            self.deleted_namespaces.append(namespace)
            return
        # A namespace comes back only if it was deleted in another epoch. Its totals begin at 0, so
        # rows that are not swept yet must go now.
        while unswept := list(islice(self._txn.rows(namespace), NAMESPACE_SWEEP_ROWS_MAX)):
            for unswept_key, unswept_row in unswept:
                self.remove(namespace, unswept_key, unswept_row)
