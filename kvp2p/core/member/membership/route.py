"""The route to the leader: a link to it, or a chain of peers that relay.

A node without a link to the leader chooses one peer as its *relay*. The relay pushes new entries to
it, and passes its writes on (`writes/transit.py`). Each digest lists the relays between its sender
and the leader. That offers the route to all peers, and asks the first relay to push.

Decides: which peer is this node's relay, and which peers get the entries that this node applies.
Keeps true
* A route has no loop, because a node takes no route that contains itself.
* A node has one relay at a time, so each entry is pushed to it once.
* I9. A route has at most TRANSIT_HOPS_MAX relays.
In and out: digests and applied entries in; `shared.relay`, `shared.relays` and entries out.
Source: path vectors, as in BGP (RFC 4271). When a leader dies, nodes that tried each other's old
routes would send very many digests (Labovitz et al. 2000). So a node that loses its route forgets
all offers. Its digest says so, and the peers that still have a route answer at once. If the
new route ends at once too, the node takes no other for half a second (a *hold-down*, as in RIP).
"""

from __future__ import annotations

from collections.abc import Sequence

from kvp2p.core.data.admission import AUTHORITY_KEY
from kvp2p.core.data.edges import SIGNING_KEY
from kvp2p.core.data.log_entry import LogEntry
from kvp2p.core.data.messages import Digest
from kvp2p.core.ids import SYSTEM_NAMESPACE, NodeId
from kvp2p.core.limits import LEADERLESS_MS_MAX, TRANSIT_HOPS_MAX
from kvp2p.core.member.raft.election import Election
from kvp2p.core.member.shared_state import MS, Peer, SharedState, Timer


class LeaderRoute:
    """Chooses this node's relay, and pushes entries to the peers that have chosen this node."""

    def __init__(self, shared: SharedState, election: Election) -> None:
        self.shared = shared
        self.election = election
        self._outdated: set[NodeId] = set()  # peers without a digest since the route was lost
        self._last_relay: NodeId | None = None  # the relay of the latest route
        self._found_ns = 0  # when this node has last got a route after it had none
        self._expected_until_ns = 0

    @property
    def is_expected(self) -> bool:
        """Return whether this node has a relay, or will probably have one again soon."""
        shared = self.shared
        if shared.relays is not None:
            return shared.relay is not None
        # The last relay may wait for an election. Another peer may be about to repeat its offer.
        return shared.now.uptime_ns < self._expected_until_ns and (
            self._last_relay in shared.peers
            or any(digest.relays is not None for _, digest in shared.digests())
        )

    def on_digest(self, peer: NodeId) -> None:
        """Consider the route that a peer offers now."""
        self._outdated.discard(peer)
        self.update()

    def update(self) -> None:
        """Choose the route anew. If it changes, all peers get a digest."""
        shared, before = self.shared, self.shared.relay
        relay, relays, leader = self._choose()
        shared.relay = relay
        is_direct = shared.leads or self._is_linked(shared.leader)
        if not is_direct and (relay or before):
            self.election.on_relayed_leader(leader)
        if relays == shared.relays:
            return
        if shared.relays is None:
            self._found_ns = shared.now.uptime_ns
        shared.relays, shared.is_digest_due = relays, True
        if relays is None:
            self._outdated = set(shared.peers)
            if before is not None:
                self._on_relay_lost()
            return
        if relay is None:
            self._expected_until_ns = 0
        elif relay != self._last_relay:
            shared.notice("relay_chosen", relay=self.election.members.name_of(relay))
        self._last_relay = relay

    def _on_relay_lost(self) -> None:
        shared, now_ns = self.shared, self.shared.now.uptime_ns
        if now_ns - self._found_ns > shared.settings.check_quorum_ms * MS:
            self._expected_until_ns = now_ns + LEADERLESS_MS_MAX * MS
        else:
            # The relay had only not noticed the leader's end yet. Wait until such offers are gone.
            shared.set_timer(Timer.ROUTE, 2 * shared.settings.heartbeat_ms)

    def _choose(self) -> tuple[NodeId | None, tuple[NodeId, ...] | None, NodeId | None]:
        """Return the relay, the whole route, and the leader to which a relay leads."""
        shared = self.shared
        if shared.leads:
            return None, () if self.election.serves else None, None
        if shared.leader is not None and self._is_linked(shared.leader):
            peer = shared.peers[shared.leader]
            is_open = peer.digest is not None and peer.digest.serves and not self._is_silent(peer)
            return None, () if is_open else None, None
        offers = [
            (digest.lag_ms > shared.settings.digest_idle_ms, len(digest.relays), node, digest)
            for node, digest in shared.digests()
            if digest.relays is not None and self._is_offer(node, digest, digest.relays)
        ]
        is_lost = shared.relays is not None and all(one[2] != shared.relay for one in offers)
        if is_lost or not offers or shared.has_timer(Timer.ROUTE):
            return None, None, None
        # Avoid a peer that is behind, then a long route, then a change.
        *_, relay, digest = min(offers, key=lambda one: (*one[:2], one[2] != shared.relay))
        return relay, (relay, *(digest.relays or ())), digest.leader

    def _is_offer(self, node: NodeId, digest: Digest, relays: tuple[NodeId, ...]) -> bool:
        shared, peer = self.shared, self.shared.peers[node]
        return (
            digest.term == shared.term
            and digest.bootstrapped
            and digest.leader not in (None, shared.me.node)
            and not self._is_linked(digest.leader)
            and shared.me.node not in relays
            and len(relays) < TRANSIT_HOPS_MAX
            and not (node in self._outdated or peer.is_refused or self._is_silent(peer))
        )

    def _is_linked(self, node: NodeId | None) -> bool:
        peer = None if node is None else self.shared.peers.get(node)
        return peer is not None and peer.digest is not None

    def _is_silent(self, peer: Peer) -> bool:
        """Return whether a digest is overdue. A link that is cut stays open for longer."""
        settings = self.shared.settings
        silent_ms = (self.shared.now.uptime_ns - peer.digest_ns) // MS
        return silent_ms >= settings.digest_idle_ms + settings.check_quorum_ms

    def push(self, entries: Sequence[LogEntry]) -> None:
        """Send committed entries to the peers whose relay this node is."""
        shared = self.shared
        if shared.leads:
            return  # the only voter commits by applying, and sends its entries afterwards [I5]
        for node, digest in shared.digests():
            if digest.relay == shared.me.node and digest.bootstrapped:
                for entry in entries:
                    if entry.position > digest.position and not _has_key_of_cluster(entry):
                        shared.send(node, entry)


def _has_key_of_cluster(entry: LogEntry) -> bool:
    """Return whether an entry has a new authority or signing key. The peer must pull it.

    An earlier entry that is still on its way to the store may remove the peer. A pull is answered
    from the store, and only if the store does not contain this removal.
    """
    return any(
        namespace == SYSTEM_NAMESPACE and key in (AUTHORITY_KEY, SIGNING_KEY)
        for namespace, key, _ in entry.rows
    )
