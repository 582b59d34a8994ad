"""A cluster of real nodes on this machine, with faults, for the tests of a program.

See docs/guides/use/testing.md. Only the names in `__all__` are public. pytest imports this package
in each run, so they are imported only when a program uses them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from kvp2p.testing.cluster import LocalCluster, LocalClusterError, LocalNamespace, LocalNode

__all__ = ["LocalCluster", "LocalClusterError", "LocalNamespace", "LocalNode"]


def __getattr__(name: str) -> object:
    """Import a public name. Raises MissingExtra without the extra `server`."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from kvp2p.extras import require_extra

    require_extra("server", "kvp2p.testing")
    from kvp2p.testing import cluster

    return getattr(cluster, name)
