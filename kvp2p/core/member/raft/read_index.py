"""Linearizable reads: before a leader answers, it makes sure that it was not replaced.

A *round* is a number that each Append and Heartbeat carries, and that acks repeat. It is
*confirmed* when a majority has answered it. Then no later leader was elected before it began.

Decides: when the leader may answer. A linearizable read is a write without operations:
1. It waits until the leader has applied an entry of its own term (`commit.py`).
2. The leader notes the end of its log, the *read index*, and begins a round.
3. The leader answers with that position when it is applied, and the round is confirmed.
4. The client's node reads from its own store, once that store has reached the position.
Keeps true: a read sees each write that was acknowledged before the read began. The outcome of a
write waits in the same way, because a condition is a read too [I10].
In and out: the rounds of acks in; `may_answer` out. The requests wait in `writes/write_queue.py`.
Source: Ongaro, *Consensus: Bridging Theory and Practice* (2014), section 6.4. There is no lease.
"""

from collections.abc import Iterable

from kvp2p.core.ids import Version
from kvp2p.core.member.raft.commit import VoterProgress
from kvp2p.core.member.shared_state import SharedState


class ReadIndex:
    """The latest round that a leader has begun, and the latest one that is confirmed."""

    def __init__(self, shared: SharedState) -> None:
        self.shared = shared
        self.round = 0
        self.confirmed_round = 0

    def new_round(self) -> int:
        """Begin a round, and return its number: the leader's uptime, for `check_quorum.py`."""
        self.round = max(self.round + 1, self.shared.now.uptime_ns)
        return self.round

    def confirm(self, others: Iterable[VoterProgress]) -> None:
        """Confirm the latest round that a majority has answered, the leader included."""
        shared = self.shared
        rounds = {voter.voter_id: voter.round for voter in others} | {shared.voter_id: self.round}
        self.confirmed_round = max(self.confirmed_round, shared.voters.reached(rounds, 0))

    def confirm_alone(self) -> None:
        """Confirm the latest round without acks, because the leader is the only voter."""
        self.confirmed_round = self.round

    def may_answer(self, read_index: Version, round_number: int) -> bool:
        """Return whether a request's read index is applied, and its round is confirmed."""
        return read_index <= self.shared.position and round_number <= self.confirmed_round
