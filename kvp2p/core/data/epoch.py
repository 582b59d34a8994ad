"""Epochs: the branches of a cluster's log, and the positions at which they part.

A cluster has one log, until a member leads without the consent of a majority, for example after
`kvp2p leader force`. That member may lack committed writes, so it starts a new *epoch*. Its log
continues from a position of the old one, the *fork*. This module computes up to which position the
logs of two epochs are the same.

Beyond the fork, the two logs contradict each other. So nodes of different epochs exchange neither
rows nor terms [I11]. `core/member/epochs.py` decides when a node changes its epoch.
"""

from itertools import pairwise
from typing import Annotated

from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.formats import ArrayStruct, EpochField, VersionField, check_position, length
from kvp2p.core.ids import (
    FIRST_EPOCH,
    LAST_POSITION,
    VERSION_ZERO,
    EpochId,
    Version,
    is_same_term,
    version_epoch,
)
from kvp2p.core.limits import EPOCH_FORKS_MAX


class Epoch(ArrayStruct, frozen=True):
    """An epoch: its random id, and the forks that lead to it, in ascending order.

    The last fork is that of this epoch. A fork is a version, so it names the epoch that was left.
    If the node that began an epoch has applied its tail, there are two forks in the old epoch. Both
    logs have the first. The second is the end of that tail, which the old log may have dropped.
    """

    id: EpochField = FIRST_EPOCH
    forks: Annotated[tuple[VersionField, ...], length(0, EPOCH_FORKS_MAX)] = ()

    def check(self) -> None:
        """Check that the forks are positions, and ascend."""
        for fork in self.forks:
            check_position(fork, "a fork")
        if any(fork >= following for fork, following in pairwise(self.forks)):
            raise RemoteProtocolError("the forks of an epoch do not ascend")

    def forked(self, new_id: EpochId, *forks: Version) -> Epoch:
        """Return a new epoch whose log continues from the greatest of these positions."""
        earlier = [fork for fork in self.forks if fork < max(forks)]
        return Epoch(new_id, tuple(sorted({*earlier, *forks})[-EPOCH_FORKS_MAX:]))

    def shared_upto(self, other: Epoch) -> Version:
        """Return the last position that is certainly in the logs of both epochs."""
        return _last_shared(self._first_forks(), other._first_forks())

    def may_share_upto(self, other: Epoch) -> Version:
        """Return the last position that the logs of both epochs may have."""
        return _last_shared(self._last_forks(), other._last_forks())

    def includes(self, other: Epoch, position: Version) -> bool:
        """Return whether the log of this epoch certainly has a position of another epoch's log."""
        return position <= self.shared_upto(other) or any(
            is_same_term(position, fork) and position <= fork for fork in self.forks
        )

    def excludes(self, version: Version) -> bool:
        """Return whether a version belongs to another branch, so that this log never gets it."""
        end = self._last_forks().get(version_epoch(version))
        if end is not None:
            return version > end
        # Only the last forks are kept, so older versions may have unknown epochs.
        return len(self.forks) < EPOCH_FORKS_MAX or version > self.forks[0]

    def has_dropped(self, version: Version) -> bool:
        """Return whether a version lies beyond the fork, in an epoch that this log has left."""
        return version > self._last_forks().get(version_epoch(version), LAST_POSITION)

    def _first_forks(self) -> dict[EpochId, Version]:
        """Return for each epoch the last of its committed positions that this log has."""
        firsts = {version_epoch(fork): fork for fork in reversed(self.forks)}
        if len(self.forks) == EPOCH_FORKS_MAX:
            del firsts[version_epoch(self.forks[0])]  # its first fork may be forgotten
        return firsts | {self.id: LAST_POSITION}

    def _last_forks(self) -> dict[EpochId, Version]:
        """Return for each epoch the last of its positions that this log has."""
        return {version_epoch(fork): fork for fork in self.forks} | {self.id: LAST_POSITION}


def _last_shared(own: dict[EpochId, Version], others: dict[EpochId, Version]) -> Version:
    shared = (min(end, others[epoch]) for epoch, end in own.items() if epoch in others)
    return max(shared, default=VERSION_ZERO)
