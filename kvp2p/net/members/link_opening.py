"""Opens links: runs the handshake on a new connection, and registers the link when it succeeds.

A connection goes through these steps, whether this node has dialled it or accepted it. Each step
may end it with a refusal.

    1. connect    A peer with TLS but without a certificate wants to join, and goes to `joining.py`.
    2. hellos     The peer names itself. The cluster must have admitted it, and there must be room.
    3. proofs     Both nodes prove their names (`handshake.py`). Before this node sends its proof,
                  it checks that the peer is no copy of a running node (`copied_nodes.py`).
    4. decision   The node with the smaller id decides whether the link opens (`link_registry.py`).
    5. register   The connection is a link.

Decides: which connections become links, and which failures are logged. A connection that has not
become a link within `handshake_timeout_ms` is closed. A member has three times as long, once it is
connected.
Keeps true: a failed handshake ends only its own connection.
In and out: in, a function that makes the connection; out, an `Opening` with the session, or with
the reason why it failed.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

import structlog
import trio

from kvp2p.core.errors import HandshakeRefused, LinkClosed, RemoteProtocolError
from kvp2p.core.ids import NodeId
from kvp2p.net.clocks import MonotonicClock
from kvp2p.net.joining import serve_joining
from kvp2p.net.link_security import LinkSecurity
from kvp2p.net.members.copied_nodes import CopyGuard
from kvp2p.net.members.handshake import (
    CHECKS,
    NONCE_BYTES,
    Handshake,
    HandshakePhase,
    LocalIdentity,
    Refusal,
    RemoteIdentity,
    refusal_error,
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
# The handshake of a member takes six round trips, each up to 2 s on a full, thin line.
_MEMBER_TIMEOUT_FACTOR: Final = 3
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

_Connect = Callable[[], Awaitable[Transport]]

_log = structlog.get_logger("kvp2p.mesh")


@dataclass(frozen=True, slots=True)
class FailedDial:
    """Why a dial has opened no link. `problem` is a text for the operator.

    `versions` are the cluster versions of a peer that has none in common with this node. They are
    set only if the peer has presented the certificate of the member that was dialled.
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


@dataclass(frozen=True, slots=True)
class _OwnDial:
    """A dial of this node."""

    node: NodeId | None  # None for a seed URL
    has_failed_before: bool
    is_over: trio.Event  # set when its handshake has succeeded or failed


@dataclass(slots=True)
class _LinkAttempt:
    """One connection on its way to a link."""

    remote: str  # the dialled URL, or the `host:port` of a peer that has connected
    dial: _OwnDial | None  # None if the peer has connected
    handshake: Handshake
    transport: Transport | None = None  # None until it is connected

    @property
    def is_dialled(self) -> bool:
        return self.dial is not None

    @property
    def host(self) -> str:
        """The peer's host, without scheme and port."""
        return self.remote.rpartition("://")[2].rpartition(":")[0] or self.remote

    @property
    def peer(self) -> RemoteIdentity:
        """What the peer has said in its hello."""
        assert self.handshake.peer is not None, "the peer's hello comes before its proof"
        return self.handshake.peer


