"""Lost ranges: the keys whose rows a store has lost to damage, until it has them again.

A salvage removes unreadable rows (`store/checks/salvage.py`). Their keys must not look absent then,
or a read would give a wrong answer. So the store remembers their ranges, and read transactions
raise RowsLost for each key in them that has no new row [I12]. The log goes on writing there,
because a new row needs nothing of the old one.

This module decides when a range ends: when a peer has sent its rows, when its only key was written
again, or when its namespace is deleted.
"""

from msgspec import structs

from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.row import row_version
from kvp2p.core.ids import NamespaceId
from kvp2p.core.state.store_port import LostRange, ReadTransaction, WriteTransaction
from kvp2p.core.state.system_state import is_namespace_deleted


def is_lost(txn: ReadTransaction, namespace: NamespaceId, key: bytes) -> bool:
    """Return whether a key is in a lost range, and has no row that readers may see."""
    if not any(lost.has(namespace, key) for lost in txn.lost_ranges):
        return False
    row = txn.ignoring_losses().row(namespace, key)
    # The lost row may have been uncovered. Only the log at its position has one that is as new.
    return row is None or txn.uncovered > txn.position or txn.pending(row_version(row)) is not None


def require_not_lost(txn: ReadTransaction, namespace: NamespaceId, prefix: bytes) -> None:
    """Raise RowsLost if a lost range has keys with this prefix."""
    for lost in txn.lost_ranges:
        if max(lost.start, prefix).startswith(prefix) and lost.has(
            namespace, max(lost.start, prefix)
        ):
            raise lost.error()


def mark_refilled(
    txn: WriteTransaction, after: RowKey | None = None, upto: RowKey | None = None
) -> None:
    """Record that the store has all rows of a peer between two keys. None is no bound."""
    ranges = []
    for lost in txn.lost_ranges:
        start = (lost.namespace, lost.start)
        if (after is not None and after >= start) or (upto is not None and upto < start):
            ranges.append(lost)
        elif upto is not None and lost.has(upto[0], rest := upto[1] + b"\0"):
            ranges += [
                structs.replace(lost, end=rest, is_refilled=True),
                structs.replace(lost, start=rest),
            ]
        else:
            ranges.append(structs.replace(lost, is_refilled=True))
    txn.set_lost_ranges(tuple(ranges))


def forget_lost_hashes(txn: WriteTransaction) -> None:
    """Record that a lost row may be garbage by now. Restoring it could bring back a deleted key."""
    if txn.lost_ranges:
        txn.set_lost_ranges(tuple(structs.replace(lost, state_hash=0) for lost in txn.lost_ranges))


def end_lost_ranges(txn: WriteTransaction) -> None:
    """Remove the ranges that readers may see again. Call this at the end of each batch."""
    left = tuple(lost for lost in txn.lost_ranges if not _has_ended(txn, lost))
    if left != txn.lost_ranges:
        txn.set_lost_ranges(left)
        txn.note_history_gap(max(txn.position, txn.uncovered))


def _has_ended(txn: WriteTransaction, lost: LostRange) -> bool:
    if is_namespace_deleted(txn, lost.namespace):
        return True
    is_rewritten = lost.is_one_key and not is_lost(txn, lost.namespace, lost.start)
    # In place of a pending row, readers would have to see the lost one.
    return (lost.is_refilled or is_rewritten) and not any(
        lost.has(pending.namespace, pending.key) for pending in txn.pending_rows()
    )
