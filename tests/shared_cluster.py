"""A cluster that the tests of a file share, although one of them damages it for good.

Such a test stands last in its file, so a run in the usual order starts one cluster. In any other
order, the test after it gets a new cluster.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack


class SharedCluster[T]:
    """Starts a cluster with `run` when a test needs one. `close` stops it."""

    def __init__(self, run: Callable[[], AbstractContextManager[T]]) -> None:
        self._run = run
        self._stack = ExitStack()
        self._usable: T | None = None

    def get(self) -> T:
        """Return the cluster to a test that leaves it usable."""
        if self._usable is None:
            self.close()
            self._usable = self._stack.enter_context(self._run())
        return self._usable

    def use_up(self) -> T:
        """Return the cluster to a test that damages it. No later test gets this cluster."""
        cluster, self._usable = self.get(), None
        return cluster

    def close(self) -> None:
        self._usable = None
        self._stack.close()
