"""Forwarding: a follower sends the writes and linearizable reads of its clients to the leader.

A client may write at any member, but only the leader orders writes. So the member is a proxy: it
sends the write to the leader, and passes the outcome back. A node without a link to the leader
sends it to its transit peer (`transit.py`). While the leadership moves from one node to another,
writes wait here. So their clients notice a delay, but no error.

A write is applied at most once. It is sent again only after a refusal that applied nothing. Without
an answer, its outcome is `unknown`. The client learns that only when the write can no longer enter
a tail: its deadline has passed, or an entry of a later term is committed. So it cannot overwrite
the client's next write [I10].

Writes keep their order, which is that of their request numbers. So they wait while earlier ones are
on another route, and a refused write is not sent again if a later one was accepted. Only a large
write, or one whose outcome is unknown, can be overtaken.

Keeps true: the number of unanswered writes has a limit [I9].
In and out: `Write` events and outcomes from the leader in; forwards and replies out.
"""

from collections.abc import Set as AbstractSet
from typing import NamedTuple

from msgspec import structs

from kvp2p.core.data.messages import Digest, Forward, ForwardOutcome
from kvp2p.core.data.operations import (
    Ending,
    chunked_value_bytes,
    is_large,
    not_applied,
    refused,
    unknown,
    write_bytes,
)
from kvp2p.core.data.voters import VoterId
from kvp2p.core.ids import NodeId, version_term
from kvp2p.core.limits import FORWARDS_IN_FLIGHT_MAX, HELD_REPLY_MS, LEADERLESS_MS_MAX
from kvp2p.core.member.epochs import Epochs
from kvp2p.core.member.events import Reply, Write
from kvp2p.core.member.membership.route_to_leader import LeaderRoute
from kvp2p.core.member.shared_state import MS, Deadlines, SharedState, Timer
from kvp2p.core.member.writes.held_replies import HeldReplies

_MIB = 1024 * 1024


class _Forwarded(NamedTuple):
    peer: NodeId | None  # None after the link has closed
    term: int
    write: Write


