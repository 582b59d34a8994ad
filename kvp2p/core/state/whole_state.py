"""Whether a store has the state at its position, so that it may be copied.

Decides: when a backup, a snapshot for the archive or a scan of housekeeping must wait.
Keeps true: one transaction of a store is not always one state of the log. A snapshot, a pull and a
repair each take many transactions, and the chunks of a large value arrive after its row [I3].
In and out: a transaction of a member or an edge in; a reason out, which follows "the store".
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
