"""Lets planted bugs change what a node stores.

Keeps true: there is no copy of the product's code. `StoreRules` calls the real `apply_batch`. A
planted bug changes its arguments, its result, or the store afterwards.
In and out: `host_with_rules` makes a subclass of `Host` that uses the rules.
"""

from kvp2p.core.state.apply import apply_batch
from kvp2p.core.state.batches import Batch, BatchResult
from kvp2p.core.state.store_port import WriteTransaction
from tests.simulator.world.host import Host


class StoreRules:
    """How the product changes a store. Planted bugs override the method."""

    def apply(self, txn: WriteTransaction, batch: Batch, *, is_full: bool = False) -> BatchResult:
        """Apply a batch in an open transaction."""
        return apply_batch(txn, batch, is_full=is_full)


class HostWithRules(Host):
    """A node that changes its store by the rules of a planted bug."""

    rules: StoreRules = StoreRules()

    def start(self) -> None:
        self.disk.apply_batch = self.rules.apply
        super().start()


def host_with_rules(rules: StoreRules) -> type[Host]:
    """Return a subclass of `Host` that follows these rules."""
    return type(type(rules).__name__, (HostWithRules,), {"rules": rules, "__doc__": rules.__doc__})
