"""Tracks whether a member or an edge is *catching up*: it passes through long outdated states.

A node that was away replays old writes, and a watcher should not take these states for the present
one. So when a node applies a write that is over CATCH_UP_AGE_MS old, it stores the newest committed
position that it knows as its *target*. It is catching up until its readers see that position.
Watches read the target, and mark their events until there.

Keeps true
* The target is stored with the write that sets it, so it outlasts a broken link and a restart.
* A target does not move until it is reached. So a node that is always behind reaches each one.
* A node that receives no writes sets no target. So being offline alone is not catching up.
"""

from typing import Final, NamedTuple

from kvp2p.core.ids import VERSION_ZERO, Version, version_ms
from kvp2p.core.limits import CATCH_UP_AGE_MS
from kvp2p.core.state.store_port import ReadTransaction, WriteTransaction


class Known(NamedTuple):
    """The newest committed position that a machine has heard of, and the cluster's clock."""

    position: Version
    clock_ms: int


NOTHING_KNOWN: Final = Known(VERSION_ZERO, 0)


def is_old(version: Version, clock_ms: int) -> bool:
    """Return whether a node that gets this write only now is catching up."""
    return version_ms(version) < clock_ms - CATCH_UP_AGE_MS


def target_of(txn: ReadTransaction) -> Version:
    """Return the last target of a store, or VERSION_ZERO. It may be reached."""
    target = txn.catch_up_target
    return VERSION_ZERO if txn.epoch.excludes(target) else target


def note_writes(txn: WriteTransaction, after: Version, known: Known) -> None:
    """Set a new target if the log has just got an old write after `after` and the last target."""
    # A machine that was off may have lost its time, but a position has that of its write.
    clock_ms = max(known.clock_ms, version_ms(known.position))
    if is_old(after, clock_ms):
        first = next(txn.positions(max(after, target_of(txn))), None)
        if first is not None and is_old(first[0], clock_ms):
            txn.set_catch_up_target(max(known.position, txn.position))
