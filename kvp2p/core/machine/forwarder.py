"""Forwarding: a follower sends the writes of its clients to the leader.

Decides: which writes are sent, which wait for a leader, and which are refused.
Keeps true
* I9. The number of unanswered writes has a limit.
* I10. A write is sent again only after a refusal that applied nothing. If the link closes or the
  deadline passes before the answer arrives, the outcome is `unknown`.
In and out: `Write` events and outcomes from the leader in; forwards and replies out.

While the leadership moves from one node to another, writes wait here. So their clients notice a
delay, but no error.
"""

from __future__ import annotations

from collections.abc import Set as AbstractSet

from kvp2p.core.data.messages import Digest, Forward, ForwardOutcome
from kvp2p.core.data.operations import Ending, chunked_value_bytes, refused, unknown
from kvp2p.core.data.voters import VoterId
from kvp2p.core.machine.events import Reply, Write
from kvp2p.core.machine.held_replies import HeldReplies
from kvp2p.core.machine.leadership import Leadership
from kvp2p.core.machine.shared_state import MS, Deadlines, SharedState
from kvp2p.core.machine.submitted_write import write_bytes
from kvp2p.fast_dataclass import fast_dataclass
from kvp2p.ids import NodeId
from kvp2p.limits import FORWARDS_IN_FLIGHT_MAX, HELD_REPLY_MS, LEADERLESS_MS_MAX

_MIB = 1024 * 1024


@fast_dataclass
class _Forwarded:
    peer: NodeId
    write: Write


