"""Tells whether a store has exactly the state at its position, so that it may be copied.

One transaction of a store is not always one state of the log. A snapshot, a pull and a repair each
take many transactions, and the chunks of a large value arrive after its row [I3]. A backup, a
snapshot for the archive, and a scan for unused objects must wait for their end.

The functions work for members and edges. They return a reason that follows the words "the store".
"""

from kvp2p.core.ids import VERSION_ZERO
from kvp2p.core.state.store_port import ReadTransaction


def why_rows_are_not_whole(txn: ReadTransaction) -> str:
    """Return why the rows may differ from those at the store's position, or "" if they do not."""
    if not txn.bootstrapped:
        return "has not received all data of its cluster yet"
    is_edge_in_snapshot = txn.enrolment is not None and not txn.edge_progress.is_complete
    if txn.uncovered != VERSION_ZERO or is_edge_in_snapshot:
        return "is catching up"
    return "" if txn.recount is None else "is being repaired"


def why_store_is_not_whole(txn: ReadTransaction) -> str:
    """Return why readers of a copy would not see the state at the store's position, or ""."""
    if reason := why_rows_are_not_whole(txn):
        return reason
    return "still lacks a part of a large value" if any(txn.pending_rows()) else ""
