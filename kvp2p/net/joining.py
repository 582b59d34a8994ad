"""Joining: how a new machine becomes a member or an edge, with the text of a join token.

At first, the machine and the cluster have no reason to trust each other. The join token, which an
operator copies to the machine, gives one to each side. It has the fingerprint of the cluster's
certificate authority, by which the machine recognises a real member (certificate pinning). And it
has a secret, for which the cluster admits the machine. `join_messages.py` defines the messages:

    new machine                                        member
    TLS, still without certificates         <--->
    ask: the versions of its release         --->
                                            <---       authority: its certificate
    checks the authority's fingerprint, and
    that the member's certificate is from it
    join: secret, node id, public key        --->      the cluster admits the node
                                            <---       welcome: cluster, account, key, authority
    or: secret, name, site, public key       --->      the cluster admits the edge
                                            <---       welcome: cluster, account, enrolment
                                                       or a question: the old edge may have writes

Keeps true:
* No attacker on the network can pose as the cluster. The new machine sends the secret only after it
  has checked the fingerprint in the token.
* A new machine tries again until its `JoinWait` ends. An edge also repeats a request that may have
  used the token, and a member does not: see `server/node/admissions.py`.
* The member answers nothing else to a machine without a certificate.
In and out: a token and a public key in; a `Welcome` or a ConfigError out.
"""

import base64
import hashlib
import random
import re
import ssl
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

import trio

from kvp2p.core.base64url import decode_base64url
from kvp2p.core.data.edges import Enrolment
from kvp2p.core.data.system_rows import decode_value
from kvp2p.core.data.unknown_fields import later_format
from kvp2p.core.errors import (
    ConfigError,
    HandshakeRefused,
    JoinIncomplete,
    JoinRefused,
    JoinUnconfirmed,
    LinkClosed,
    RemoteProtocolError,
    RequestError,
)
from kvp2p.core.ids import AccountId, ClusterId, NodeId
from kvp2p.core.limits import HANDSHAKE_BYTES_MAX
from kvp2p.net.addresses import parse_mesh_url
from kvp2p.net.edges.tunnels import RelayBusy, open_way
from kvp2p.net.join_messages import (
    ANSWER_BYTES_MAX,
    JOIN_CODEC,
    REASON_CHARS_MAX,
    AskAuthority,
    AuthorityAnswer,
    EdgeWelcome,
    JoinAsEdge,
    JoinAsMember,
    JoinLater,
    JoinMessage,
    JoinQuestion,
    JoinRefusal,
    Welcome,
)
from kvp2p.net.link_security import EdgeRequest, LinkSecurity, secure_outgoing
from kvp2p.net.members.handshake import PROTOCOL, Refusal
from kvp2p.net.tcp import NameLookups
from kvp2p.net.tls.contexts import joining_context
from kvp2p.net.websocket_transport import Transport, upgrade_client
from kvp2p.version import CLUSTER_VERSIONS, EDGE_PROTOCOLS, VersionRange, __version__

_FINGERPRINT_BYTES: Final = 32
_SECRET_MARK: Final = "kvj_"  # by this mark, the audit log and other tools find secrets
_LATER_FORMAT: Final = re.compile(rf"\b{_SECRET_MARK}(\d{{1,3}})\.", re.ASCII)
_EDGE_MARK: Final = "edge"
# The member answers when the leader has confirmed the write, or after its deadline of 5 s.
JOIN_SECONDS: Final = 15.0
_DNS_SECONDS: Final = 12.0  # of that time; enough for two dead name servers
WAIT_SECONDS: Final = 30  # for a member that is still starting; guess
_BUSY_SECONDS: Final = 120  # for an edge, while hundreds join at once; guess
_PAUSE_SECONDS_MAX: Final = 2.0  # between attempts; guess
_ONLY_JOIN: Final = "a machine without a certificate can only join"
_CLOSING_SECONDS: Final = 1.0  # how long a member waits for the end of the connection; guess
type _Ask[T] = Callable[[Transport], Awaitable[T]]


