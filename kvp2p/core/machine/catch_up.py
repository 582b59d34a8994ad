"""Catching up before leading: which entries a node still lacks.

Keeps true: I2. A node leads only when it has everything that the voters who elected it have. If no
votes are needed, it must have everything that its bootstrapped peers have.
In and out: vectors from digests in; the missing logs out, for `status`.
"""

from __future__ import annotations

from dataclasses import dataclass

from kvp2p.core.data.vector import EMPTY_VECTOR, VersionVector
from kvp2p.ids import Issuer, NodeId, Stamp, version_issuer, version_stamp, version_term


@dataclass(frozen=True, slots=True)
class MissingLog:
    """A log that this replica has up to `held`, while the node `peer` has it up to `wanted`."""

    issuer: Issuer
    held: Stamp
    wanted: Stamp
    peer: NodeId


class CatchUpTarget:
    """What a node must have before it leads: the join of the vectors of these peers.

    For each log, it also records which peer has the log up to its end.
    """

    def __init__(self) -> None:
        self.vector: VersionVector = EMPTY_VECTOR
        self._shown_by: dict[Issuer, NodeId] = {}

    def add(self, peer: NodeId, vector: VersionVector) -> None:
        """Add everything that a peer's vector covers."""
        target = self.vector.join_limited(vector)
        news = {version_issuer(top): peer for top in target.tops() if not self.vector.covers(top)}
        shown_by = self._shown_by | news
        self._shown_by = {
            version_issuer(top): shown_by[version_issuer(top)] for top in target.tops()
        }
        self.vector = target

    def missing(self, held: VersionVector) -> tuple[MissingLog, ...]:
        """Return the logs that go beyond the vector `held`."""
        return tuple(
            MissingLog(
                version_issuer(top),
                held.covered_upto(version_term(top), version_issuer(top)),
                version_stamp(top),
                self._shown_by[version_issuer(top)],
            )
            for top in self.vector.tops()
            if not held.covers(top)
        )
