"""The mesh of one member: all links to the other members, and the listener for new ones.

Connections fail, peers restart, and two members may dial each other at the same moment. The mesh
hides this from its *host*, the code that runs the member machine. The host sees only that a peer is
up, has sent messages, or is down. For this, the mesh dials peers with a back-off (`dialling.py`),
authenticates each connection (`link_opening.py`), and keeps at most one link to each peer
(`link_registry.py`). `link.py` then carries the messages.

Keeps true:
* For each peer, the calls of `on_link_up` and `on_link_down` strictly alternate. `on_messages` is
  called only while the link is up, that is after `on_link_up` and before `on_link_down`.
* An error that a peer causes ends only the link to this peer. An error that the host raises ends
  the mesh and the node process. The supervisor then starts the process again.
* The number of unauthenticated connections is limited [I9]. Members have places of their own.
In and out: the mesh calls its `MeshHost`; the host calls the public methods of `Mesh` and the
links, in the same trio run.
"""

import math
import secrets
from collections.abc import Callable, Mapping, Sequence
from dataclasses import fields
from functools import partial
from random import Random
from typing import Final, Protocol

import structlog
import trio

from kvp2p.core.data.messages import Lane, Message
from kvp2p.core.errors import LinkClosed
from kvp2p.core.ids import ClusterId, NodeId
from kvp2p.core.limits import UNAUTHENTICATED_LINKS_MAX
from kvp2p.core.places import Places
from kvp2p.net.addresses import parse_mesh_url
from kvp2p.net.clocks import MONOTONIC_CLOCK, MonotonicClock
from kvp2p.net.link_security import (
    EdgeHandover,
    LinkSecurity,
    member_protocol,
    offers_protocol,
    peek_hello,
    place_in,
    secure_incoming,
)
from kvp2p.net.members.copied_nodes import CopyGuard
from kvp2p.net.members.dialling import Dialler
from kvp2p.net.members.handshake import INSTANCE_BYTES, LocalIdentity
from kvp2p.net.members.link import Link, Traffic
from kvp2p.net.members.link_opening import FailedDial, LinkOpener, Opening
from kvp2p.net.members.link_registry import LinkRegistry, RegisteredLink
from kvp2p.net.members.mesh_settings import MeshSettings
from kvp2p.net.rate_limited_log import RateLimitedLog
from kvp2p.net.tcp import Sockets, TcpSockets
from kvp2p.net.tls.contexts import EDGE_ALPN
from kvp2p.net.websocket_transport import Transport, upgrade_server

SILENT_CONNECTIONS_MAX: Final = 512  # to a member's mesh port, before their first message; guess

_log = structlog.get_logger("kvp2p.mesh")


class MeshHost(Protocol):
    """The methods of the host that the mesh calls. Calls for one peer never overlap."""

    def name_of(self, peer: NodeId) -> str:
        """Return the name of a peer, for the log."""

    async def on_link_up(self, peer: NodeId, link: Link) -> None:
        """Handle a new link. `on_messages` is called for it only after this call has returned."""

    async def on_link_down(self, peer: NodeId, reason: str) -> None:
        """Handle the end of a link. `on_messages` is not called for this link any more."""

    async def on_messages(self, peer: NodeId, messages: Sequence[Message]) -> None:
        """Handle messages. The call is cancelled when the link ends."""

    def offer_messages(self, peer: NodeId, messages: Sequence[Message]) -> bool:
        """Handle messages without waiting, or return False to get them in `on_messages`."""

    async def on_copy(
        self, node: NodeId, addresses: tuple[str, str], refused_by: NodeId | None
    ) -> bool:
        """Handle a report that two processes run with the id `node`, at these addresses.

        Return whether the host believes it.

        If this node must stop serving writes, `refused_by` is the peer that has refused its link.
        The mesh repeats the call each time that the refused process tries to open a link.
        """