class JoinToken(NamedTuple):
    """A join token. Its text is ADDRESS/FINGERPRINT/kvj_SECRET, the last two in base64url.

    `address` is the host and port of a member's mesh port. `fingerprint` is the SHA-256 hash of the
    authority's certificate (DER). A token for edges has `edge/` before its last part.
    This is format 1. A later format has its number and a dot after the mark, as in `kvj_2.`.
    """

    address: str
    fingerprint: bytes
    secret: bytes
    is_for_edges: bool = False

    @property
    def text(self) -> str:
        """The text that an operator copies to the new machine."""
        kind = [_EDGE_MARK] if self.is_for_edges else []
        secret = _SECRET_MARK + _base64(self.secret)
        return "/".join([self.address, _base64(self.fingerprint), *kind, secret])


class JoinedEdge(NamedTuple):
    """An `EdgeWelcome` with its enrolment decoded."""

    cluster: ClusterId
    account: AccountId
    enrolment: Enrolment


@dataclass(slots=True)
class JoinWait:
    """How long one join tries. No attempt begins after `timeout_s`, so 0 tries once.

    None means WAIT_SECONDS, and more for an edge whose cluster is busy. `report` gets a line when a
    wait begins. The join sets `may_be_admitted`, which stays valid after an interruption.
    """

    timeout_s: float | None = None
    report: Callable[[str], None] = lambda _line: None
    may_be_admitted: bool = False
    asks_first: bool = False  # raise JoinUnconfirmed before an outbox may be left behind


class _LaterError(LinkClosed):
    """The member cannot admit a machine now."""


class _UnusedError(_LaterError):
    """The same, and this request has certainly not used the token."""


def fingerprint_of(certificate: str) -> bytes:
    """Return the fingerprint of a certificate in PEM."""
    return hashlib.sha256(ssl.PEM_cert_to_DER_cert(certificate)).digest()


def parse_join_token(given: str) -> JoinToken:
    """Parse the text of a join token. Raises ConfigError if it is incomplete."""
    if later := _LATER_FORMAT.search(given):
        raise ConfigError(later_format("the join token", int(later[1]), 1))
    if given.startswith(("ws://", "wss://")) and given.count("/") < 4:
        raise ConfigError(
            f"{given} is only an address. A new node needs a join token: run "
            "`kvp2p join-token create` on a machine of the cluster, and pass its output to --join"
        )
    address, _, rest = given.strip().partition("/")
    parts = rest.split("/")
    is_for_edges = parts[1:-1] == [_EDGE_MARK]
    try:
        if len(parts) != 2 + is_for_edges:
            raise ValueError("it must have three parts")
        fingerprint = _from_base64(parts[0])
        secret = _from_base64(parts[-1].removeprefix(_SECRET_MARK))
        parse_mesh_url(f"wss://{address}")
    except ValueError as error:
        raise ConfigError(
            f"the join token is damaged ({error}): copy the whole output of "
            "`kvp2p join-token create`"
        ) from error
    return JoinToken(address, fingerprint, secret, is_for_edges)


def join_cluster(token: JoinToken, node: NodeId, public_key: bytes, wait: JoinWait) -> Welcome:
    """Join the cluster of a token. Raises ConfigError if that is not possible."""
    return trio.run(_join, token, node, public_key, wait)


def join_as_edge(
    token: JoinToken, edge: EdgeRequest, via: str | None, wait: JoinWait
) -> JoinedEdge:
    """Join as an edge, directly or through the tunnel of the edge at `via` (HOST:PORT).

    Raises ConfigError if that is not possible.
    """
    return trio.run(_join_as_edge, token, edge, via, wait)


