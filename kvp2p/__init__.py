"""An open, self-hosted Workers KV: write anywhere, read everywhere from the local disk."""

from typing import TYPE_CHECKING

from kvp2p.version import __version__

if TYPE_CHECKING:
    from kvp2p.client.client import AsyncClient, Client
    from kvp2p.store.reads.replica import Replica

__all__ = ["AsyncClient", "Client", "Replica", "__version__"]


def __getattr__(name: str) -> object:
    """Import a class only when a program uses it. `Replica` needs the extra of that name, and a
    node does not need the clients.
    """
    if name == "Replica":
        from kvp2p.store.reads.replica import Replica

        return Replica
    if name in ("AsyncClient", "Client"):
        from kvp2p.client import client

        return getattr(client, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
