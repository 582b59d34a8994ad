"""The metrics that say how far back the history of each namespace reaches on this member."""

import heapq
from collections.abc import Sequence

from kvp2p.core.data.system_rows import StoredNamespace
from kvp2p.core.ids import stamp_wall_ms
from kvp2p.core.limits import LISTED_NAMESPACES_MAX
from kvp2p.http.api.metrics import HISTORY_BYTES, HISTORY_START, label_text
from kvp2p.store.read_transaction import StoreReadTransaction
from kvp2p.store.tables.history_shares import Share, stored_shares


def history_samples(
    txn: StoreReadTransaction, namespaces: Sequence[StoredNamespace]
) -> dict[str, float]:
    """Return the samples of these namespaces. If they are too many, prefer the short histories."""
    shares, no_share = dict(stored_shares(txn.tables)), Share()
    start_of_all = txn.history_totals.start
    found = ((shares.get(record.namespace, no_share), record) for record in namespaces)
    samples: dict[str, float] = {}
    for share, record in heapq.nlargest(
        LISTED_NAMESPACES_MAX, found, key=lambda pair: (pair[0].start, pair[0].kept)
    ):
        labels = f'{{id="{record.namespace.hex()}",title="{label_text(record.title)}"}}'
        samples[HISTORY_START + labels] = stamp_wall_ms(max(start_of_all, share.start)) / 1_000
        samples[HISTORY_BYTES + labels] = share.kept
    return samples