async def _join(
    token: JoinToken, node: NodeId, public_key: bytes, wait: JoinWait | None = None
) -> Welcome:
    ask = partial(_ask_as_member, token, node, public_key)
    return await _retry(token, None, wait or JoinWait(), ask, is_edge=False)


async def _join_as_edge(
    token: JoinToken, edge: EdgeRequest, via: str | None = None, wait: JoinWait | None = None
) -> JoinedEdge:
    ask = partial(_ask_as_edge, token, edge)
    return await _retry(token, via, wait or JoinWait(), ask, is_edge=True)


async def _retry[T](
    token: JoinToken, via: str | None, wait: JoinWait, ask: _Ask[T], *, is_edge: bool
) -> T:
    """Repeat `_attempt` while that is safe and `wait` allows it. Raises ConfigError."""
    trio.socket.set_custom_hostname_resolver(NameLookups(_DNS_SECONDS))
    began, reported = trio.current_time(), None
    seconds = WAIT_SECONDS if wait.timeout_s is None else wait.timeout_s
    while True:
        was_unknown = wait.may_be_admitted
        try:
            return await _attempt(token, via, wait, ask)
        except (LinkClosed, RemoteProtocolError) as error:
            if isinstance(error, _UnusedError):
                wait.may_be_admitted = was_unknown
            if isinstance(error, _LaterError) and is_edge and wait.timeout_s is None:
                seconds = _BUSY_SECONDS
            problem = f"cannot join through {via or token.address}: {error}"
            waited = trio.current_time() - began
            may_repeat = isinstance(error, LinkClosed) and (is_edge or not wait.may_be_admitted)
            if waited >= seconds or not may_repeat:
                problem += f". Waited {waited:.0f} s"
                if wait.may_be_admitted:
                    raise JoinIncomplete(f"{problem}. {next_step(is_edge=is_edge)}") from error
                advice = "Check the address and that the member runs, then try again"
                raise JoinRefused(f"{problem}. The token was not used. {advice}") from error
        if reported != seconds:
            reported = seconds
            wait.report(f"{problem}. Waiting up to {seconds:.0f} s.")
        await trio.sleep(min(random.uniform(0, _PAUSE_SECONDS_MAX), seconds - waited))


def next_step(*, is_edge: bool) -> str:
    """Return what to do after a join with an unknown outcome."""
    if is_edge:
        return "Try again; if the name is then taken, add --replace"
    return "Try again; if the token was used already, create a new one"


async def _attempt[T](token: JoinToken, via: str | None, wait: JoinWait, ask: _Ask[T]) -> T:
    """Connect, and converse. Raises LinkClosed, RemoteProtocolError or ConfigError."""

    async def ask_with_new_limit(transport: Transport) -> T:
        limit.relative_deadline = JOIN_SECONDS  # a starting member may have used most of it
        return await ask(transport)

    result: T | Exception = LinkClosed(f"no answer within {JOIN_SECONDS:.0f} s")
    with trio.move_on_after(JOIN_SECONDS) as limit:
        async with trio.open_nursery() as nursery:
            try:
                transport = await _connect(nursery, token, via)
                try:
                    result = await _converse(transport, token, wait, ask_with_new_limit)
                finally:
                    await transport.close()
            except (LinkClosed, RemoteProtocolError, ConfigError) as error:
                result = error  # the nursery would wrap an error that it raises
            nursery.cancel_scope.cancel()
    if isinstance(result, Exception):
        raise result
    return result


async def _connect(nursery: trio.Nursery, token: JoinToken, via: str | None = None) -> Transport:
    address = token.address
    try:
        # A member uses no proxy for its links, so it must not join through one.
        plain = await open_way(
            f"wss://{via or address}", is_tunnel=via is not None, is_direct=not token.is_for_edges
        )
    except RelayBusy as error:
        raise _LaterError(str(error)) from error
    return await upgrade_client(nursery, await secure_outgoing(plain, joining_context()), address)


