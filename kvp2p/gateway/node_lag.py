"""For how long the data of this node has been behind that of the leader."""

from __future__ import annotations

from time import monotonic

from kvp2p.limits import LAG_REPORT_MS_MIN
from kvp2p.runtime.node_client import NodeClient


def node_lag_s(node: NodeClient) -> float:
    """Return the lag in seconds, or 0 if it is below LAG_REPORT_MS_MIN.

    While the node process is down, this node receives no writes. So that time counts, too.
    """
    behind_since_ms, lost_ms = node.readiness.behind_since_ms, node.lost_ms()
    lag_s = monotonic() - behind_since_ms / 1_000 if behind_since_ms else 0.0
    return max(lag_s, lost_ms / 1_000 if lost_ms >= LAG_REPORT_MS_MIN else 0.0)
