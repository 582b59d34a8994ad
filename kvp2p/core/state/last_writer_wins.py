"""Last writer wins: joins rows into the store, and updates the counts that depend on them.

Rows reach a replica from the log, from pulls and from snapshots, in any order and maybe twice. So
each key is a last-writer-wins register: `join` keeps the row with the greater version. The result
does not depend on the order, grouping or repetition of rows [I1].

`RowJoiner` also updates what is derived from the rows: the totals and the state hash of each
namespace, and the usage of each account. `finish` stores these once for each batch, in the
transaction of the rows, so that they agree after a crash [I4].

Keeps true
* Rows exist only in a namespace whose system row has a value. Without it, the state hash no longer
  counts the namespace. So replicas have equal hashes, however far each has swept its rows [I7].
* If a recount is under way and has passed a row, a change of that row updates the recount too.
* A row of a client that loses against another one is added to the history. If it is not, the store
  notes a gap in its history.

In and out: rows in; changed rows and totals out. The attributes of `RowJoiner` say what else the
batch changed, such as the deleted namespaces.
Source: last-writer-wins register of Shapiro et al., *Conflict-free Replicated Data Types* (2011).
In kvp2p, no two writes have the same version.
"""

from collections.abc import Iterable
from itertools import islice
from typing import Final

from xxhash import xxh3_128_intdigest

from kvp2p.core.data import system_rows
from kvp2p.core.data.admission import ADMITTED_PREFIX
from kvp2p.core.data.cluster_version import CLUSTER_VERSION_KEY
from kvp2p.core.data.log_entry import KeyedRow
from kvp2p.core.data.row import (
    ROW_EXPIRY,
    ROW_HASHED,
    ROW_KIND,
    ROW_VERSION,
    STATE_HASH_MASK,
    Kind,
    counted_bytes,
    is_chunked,
    is_tombstone,
    is_value,
    row_state_hash,
    row_version,
)
from kvp2p.core.ids import (
    ID_BYTES,
    IDEMPOTENCY_NAMESPACE,
    RESERVED_NAMESPACES,
    SYSTEM_NAMESPACE,
    AccountId,
    NamespaceId,
)
from kvp2p.core.limits import NAMESPACE_SWEEP_ROWS_MAX
from kvp2p.core.state.chunk_rows import ChunkRows
from kvp2p.core.state.lost_ranges import end_lost_ranges
from kvp2p.core.state.quotas import namespace_owner_in, owner_changes, usage_of_totals
from kvp2p.core.state.store_port import (
    RECOUNT_DUE,
    NamespaceTotals,
    ReadTransaction,
    Replacement,
    Usage,
    WriteTransaction,
)
from kvp2p.core.state.system_state import is_namespace_deleted

# Keys and prefixes of the system rows that a member machine needs to know.
_SETTINGS: Final = (
    system_rows.VOTERS_KEY,
    system_rows.REMOVED_PREFIX,
    system_rows.SETTINGS_KEY,
    ADMITTED_PREFIX,
    CLUSTER_VERSION_KEY,
)
_VALUE: Final = int(Kind.VALUE)
_NEVER: Final = bytes(8)


def join_rows(stored: bytes | None, received: bytes) -> bytes:
    """Return the row with the greater version.

    If the versions are equal, return the row with the greater bytes, so that all replicas agree.
    """
    if stored is None:
        return received
    stored_version, received_version = stored[ROW_VERSION], received[ROW_VERSION]
    if stored_version != received_version:
        return stored if stored_version > received_version else received
    return max(stored, received)


def state_hash_seed(txn: ReadTransaction) -> int:
    """Return the seed of the state hash: the first 64 bits of the cluster's id."""
    return int.from_bytes(txn.identity.cluster[:8], "big")


