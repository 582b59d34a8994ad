"""The header KV-Consistency, which the gateways and the api process both accept."""

from __future__ import annotations

from typing import Final

from kvp2p.core.errors import RequestError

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
