"""Acks: which writes of this leader most voters have on their disks.

Decides: when a stored write is acknowledged, and when a refusal is passed on.
Keeps true
* I5. An acknowledged write is on the disks of most voters, with all its chunks. So it is not
  lost with any minority of them. A write can ask for less (`Acknowledge.LEADER`) or for more.
* I10. A refusal is an answer about the present: "the key has another version". So it waits until
  most voters have everything that the refusal was judged by, and have answered a digest that
  was sent afterwards. Otherwise another leader might have changed the key already.
* I9. Writes that wait for acks count towards the limit of the leader's queue.
In and out: outcomes from the store, and `Ack` messages, in; answers to clients out. When
this node stops leading, the outcomes of all waiting writes are unknown.
Source: the commit rule of Ongaro and Ousterhout, *Raft* (2014), with ReadIndex for refusals.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator

from kvp2p.core.data.messages import Ack, Designation, Digest
from kvp2p.core.data.operations import Acknowledge, Ending, Outcome, is_large, refused, unknown
from kvp2p.core.data.vector import VersionVector
from kvp2p.core.data.voters import VoterId
from kvp2p.core.machine.shared_state import MS, SharedState
from kvp2p.core.machine.submitted_write import SubmittedWrite
from kvp2p.fast_dataclass import fast_dataclass
from kvp2p.ids import NodeId, Stamp, version_issuer, version_stamp


@fast_dataclass
class _Waiting:
    """A stored write that waits until voters have its last position, or a refused one.

    For a refused write, `judged_ns` is the time of its refusal, and `stamp` the leader's last
    position at that time. Otherwise `judged_ns` is 0.
    """

    stamp: Stamp
    judged_ns: int
    write: SubmittedWrite
    outcome: Outcome


class Acks:
    """The acks of one leader's log. It exists only while this node leads."""

    def __init__(self, shared: SharedState, designation: Designation) -> None:
        self.shared = shared
        self.designation = designation
        # called when voters must answer a digest before a refusal can be passed on
        self.on_question: Callable[[], None] = lambda: None
        self._latest: dict[VoterId, Ack] = {}
        self._check_quorum_ns = int(shared.settings.check_quorum_ms * MS)
        # Until this time, this leader may assume that most voters still follow it.
        self._quorum_until_ns = shared.now.uptime_ns + self._check_quorum_ns
        # Waiting writes in the order of the log. Small writes do not wait for the chunks of large
        # ones, so these have queues of their own.
        self._stored: dict[tuple[Acknowledge, bool], deque[_Waiting]] = {
            (acknowledge, large): deque()
            for acknowledge in (Acknowledge.MAJORITY, Acknowledge.ALL)
            for large in (False, True)
        }
        self._refused: deque[_Waiting] = deque()
        self.waiting_bytes = 0  # the size of all these writes
        self._end_reason = ""  # why this node has stopped leading
        self.expect_all()

    def __len__(self) -> int:
        return sum(map(len, self._stored.values())) + len(self._refused)

    def on_vector(self, before: VersionVector) -> None:
        """If the new entries are from other logs, wait until most voters have them, too."""
        issuer = self.designation.first_issuer
        if before.top_of(issuer) == self.shared.vector.top_of(issuer):
            self.expect_all()

    def expect_all(self) -> None:
        """Wait until most voters have everything that this leader has now.

        Call this when the voters have changed.
        """
        self._base = self.shared.vector
        self._is_settled = False
        voter_ids = self.shared.voters.voter_ids()
        self._latest = {
            voter_id: one for voter_id, one in self._latest.items() if voter_id in voter_ids
        }

    @property
    def is_settled(self) -> bool:
        """Return whether most voters have what this leader had at the last `expect_all`."""
        if not self._is_settled:
            self._is_settled = self.shared.voters.is_majority(
                self.shared.voter_ids_where(self._has_base) | {self.shared.voter_id}
            )
        return self._is_settled

    def _has_base(self, _: NodeId, digest: Digest) -> bool:
        return digest.election.promise == self.designation and digest.vector.covers_vector(
            self._base
        )

    # --- writes

    def answer(self, write: SubmittedWrite, outcome: Outcome) -> None:
        """Pass on the outcome of a write as soon as enough voters have acked it."""
        shared = self.shared
        if self._end_reason:
            # The last group has become durable after this node had stopped leading.
            is_refused = outcome.ending is Ending.REFUSED
            self._end_unacked(_Waiting(Stamp(0), int(is_refused), write, outcome))
            return
        acknowledge = write.acknowledge or shared.cluster_settings.acknowledge
        if acknowledge == Acknowledge.LEADER or shared.decides_alone:
            write.end(shared, outcome)
            return
        self.waiting_bytes += write.bytes_used
        version = outcome.version
        if (
            outcome.ending is Ending.ACKED
            and version is not None
            and version_issuer(version) == self.designation.first_issuer
        ):
            queue = self._stored[acknowledge, is_large(write.operations)]
            queue.append(_Waiting(version_stamp(version), 0, write, outcome))
        else:
            now_ns = shared.now.uptime_ns
            has_asked = bool(self._refused) and self._refused[-1].judged_ns == now_ns
            self._refused.append(_Waiting(self._own_stamp(), now_ns, write, outcome))
            if not has_asked:  # one digest is enough for all refusals of a group
                self.on_question()

    def refusal(self, acknowledge: Acknowledge) -> Outcome | None:
        """Return a refusal if a write needs all voters, but one of them is not connected."""
        if (acknowledge or self.shared.cluster_settings.acknowledge) != Acknowledge.ALL:
            return None
        if not self.shared.lacks_voter():
            return None
        return refused(
            "unavailable",
            "the write needs all voters, but the leader cannot reach one; nothing was applied",
        )

    def on_ack(self, peer: NodeId, ack: Ack) -> None:
        """Record how much of the log a voter has, and answer the writes that it completes."""
        digest, voter_ids = self.shared.peers[peer].digest, self.shared.voters.voter_ids()
        if (
            digest is not None
            and (voter_id := VoterId(peer, digest.election.disk)) in voter_ids
            and ack.issuer == self.designation.first_issuer
        ):
            self._latest[voter_id] = ack
            heard_ns = self._reached(_heard_ns, self.shared.now.uptime_ns)
            self._quorum_until_ns = max(self._quorum_until_ns, heard_ns + self._check_quorum_ns)
            self.answer_acked()

    def answer_acked(self) -> None:
        """Answer all writes that enough voters have acked."""
        for (acknowledge, is_large_write), queue in self._stored.items():
            if queue:
                value = _chunks_upto if is_large_write else _upto
                upto = self._reached(value, self._own_stamp(), acknowledge)
                while queue and queue[0].stamp <= upto:
                    self._end(queue.popleft())
        if self._refused and self.is_settled:
            while self._refused and self._is_acked(self._refused[0]):
                self._end(self._refused.popleft())

    def _end(self, waiting: _Waiting) -> None:
        self.waiting_bytes -= waiting.write.bytes_used
        waiting.write.end(self.shared, waiting.outcome)

    def _reached(
        self,
        value: Callable[[Ack], int],
        own: int,
        acknowledge: Acknowledge = Acknowledge.MAJORITY,
    ) -> int:
        """Return the greatest value that enough voters of each set have reached.

        `own` is the value of this node.
        """
        latest, voter_id = self._latest, self.shared.voter_id

        def reached(one: VoterId) -> int:
            if one == voter_id:
                return own
            return value(latest[one]) if one in latest else 0

        return min(
            (
                sorted(map(reached, voter_ids), reverse=True)[
                    -1 if acknowledge == Acknowledge.ALL else len(voter_ids) // 2
                ]
                for voter_ids in self.shared.voters.sets
                if voter_ids
            ),
            default=0,
        )

    def _is_acked(self, refusal: _Waiting) -> bool:
        acked = {
            voter_id
            for voter_id, one in self._latest.items()
            if one.upto >= refusal.stamp and one.heard_ns >= refusal.judged_ns
        }
        return self.shared.voters.is_majority(acked | {self.shared.voter_id})

    def _own_stamp(self) -> Stamp:
        top = self.shared.vector.top_of(self.designation.first_issuer)
        return Stamp(0) if top is None else version_stamp(top)

    def has_all(self, node: NodeId) -> bool:
        """Return whether a voter has everything that this leader has."""
        peer = self.shared.peers.get(node)
        if peer is None or peer.digest is None or not self._has_base(node, peer.digest):
            return False
        latest = self._latest.get(VoterId(node, peer.digest.election.disk))
        return latest is not None and latest.chunks_upto >= self._own_stamp()

    # --- time

    def has_quorum(self) -> bool:
        """Return whether most voters have answered this leader lately."""
        now_ns = self.shared.now.uptime_ns
        if self.shared.decides_alone:
            # Restart the check-quorum time, so that voters that are added later have time to
            # answer.
            self._quorum_until_ns = now_ns + self._check_quorum_ns
        return now_ns < self._quorum_until_ns

    def end_overdue(self) -> None:
        """End the writes whose deadline has passed."""
        now_ns = self.shared.now.mono_ns
        for queue in self._queues():
            if any(one.write.deadline_ns <= now_ns for one in queue):
                waiting = list(queue)
                queue.clear()
                queue.extend(one for one in waiting if one.write.deadline_ns > now_ns)
                for one in waiting:
                    if one.write.deadline_ns <= now_ns:
                        self.waiting_bytes -= one.write.bytes_used
                        self._end_unacked(one, "most voters did not acknowledge the write in time")

    def end_all(self, reason: str) -> None:
        """End all waiting writes, and those that are still being stored, because this node stops
        leading.
        """
        self._end_reason = reason
        for queue in self._queues():
            while queue:
                self._end_unacked(queue.popleft())

    def _queues(self) -> Iterator[deque[_Waiting]]:
        yield from self._stored.values()
        yield self._refused

    def _end_unacked(self, waiting: _Waiting, reason: str = "") -> None:
        reason = reason or self._end_reason
        if waiting.judged_ns:
            outcome = refused("no_leader", f"{reason}; nothing was applied")
        else:
            outcome = unknown(f"{reason}; the write may be applied")
        waiting.write.end(self.shared, outcome)


def _upto(ack: Ack) -> int:
    return ack.upto


def _chunks_upto(ack: Ack) -> int:
    return ack.chunks_upto


def _heard_ns(ack: Ack) -> int:
    return ack.heard_ns
