"""Epochs: a cluster has one log, until a node leads without the consent of a majority.

Such a node starts a new epoch. Its log continues from a position of the old one, the *fork*.

Decides: up to which position the logs of two epochs are the same.
Keeps true: I11. Nodes of different epochs exchange neither rows nor terms.
In and out: immutable values. `machine/epochs.py` decides when a node changes its epoch.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from kvp2p.ids import FIRST_EPOCH, VERSION_BYTES, VERSION_ZERO, EpochId, Version, version_epoch
from kvp2p.limits import EPOCH_FORKS_MAX

_NO_END: Final = Version(b"\xff" * VERSION_BYTES)


class Epoch(NamedTuple):
    """An epoch: its random id, and the forks that lead to it, in ascending order.

    The last fork is that of this epoch. A fork is a version, so it names the epoch that was left.
    """

    id: EpochId = FIRST_EPOCH
    forks: tuple[Version, ...] = ()

    def forked(self, new_id: EpochId, fork: Version) -> Epoch:
        """Return a new epoch whose log continues from a position of this one."""
        earlier = [one for one in self.forks if one < fork]
        return Epoch(new_id, (*earlier, fork)[-EPOCH_FORKS_MAX:])

    def shared_upto(self, other: Epoch) -> Version:
        """Return the last position that is in the logs of both epochs."""
        own, others = self._ends(), other._ends()
        shared = (min(end, others[epoch]) for epoch, end in own.items() if epoch in others)
        return max(shared, default=VERSION_ZERO)

    def excludes(self, version: Version) -> bool:
        """Return whether a version belongs to another branch, so that this log never gets it."""
        end = self._ends().get(version_epoch(version))
        if end is not None:
            return version > end
        # Only the last forks are kept, so older versions may have unknown epochs.
        return len(self.forks) < EPOCH_FORKS_MAX or version > self.forks[0]

    def _ends(self) -> dict[EpochId, Version]:
        """Return for each epoch the last of its positions that this log has."""
        return {version_epoch(fork): fork for fork in reversed(self.forks)} | {self.id: _NO_END}
