"""Opens links: runs the handshake on a new connection, and registers the link when it succeeds.

Decides: which connections become links. A connection that has not become a link within
`handshake_timeout_ms` is closed. A member has three times as long, once it is connected.
Keeps true: a failed handshake ends only its own connection.
In and out: in, a function that makes the connection; out, an `Opening` with the session, or with
the reason why it failed.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final

import structlog
import trio

from kvp2p.core.errors import HandshakeRefused, LinkClosed, RemoteProtocolError
from kvp2p.core.ids import NodeId
from kvp2p.core.limits import PEERS_MAX
from kvp2p.net.clocks import MonotonicClock
from kvp2p.net.joining import serve_joining
from kvp2p.net.link_security import LinkSecurity
from kvp2p.net.members.handshake import (
    CHECKS,
    NONCE_BYTES,
    Handshake,
    HandshakePhase,
    LocalIdentity,
    Refusal,
    RemoteIdentity,
)
from kvp2p.net.members.link import Encoder, Link
from kvp2p.net.members.link_registry import LinkRegistry, RegisteredLink
from kvp2p.net.members.mesh_settings import MeshSettings
from kvp2p.net.rate_limited_log import RateLimitedLog
from kvp2p.net.websocket_transport import CODE_NORMAL, Transport
from kvp2p.version import VersionRange

# Two nodes may dial each other at the same time. The node that decides which link opens then waits
# until its own dial has succeeded or failed, but not longer than this. Only then does it answer the
# peer's dial. Guess: enough for a handshake, which takes two round trips.
OWN_DIAL_GRACE_SECONDS: Final = 1.0
REFUSAL_SECONDS: Final = 0.25  # time limit for sending the reason of a refusal; guess
_LOST: Final = "connection_lost"
# These refusals are logged at debug level only. The host reports COPIED_NODE_ID, and the others
# need no action.
_QUIET: Final = {
    Refusal.ALREADY_LINKED,
    Refusal.SELF,
    Refusal.COPY_MUST_WAIT,
    Refusal.COPIED_NODE_ID,
    Refusal.LACKS_ADMISSIONS,
}
# Called when two processes run with one node id. Arguments: the node id, the addresses of both
# processes, and the peer that has refused this node for that reason, or None if this node refused.
CopyCallback = Callable[[NodeId, tuple[str, str], NodeId | None], Awaitable[bool]]

# The handshake of a member takes six round trips, each up to 2 s on a full, thin line.
_MEMBER_FACTOR = 3

_log = structlog.get_logger("kvp2p.mesh")


@dataclass(frozen=True, slots=True)
class FailedDial:
    """Why a dial has opened no link. `problem` is a text for the operator.

    `versions` are the cluster versions of a peer that has none in common with this node. They are
    set only if the peer has shown the certificate of the member that was dialled.
    """

    url: str
    problem: str
    versions: VersionRange | None = None


@dataclass(frozen=True, slots=True)
class Opening:
    """The result of an attempt to open a link: a session, or the reason why it failed.

    `node` is the peer. A failed attempt has no `node`, unless it was refused because another link
    to the peer is open. The peer may claim that falsely.
    """

    session: RegisteredLink | None
    node: NodeId | None
    reason: str
    failure: FailedDial | None = None


@dataclass(eq=False)
class LinkOpener:
    """Opens links for one mesh."""

    _identity: LocalIdentity
    _settings: MeshSettings
    _registry: LinkRegistry
    _warnings: RateLimitedLog
    _token_bytes: Callable[[int], bytes]
    _clock: MonotonicClock
    _on_copy: CopyCallback
    _security: LinkSecurity | None

    def __post_init__(self) -> None:
        # a peer has refused this process as a copy, and no peer has accepted it since then
        self._is_copy = False
        # for each node id with which a refused copy asks for a link: the time of its first attempt
        self._waiting_copies: dict[NodeId, float] = {}
        self._encoder = Encoder()
        # For each node that this node is dialling: an event that is set when the handshake is over.
        self._own_dials: dict[NodeId, trio.Event] = {}

    async def accept(
        self, connect: Callable[[], Awaitable[Transport]], remote: str, *, is_member: bool
    ) -> Opening:
        """Open a link on a connection that a peer, or any other program, has made to this node.

        `is_member` says that it has named the protocol of this cluster's members.
        """
        return await self._open(connect, remote, None, is_member=is_member)

    async def dial(
        self,
        connect: Callable[[], Awaitable[Transport]],
        node: NodeId | None,
        url: str,
        *,
        has_failed: bool = False,
    ) -> Opening:
        """Open a link on a connection that this node makes. A seed URL has no `node`.

        `has_failed` says that the previous dial of this node has failed.
        """
        handshake_over = trio.Event()
        if node is not None:
            self._own_dials[node] = handshake_over
        try:
            return await self._open(connect, url, handshake_over, node, has_failed=has_failed)
        finally:
            handshake_over.set()
            for dialled in [
                key for key, event in self._own_dials.items() if event is handshake_over
            ]:
                del self._own_dials[dialled]

    async def _open(
        self,
        connect: Callable[[], Awaitable[Transport]],
        remote: str,
        own_dial: trio.Event | None,
        dialled: NodeId | None = None,
        *,
        has_failed: bool = False,
        is_member: bool = True,
    ) -> Opening:
        timeout_ms = self._settings.handshake_timeout_ms * (_MEMBER_FACTOR if is_member else 1)
        is_dialled = own_dial is not None
        handshake = Handshake(
            self._present_identity(), is_dialled, self._token_bytes(NONCE_BYTES), self._is_copy
        )
        transport: Transport | None = None
        versions = None
        try:
            with trio.fail_after(timeout_ms / 1_000) as time_limit:
                transport = await connect()
                if (
                    self._security is not None
                    and transport.is_encrypted
                    and transport.peer_certificate is None
                ):
                    await serve_joining(transport, self._security, time_limit, remote)
                    return Opening(None, None, "joined")
                return await self._shake_hands(handshake, transport, remote, own_dial)
        except trio.TooSlowError:
            reason, detail = "timeout", "the handshake took too long"
            if transport is None:
                detail = f"no answer within {self._settings.handshake_timeout_ms} ms"
        except HandshakeRefused as error:
            reason, detail = error.reason, str(error)
            addresses = error.addresses
            if transport is not None and not error.by_peer:
                await _send_refusal(transport, handshake.refuse(error))
            if error.versions and self._is_member(dialled, transport):
                versions = error.versions
            if addresses and handshake.peer is not None:
                await self._report_copy(handshake.peer.node, addresses, remote, error.by_peer)
        except RemoteProtocolError as error:
            reason, detail = str(Refusal.MALFORMED), str(error)
        except LinkClosed as error:
            reason, detail = _LOST, str(error)
        finally:
            if transport is not None and handshake.phase is not HandshakePhase.OPEN:
                await transport.close(CODE_NORMAL, "no link")
        # A node with other links logs an unreachable member once, because it may not need that
        # link. A seed is only for the first contact, and its address may be out of date by now.
        is_optional = is_dialled and (dialled is None or has_failed) and self._registry.all()
        if not (is_optional and transport is None):
            self._log_failure(reason, detail, remote, is_dialled)
        # The peer may claim falsely that a link is open already, because a refusal needs no proof.
        # That does no harm: the dialler then finds no open link to the node, and dials again.
        linked_with = handshake.peer if reason == Refusal.ALREADY_LINKED else None
        node = None if linked_with is None else linked_with.node
        return Opening(None, node, reason, FailedDial(remote, CHECKS.get(reason, detail), versions))

    def _present_identity(self) -> LocalIdentity:
        """Return the identity without the versions below the one that this node has applied."""
        if self._security is None:
            return self._identity
        oldest, newest = self._identity.versions
        applied = self._security.cluster_version
        return replace(self._identity, versions=VersionRange(max(oldest, applied), newest))

    def _is_member(self, node: NodeId | None, transport: Transport | None) -> bool:
        """Return whether the other end of a dial has shown the certificate of this member."""
        if node is None or transport is None:
            return False
        return self._security is None or not self._security.objection(
            node, transport.peer_certificate, is_dialled=True
        )

    def _log_failure(self, reason: str, detail: str, remote: str, is_dialled: bool) -> None:
        if reason in _QUIET or (reason == _LOST and not is_dialled):
            _log.debug("handshake_ended", reason=reason, remote=remote, detail=detail)
            return
        fields = {"remote": remote, "detail": detail}
        if reason in CHECKS:
            fields["check"] = CHECKS[reason]
        self._warnings.warn(
            "dial_failed" if reason == _LOST else "handshake_refused", reason, **fields
        )

    async def _shake_hands(
        self, handshake: Handshake, transport: Transport, remote: str, own_dial: trio.Event | None
    ) -> Opening:
        began_at = trio.current_time()
        is_dialled = own_dial is not None
        hello = handshake.start()
        if hello is not None:
            await transport.send(hello)
        while handshake.phase is not HandshakePhase.PROVEN:
            answer = handshake.receive(await transport.receive())
            if handshake.phase is HandshakePhase.PROOF and handshake.peer is not None:
                self._check_admission(handshake.peer, transport, is_dialled=is_dialled)
                self._refuse_early(handshake.peer, is_dialled)
                if own_dial is not None:
                    self._own_dials[handshake.peer.node] = own_dial
            if handshake.phase is (HandshakePhase.PROOF if is_dialled else HandshakePhase.PROVEN):
                # The next message is this node's proof. After that the peer may open the link.
                await self._refuse_copy(handshake.peer, remote, began_at, is_dialled)
            if answer is not None:
                await transport.send(answer)
        peer = handshake.peer
        assert peer is not None, "the peer's hello comes before its proof"
        acceptance: bytes | None = None
        if handshake.decides:
            other_dial = None if is_dialled else self._own_dials.get(peer.node)
            if other_dial is not None:
                with trio.move_on_after(OWN_DIAL_GRACE_SECONDS):
                    await other_dial.wait()
            objection = self._registry.objection(peer, began_at, is_dialled)
            if objection is not None:
                raise refusal(objection, peer.node)
            acceptance = handshake.accept()
        else:
            handshake.receive(await transport.receive())
        # There must be no `await` between `objection` and `add`. Otherwise another link to the peer
        # could be registered in between.
        link = Link(
            peer=peer.node,
            pipe=transport,
            settings=self._settings,
            encoder=self._encoder,
            acceptance=acceptance,
            clock=self._clock,
            count_links=lambda: len(self._registry.all()),
        )
        session = self._registry.add(peer, link, is_dialled)
        session.address = _host_of(remote)
        session.certificate = transport.peer_certificate
        self._is_copy = False
        self._waiting_copies.pop(peer.node, None)
        return Opening(session, peer.node, "")

    async def _refuse_copy(
        self, peer: RemoteIdentity | None, remote: str, began_at: float, is_dialled: bool
    ) -> None:
        """Raise HandshakeRefused if another process runs with the peer's node id.

        The other process has a link to this node and answers a ping, or it is this node itself.
        """
        assert peer is not None, "the peer's hello comes before its proof"
        present = self._registry.get(peer.node)
        if peer.node == self._identity.node:
            if is_dialled:
                return  # the peer refuses this node
            address = ""
        elif (
            present is None
            or present.peer.instance == peer.instance
            or not await present.link.answers(self._settings.handshake_timeout_ms / 2_000)
        ):
            if peer.is_copy and self._must_wait(peer.node):
                raise refusal(Refusal.COPY_MUST_WAIT, peer.node)
            return
        elif is_dialled or present.opened_at > began_at:
            # The peer is not authenticated yet, or it may have ended before the present link was
            # opened. If it still runs, it will dial this node, and is then refused as a copy.
            raise refusal(Refusal.ALREADY_LINKED, peer.node)
        else:
            # The linked process ran before this handshake and after it, so this is no restart.
            address = present.address
        raise HandshakeRefused(
            Refusal.COPIED_NODE_ID,
            f"another process with the id {peer.node.hex()} runs",
            addresses=(address, _host_of(remote)),
        )

    def _must_wait(self, copy: NodeId) -> bool:
        """Return whether a process that was refused as a copy must wait for its link.

        It waits for twice the longest back-off, so that the process that had the link before can
        dial first. That process may be restarting. Or this node has restarted, and that process has
        not dialled it again yet.
        """
        now = trio.current_time()
        if copy not in self._waiting_copies and len(self._waiting_copies) >= PEERS_MAX:
            self._waiting_copies.clear()
        since = self._waiting_copies.setdefault(copy, now)
        return now - since < 2 * self._settings.backoff_ms_max / 1_000

    async def _report_copy(
        self, peer: NodeId, addresses: tuple[str, str], remote: str, by_peer: bool
    ) -> None:
        if not by_peer:
            await self._on_copy(peer, addresses, None)
            return
        # If the peer itself is the other process, it does not know its own address.
        first, second = addresses
        shown = (first or _host_of(remote), second)
        if await self._on_copy(self._identity.node, shown, peer):
            self._is_copy = True

    def _check_admission(
        self, peer: RemoteIdentity, transport: Transport, *, is_dialled: bool
    ) -> None:
        """Raise HandshakeRefused unless the cluster has admitted the peer with its certificate."""
        if self._security is None:
            return
        objection = self._security.objection(
            peer.node, transport.peer_certificate, is_dialled=is_dialled
        )
        if objection is not None:
            raise refusal(objection, peer.node)

    def _refuse_early(self, peer: RemoteIdentity, is_dialled: bool) -> None:
        """Raise HandshakeRefused if the peer's hello already shows that the link cannot open.

        The hello may be forged, because no proof was checked yet. So it must not have any effect on
        other connections.
        """
        if self._registry.is_full_for(peer.node):
            raise refusal(Refusal.TOO_MANY_LINKS, peer.node)
        present = self._registry.get(peer.node)
        if (
            is_dialled
            and present is not None
            and present.link.reason is None
            and present.peer == peer
        ):
            raise refusal(Refusal.ALREADY_LINKED, peer.node)


def _host_of(remote: str) -> str:
    """Return the host of `host:port` or of a mesh URL."""
    return remote.rpartition("://")[2].rpartition(":")[0] or remote


def refusal(objection: Refusal, node: NodeId) -> HandshakeRefused:
    """Return the error to raise when a link to `node` is refused because of `objection`."""
    details = {
        Refusal.TOO_MANY_LINKS: f"this node has {PEERS_MAX} links; more are not allowed",
        Refusal.ALREADY_LINKED: f"a link to node {node.hex()} is already open",
        Refusal.COPY_MUST_WAIT: f"another process with the id {node.hex()} may return",
        Refusal.NOT_ADMITTED: f"the cluster has not admitted node {node.hex()} with this key",
        Refusal.LACKS_ADMISSIONS: f"this node does not know yet whether {node.hex()} was admitted",
        Refusal.NOT_ENCRYPTED: f"the link to node {node.hex()} is not encrypted",
    }
    return HandshakeRefused(objection, details[objection])


async def _send_refusal(transport: Transport, message: bytes) -> None:
    with trio.move_on_after(REFUSAL_SECONDS), suppress(LinkClosed):
        await transport.send(message)
