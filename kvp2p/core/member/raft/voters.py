"""Joint consensus: the leader adds new voters, and replaces those that are gone.

Only a few members vote. The leader chooses them by the settings of the cluster, and writes them
into the system row `voters`. If they changed in one step, a majority of the old voters and one of
the new voters could each elect a leader. So a change has two steps. First the leader writes the old
and the new voters into the row, and from then on a majority of both is needed. When this entry is
committed, it writes the new ones alone [I2].

Keeps true: a change does not stop writes. It adds only nodes whose digests say that they can ack.
If one of them does not ack the first step in time, the leader takes that step back.
In and out: digests and the settings of the cluster in; the row `voters` out. The value `Voters` of
`data/voters.py` is the content of this row, and counts the majorities.
Source: joint consensus, Ongaro and Ousterhout, *Raft* (2014).
"""

from itertools import starmap
from typing import Final

from kvp2p.core.data import system_rows
from kvp2p.core.data.voters import VoterId, VoterIds, Voters
from kvp2p.core.ids import DiskId, NodeId, Version, version_term
from kvp2p.core.member.membership.peer_selection import Membership
from kvp2p.core.member.shared_state import MS, SharedState
from kvp2p.core.member.writes.write_queue import WriteQueue

# A failed change delays writes by an election timeout. So wait this many timeouts before the next
# change. Guess.
_RETRY_TIMEOUTS: Final = 4


def may_undo_change(shared: SharedState, last: Version) -> bool:
    """Return whether this node was the only voter, has begun a change, and may take it back.

    Only a voter begins a change, so this node wrote the first step. Until the second, each majority
    includes this node. Another leader must commit an entry of its own term before the second step.
    So if `last`, the end of this log, has the term of the first step, no log has the second.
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
        self.commit = writes.replication.commit
        self.quorum = writes.replication.quorum
        self._retry_at_ns = 0
        self.is_due = False  # `advance` checks whether other nodes should be voters
        # the successor of the only voter, from the first step of their change until its end
        self._only: NodeId | None = None
        # when this leader has last heard each voter; at first, when it began to lead
        self._heard_ns = dict.fromkeys(shared.voters.nodes(), shared.now.uptime_ns)

    def on_heartbeat_timer(self) -> None:
        """Record which voters are connected."""
        shared, now_ns = self.shared, self.shared.now.uptime_ns
        connected = {node for node, _ in shared.digests()}
        self._heard_ns = {
            node: now_ns if node in connected else self._heard_ns.get(node, now_ns)
            for node in shared.voters.nodes()
        }
        self.is_due = True

    def advance(self, successor: NodeId | None) -> None:
        """Take the next step of a change, or start one. `successor` is that of a handover."""
        shared, voters = self.shared, self.shared.voters
        if (not self.is_due and len(voters.sets) == 1) or self.replication.is_storing:
            return
        is_committed = self.commit.has_applied_own_term and voters.version <= shared.position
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
            self.quorum.is_healthy
            and shared.is_voter
            and not shared.is_stopping
            and (successor is not None or shared.now.uptime_ns >= self._retry_at_ns)
            # A queued large write goes first, because only the present voters have its chunks.
            and not self.writes.has_large_write
        )

    def _begin(self, successor: NodeId | None) -> None:
        """Write the first step, if other nodes should be voters and can ack."""
        self.is_due = False
        caught_up = self._caught_up()
        current = self.shared.voters.sets[0]
        if successor is None:
            wanted = self._wanted(current, caught_up)
        elif self.shared.decides_alone and successor in caught_up:
            self._only, wanted = successor, frozenset({VoterId(successor, caught_up[successor])})
        else:
            wanted = current
        has_majority = Voters((wanted,)).is_majority(set(starmap(VoterId, caught_up.items())))
        if wanted != current and has_majority:
            self._write(current, wanted)

    def _end_own_change(self, successor: NodeId | None, *, is_committed: bool) -> None:
        """Write the second step when all added voters have acked the first, or take that back."""
        shared, voters = self.shared, self.shared.voters
        old, new = voters.sets
        holders = self.commit.holders_of(voters.version)
        is_given_up = self._only is not None and successor != self._only
        is_late = voters.version <= self.quorum.overdue or not self.quorum.is_healthy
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

    def _caught_up(self) -> dict[NodeId, DiskId]:
        """Return the members that may vote and have almost caught up, with their disks."""
        members = {member.node for member in self.members.all()} - self._barred()
        caught_up = {
            node: digest.disk
            for node, digest in self.shared.digests()
            if node in members  # operators can see and remove only members
            and digest.is_covered
            and digest.ackable >= self.quorum.overdue
        }
        me = self.shared.voter_id
        return caught_up | ({me.node: me.disk} if me.node in members else {})

    def _wanted(self, current: VoterIds, caught_up: dict[NodeId, DiskId]) -> VoterIds:
        """Return the voters that the cluster should have now."""
        settings = self.shared.cluster_settings.voters
        barred = self._barred()
        present = {node: disk for node, disk in current if node not in barred}
        if isinstance(settings, tuple):
            named = [node for node in settings if node not in barred]
            is_known = all(node in caught_up or node in present for node in named)
            nodes = named if is_known else list(present)
        else:
            nodes = self._chosen(settings, present, caught_up)
        # A node that has caught up gets a voter id with the disk that it has now.
        disks = present | caught_up
        voter_ids = frozenset(VoterId(node, disks[node]) for node in nodes)
        return voter_ids or current

    def _chosen(
        self, size: int, present: dict[NodeId, DiskId], caught_up: dict[NodeId, DiskId]
    ) -> list[NodeId]:
        """Return an odd number of nodes, `size` at most."""
        me = self.shared.me.node
        kept = sorted(present, key=lambda node: (node != me, node not in caught_up, node))
        spare = sorted(set(caught_up) - set(present))
        gone = [node for node in kept if node not in caught_up and self._is_gone(node)]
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
