"""Voters: the nodes that elect the leader and acknowledge its writes.

Decides: which nodes together are a majority.
Keeps true: I2. A voter is a node *with its disk* (a voter id). If a disk is lost or replaced by an
older copy, it has forgotten the node's votes and writes. So the node no longer counts, until the
leader adds it again with its new disk.
In and out: immutable values. `system_rows.py` has the format of the row `voters`.
Source: changing the members of a majority in two steps, with two majorities in between, is the
joint consensus of Ongaro and Ousterhout, *Raft* (2014).
"""

from __future__ import annotations

from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from typing import NamedTuple

from kvp2p.ids import FIRST_DISK, DiskId, NodeId, Version


class VoterId(NamedTuple):
    """A node with its disk."""

    node: NodeId
    disk: DiskId = FIRST_DISK


VoterIds = frozenset[VoterId]


@dataclass(frozen=True, slots=True)
class Voters:
    """The content of the row `voters`.

    While the voters change, `sets` has the old and the new ones, and a majority of both is
    needed. `version` is that of the row. A store without the row has no sets: only tests make such
    stores. A row that cannot be read counts as one empty set, which has no majority.

    After an operator has forced a node to lead without a majority, another node may still lead. So
    `is_forced` is true until all other members follow the forced node, or a later leader, and
    that leader has all their data.
    """

    sets: tuple[VoterIds, ...] = ()
    version: Version | None = None
    is_forced: bool = False

    def is_majority(self, voter_ids: AbstractSet[VoterId]) -> bool:
        """Return whether these voter ids are more than half of each set."""
        return self.spare(voter_ids) >= 0

    def spare(self, voter_ids: AbstractSet[VoterId]) -> int:
        """Return how many of these voter ids may fail before they are no majority.

        A number below 0 means that they are none now.
        """
        return min((len(one & voter_ids) - len(one) // 2 - 1 for one in self.sets), default=0)

    def voter_ids(self) -> VoterIds:
        """Return all voters."""
        return frozenset[VoterId]().union(*self.sets)

    def nodes(self) -> frozenset[NodeId]:
        """Return the nodes of all voters."""
        return frozenset(voter_id.node for voter_id in self.voter_ids())

    def is_alone(self, node: NodeId) -> bool:
        """Return whether a node is the only voter, whatever its disk is."""
        return all(one and {voter_id.node for voter_id in one} == {node} for one in self.sets)
