"""The visible vector: which part of the vector readers of this replica see.

Decides: whether a covered version is visible, and for each issuer up to which version all writes
are visible.
Keeps true: I3: the vector covers a pending row, but readers see an older row until the chunks of
the pending one have arrived. So `KV-Min-Version`, held replies, readiness and the purge floor
depend on the visible vector, not on the plain one.
In and out: the durable vector, the log start and a summary of the pending rows in; answers out. The
summary lists a limited number of pending rows. If more rows are pending, no covered version counts
as visible. A pending row from a snapshot may hide any version that the log start covers.
"""

from __future__ import annotations

from kvp2p.core.data.vector import EMPTY_VECTOR, VersionVector
from kvp2p.core.transaction.chunk_rows import NOTHING_PENDING, PendingSummary
from kvp2p.core.transaction.store_port import HiddenRange
from kvp2p.ids import (
    Issuer,
    Version,
    moved_version,
    version_issuer,
    version_stamp,
    version_term,
)


class VisibleVector:
    """A vector, and the versions that it covers but that pending rows hide from readers."""

    __slots__ = ("_hidden", "_log_start", "_pending", "_vector")

    def __init__(
        self,
        vector: VersionVector,
        log_start: VersionVector,
        pending: PendingSummary = NOTHING_PENDING,
    ) -> None:
        self._vector = vector
        self._log_start = log_start
        self._pending = pending
        self._hidden: dict[Issuer, list[HiddenRange]] = {}
        for hidden in pending.hidden:
            self._hidden.setdefault(version_issuer(hidden.first), []).append(hidden)

    def at(self, vector: VersionVector, log_start: VersionVector) -> VisibleVector:
        """Return a copy with the same pending rows, but another vector and log start."""
        if not self._pending.versions:
            return VisibleVector(vector, log_start)
        moved = VisibleVector.__new__(VisibleVector)
        moved._vector, moved._log_start = vector, log_start  # noqa: SLF001  the same class
        moved._pending, moved._hidden = self._pending, self._hidden  # noqa: SLF001  the same class
        return moved

    def covers(self, version: Version) -> bool:
        """Return whether a version and all earlier versions of its issuer are visible."""
        pending, issuer = self._pending, version_issuer(version)
        if not pending.versions or not self._vector.covers(version):
            return self._vector.covers(version)
        if pending.has_more or (
            pending.is_from_snapshot and self._log_start.covered_upto(version_term(version), issuer)
        ):
            return False
        return all(version < hidden.first for hidden in self._hidden.get(issuer, ()))

    def shows(self, version: Version, count: int = 1) -> bool:
        """Return whether a write is visible. It has `count` versions, and `version` is the last."""
        pending, issuer = self._pending, version_issuer(version)
        if not pending.versions or not self._vector.covers(version):
            return self._vector.covers(version)
        if pending.has_more or (pending.is_from_snapshot and self._log_start.covers(version)):
            return False
        first = moved_version(version, 1 - count)
        return all(
            hidden.last < first or version < hidden.first for hidden in self._hidden.get(issuer, ())
        )

    def vector(self) -> VersionVector:
        """Return the visible vector: for each issuer everything before the first hidden version.

        If the store does not know all hidden versions, or one of them is below the GC horizon,
        return an empty vector, which promises nothing.
        """
        pending, gc_horizon = self._pending, self._vector.gc_horizon
        if not pending.versions:
            return self._vector
        if (
            pending.has_more
            or pending.is_from_snapshot
            or any(hidden.first < gc_horizon for hidden in pending.hidden)
        ):
            return EMPTY_VECTOR
        tops = [self._lowered(top) for top in self._vector.tops()]
        return VersionVector((top for top in tops if version_stamp(top)), gc_horizon)

    def _lowered(self, top: Version) -> Version:
        hidden = self._hidden.get(version_issuer(top))
        return (
            top if hidden is None else min(top, moved_version(min(one.first for one in hidden), -1))
        )
