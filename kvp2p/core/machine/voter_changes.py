"""Changes of the voters: the leader adds new ones, and replaces those that are gone.

Decides: which nodes should be voters, and when the leader changes them.
Keeps true: I2. The voters change in two steps. First the leader writes the old and the new
ones into the row, and from then on a majority of both is needed. When most of both have everything
that the leader had, it writes the new ones alone. So no old majority can elect another leader
without knowing of the change.
In and out: digests and the settings of the cluster in; the row `voters` out.
Source: joint consensus, Ongaro and Ousterhout, *Raft* (2014).
"""

from __future__ import annotations

from kvp2p.core.data import system_rows
from kvp2p.core.data.operations import Put
from kvp2p.core.data.voters import VoterId, VoterIds
from kvp2p.core.machine.leader_writer import LeaderWriter
from kvp2p.core.machine.membership import Membership
from kvp2p.core.machine.shared_state import MS, SharedState
from kvp2p.ids import SYSTEM_NAMESPACE, DiskId, NodeId


class VoterChanges:
    """Changes the voters to those that the settings of the cluster ask for.

    It exists only while this node leads.
    """

    def __init__(self, shared: SharedState, members: Membership, writer: LeaderWriter) -> None:
        self.shared = shared
        self.members = members
        self.writer = writer
        # The node that shall become the only voter, or None. It is set while the leadership of
        # a cluster with one voter moves.
        self.only: NodeId | None = None
        self._is_writing = False
        # The vector of this leader at the last heartbeat. Only nodes that cover it can become
        # voters.
        self._earlier = shared.vector
        # when this leader has last heard each voter; at first, when it began to lead
        self._heard_ns = dict.fromkeys(shared.voters.nodes(), shared.now.uptime_ns)

    def on_heartbeat(self) -> None:
        """Take the next step of a change, or start a change if one is needed."""
        shared, voters = self.shared, self.shared.voters
        now_ns = shared.now.uptime_ns
        self._heard_ns = {
            node: now_ns if node in shared.peers else self._heard_ns.get(node, now_ns)
            for node in voters.nodes()
        }
        near = self._near()
        self._earlier = shared.vector
        if (
            self._is_writing
            or self.writer.is_closed
            or voters.version is None
            or not self.writer.acks.is_settled
        ):
            return
        current = voters.sets[-1]
        if voters.is_forced and self._has_met_all():
            self._write(*voters.sets)
        elif len(voters.sets) > 1:
            self._write(current)
        elif (wanted := self._wanted(current, near)) != current:
            self._write(current, wanted)

    def _has_met_all(self) -> bool:
        """Return whether all other members follow this leader, and it has everything they have.

        Then no other leader is left. Members that are lost for good must be removed first.
        """
        following = {
            node
            for node, digest in self.shared.digests()
            if digest.bootstrapped
            and digest.designation == self.writer.designation
            and digest.leads is None
            and self.shared.vector.covers_vector(digest.vector)
        }
        return all(member.node in following for member in self.members.others())

    def _near(self) -> dict[NodeId, DiskId]:
        """Return the members that have almost everything that this leader has, with their disks."""
        members = {member.node for member in self.members.all()} - self.shared.removals
        near = {
            node: digest.election.disk
            for node, digest in self.shared.digests()
            if node in members  # operators can see and remove only members
            and digest.bootstrapped
            and digest.designation == self.writer.designation
            and digest.vector.covers_vector(self._earlier)
        }
        me = self.shared.voter_id
        return near | ({me.node: me.disk} if me.node in members else {})

    def _wanted(self, current: VoterIds, near: dict[NodeId, DiskId]) -> VoterIds:
        """Return the voters that the cluster should have now."""
        settings, removed = self.shared.cluster_settings.voters, self.shared.removals
        present = {
            voter_id.node: voter_id.disk for voter_id in current if voter_id.node not in removed
        }
        if self.only is not None:
            nodes = [self.only] if self.only in near else list(present)
        elif isinstance(settings, tuple):
            named = [node for node in settings if node not in removed]
            is_known = all(node in near or node in present for node in named)
            nodes = named if is_known else list(present)
        else:
            nodes = self._chosen(settings, present, near)
        # A node that is near gets a voter id with the disk that it has now.
        disks = present | near
        voter_ids = frozenset(VoterId(node, disks[node]) for node in nodes)
        return voter_ids or current

    def _chosen(
        self, size: int, present: dict[NodeId, DiskId], near: dict[NodeId, DiskId]
    ) -> list[NodeId]:
        """Return an odd number of nodes, `size` at most."""
        me = self.shared.me.node
        kept = sorted(present, key=lambda node: (node != me, node not in near, node))
        spare = sorted(set(near) - set(present))
        gone = [node for node in kept if node not in near and self._is_gone(node)]
        for node in gone[: len(spare)]:
            kept.remove(node)
        nodes = [*kept, *spare]
        # A node that is away for a moment stays a voter. So only spare nodes, removed members
        # and the settings change the number of voters.
        count = min(size, len(nodes))
        return nodes[: count - (count + 1) % 2]

    def _is_gone(self, node: NodeId) -> bool:
        silent_ms = (self.shared.now.uptime_ns - self._heard_ns[node]) // MS
        return silent_ms > self.shared.cluster_settings.replace_after_s * 1_000

    def _write(self, *sets: VoterIds) -> None:
        self._is_writing = True
        is_forced = self.shared.voters.is_forced and not self._has_met_all()
        value = system_rows.encode_voters(*sets, is_forced=is_forced)
        row = Put(SYSTEM_NAMESPACE, system_rows.VOTERS_KEY, value)

        def done() -> None:
            self._is_writing = False
            self.writer.acks.expect_all()
            names = sorted(self.members.name_of(voter_id.node) for voter_id in sets[-1])
            self.shared.notice("voters_changed", nodes=names, done=len(sets) == 1)

        def failed(_: str) -> None:
            self._is_writing = False  # the disk is full; the next heartbeat tries again

        self.writer.add_rows((row,), done, failed)