async def _converse[T](transport: Transport, token: JoinToken, wait: JoinWait, ask: _Ask[T]) -> T:
    """Check the other end. Then let `ask` send the request with the secret."""
    await _check_authority(transport, token, asks_first=wait.asks_first)
    wait.may_be_admitted = True
    return await ask(transport)


async def _ask_as_member(
    token: JoinToken, node: NodeId, public_key: bytes, transport: Transport
) -> Welcome:
    await _send(transport, JoinAsMember(token.secret, node, public_key))
    return _answer(await transport.receive(), Welcome)


async def _ask_as_edge(token: JoinToken, edge: EdgeRequest, transport: Transport) -> JoinedEdge:
    await _send(transport, JoinAsEdge(token.secret, edge.name, edge.public_key, edge.replaces))
    welcome = _answer(await transport.receive(), EdgeWelcome)
    enrolment = decode_value(welcome.enrolment, Enrolment)
    if enrolment is None:
        raise RemoteProtocolError("the enrolment is invalid")
    return JoinedEdge(welcome.cluster, welcome.account, enrolment)


async def _check_authority(
    transport: Transport, token: JoinToken, *, asks_first: bool = False
) -> None:
    """Raise JoinRefused unless the other end has a certificate from the token's authority."""
    from kvp2p.net.tls.authority import is_issued_by

    versions = EDGE_PROTOCOLS if token.is_for_edges else CLUSTER_VERSIONS
    await _send(transport, AskAuthority(PROTOCOL, token.is_for_edges, *versions, asks_first))
    authority = _answer(await transport.receive(), AuthorityAnswer)
    # Decode the text only once. Two decoders could find two different certificates in it, and an
    # attacker could let each check see the certificate that it expects.
    certificate = _decoded(authority.certificate)
    peer = transport.peer_certificate
    if hashlib.sha256(certificate).digest() != token.fingerprint:
        raise JoinRefused(
            f"{token.address} belongs to another cluster than the join token, or the token is from "
            "before `kvp2p cluster rotate-ca` or a restore, or an attacker on the network poses as "
            "the cluster. Nothing was sent. Create a new token on a member"
        )
    if peer is None or not is_issued_by(peer.certificate, certificate, time.time()):
        raise JoinRefused(
            f"the certificate of {token.address} is not from the cluster's authority, or has "
            "expired. Nothing was sent. Check the clocks of both machines; if they are right, "
            "an attacker on the network poses as the cluster"
        )


def _decoded(certificate: str) -> bytes:
    try:
        return ssl.PEM_cert_to_DER_cert(certificate)
    except ValueError as error:
        raise RemoteProtocolError("the certificate of its authority is damaged") from error


async def _send(transport: Transport, message: JoinMessage) -> None:
    await transport.send(JOIN_CODEC.encode(message))


def _answer[T](data: bytes, expected: type[T]) -> T:
    """Decode an answer. Raises JoinRefused if it is a refusal."""
    try:
        answer = JOIN_CODEC.decode(data, ANSWER_BYTES_MAX)
    except RemoteProtocolError as error:
        raise RemoteProtocolError(f"{error}; use the same release of kvp2p") from error
    if isinstance(answer, JoinRefusal | JoinLater):
        printable = "".join(filter(str.isprintable, answer.reason))
        if expected is AuthorityAnswer:  # a relay could have sent it
            raise JoinRefused(f"the other end has not proved who it is, and says {printable!r}")
        if isinstance(answer, JoinLater):
            raise (_UnusedError if answer.is_token_unused else _LaterError)(printable)
        raise JoinRefused(f"the cluster refuses: {printable}")
    if isinstance(answer, JoinQuestion) and expected is EdgeWelcome:
        raise JoinUnconfirmed("".join(filter(str.isprintable, answer.warning)))
    if not isinstance(answer, expected):
        raise RemoteProtocolError("the answer has an unknown form; use the same release of kvp2p")
    return answer