class _NamespaceState:
    """The totals of a namespace during a batch. `finish` reduces `state_hash` to 128 bits."""

    __slots__ = (
        "deleted_bytes",
        "is_changed",
        "is_live",
        "live",
        "live_bytes",
        "rows",
        "state_hash",
    )

    def __init__(self, totals: NamespaceTotals | None, *, is_live: bool) -> None:
        self.is_live = is_live
        totals = totals or NamespaceTotals(0, 0, 0)
        self.state_hash = totals.state_hash
        self.rows = totals.rows
        self.live = totals.live
        self.live_bytes = totals.live_bytes
        self.deleted_bytes = totals.deleted_bytes
        self.is_changed = False

    def count(self, key: bytes, row: bytes, sign: int) -> None:
        """Count a row as a value or a tombstone. With the `sign` -1, undo that."""
        if is_tombstone(row):
            self.deleted_bytes += sign * counted_bytes(key, row)
        else:
            self.live += sign
            self.live_bytes += sign * counted_bytes(key, row)

    def totals(self) -> NamespaceTotals | None:
        """Return the totals to store."""
        if not self.is_live:
            return None
        # In a damaged store, more may be subtracted than was added.
        return NamespaceTotals(
            state_hash=self.state_hash & STATE_HASH_MASK,
            rows=max(0, self.rows),
            live=max(0, self.live),
            live_bytes=self.live_bytes,
            deleted_bytes=self.deleted_bytes,
        )

    def clear(self) -> None:
        """Set the totals of a deleted namespace to 0. Its rows are swept only later."""
        self.state_hash = self.rows = self.live = self.live_bytes = self.deleted_bytes = 0
        self.is_changed = True