class Forwarder:
    """The writes of local clients that another node must apply."""

    def __init__(
        self, shared: SharedState, held_replies: HeldReplies, leadership: Leadership
    ) -> None:
        self.shared = shared
        self.held_replies = held_replies
        self.leadership = leadership
        self.name_of = leadership.members.name_of
        self._sent: dict[int, _Forwarded] = {}
        self._waiting: dict[int, Write] = {}  # writes that wait for a leader
        # The latest digest of a leader that has refused a write because it takes none now. It gets
        # no more writes until its next digest arrives.
        self._outdated: Digest | None = None
        self._deadlines = Deadlines(
            shared, "forward", lambda request: request in self._sent or request in self._waiting
        )

    def submit(self, write: Write) -> None:
        """Forward a write to the leader, let it wait for a leader, or refuse it."""
        shared = self.shared
        leader = self.reachable_leader()
        if shared.is_stopping:
            self._refuse(write.request, "no_leader", "this node is stopping; nothing was applied")
        elif len(self._sent) + len(self._waiting) >= FORWARDS_IN_FLIGHT_MAX:
            self._refuse(
                write.request,
                "overloaded",
                "too many writes wait for the leader's answer; nothing was applied",
            )
        elif write.deadline_ns <= shared.now.mono_ns:
            self._refuse(
                write.request,
                "deadline_passed",
                "the write's deadline had passed before it was sent; nothing was applied",
            )
        elif leader is not None:
            self._sent[write.request] = _Forwarded(leader, write)
            self._deadlines.add(write.deadline_ns, write.request)
            shared.send(
                leader,
                Forward(write.request, write.deadline_ns, write.operations, write.acknowledge),
            )
        elif reason := self.why_no_leader():
            self._refuse(
                write.request, "no_leader", f"{reason}; nothing was applied. Reads still work"
            )
        else:
            self._waiting[write.request] = write
            self._deadlines.add(write.deadline_ns, write.request)

    def reachable_leader(self) -> NodeId | None:
        """Return the leader, if it is another node that is connected and takes writes."""
        designation = self.shared.designation
        peer = None if designation is None else self.shared.peers.get(designation.node)
        if (
            designation is None
            or peer is None
            or peer.digest is None
            or not peer.digest.election.serves
            or peer.digest.designation != designation
            or peer.digest is self._outdated
        ):
            return None
        return designation.node

    def why_no_leader(self) -> str:
        """Return why no node will take writes soon, or "" if one probably will.

        Call this only while neither this node nor a reachable leader takes writes.
        """
        shared, designation = self.shared, self.shared.designation
        if designation is None:
            return "no leader is known"
        if self.leadership.candidature.waiting:
            return f"this node is {self.leadership.description}"
        if shared.voters.is_alone(designation.node):
            is_reachable = designation.node == shared.me.node or designation.node in shared.peers
            return (
                ""
                if is_reachable
                else f"the leader {self.name_of(designation.node)} is not reachable"
            )
        connected = shared.connected_voter_ids()
        if not shared.voters.is_majority(connected):
            return f"there is no leader, because {self._why_no_majority(connected)}"
        silent_ms = self.leadership.election.silent_ms()
        if self.leadership.term is None and silent_ms > LEADERLESS_MS_MAX:
            return f"no node has led for {silent_ms // 1_000} s"
        return ""

    def _why_no_majority(self, connected: AbstractSet[VoterId]) -> str:
        """Return which voters cannot vote, and why."""
        names_of = self.leadership.members.names_of
        lost = {voter_id.node for voter_id in self.shared.voters.voter_ids() - connected}
        # These nodes run, but with another disk than the voters had.
        restored = lost & {voter_id.node for voter_id in connected}
        reasons = []
        if lost - restored:
            reasons.append(f"this node cannot reach {names_of(lost - restored)}")
        if restored:
            reasons.append(f"{names_of(restored)} cannot vote after a restore")
        # If there is no reason, the stored list of voters is damaged.
        return ", and ".join(reasons) or (
            "the list of voters is invalid. Run `kvp2p leader force` for one node"
        )

    @property
    def has_waiting(self) -> bool:
        """Return whether writes wait for a leader."""
        return bool(self._waiting)

    def pop_waiting(self) -> list[Write]:
        """Return the writes that wait for a leader, oldest first, and forget them."""
        waiting, self._waiting = list(self._waiting.values()), {}
        return waiting

    def on_send_failed(self, forward: Forward) -> None:
        """Refuse a write that was not sent because the link is full."""
        if self._sent.pop(forward.request, None) is not None:
            self._refuse(
                forward.request, "overloaded", "the link to the leader is full; nothing was applied"
            )

    def on_outcome(self, peer: NodeId, answer: ForwardOutcome) -> None:
        """Pass on the leader's answer; hold an acknowledgement until the write is visible here."""
        shared, sent = self.shared, self._sent.get(answer.request)
        if sent is None or sent.peer != peer:
            return  # too late: the client already has the outcome `unknown`
        del self._sent[answer.request]
        outcome = answer.outcome
        if outcome.ending is Ending.REFUSED and outcome.code == "no_leader":
            # That node has applied nothing and leads no more. Send the write to the next leader.
            self._outdated = shared.peers[peer].digest
            self.submit(sent.write)
            return
        if outcome.ending is not Ending.ACKED or outcome.version is None:
            shared.emit(Reply(answer.request, outcome))
            return
        # The size of the write with its chunks: the larger it is, the longer the reply may be held.
        operations = sent.write.operations
        held_bytes = write_bytes(operations) + chunked_value_bytes(operations)
        settings = shared.settings
        hold_ms = settings.hold_ms + settings.hold_ms_per_mib * held_bytes // _MIB
        # The client stops waiting soon after this limit. If the reply came later, the client would
        # report *unknown* for a write that was acknowledged.
        deadline_ns = min(
            shared.now.mono_ns + hold_ms * MS, sent.write.deadline_ns + HELD_REPLY_MS * MS
        )
        self.held_replies.hold(
            answer.request, outcome.version, outcome, None, deadline_ns, len(operations)
        )

    def on_peer_down(self, peer: NodeId) -> None:
        """End the writes whose answer can no longer arrive: their outcome is unknown."""
        for request in [request for request, sent in self._sent.items() if sent.peer == peer]:
            del self._sent[request]
            self.shared.emit(
                Reply(
                    request,
                    unknown(
                        "the link to the leader closed before its answer; the write may be applied"
                    ),
                )
            )

    def on_timer(self) -> None:
        """End the writes whose deadline has passed.

        A write that was sent ends as unknown. A write that still waits for a leader is refused.
        """
        # A write that was sent twice is also listed twice.
        for request in dict.fromkeys(self._deadlines.pop_due()):
            if self._waiting.pop(request, None) is not None:
                self._refuse(
                    request,
                    "no_leader",
                    "no node has become the leader in time; nothing was applied",
                )
            else:
                del self._sent[request]
                reason = "the leader did not answer in time; the write may be applied"
                self.shared.emit(Reply(request, unknown(reason)))

    def stop(self) -> None:
        """Refuse the writes that wait for a leader, because this node is stopping."""
        for write in self.pop_waiting():
            self.submit(write)

    def _refuse(self, request: int, code: str, message: str) -> None:
        self.shared.emit(Reply(request, refused(code, message)))