class Mesh:
    """All links of a node. `port` is the port on which the node listens, or 0 before it listens.

    With `security`, every link has TLS. Only simulations and tests leave it out.

    HTTP clients that use the mesh port by mistake are sent to `data_url`. The connections of edges
    go to `edges`.
    `random` is used for back-off only; nonces come from `token_bytes`. A simulation passes its own
    `random`, `token_bytes`, `clock` and `sockets`.
    """

    def __init__(
        self,
        *,
        cluster: ClusterId,
        node: NodeId,
        key: bytes,
        host: MeshHost,
        data_url: str,
        security: LinkSecurity | None = None,
        edges: EdgeHandover | None = None,
        settings: MeshSettings | None = None,
        random: Random | None = None,
        token_bytes: Callable[[int], bytes] = secrets.token_bytes,
        clock: MonotonicClock = MONOTONIC_CLOCK,
        sockets: Sockets | None = None,
    ) -> None:
        settings = settings or MeshSettings()
        self.port = 0
        self.traffic = TrafficCounters()
        self._node = node
        self._host = host
        self._data_url = data_url
        self._security = security
        self._sockets = sockets or TcpSockets()
        self._registry = LinkRegistry(settings.link_timeout_ms / 1_000)
        self._edges = edges
        self._silent = Places[trio.CancelScope](SILENT_CONNECTIONS_MAX)
        self._silence_seconds = settings.handshake_timeout_ms / 1_000
        # A handshake never loses its place because of its age: a join may wait for its write.
        self._strangers = Places[trio.CancelScope](UNAUTHENTICATED_LINKS_MAX, math.inf)
        self._members = Places[trio.CancelScope](UNAUTHENTICATED_LINKS_MAX, math.inf)
        self._member_protocol = member_protocol(key)
        self._warnings = RateLimitedLog()
        identity = LocalIdentity(cluster, node, token_bytes(INSTANCE_BYTES), key)
        self._opener = LinkOpener(
            identity,
            settings,
            self._registry,
            self._warnings,
            token_bytes,
            clock,
            CopyGuard(node, settings, self._registry, host.on_copy),
            security,
        )
        self._dialler = Dialler(
            self._opener,
            self._registry,
            self._sockets,
            settings,
            random or Random(),
            self._serve,
            security,
            self._member_protocol,
        )
        self._has_run = False

    # --- for the host

    async def run(
        self,
        address: str,
        port: int,
        *,
        task_status: trio.TaskStatus[int] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Listen and dial until cancelled. `task_status` gets the port. For `port` 0, the operating
        system chooses a free one.

        Raises OSError when the mesh cannot listen on the port. Call this only once for each mesh.
        """
        assert not self._has_run, "a mesh runs once"
        self._has_run = True
        self.port, listeners = await self._sockets.listen(address, port)
        async with trio.open_nursery() as nursery:
            self._dialler.start(nursery)
            serve = partial(trio.serve_listeners, self._accept, listeners, handler_nursery=nursery)
            await nursery.start(serve)
            _log.info("mesh_listening", address=address, port=self.port)
            task_status.started(self.port)

    @property
    def failed_dials(self) -> Mapping[NodeId | str, FailedDial]:
        """The last failed dial of each node without a link, and of each seed by its URL."""
        return self._dialler.failures

    def connect(self, node: NodeId | None, url: str) -> None:
        """Dial a URL whenever no link to `node` is open. A new URL replaces the node's old one.

        The caller may not know the node behind a URL. Then the mesh learns it from the handshake.
        The call does nothing if the URL is invalid, or if `node` is this node. If the mesh has
        ROSTER_ROWS_MAX targets, it adds no other, but still replaces the URL of a present one.
        """
        if node == self._node:
            return
        try:
            parse_mesh_url(url)
        except ValueError as error:
            self._warnings.warn("mesh_url_refused", "no_mesh_url", url=url[:200], detail=str(error))
            return
        self._dialler.add(node, url)

    def stop_dialling(self, node: NodeId) -> None:
        """Stop dialling a node; an open link stays."""
        self._dialler.stop(node)

    def disconnect(self, peer: NodeId, reason: str) -> None:
        """Close the link to a peer, if there is one. The mesh then calls `on_link_down`.

        The mesh dials the peer again unless `stop_dialling` was called before. It does so soon,
        because a node closes all its links when it changes its epoch.
        """
        target = self._dialler.targets.get(peer)
        if target is not None:
            target.backoff.hurry(trio.current_time())
        session = self._registry.get(peer)
        if session is not None:
            session.link.close(reason)

    def link(self, peer: NodeId) -> Link | None:
        """Return the link to a peer, or None if no link to it is up."""
        session = self._registry.get(peer)
        return session.link if session is not None and session.is_up else None

    def links(self) -> dict[NodeId, Link]:
        """Return the links that are up."""
        return {
            session.peer.node: session.link for session in self._registry.all() if session.is_up
        }

    def close_links_without_admission(self) -> None:
        """Close the links that would not be admitted now."""
        for session in self._registry.all():
            if self._security is not None and self._security.objection(
                session.peer.node, session.certificate, is_dialled=session.is_dialled
            ):
                session.link.close("the cluster does not admit this link any more")

    def try_send(self, peer: NodeId, message: Message) -> bool:
        """Queue a message for a peer. Return False when there is no link or its lane is full."""
        link = self.link(peer)
        return link is not None and link.try_send(message)

    # --- connections

    async def _accept(self, stream: trio.abc.Stream) -> None:
        remote = self._sockets.remote_of(stream)
        address = remote.rpartition(":")[0]
        places = await self._sort(stream, remote, address)
        if places is None:
            return
        async with trio.open_nursery() as nursery:
            with place_in(places, address) as place:
                upgrade = partial(self._upgrade, nursery, stream)
                opening = await self._opener.accept(
                    upgrade, remote, is_member=places is self._members
                )
            if place.cancelled_caught:
                self._warnings.warn("handshake_refused", "too_many_unproven", remote=remote)
            else:
                await self._serve(opening)
            nursery.cancel_scope.cancel()

    async def _sort(
        self, stream: trio.abc.Stream, remote: str, address: str
    ) -> Places[trio.CancelScope] | None:
        """Wait for the first message, and return the places for this kind of connection.

        Return None if the connection is silent, or from an edge. The connection of an edge is
        handed over to the publisher process.
        """
        if self._edges is None or not isinstance(stream, trio.SocketStream):
            return self._strangers
        with trio.move_on_after(self._silence_seconds), place_in(self._silent, address):
            hello = await peek_hello(stream)
            if offers_protocol(hello, self._member_protocol):
                return self._members
            if not offers_protocol(hello, EDGE_ALPN):
                return self._strangers
            if not self._edges.send(stream):
                self._warnings.warn("handshake_refused", "too_many_edges", remote=remote)
            return None
        self._warnings.warn("handshake_refused", "timeout", remote=remote)
        return None

    async def _upgrade(self, nursery: trio.Nursery, stream: trio.abc.Stream) -> Transport:
        secure = await secure_incoming(stream, self._security, self._data_url)
        return await upgrade_server(nursery, secure)

    async def _serve(self, opening: Opening) -> None:
        """Serve the session of an opened link until the link ends.

        The host gets this link only after it has handled the end of the previous link to the same
        peer.
        """
        session = opening.session
        if session is None:
            return
        self.traffic.begin(session.link)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(session.link.run)
                if session.previous is not None:
                    await session.previous.finished.wait()
                if session.link.reason is None:
                    await self._serve_up(session)
                # Set this before the connection is closed, because closing takes time and the next
                # session waits for this event.
                session.finished.set()
                self._registry.remove(session)
        finally:
            session.finished.set()
            self._registry.remove(session)
            self.traffic.end(session.link)

    async def _serve_up(self, session: RegisteredLink) -> None:
        peer = session.peer.node
        link = session.link
        session.is_up = True
        self._dialler.failures.pop(peer, None)
        _log.info(
            "link_up", peer=self._host.name_of(peer), node_id=peer.hex(), dialled=session.is_dialled
        )
        # The end of the link cancels `on_messages`, but neither `on_link_up` nor `on_link_down`.
        # The host relies on both being completed.
        await self._host.on_link_up(peer, link)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._deliver, session)
            await link.ended.wait()
            nursery.cancel_scope.cancel()
        session.is_up = False
        reason = link.reason or ""
        _log.info("link_down", peer=self._host.name_of(peer), node_id=peer.hex(), reason=reason)
        await self._host.on_link_down(peer, reason)

    async def _deliver(self, session: RegisteredLink) -> None:
        session.link.offer = partial(self._host.offer_messages, session.peer.node)
        while True:
            try:
                messages = await session.link.receive()
            except LinkClosed:
                return
            await self._host.on_messages(session.peer.node, messages)


class TrafficCounters:
    """Totals of `Link.traffic` since the mesh started. They include closed links, so never fall."""

    def __init__(self) -> None:
        self._closed = {lane: Traffic() for lane in Lane}
        self._links: list[Link] = []

    def begin(self, link: Link) -> None:
        self._links.append(link)

    def end(self, link: Link) -> None:
        self._links.remove(link)
        for lane, closed in self._closed.items():
            self._closed[lane] = _sum(closed, link.traffic[lane])

    def sums(self) -> dict[Lane, Traffic]:
        return {
            lane: _sum(closed, *(link.traffic[lane] for link in self._links))
            for lane, closed in self._closed.items()
        }


def _sum(*parts: Traffic) -> Traffic:
    return Traffic(
        **{
            counter.name: sum(getattr(part, counter.name) for part in parts)
            for counter in fields(Traffic)
        }
    )