class RowJoiner:
    """Joins and removes rows during one batch. It reads the totals of a namespace only once.

    Without `keeps_history`, rows that are replaced free their space at once.
    """

    def __init__(self, txn: WriteTransaction, *, keeps_history: bool = True) -> None:
        self._txn = txn
        self._keeps_history = keeps_history
        self._seed = state_hash_seed(txn)
        self._is_recounting = txn.recount not in (None, RECOUNT_DUE)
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
        is_of_client = namespace not in RESERVED_NAMESPACES
        stored = txn.row(namespace, key)
        if stored is None:
            state.rows += 1
        else:
            if not wins and join_rows(stored, row) is stored:
                if self._keeps_history and is_of_client and row[ROW_VERSION] != stored[ROW_VERSION]:
                    txn.keep_late(namespace + key, row)
                if is_chunked(stored):
                    self.chunks.show_if_newer(stored, row)
                return
            if is_of_client and row[ROW_VERSION] != stored[ROW_VERSION]:
                self._keep_replaced([(namespace + key, stored, row)], is_lost=wins)
            state.state_hash -= row_state_hash(namespace, key, stored, self._seed)
            state.count(key, stored, -1)
        txn.put_row(namespace, key, row)
        if self._is_recounting:
            self._update_recount(namespace, key, stored, row)
        if is_chunked(row) or (stored is not None and is_chunked(stored)):
            self.chunks.replace(namespace, key, stored, row)
        state.state_hash += row_state_hash(namespace, key, row, self._seed)
        state.count(key, row, 1)
        state.is_changed = True
        if namespace == SYSTEM_NAMESPACE:
            self._system_row_changed(key, stored, row)

    def join_all(self, rows: Iterable[KeyedRow], *, are_new: bool = False) -> None:
        """Join many rows. The result is the same as that of `join` for each of them.

        Most rows are values without expiry, and replace such a row or none. They are joined in one
        loop, which takes a third of the time. With `are_new`, the caller knows that the keys
        differ, and that none has a row yet. The records of idempotency keys have a loop of their
        own. They have no history, so their order does not matter.
        """
        if self._is_recounting:
            for keyed_row in rows:
                self.join(*keyed_row)
            return
        run: list[KeyedRow] = []
        records: list[KeyedRow] = []
        for keyed_row in rows:
            row = keyed_row[2]
            if (
                row[ROW_KIND] == _VALUE
                and row[ROW_EXPIRY] == _NEVER
                and keyed_row[0] != SYSTEM_NAMESPACE
            ):
                run.append(keyed_row)
                continue
            if keyed_row[0] == IDEMPOTENCY_NAMESPACE and row[ROW_KIND] == _VALUE:
                records.append(keyed_row)
                continue
            if run:  # the history is fastest if the rows keep their order
                self._join_plain(run, are_new=are_new)
                run = []
            self.join(*keyed_row)
        self._join_plain(run, are_new=are_new)
        if records:
            self._join_records(records)

    def _join_records(self, rows: list[KeyedRow]) -> None:
        """Join values that expire. Most of them have a key that is new."""
        full_keys = [namespace + key for namespace, key, _ in rows]
        stored = self._txn.stored_rows(full_keys)
        state, seed = self._state_of(IDEMPOTENCY_NAMESPACE), self._seed
        added: dict[bytes, bytes] = {}
        others: list[KeyedRow] = []
        for full_key, (namespace, key, row) in zip(full_keys, rows, strict=True):
            if full_key in stored or full_key in added:
                others.append((namespace, key, row))
            else:
                added[full_key] = row
                state.live_bytes += len(key) + len(row)
                state.state_hash += xxh3_128_intdigest(full_key + row[ROW_HASHED], seed)
                state.is_changed = True
        state.rows += len(added)
        state.live += len(added)
        self._txn.add_expiring_rows(added)
        for keyed_row in others:
            self.join(*keyed_row)

    def _join_plain(self, rows: list[KeyedRow], *, are_new: bool) -> None:
        full_keys = [namespace + key for namespace, key, _ in rows]
        current = {} if are_new else self._txn.stored_rows(full_keys)
        seed, states = self._seed, self._states
        newer: dict[bytes, bytes] = {}
        replaced: list[Replacement] = []
        others: list[KeyedRow] = []
        for full_key, (namespace, key, row) in zip(full_keys, rows, strict=True):
            state = states.get(namespace) or self._state_of(namespace)
            if not state.is_live:
                continue
            stored = current.get(full_key)
            if stored is None:
                state.rows += 1
                state.live += 1
                state.live_bytes += len(key) + len(row)
            elif (
                stored[ROW_KIND] == _VALUE
                and stored[ROW_EXPIRY] == _NEVER
                and stored[ROW_VERSION] < row[ROW_VERSION]
            ):
                replaced.append((full_key, stored, row))
                state.live_bytes += len(row) - len(stored)
                state.state_hash -= xxh3_128_intdigest(full_key + stored[ROW_HASHED], seed)
            else:
                others.append((namespace, key, row))
                continue
            state.state_hash += xxh3_128_intdigest(full_key + row[ROW_HASHED], seed)
            state.is_changed = True
            current[full_key] = newer[full_key] = row
        if replaced:
            self._keep_replaced(replaced)
        self._txn.put_plain_rows(newer)
        for keyed_row in others:
            self.join(*keyed_row)

    def _keep_replaced(self, replaced: list[Replacement], *, is_lost: bool = False) -> None:
        if self._keeps_history and not is_lost:
            self._txn.keep_replaced(replaced)
        else:
            for full_key, stored, row in replaced:
                self._txn.detach_history(full_key, stored)
                self._txn.note_history_gap(row_version(row), NamespaceId(full_key[:ID_BYTES]))

    def purge(self, namespace: NamespaceId, key: bytes, row: bytes) -> None:
        """Remove a tombstone or an expired row, and keep the history of its key."""
        self.remove(namespace, key, row)
        if namespace in RESERVED_NAMESPACES:
            return
        if self._keeps_history:
            self._txn.keep_purged(namespace + key, row)
        else:
            self._txn.note_history_gap(row_version(row), namespace)

    def remove(self, namespace: NamespaceId, key: bytes, row: bytes) -> None:
        """Remove the stored row of a key."""
        self._txn.delete_row(namespace, key)
        self._update_recount(namespace, key, row, None)
        self.chunks.remove(row)
        state = self._state_of(namespace)
        if state.rows:  # `rows` is 0 for a deleted namespace: its rows are not counted
            self._txn.detach_history(namespace + key, row)
            state.state_hash -= row_state_hash(namespace, key, row, self._seed)
            state.rows -= 1
            state.count(key, row, -1)
            state.is_changed = True
        if namespace == SYSTEM_NAMESPACE:
            self._system_row_changed(key, row, None)

    def replace_damaged(
        self, namespace: NamespaceId, key: bytes, old: bytes | None, row: bytes | None
    ) -> None:
        """Replace the stored row `old`, whatever its version is. None is no row.

        A namespace whose own row comes back keeps its rows. Only a recount adds them to its totals.
        """
        txn = self._txn
        state = self._state_of(namespace)
        if row is None:
            txn.delete_row(namespace, key)
        else:
            txn.put_row(namespace, key, row)
        self.chunks.replace_damaged(old, row)
        txn.note_history_gap(txn.position)
        for counted, sign in ((old, -1), (row, 1)):
            if counted:
                self._add(state, namespace, key, counted, sign)
        state.is_changed = True
        if namespace == SYSTEM_NAMESPACE:
            self._system_row_changed(key, old or None, row, keeps_rows=True)

    def _add(
        self, state: _NamespaceState, namespace: NamespaceId, key: bytes, row: bytes, sign: int
    ) -> None:
        state.state_hash += sign * row_state_hash(namespace, key, row, self._seed)
        state.rows += sign
        state.count(key, row, sign)

    def counted(
        self,
        totals: NamespaceTotals,
        namespace: NamespaceId,
        rows: Iterable[tuple[bytes, bytes]],
        sign: int,
    ) -> NamespaceTotals:
        """Return totals with some (key, row) added. With the `sign` -1, subtract them."""
        state = _NamespaceState(totals, is_live=True)
        for key, row in rows:
            self._add(state, namespace, key, row, sign)
        return state.totals() or totals

    def _update_recount(
        self, namespace: NamespaceId, key: bytes, old: bytes | None, row: bytes | None
    ) -> None:
        recount = self._txn.recount
        if recount is not None and recount.namespace == namespace and key <= recount.upto:
            totals = self.counted(recount.totals, namespace, [(key, row)] if row else [], 1)
            totals = self.counted(totals, namespace, [(key, old)] if old else [], -1)
            self._txn.set_recount(recount._replace(totals=totals))

    def finish(self) -> None:
        """Store the totals that have changed, and the usage of their accounts."""
        txn = self._txn
        for namespace, state in self._states.items():
            if state.is_changed:
                totals = state.totals()
                row = txn.row(SYSTEM_NAMESPACE, system_rows.namespace_key(namespace))
                if (owner := namespace_owner_in(row)) is not None:
                    before = usage_of_totals(txn.totals(namespace))
                    self._add_usage(owner, usage_of_totals(totals).minus(before))
                txn.set_totals(namespace, totals)
        if txn.lost_ranges:
            end_lost_ranges(txn)

    def _add_usage(self, account: AccountId, change: Usage) -> None:
        if any(change):
            self._txn.set_usage(account, self._txn.usage(account).plus(change))

    def _state_of(self, namespace: NamespaceId) -> _NamespaceState:
        state = self._states.get(namespace)
        if state is None:
            is_live = not is_namespace_deleted(self._txn, namespace)
            state = _NamespaceState(self._txn.totals(namespace), is_live=is_live)
            self._states[namespace] = state
        return state

    def _system_row_changed(
        self, key: bytes, before: bytes | None, row: bytes | None, *, keeps_rows: bool = False
    ) -> None:
        self.changed_settings.update(filter(key.startswith, _SETTINGS))
        for account, change in owner_changes(self._txn, key, before, row):
            self._add_usage(account, change)
        namespace = system_rows.namespace_of_key(key)
        was_live, is_live = (
            candidate is not None and is_value(candidate) for candidate in (before, row)
        )
        if namespace is None or was_live == is_live:
            return
        state = self._state_of(namespace)
        state.is_live = is_live
        state.clear()
        if was_live:
            self.deleted_namespaces.append(namespace)
        if was_live or keeps_rows:
            return
        # A namespace comes back only if it was deleted in another epoch. Its totals begin at 0, so
        # rows that are not swept yet must go now.
        while unswept := list(islice(self._txn.rows(namespace), NAMESPACE_SWEEP_ROWS_MAX)):
            for unswept_key, unswept_row in unswept:
                self.remove(namespace, unswept_key, unswept_row)
