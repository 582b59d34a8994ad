"""The header KV-Consistency, which the gateways and the api process both accept.

Decides: which values it may have, and which states of the store cannot answer a linearizable read.
"""

from collections.abc import Iterable
from typing import Final

from kvp2p.core.errors import RequestError
from kvp2p.core.ids import VERSION_ZERO, NamespaceId
from kvp2p.core.limits import PENDING_VERSIONS_MAX
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.store.reads.arriving_values import is_pending

_REFUSALS: Final = frozenset({"no_leader", "not_caught_up", "node_unavailable"})


def is_linearizable(value: bytes) -> bool:
    """Return whether a value of the header asks for a linearizable read. Raises RequestError."""
    if value not in (b"local", b"linearizable"):
        text = value[:40].decode("ascii", "backslashreplace")
        raise RequestError(
            "bad_request", f"KV-Consistency must be local or linearizable, not {text!r}"
        )
    return value == b"linearizable"


def require_local(value: bytes) -> None:
    """Raise RequestError unless the value is `local`: Cloudflare's API has no other reads."""
    if value != b"local":
        raise RequestError("bad_request", "KV-Consistency must be local here; use /v1")


def not_linearizable(code: str, why: str) -> RequestError:
    """Return the 503 for a linearizable read that the node has refused with this code."""
    return RequestError(
        code if code in _REFUSALS else "unavailable",
        f"this node cannot serve a linearizable read now; retry, or use another node: {why}",
    )


def why_store_incomplete(transaction: ReadTransaction) -> str:
    """Return why any read could see a write without all earlier ones, or ""."""
    is_covered = transaction.bootstrapped and transaction.uncovered == VERSION_ZERO
    return "" if is_covered else "it is still catching up with the log"


def why_keys_incomplete(
    transaction: ReadTransaction, namespace: NamespaceId, keys: Iterable[bytes]
) -> str:
    """Return why a read of these keys could miss a write that the store has, or ""."""
    # A write may have a key twice. Its first row must not be shown without the second.
    lacks_chunks = any(is_pending(transaction, (namespace, key)) for key in keys)
    return "it is still receiving a large value of a requested key" if lacks_chunks else ""


def why_list_incomplete(transaction: ReadTransaction, namespace: NamespaceId, prefix: bytes) -> str:
    """Return why a list of this prefix could miss a write that the store has, or ""."""
    for count, row in enumerate(transaction.pending_rows()):
        is_listed = row.namespace == namespace and row.key.startswith(prefix)
        if is_listed or count == PENDING_VERSIONS_MAX:
            return "it is still receiving a large value that the list may contain"
    return ""
