"""The route to the leader: a link to it, or a chain of transit members.

A node without a link to the leader chooses one peer as its *transit peer*. The transit peer pushes
new entries to it, and passes its writes on (`writes/transit.py`). Each digest lists the transit
members between its sender and the leader. That offers the route to all peers, and asks the first of
them to push.

Decides: this node's transit peer, and which peers get the entries that this node applies.
Keeps true
* A route has no loop, because a node takes no route that contains itself.
* A node has one transit peer at a time, so each entry is pushed to it once.
* A route has at most TRANSIT_HOPS_MAX transit members [I9].
In and out: digests and applied entries in; `shared.transit_peer`, `shared.route` and entries out.
Source: path vectors, as in BGP (RFC 4271). When a leader dies, nodes that tried each other's old
routes would send very many digests (Labovitz et al. 2000). So a node that loses its route forgets
all offers. Its digest says so, and the peers that still have a route answer at once. If the
new route ends at once too, the node takes no other for half a second (a *hold-down*, as in RIP).
"""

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
    """Chooses the transit peer, and pushes entries to the peers that have chosen this node."""

    def __init__(self, shared: SharedState, election: Election) -> None:
        self.shared = shared
        self.election = election
        self._outdated: set[NodeId] = set()  # peers without a digest since the route was lost
        self._last_transit_peer: NodeId | None = None  # the transit peer of the latest route
        self._found_ns = 0  # when the last period without a route ended
        self._expected_until_ns = 0

    @property
    def is_expected(self) -> bool:
        """Return whether this node has a transit peer, or will probably have one again soon."""
        shared = self.shared
        if shared.route is not None:
            return shared.transit_peer is not None
        # The last transit peer may wait for an election, or another peer may soon repeat its offer.
        return shared.now.uptime_ns < self._expected_until_ns and (
            self._last_transit_peer in shared.peers
            or any(digest.route is not None for _, digest in shared.digests())
        )

    def on_digest(self, peer: NodeId) -> None:
        """Consider the route that a peer offers now."""
        self._outdated.discard(peer)
        self.update()

    def update(self) -> None:
        """Choose the route anew. If it changes, all peers get a digest."""
        shared, before = self.shared, self.shared.transit_peer
        transit_peer, route, leader = self._choose()
        shared.transit_peer = transit_peer
        is_direct = shared.leads or self._is_linked(shared.leader)
        if not is_direct and (transit_peer or before):
            self.election.on_indirect_leader(leader)
        if route == shared.route:
            return
        if shared.route is None:
            self._found_ns = shared.now.uptime_ns
        shared.route = route
        shared.is_digest_due = True
        if route is None:
            self._outdated = set(shared.peers)
            if before is not None:
                self._on_transit_peer_lost()
            return
        if transit_peer is None:
            self._expected_until_ns = 0
        elif transit_peer != self._last_transit_peer:
            shared.notice("transit_peer_chosen", peer=self.election.members.name_of(transit_peer))
        self._last_transit_peer = transit_peer

    def _on_transit_peer_lost(self) -> None:
        shared, now_ns = self.shared, self.shared.now.uptime_ns
        if now_ns - self._found_ns > shared.settings.check_quorum_ms * MS:
            self._expected_until_ns = now_ns + LEADERLESS_MS_MAX * MS
        else:
            # The offer was stale: its leader is gone. Wait until all such offers have ended.
            shared.set_timer(Timer.ROUTE, 2 * shared.settings.heartbeat_ms)

    def _choose(self) -> tuple[NodeId | None, tuple[NodeId, ...] | None, NodeId | None]:
        """Return the transit peer, the whole route, and the leader that this peer names."""
        shared = self.shared
        if shared.leads:
            return None, () if self.election.serves else None, None
        if shared.leader is not None and self._is_linked(shared.leader):
            peer = shared.peers[shared.leader]
            is_open = peer.digest is not None and peer.digest.serves and not self._is_silent(peer)
            return None, () if is_open else None, None
        offers = {
            node: digest
            for node, digest in shared.digests()
            if digest.route is not None and self._is_offer(node, digest, digest.route)
        }
        is_lost = shared.route is not None and shared.transit_peer not in offers
        if is_lost or not offers or shared.has_timer(Timer.ROUTE):
            return None, None, None
        chosen = min(offers, key=lambda node: self._cost(node, offers[node]))
        return chosen, (chosen, *(offers[chosen].route or ())), offers[chosen].leader

    def _cost(self, node: NodeId, digest: Digest) -> tuple[bool, int, bool]:
        """Rank an offer: first avoid a peer that is behind, then a long route, then a change."""
        is_behind = digest.lag_ms > self.shared.settings.digest_idle_ms
        return is_behind, len(digest.route or ()), node != self.shared.transit_peer

    def _is_offer(self, node: NodeId, digest: Digest, route: tuple[NodeId, ...]) -> bool:
        shared = self.shared
        peer = self.shared.peers[node]
        return (
            digest.term == shared.term
            and digest.bootstrapped
            and digest.leader not in (None, shared.me.node)
            and not self._is_linked(digest.leader)
            and shared.me.node not in route
            and len(route) < TRANSIT_HOPS_MAX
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
        """Send committed entries to the peers whose transit peer this node is."""
        shared = self.shared
        if shared.leads:
            return  # the only voter commits by applying, and sends its entries afterwards [I5]
        for node, digest in shared.digests():
            if digest.transit_peer == shared.me.node and digest.bootstrapped:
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
