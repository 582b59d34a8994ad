"""Tells a peer that has restarted from a *copy*: a second process with the same node id.

A copy comes from a cloned disk or virtual machine. In its handshake it looks like a restart, with a
known node id and a new instance. So this node pings the process to which it has a link:

    the linked process        the new process
    ------------------        ---------------
    none, or no answer        has restarted, and gets the link. It waits first, if a peer has
                              refused it as a copy
    answers                   is a copy, and is refused with COPIED_NODE_ID. While that is not
                              certain, it is refused with ALREADY_LINKED

Decides: whether a peer is a copy, and whether this process calls itself one in its hellos.
Keeps true: only an authenticated peer is refused as a copy, because that stops its writes.
In and out: the peer of a handshake in; HandshakeRefused, and calls of the host out.
"""

from collections.abc import Awaitable, Callable

import trio

from kvp2p.core.errors import HandshakeRefused
from kvp2p.core.ids import NodeId
from kvp2p.core.limits import PEERS_MAX
from kvp2p.net.members.handshake import Refusal, RemoteIdentity, refusal_error
from kvp2p.net.members.link_registry import LinkRegistry
from kvp2p.net.members.mesh_settings import MeshSettings

# Called when two processes run with one node id. Arguments: the node id, the addresses of both
# processes, and the peer that has refused this node for that reason, or None if this node refused.
# It returns whether the host believes that peer.
CopyCallback = Callable[[NodeId, tuple[str, str], NodeId | None], Awaitable[bool]]


class CopyGuard:
    """What one node knows about copies, of its peers and of itself."""

    def __init__(
        self, node: NodeId, settings: MeshSettings, registry: LinkRegistry, on_copy: CopyCallback
    ) -> None:
        self._node = node
        self._settings = settings
        self._registry = registry
        self._on_copy = on_copy
        # A peer has refused this process as a copy, and no peer has accepted it since then.
        self.is_copy = False
        # For each node id with which a refused copy asks for a link: the time of its first attempt.
        self._waiting_since: dict[NodeId, float] = {}

    async def refuse_if_copy(
        self, peer: RemoteIdentity, host: str, began_at: float, *, is_dialled: bool
    ) -> None:
        """Raise HandshakeRefused if another process runs with the peer's node id, or may return.

        The peer is at `host`. Its handshake began at `began_at`, by trio's clock.
        """
        if peer.node == self._node:  # the other process is this one
            if is_dialled:
                return  # the peer refuses this node
            raise _copy_error(peer.node, "", host)
        present = self._registry.get(peer.node)
        if (
            present is not None
            and present.peer.instance != peer.instance
            and await present.link.answers(self._settings.handshake_timeout_ms / 2_000)
        ):
            if is_dialled or present.opened_at > began_at:
                # The peer is not authenticated yet, or it may have ended before the present link
                # was opened. If it still runs, it will dial this node, and is then refused.
                raise refusal_error(Refusal.ALREADY_LINKED, peer.node)
            # The linked process ran before this handshake and after it, so this is no restart.
            raise _copy_error(peer.node, present.address, host)
        if peer.is_copy:
            self._begin_wait(peer.node)
            if self._is_waiting(peer.node):
                raise refusal_error(Refusal.COPY_MUST_WAIT, peer.node)

    def _begin_wait(self, copy: NodeId) -> None:
        """Note the first attempt of a process that was refused as a copy."""
        if copy not in self._waiting_since:
            if len(self._waiting_since) >= PEERS_MAX:
                self._waiting_since.clear()
            self._waiting_since[copy] = trio.current_time()

    def _is_waiting(self, copy: NodeId) -> bool:
        """Return whether a process that was refused as a copy must still wait for its link.

        It waits for twice the longest back-off, so that the process that had the link before can
        dial first. That process may be restarting. Or this node has restarted, and that process has
        not dialled it again yet.
        """
        waited_seconds = trio.current_time() - self._waiting_since[copy]
        return waited_seconds < 2 * self._settings.backoff_ms_max / 1_000

    async def report(
        self, peer: NodeId, host: str, addresses: tuple[str, str], *, by_peer: bool
    ) -> None:
        """Tell the host that this node has refused a peer as a copy, or the peer this node."""
        if not by_peer:
            await self._on_copy(peer, addresses, None)
            return
        # If the peer itself is the other process, it does not know its own address.
        other, own = addresses
        is_believed = await self._on_copy(self._node, (other or host, own), peer)
        if is_believed:
            self.is_copy = True

    def on_link(self, peer: NodeId) -> None:
        """Note that a link has opened. So neither of its ends counts as a copy any more."""
        self.is_copy = False
        self._waiting_since.pop(peer, None)


def _copy_error(node: NodeId, first_host: str, copy_host: str) -> HandshakeRefused:
    return HandshakeRefused(
        Refusal.COPIED_NODE_ID,
        f"another process with the id {node.hex()} runs",
        addresses=(first_host, copy_host),
    )