async def serve_joining(
    transport: Transport, security: LinkSecurity, time_limit: trio.CancelScope, remote: str
) -> None:
    """Answer a machine that has no certificate. Raises HandshakeRefused for anything but a join.

    `time_limit` ends the connection. It is extended when a join request has arrived.
    """
    try:
        ask = _request(await transport.receive())
        if not isinstance(ask, AskAuthority):
            raise RemoteProtocolError(_ONLY_JOIN)
        if ask.protocol != PROTOCOL:
            raise RemoteProtocolError("the join request has another protocol")
        await _send(transport, AuthorityAnswer(security.authority_certificate))
        request = await transport.receive()
        # Refuse only now: the machine has checked this member, so it can trust the reason.
        if problem := _version_problem(ask, security):
            await _send(transport, JoinRefusal(problem))
            raise HandshakeRefused(Refusal.OTHER_VERSION, problem)
        admit = _admission(request, security, ask)
        time_limit.deadline = trio.current_time() + JOIN_SECONDS
        try:
            welcome = await admit(remote)
        except JoinUnconfirmed as error:
            await _send(transport, JoinQuestion(str(error)[:REASON_CHARS_MAX]))
        except RequestError as error:
            reason = error.message[:REASON_CHARS_MAX]
            if error.code in {"unavailable", "outcome_unknown"}:
                await _send(transport, JoinLater(reason, error.code == "unavailable"))
            else:
                await _send(transport, JoinRefusal(reason))
        else:
            await _send(transport, welcome)
        with suppress(LinkClosed), trio.move_on_after(_CLOSING_SECONDS):
            await transport.receive()  # the new machine closes the connection
    except HandshakeRefused:
        raise
    except RemoteProtocolError as error:
        raise HandshakeRefused(Refusal.NO_CERTIFICATE, str(error)) from error


def _version_problem(ask: AskAuthority, security: LinkSecurity) -> str:
    """Return why a machine could never open a link after it has joined, or ""."""
    offered = VersionRange(ask.oldest_version, ask.newest_version)
    version = security.cluster_version
    needed = EDGE_PROTOCOLS if ask.is_edge else VersionRange(version, version)
    if max(offered.oldest, needed.oldest) <= min(offered.newest, needed.newest):
        if ask.is_edge or offered.oldest >= CLUSTER_VERSIONS.oldest or security.is_finalized:
            return ""
        return (  # the handshake would refuse its links
            f"the cluster is not finalized, so it admits only members with kvp2p {__version__}. "
            "Install that release, and try again. The join token was not used"
        )
    what = "edge protocol" if ask.is_edge else "cluster version"
    return (
        f"the new machine supports {what} {offered}, and the cluster {needed}. Install the release "
        f"of its members, {__version__}, and try again. The join token was not used"
    )


def _admission(
    data: bytes, security: LinkSecurity, ask: AskAuthority
) -> Callable[[str], Awaitable[JoinMessage]]:
    """Check the request of a new member or edge. Return the call that admits it."""
    match _request(data):
        case JoinAsMember(secret, node, public_key):
            return partial(security.admit, secret, node, public_key)
        case JoinAsEdge(secret, name, public_key, replaces):
            edge = EdgeRequest(name, public_key, replaces, ask.asks_first)
            return partial(security.admit_edge, secret, edge)
        case _:
            raise RemoteProtocolError(_ONLY_JOIN)


def _request(data: bytes) -> JoinMessage:
    try:
        return JOIN_CODEC.decode(data, HANDSHAKE_BYTES_MAX)
    except RemoteProtocolError as error:
        raise RemoteProtocolError(f"{_ONLY_JOIN}: {error}") from error


def _base64(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def _from_base64(part: str) -> bytes:
    try:
        data = decode_base64url(part)
    except ValueError:
        data = b""
    if len(data) != _FINGERPRINT_BYTES:
        raise ValueError("a part has a wrong length or invalid characters")
    return data
