"""Changes of the voters: the leader adds new ones, and replaces those that are gone.

Decides: which nodes should be voters, and when the leader changes them.
Keeps true
* I2. The voters change in two steps. First the leader writes the old and the new ones into the row,
  and from then on a majority of both is needed. When this entry is committed, it writes the new
  ones alone. So no old majority can elect another leader without knowing of the change.
* A change does not stop writes. It adds only nodes whose digests say that they can ack. If one of
  them does not ack the first step in time, the leader takes that step back.
In and out: digests and the settings of the cluster in; the row `voters` out.
Source: joint consensus, Ongaro and Ousterhout, *Raft* (2014).
"""

from __future__ import annotations

from itertools import starmap
from typing import Final

from kvp2p.core.data import system_rows
from kvp2p.core.data.voters import VoterId, VoterIds, Voters
from kvp2p.core.ids import DiskId, NodeId, Version, version_term
from kvp2p.core.member.membership.peer_selection import Membership
from kvp2p.core.member.shared_state import MS, SharedState
from kvp2p.core.member.writes.write_queue import WriteQueue

# A failed change delays writes by an election timeout. The next one waits for this many. Guess.
_RETRY_TIMEOUTS: Final = 4


def may_undo_change(shared: SharedState, last: Version) -> bool:
    """Return whether this node was the only voter, has begun a change, and may take it back.

    Until the second step, no other node can commit anything without this one. Another leader would
    have to commit an entry before that step, so `last`, the end of this node's log, would have a
    later term than the first step. Only a voter begins a change, so this node wrote the first step.
    """
    voters = shared.voters
    return (
        len(voters.sets) > 1
        and voters.sets[0] == {shared.voter_id}
        and version_term(voters.version) == version_term(last)
    )


class VoterChanges:
    """Changes the voters to those that the settings of the cluster ask for.

    It exists only while this node leads.
    """

    def __init__(self, shared: SharedState, members: Membership, writes: WriteQueue) -> None:
        self.shared = shared
        self.members = members
        self.writes = writes
        self.replication = writes.replication
        self._retry_at_ns = 0
        self.is_due = False  # `advance` checks whether other nodes should be voters
        # the successor of the only voter, from the first step of their change until its end
        self._only: NodeId | None = None
        # The positions of this leader at the last two heartbeats. Only nodes that have reached the
        # earlier one can become voters.
        self._earlier = self._latest = shared.position
        # when this leader has last heard each voter; at first, when it began to lead
        self._heard_ns = dict.fromkeys(shared.voters.nodes(), shared.now.uptime_ns)

    def on_heartbeat(self) -> None:
        """Record which voters are connected."""
        shared, now_ns = self.shared, self.shared.now.uptime_ns
        connected = {node for node, _ in shared.digests()}
        self._heard_ns = {
            node: now_ns if node in connected else self._heard_ns.get(node, now_ns)
            for node in shared.voters.nodes()
        }
        self._earlier, self._latest = self._latest, shared.position
        self.is_due = True

    def advance(self, successor: NodeId | None) -> None:
        """Take the next step of a change, or start one. `successor` is that of a handover."""
        shared, replication, voters = self.shared, self.replication, self.shared.voters
        if (not self.is_due and len(voters.sets) == 1) or replication.is_storing:
            return
        is_committed = replication.is_established and voters.version <= shared.position
        if len(voters.sets) == 1:
            if is_committed and self._may_begin(successor):
                self._begin(successor)
        elif version_term(voters.version) == shared.term:
            self._end_own_change(successor, is_committed=is_committed)
        elif is_committed:  # an earlier leader may have sent the second step, so it must follow
            self._write(voters.sets[1])

    def _may_begin(self, successor: NodeId | None) -> bool:
        shared = self.shared
        return (
            self.replication.is_healthy
            and shared.is_voter
            and not shared.is_stopping
            and (successor is not None or shared.now.uptime_ns >= self._retry_at_ns)
            # Only the present voters have its chunks, so it must come before the first step.
            and not self.writes.has_large_write
        )

    def _begin(self, successor: NodeId | None) -> None:
        """Write the first step, if other nodes should be voters and can ack."""
        self.is_due = False
        near, current = self._near(), self.shared.voters.sets[0]
        if successor is None:
            wanted = self._wanted(current, near)
        elif self.shared.decides_alone and successor in near:
            self._only, wanted = successor, frozenset({VoterId(successor, near[successor])})
        else:
            wanted = current
        is_near = Voters((wanted,)).is_majority(set(starmap(VoterId, near.items())))
        if wanted != current and is_near:
            self._write(current, wanted)

    def _end_own_change(self, successor: NodeId | None, *, is_committed: bool) -> None:
        """Write the second step when all added voters have acked the first, or take that back."""
        shared, replication, voters = self.shared, self.replication, self.shared.voters
        old, new = voters.sets
        holders = replication.holders_of(voters.version)
        is_given_up = self._only is not None and successor != self._only
        is_late = voters.version <= replication.overdue or not replication.is_healthy
        if new - old <= holders and voters.is_majority(holders) and not is_given_up:
            if is_committed:
                self._write(new)
        elif is_given_up or (is_late and Voters((old,)).is_majority(holders)):
            # Safe: no log has the second step. A later leader that writes it must first commit an
            # entry with a majority of the old voters [I2].
            self._only = None
            pause_ms = _RETRY_TIMEOUTS * shared.settings.election_timeout_ms
            self._retry_at_ns = shared.now.uptime_ns + pause_ms * MS
            self._write(old)

    def _barred(self) -> frozenset[NodeId]:
        """Return the nodes that must not be voters.

        One that was forced to lead stays a voter only until another node can replace it.
        """
        return self.shared.removals | self.shared.no_vote

    def _near(self) -> dict[NodeId, DiskId]:
        """Return the members that may vote, and can ack almost everything that this leader has,
        with their disks.
        """
        members = {member.node for member in self.members.all()} - self._barred()
        near = {
            node: digest.disk
            for node, digest in self.shared.digests()
            if node in members  # operators can see and remove only members
            and digest.is_covered
            and digest.ackable >= self._earlier
        }
        me = self.shared.voter_id
        return near | ({me.node: me.disk} if me.node in members else {})

    def _wanted(self, current: VoterIds, near: dict[NodeId, DiskId]) -> VoterIds:
        """Return the voters that the cluster should have now."""
        settings, barred = self.shared.cluster_settings.voters, self._barred()
        present = {node: disk for node, disk in current if node not in barred}
        if isinstance(settings, tuple):
            named = [node for node in settings if node not in barred]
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
        now_ns = self.shared.now.uptime_ns
        silent_ms = (now_ns - self._heard_ns.get(node, now_ns)) // MS
        return silent_ms > self.shared.cluster_settings.replace_after_s * 1_000

    def _write(self, *sets: VoterIds) -> None:
        self.replication.append_system_rows(
            {system_rows.VOTERS_KEY: system_rows.encode_voters(*sets)}
        )
        names = sorted(self.members.name_of(voter_id.node) for voter_id in sets[-1])
        self.shared.notice("voters_changed", nodes=names, done=len(sets) == 1)
