"""Keeps at most one link to each peer, and decides which of two links stays.

In and out: sessions; no I/O.

Both nodes of a pair may dial at the same moment. If each node decided for itself, they could keep
different links, or none. So only the node with the smaller id decides (`Handshake.decides`), and
the other node follows. The rules for a new link while another one is open:

1. The new link comes from another instance of the peer, and the present link answers no ping
   (`copied_nodes.py`): the new link stays. The peer's process has restarted, and this node has not
   noticed yet that the old link is dead. If the present link does answer, two processes run with
   one node id, and the present link stays. It also stays if it opened after the handshake of the
   new link began, because then the new link may be that of the older process.
2. The peer has dialled again from the same instance, and the present link is older than
   `link_timeout_ms`: the new link stays. A peer does not dial while it has a link. So it has lost
   the present link, and this node has not noticed yet. If the present link is younger, rule 3
   applies, because the peer may have started to dial before that link was open. (By default, a dial
   ends within `link_timeout_ms`.)
3. Otherwise the present link stays. When both nodes dial at once, the deciding node waits briefly
   for its own dial before it answers the peer's dial (`link_opening.py`). So normally its own dial
   succeeds first, and the link of this dial stays.
"""

from dataclasses import dataclass, field

import trio

from kvp2p.core.ids import NodeId
from kvp2p.core.limits import PEERS_MAX
from kvp2p.net.members.handshake import Refusal, RemoteIdentity
from kvp2p.net.members.link import Link
from kvp2p.net.tcp import PeerCertificate


@dataclass(slots=True, eq=False)
class RegisteredLink:
    """A link to a peer, and its state.

    `finished` is set when the host has handled the end of the link. The next session with the same
    peer waits for that. If the link ends before `on_link_up` was called, `finished` is set as soon
    as the previous session has finished.
    """

    peer: RemoteIdentity
    link: Link
    is_dialled: bool
    opened_at: float  # by trio's clock
    previous: RegisteredLink | None
    address: str = ""  # the peer's host, without the port
    certificate: PeerCertificate | None = None  # None without TLS
    is_up: bool = False
    finished: trio.Event = field(default_factory=trio.Event)


class LinkRegistry:
    """The present session of each peer."""

    def __init__(self, link_timeout_seconds: float) -> None:
        self._link_timeout_seconds = link_timeout_seconds
        self._sessions: dict[NodeId, RegisteredLink] = {}
        self._changed = trio.Event()

    def get(self, node: NodeId) -> RegisteredLink | None:
        """Return the session with a node, or None. The host may not know of this session yet."""
        return self._sessions.get(node)

    def all(self) -> list[RegisteredLink]:
        return list(self._sessions.values())

    def is_full_for(self, node: NodeId) -> bool:
        """Return whether `node` has no link, and PEERS_MAX other nodes have one."""
        return node not in self._sessions and len(self._sessions) >= PEERS_MAX

    def objection(self, peer: RemoteIdentity, began_at: float, is_dialled: bool) -> Refusal | None:
        """Return why an authenticated new link must be refused, or None if it may be opened.

        `began_at` is the time when its handshake began.
        """
        if self.is_full_for(peer.node):
            return Refusal.TOO_MANY_LINKS
        present = self._sessions.get(peer.node)
        if present is None or present.link.reason is not None:
            return None
        if present.peer.instance != peer.instance:
            return Refusal.ALREADY_LINKED if present.opened_at > began_at else None
        age = trio.current_time() - present.opened_at
        if not is_dialled and age > self._link_timeout_seconds:
            return None
        return Refusal.ALREADY_LINKED

    def add(self, peer: RemoteIdentity, link: Link, is_dialled: bool) -> RegisteredLink:
        """Register a new link, and close the previous link to the same peer."""
        previous = self._sessions.get(peer.node)
        session = RegisteredLink(peer, link, is_dialled, trio.current_time(), previous)
        self._sessions[peer.node] = session
        if previous is not None:
            has_restarted = previous.peer.instance != peer.instance
            previous.link.close(
                "the peer has restarted"
                if has_restarted
                else "a newer link to the peer replaced it"
            )
        self._notify_waiters()
        return session

    def remove(self, session: RegisteredLink) -> None:
        """Remove a session, unless a newer one has replaced it."""
        session.previous = None
        if self._sessions.get(session.peer.node) is session:
            del self._sessions[session.peer.node]
            self._notify_waiters()

    async def until_unlinked(self, node: NodeId) -> float:
        """Wait until there is no session with a node.

        Return how many seconds the last session was open, or 0 if this call did not have to wait.
        """
        age = 0.0
        while (session := self._sessions.get(node)) is not None:
            await self._changed.wait()
            age = trio.current_time() - session.opened_at
        return age

    def _notify_waiters(self) -> None:
        self._changed.set()
        self._changed = trio.Event()
