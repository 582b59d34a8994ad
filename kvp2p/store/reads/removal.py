"""Whether a node knows that it was removed from its cluster.

Such a node gets no further write, delete or revocation. So unlike a node that is only cut off, it
would serve the same old state for ever, also to revoked tokens. Its readers refuse instead.
"""

from typing import Final

from kvp2p.core.data.edges import EDGE_REMOVED
from kvp2p.core.errors import RequestError
from kvp2p.core.state.store_port import ReadTransaction

_REMOVED: Final = "an operator has removed this node from the cluster"


def removal_of(txn: ReadTransaction) -> str:
    """Return why the node of a store must not serve it any more, or ""."""
    if txn.enrolment is None:
        reason = _REMOVED if txn.removed_in == txn.epoch.id else ""
    else:  # An edge that only a restore has left behind reads on, like one that is cut off.
        reason = txn.enrolment.refusal if txn.enrolment.refusal.startswith(EDGE_REMOVED) else ""
    return (
        reason and f"{txn.identity.name} serves no requests; use another node. The reason: {reason}"
    )


def require_not_removed(txn: ReadTransaction) -> None:
    """Raise RequestError `unavailable` if the node of a store knows of its removal."""
    if removal := removal_of(txn):
        raise RequestError("unavailable", removal)
