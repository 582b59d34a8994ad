"""Voters: the members that elect the leader and acknowledge its writes, and their majorities.

The voters change by joint consensus, in two steps. In between, a decision needs a majority of the
old voters and one of the new. So the two sets can never elect different leaders [I2].

A voter is a node *with its disk* (a voter id). If a disk is lost or replaced by an older copy, it
has forgotten the node's votes and writes. So the node no longer counts, until the leader adds it
again with its new disk.

The values here are immutable. `system_rows.py` has the format of the row `voters`.
Source: the joint consensus of Ongaro and Ousterhout, *Raft* (2014).
"""

from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from typing import NamedTuple

from kvp2p.core.ids import FIRST_DISK, VERSION_ZERO, DiskId, NodeId, Version


class VoterId(NamedTuple):
    """A node with its disk."""

    node: NodeId
    disk: DiskId = FIRST_DISK


VoterIds = frozenset[VoterId]


@dataclass(frozen=True, slots=True)
class Voters:
    """The content of the row `voters`.

    While the voters change, `sets` has the old and the new ones, and a majority of both is
    needed. `version` is that of the row. A node that has not received the row yet has one empty
    set, which has no majority. An invalid row gives the same value.
    """

    sets: tuple[VoterIds, ...] = (frozenset(),)
    version: Version = VERSION_ZERO

    def is_majority(self, voter_ids: AbstractSet[VoterId]) -> bool:
        """Return whether these voter ids are more than half of each set."""
        return self.spare(voter_ids) >= 0

    def spare(self, voter_ids: AbstractSet[VoterId]) -> int:
        """Return how many of these voter ids may fail before they are no majority.

        The result is negative if they are not a majority now.
        """
        return min(len(voters & voter_ids) - len(voters) // 2 - 1 for voters in self.sets)

    def reached[Value: (int, Version)](
        self, values: Mapping[VoterId, Value], default: Value
    ) -> Value:
        """Return the greatest value that a majority of each set has reached."""
        return min(
            sorted([values.get(voter_id, default) for voter_id in voters] or [default])[
                (len(voters) - 1) // 2
            ]
            for voters in self.sets
        )

    def voter_ids(self) -> VoterIds:
        """Return all voters."""
        return frozenset[VoterId]().union(*self.sets)

    def nodes(self) -> frozenset[NodeId]:
        """Return the nodes of all voters."""
        return frozenset(voter_id.node for voter_id in self.voter_ids())

    def is_alone(self, node: NodeId) -> bool:
        """Return whether a node is the only voter, whatever its disk is."""
        return all({voter_id.node for voter_id in voters} == {node} for voters in self.sets)
