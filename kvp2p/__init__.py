"""An open, self-hosted Workers KV: write anywhere, read everywhere from the local disk."""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvp2p.version import __version__

if TYPE_CHECKING:
    from kvp2p.client.client import AsyncClient, Client
    from kvp2p.replica import PublicReplica

    Replica = PublicReplica

# Without `Replica`, or `from kvp2p import *` would need its extra.
__all__ = ["AsyncClient", "Client", "__version__"]


def __getattr__(name: str) -> object:
    """Import a class only when a program uses it. `Replica` needs the extra of that name, and a
    node does not need the clients.
    """
    if name == "Replica":
        from kvp2p.extras import require_extra

        require_extra("replica", "kvp2p.Replica")
        from kvp2p.replica import PublicReplica

        return PublicReplica
    if name in ("AsyncClient", "Client"):
        from kvp2p.client import client

        return getattr(client, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
