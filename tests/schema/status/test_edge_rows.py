"""The cells of `kvp2p edge list`."""

import pytest

from kvp2p.schema.admin_documents import EdgeInfo
from kvp2p.schema.outbox_documents import OutboxSummary
from kvp2p.schema.status.edges import LIST_COLUMNS, edge_row


@pytest.mark.parametrize(
    ("outbox", "cell"), [(None, "?"), (OutboxSummary(waiting=0, failed=0, age_ms=0), "-")]
)
def test_unknown_outbox_does_not_look_empty(outbox: OutboxSummary | None, cell: str) -> None:
    edge = EdgeInfo(name="till", site="shop", forget_after_s=0, state="current", outbox=outbox)
    assert edge_row(edge)[LIST_COLUMNS.index("OUTBOX")] == cell