@dataclass(eq=False)
class LinkOpener:
    """Opens links for one mesh."""

    _identity: LocalIdentity
    _settings: MeshSettings
    _registry: LinkRegistry
    _warnings: RateLimitedLog
    _token_bytes: Callable[[int], bytes]
    _clock: MonotonicClock
    _copies: CopyGuard
    _security: LinkSecurity | None

    def __post_init__(self) -> None:
        self._encoder = Encoder()
        self._own_dials: dict[NodeId, _OwnDial] = {}  # those under way, by their peers

    async def accept(self, connect: _Connect, remote: str, *, is_member: bool) -> Opening:
        """Open a link on a connection that a peer, or any other program, has made to this node.

        `is_member` says that it has named the protocol of this cluster's members.
        """
        return await self._open(connect, remote, None, is_member=is_member)

    async def dial(
        self, connect: _Connect, node: NodeId | None, url: str, *, has_failed: bool = False
    ) -> Opening:
        """Open a link on a connection that this node makes. A seed URL has no `node`.

        `has_failed` says that the previous dial of this node has failed.
        """
        dial = _OwnDial(node, has_failed, trio.Event())
        if node is not None:
            self._own_dials[node] = dial
        try:
            return await self._open(connect, url, dial, is_member=True)
        finally:
            dial.is_over.set()
            # The dial is also listed under the node that has answered, which may be another one.
            self._own_dials = {
                peer: other for peer, other in self._own_dials.items() if other is not dial
            }

    # --- the steps

    async def _open(
        self, connect: _Connect, remote: str, dial: _OwnDial | None, *, is_member: bool
    ) -> Opening:
        """Run all steps within the time limit. Close the connection unless it becomes a link."""
        factor = _MEMBER_TIMEOUT_FACTOR if is_member else 1
        attempt = _LinkAttempt(remote, dial, self._new_handshake(is_dialler=dial is not None))
        versions = None
        try:
            with trio.fail_after(self._settings.handshake_timeout_ms * factor / 1_000) as limit:
                attempt.transport = transport = await connect()
                if self._security is not None and _wants_to_join(transport):
                    await serve_joining(transport, self._security, limit, remote)
                    return Opening(None, None, "joined")
                began_at = trio.current_time()
                await self._authenticate(attempt, transport, began_at)
                acceptance = await self._decide(attempt, transport, began_at)
                # No task may run between the decision and `_register`. Otherwise it could register
                # another link to the peer.
                return self._register(attempt, transport, acceptance)
        except trio.TooSlowError:
            reason, detail = "timeout", "the handshake took too long"
            if attempt.transport is None:
                detail = f"no answer within {self._settings.handshake_timeout_ms} ms"
        except HandshakeRefused as error:
            reason, detail = error.reason, str(error)
            await _send_refusal(attempt, error)
            if error.versions and self._has_reached_dialled_member(attempt):
                versions = error.versions
            await self._report_copy(attempt, error)
        except RemoteProtocolError as error:
            reason, detail = str(Refusal.MALFORMED), str(error)
        except LinkClosed as error:
            reason, detail = _LOST, str(error)
        finally:
            if attempt.transport is not None and attempt.handshake.phase is not HandshakePhase.OPEN:
                await attempt.transport.close(CODE_NORMAL, "no link")
        self._log_failure(attempt, reason, detail)
        return _failed_opening(attempt, reason, detail, versions)

    def _new_handshake(self, *, is_dialler: bool) -> Handshake:
        identity = self._identity
        if self._security is not None:  # offer no version below the one that this node has applied
            oldest = max(identity.versions.oldest, self._security.cluster_version)
            versions = VersionRange(oldest, identity.versions.newest)
            identity = replace(
                identity, versions=versions, is_finalized=self._security.is_finalized
            )
        return Handshake(identity, is_dialler, self._token_bytes(NONCE_BYTES), self._copies.is_copy)

    async def _authenticate(
        self, attempt: _LinkAttempt, transport: Transport, began_at: float
    ) -> None:
        """Exchange the hellos and the proofs. The dialler sends each of them first.

        Copies are refused just before this node's proof, because the peer may then open the link.
        """
        handshake = attempt.handshake
        refuse_if_copy = partial(
            self._copies.refuse_if_copy,
            host=attempt.host,
            began_at=began_at,
            is_dialled=attempt.is_dialled,
        )
        if attempt.dial is not None:
            await _send(transport, handshake.start())
            own_proof = handshake.receive(await transport.receive())  # the peer's hello
            self._check_hello(attempt, transport)
            self._own_dials[attempt.peer.node] = attempt.dial
            await refuse_if_copy(attempt.peer)
            await _send(transport, own_proof)
            handshake.receive(await transport.receive())  # the peer's proof
        else:
            own_hello = handshake.receive(await transport.receive())  # the peer's hello
            self._check_hello(attempt, transport)
            await _send(transport, own_hello)
            own_proof = handshake.receive(await transport.receive())  # the peer's proof
            await refuse_if_copy(attempt.peer)
            await _send(transport, own_proof)

    def _check_hello(self, attempt: _LinkAttempt, transport: Transport) -> None:
        """Raise HandshakeRefused if the peer's hello already shows that the link cannot open.

        The hello may be forged, because no proof was checked yet. So it must not have any effect on
        other connections.
        """
        peer, is_dialled = attempt.peer, attempt.is_dialled
        if objection := self._admission_objection(peer.node, transport, is_dialled=is_dialled):
            raise refusal_error(objection, peer.node)
        if self._registry.is_full_for(peer.node):
            raise refusal_error(Refusal.TOO_MANY_LINKS, peer.node)
        present = self._registry.get(peer.node)
        is_linked = present is not None and present.link.reason is None and present.peer == peer
        if is_dialled and is_linked:
            raise refusal_error(Refusal.ALREADY_LINKED, peer.node)

    def _admission_objection(
        self, node: NodeId, transport: Transport, *, is_dialled: bool
    ) -> Refusal | None:
        """Return None if the cluster has admitted a node with the certificate of a connection."""
        if self._security is None:
            return None
        return self._security.objection(node, transport.peer_certificate, is_dialled=is_dialled)

    async def _decide(
        self, attempt: _LinkAttempt, transport: Transport, began_at: float
    ) -> bytes | None:
        """Decide that the link opens, or wait for the peer to do so. Raises HandshakeRefused.

        If this node decides, return the message with which the link must begin.
        """
        handshake, peer = attempt.handshake, attempt.peer
        if not handshake.decides:
            handshake.receive(await transport.receive())
            return None
        if not attempt.is_dialled and (own_dial := self._own_dials.get(peer.node)):
            with trio.move_on_after(OWN_DIAL_GRACE_SECONDS):
                await own_dial.is_over.wait()
        if objection := self._registry.objection(peer, began_at, attempt.is_dialled):
            raise refusal_error(objection, peer.node)
        return handshake.accept()

    def _register(
        self, attempt: _LinkAttempt, transport: Transport, acceptance: bytes | None
    ) -> Opening:
        peer = attempt.peer
        link = Link(
            peer=peer.node,
            pipe=transport,
            settings=self._settings,
            encoder=self._encoder,
            acceptance=acceptance,
            clock=self._clock,
            count_links=lambda: len(self._registry.all()),
        )
        session = self._registry.add(peer, link, attempt.is_dialled)
        session.address = attempt.host
        session.certificate = transport.peer_certificate
        self._copies.on_link(peer.node)
        return Opening(session, peer.node, "")

    # --- failures

    def _has_reached_dialled_member(self, attempt: _LinkAttempt) -> bool:
        """Return whether the other end has presented the certificate of the dialled member."""
        dial, transport = attempt.dial, attempt.transport
        if dial is None or dial.node is None or transport is None:
            return False
        return self._admission_objection(dial.node, transport, is_dialled=True) is None

    async def _report_copy(self, attempt: _LinkAttempt, error: HandshakeRefused) -> None:
        """Tell the host if either node has refused the other as a copy."""
        peer = attempt.handshake.peer
        if error.addresses and peer is not None:
            await self._copies.report(
                peer.node, attempt.host, error.addresses, by_peer=error.by_peer
            )

    def _log_failure(self, attempt: _LinkAttempt, reason: str, detail: str) -> None:
        if self._is_unreachable_as_expected(attempt):
            return
        if reason in _QUIET or (reason == _LOST and not attempt.is_dialled):
            _log.debug("handshake_ended", reason=reason, remote=attempt.remote, detail=detail)
            return
        fields = {"remote": attempt.remote, "detail": detail}
        if reason in CHECKS:
            fields["check"] = CHECKS[reason]
        self._warnings.warn(
            "dial_failed" if reason == _LOST else "handshake_refused", reason, **fields
        )

    def _is_unreachable_as_expected(self, attempt: _LinkAttempt) -> bool:
        """Return whether a dial got no connection, and the operator need not hear of it.

        A node with other links logs an unreachable member once, because it may not need that link.
        A seed is only for the first contact, and its address may be out of date by now.
        """
        dial = attempt.dial
        if dial is None or attempt.transport is not None or not self._registry.all():
            return False
        return dial.node is None or dial.has_failed_before


def _wants_to_join(transport: Transport) -> bool:
    return transport.is_encrypted and transport.peer_certificate is None


async def _send(transport: Transport, message: bytes | None) -> None:
    assert message is not None, "the handshake has a message for this step"
    await transport.send(message)


async def _send_refusal(attempt: _LinkAttempt, error: HandshakeRefused) -> None:
    """Tell the peer why this node has refused the link, if it has."""
    if attempt.transport is not None and not error.by_peer:
        message = attempt.handshake.refuse(error)
        with trio.move_on_after(REFUSAL_SECONDS), suppress(LinkClosed):
            await attempt.transport.send(message)


def _failed_opening(
    attempt: _LinkAttempt, reason: str, detail: str, versions: VersionRange | None
) -> Opening:
    # The peer may claim falsely that a link is open already, because a refusal needs no proof.
    # That does no harm: the dialler then finds no open link to the node, and dials again.
    peer = attempt.handshake.peer
    node = peer.node if peer is not None and reason == Refusal.ALREADY_LINKED else None
    failure = FailedDial(attempt.remote, CHECKS.get(reason, detail), versions)
    return Opening(None, node, reason, failure)