class Forwarder:
    """The writes of local clients that another node must judge."""

    def __init__(
        self, shared: SharedState, held_replies: HeldReplies, epochs: Epochs, route: LeaderRoute
    ) -> None:
        self.shared = shared
        self.held_replies = held_replies
        self.epochs = epochs
        self.route = route
        self._last_hop: NodeId | None = None  # the peer that got the latest write
        self._sent: dict[int, _Forwarded] = {}
        self._waiting: dict[int, Write] = {}  # writes that wait for a leader
        self._has_unanswerable = False  # the link of some sent write has closed
        # The latest digest of a leader that has refused a write because it takes none now. It gets
        # no more writes until its next digest arrives.
        self._outdated: Digest | None = None
        self._deadlines = Deadlines(
            shared, Timer.FORWARD, lambda request: request in self._sent or request in self._waiting
        )

    def submit(self, write: Write) -> None:
        """Forward a write to the leader, let it wait for a leader, or refuse it."""
        shared, request = self.shared, write.request
        hop = self.next_hop()
        if shared.is_stopping:
            self._refuse(request, "no_leader", "this node is stopping")
        elif len(self._sent) + len(self._waiting) >= FORWARDS_IN_FLIGHT_MAX:
            self._refuse(request, "overloaded", "too many writes wait for the leader's answer")
        elif write.deadline_ns <= shared.now.mono_ns:
            self._refuse(
                request, "deadline_passed", "the write's deadline had passed before it was sent"
            )
        elif hop is not None and not self._waiting and not self._would_reorder(request):
            self._sent[request] = _Forwarded(hop, shared.term, write)
            self._last_hop = hop
            self._deadlines.add(write.deadline_ns, request)
            shared.send(
                hop,
                Forward(
                    request=request,
                    term=shared.term,
                    deadline_ns=write.deadline_ns,
                    operations=write.operations,
                    acknowledge=write.acknowledge,
                    tokens=write.tokens,
                    hops=len(shared.route or ()),
                ),
            )
        elif hop is None and (reason := self.why_no_leader()):
            message = f"{reason}; nothing was applied. Local reads still work"
            shared.emit(Reply(request, refused("no_leader", message)))
        else:
            self._waiting[request] = write
            self._deadlines.add(write.deadline_ns, request)

    def next_hop(self) -> NodeId | None:
        """Return the peer that takes writes: the leader, or else this node's transit peer."""
        shared = self.shared
        digest = self.shared.upstream_digest()
        if digest is None or digest.term != shared.term or digest is self._outdated:
            return None
        return shared.transit_peer or (shared.leader if digest.serves else None)

    def _would_reorder(self, request: int) -> bool:
        """Return whether writes of this term are on another route, or later ones on this route."""
        if self.next_hop() == self._last_hop and request > next(reversed(self._sent), 0):
            return False
        return any(
            # Small writes overtake a large one anyway, and it may take long.
            forwarded.peer is not None
            and forwarded.term == self.shared.term
            and not is_large(forwarded.write.operations)
            for forwarded in self._sent.values()
        )

    def why_no_leader(self) -> str:
        """Return why no node will take writes soon, or "" if one probably will.

        Call this only while neither this node nor a reachable leader takes writes.
        """
        shared = self.shared
        epochs = self.epochs
        voters = self.shared.voters
        if epochs.waiting:
            return f"this node is {epochs.waiting}"
        if epochs.is_changing or not shared.store.bootstrapped:
            return "no leader is known"
        if self.route.is_expected:
            return ""
        connected = shared.connected_voter_ids()
        if len(voters.nodes()) == 1:
            (only,) = voters.nodes()
            is_reachable = only in {voter_id.node for voter_id in connected}
            return "" if is_reachable else f"the leader {self._absent(only)}"
        if not voters.is_majority(connected):
            return f"there is no leader, because {self._why_no_majority(connected)}"
        silent_ms = epochs.election.silent_ms()
        if not shared.leads and silent_ms > LEADERLESS_MS_MAX:
            return f"no node has led for {silent_ms // 1_000} s"
        return ""

    def _absent(self, node: NodeId) -> str:
        peer = self.shared.peers.get(node)
        name = self.epochs.members.name_of(node)
        return f"{name} is {'in another epoch' if peer and peer.foreign else 'not reachable'}"

    def _why_no_majority(self, connected: AbstractSet[VoterId]) -> str:
        """Return which voters cannot vote, and why."""
        shared, names_of = self.shared, self.epochs.members.names_of
        lost = {voter_id.node for voter_id in shared.voters.voter_ids() - connected}
        # These nodes run, but with another disk than the voters had.
        restored = lost & {voter_id.node for voter_id in connected}
        foreign = {node for node in lost if node in shared.peers and shared.peers[node].foreign}
        reasons = []
        if lost - restored - foreign:
            reasons.append(f"this node cannot reach {names_of(lost - restored - foreign)}")
        if restored:
            reasons.append(f"{names_of(restored)} cannot vote after a restore")
        if foreign:
            reasons.append(f"{names_of(foreign)} cannot vote from another epoch")
        # If there is no reason, the stored list of voters is damaged.
        return ", and ".join(reasons) or (
            "the list of voters is invalid. Run `kvp2p leader force` for one node"
        )

    @property
    def has_waiting(self) -> bool:
        """Return whether writes wait for a leader, and not for the outcomes of other writes."""
        return bool(self._waiting) and not (self._sent and self._would_reorder(min(self._waiting)))

    def pop_waiting(self) -> list[Write]:
        """Return the writes that wait for a leader, oldest first, and forget them."""
        waiting = [write for _, write in sorted(self._waiting.items())]
        self._waiting = {}
        return waiting

    def on_send_failed(self, forward: Forward) -> None:
        """Refuse a write that was not sent because the link is full."""
        if self._sent.pop(forward.request, None) is not None:
            self._refuse(forward.request, "overloaded", "the link to the leader is full")

    def on_outcome(self, peer: NodeId, answer: ForwardOutcome) -> None:
        """Pass on the leader's answer; hold an acknowledgement until the write is visible here."""
        shared = self.shared
        sent = self._sent.get(answer.request)
        if sent is None or sent.peer != peer:
            return  # too late: the client already has the outcome `unknown`
        del self._sent[answer.request]
        outcome, write = answer.outcome, sent.write
        if outcome.code == "deadline_passed":
            self._forget_rate(sent)
        if outcome.ending is Ending.REFUSED and outcome.code == "no_leader":
            # That node has applied nothing. Send the write to the next leader.
            digest = shared.peers[peer].digest
            if digest is not None and digest.term == sent.term:
                self._outdated = digest
            self.submit(write)
            return
        if self._waiting and write.operations and outcome.ending is not Ending.REFUSED:
            self._refuse_overtaken(write.request)
        if outcome.ending is not Ending.ACKED or outcome.version is None:
            shared.emit(Reply(write.request, outcome))
        elif not write.operations:
            self.held_replies.hold_reader(
                write.request, outcome.version, write.deadline_ns, is_linearizable=True
            )
        else:
            # The larger the write is with its chunks, the longer the reply may be held.
            held_bytes = write_bytes(write.operations) + chunked_value_bytes(write.operations)
            hold_ms = shared.settings.hold_ms + shared.settings.hold_ms_per_mib * held_bytes // _MIB
            # The client stops waiting soon after this limit. If the reply came later, the client
            # would report *unknown* for a write that was acknowledged.
            deadline_ns = min(
                shared.now.mono_ns + hold_ms * MS, write.deadline_ns + HELD_REPLY_MS * MS
            )
            visible = outcome if outcome.visible else structs.replace(outcome, visible=True)
            self.held_replies.hold_writer(write.request, visible, write.operations, deadline_ns)

    def _refuse_overtaken(self, later: int) -> None:
        for request, write in list(self._waiting.items()):
            if request < later and write.operations:
                del self._waiting[request]
                self._refuse(request, "no_leader", "the leader took no writes for a moment")

    def on_peer_down(self, peer: NodeId) -> None:
        """Stop expecting answers over a closed link. A read is sent again."""
        on_link = {request: sent for request, sent in self._sent.items() if sent.peer == peer}
        for request, sent in on_link.items():
            if sent.write.operations:
                self._sent[request] = sent._replace(peer=None)
                self._has_unanswerable = True
            else:
                self.submit(self._sent.pop(request).write)
        self.on_store_changed()

    def on_store_changed(self) -> None:
        """End each write whose link has closed, once its term is over."""
        if not self._has_unanswerable:
            return
        unanswerable = [forwarded for forwarded in self._sent.values() if forwarded.peer is None]
        self._has_unanswerable = bool(unanswerable)
        for sent in unanswerable:
            if sent.term < version_term(self.shared.position):
                self._give_up(sent.write.request)

    def on_timer(self) -> None:
        """End the writes whose deadline has passed."""
        # A write that was sent twice is also listed twice.
        for request in dict.fromkeys(self._deadlines.pop_due()):
            if self._waiting.pop(request, None) is not None:
                self._refuse(request, "no_leader", "no node has become the leader in time")
            else:
                self._give_up(request)

    def _give_up(self, request: int) -> None:
        sent = self._sent.pop(request)
        self._forget_rate(sent)
        reason = (
            "the link to the leader closed before its answer"
            if sent.peer is None
            else "the leader did not answer in time"
        )
        if sent.write.operations:
            self.shared.emit(Reply(request, unknown(f"{reason}; the write may be applied")))
        else:
            self._refuse(request, "no_leader", reason)

    def _forget_rate(self, late: _Forwarded) -> None:
        """The line may have become slow. So let the next upload measure it again."""
        if late.peer is not None:
            self.shared.peers[late.peer].upload_bytes_per_ms = 0.0

    def stop(self) -> None:
        """Refuse the writes that wait for a leader, because this node is stopping."""
        for write in self.pop_waiting():
            self.submit(write)

    def _refuse(self, request: int, code: str, reason: str) -> None:
        self.shared.emit(Reply(request, not_applied(code, reason)))
