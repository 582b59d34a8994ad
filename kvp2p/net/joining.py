"""Joining: how a new machine becomes a member or an edge, with the text of a join token.

    new machine                                        member
    TLS, still without certificates         <--->
    ask: wire version                        --->
                                            <---       authority: its certificate
    checks the authority's fingerprint, and
    that the member's certificate is from it
    join: secret, node id, public key        --->      the cluster admits the node
                                            <---       welcome: cluster, account, key, authority
    or: secret, name, site, public key       --->      the cluster admits the edge
                                            <---       welcome: cluster, account, enrolment

Decides: the text of a join token, and these messages. They are arrays in CBOR, on the mesh port.
Keeps true:
* No attacker on the network can pose as the cluster. The new machine sends the secret only after it
  has checked the fingerprint in the token.
* An edge repeats its request while the member is busy or the answer is lost. That uses its token
  only once: see `server/node/admissions.py`.
* The member answers nothing else to a machine without a certificate.
In and out: a token and a public key in; a `Welcome` or a ConfigError out.
"""

from __future__ import annotations

import base64
import hashlib
import random
import re
import ssl
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple, TypeVar

import trio

from kvp2p.core.data.edges import NAME_PATTERN, Enrolment
from kvp2p.core.data.system_rows import decode_value
from kvp2p.core.errors import (
    ConfigError,
    HandshakeRefused,
    LinkClosed,
    RemoteProtocolError,
    RequestError,
)
from kvp2p.core.ids import ID_BYTES, AccountId, ClusterId, NodeId
from kvp2p.core.limits import EDGE_NAME_CHARS_MAX, HANDSHAKE_BYTES_MAX
from kvp2p.core.wire.cbor import CborValue, blob, decode, encode, fixed, items, number, text
from kvp2p.core.wire.mesh_format import WIRE_VERSION
from kvp2p.net.addresses import parse_mesh_url
from kvp2p.net.edges.tunnels import RelayBusy, open_way
from kvp2p.net.link_security import EdgeRequest, LinkSecurity, secure_outgoing
from kvp2p.net.members.handshake import CHECKS, KEY_BYTES, PROTOCOL, WORD_CHARS_MAX, Refusal
from kvp2p.net.tls.contexts import joining_context
from kvp2p.net.websocket_transport import Transport, upgrade_client

SECRET_BYTES: Final = 32
VERSION: Final = WIRE_VERSION  # a node of another version could join, but never open a link
_ASK, _AUTHORITY, _JOIN, _WELCOME, _REFUSE, _JOIN_EDGE, _LATER = range(5, 12)
_FINGERPRINT_BYTES: Final = 32
_SECRET_MARK: Final = "kvj_"  # by this mark, the audit log and other tools find secrets
_EDGE_MARK: Final = "edge"
_EDGE_KEY_BYTES: Final = 32
_PUBLIC_KEY_BYTES_MAX: Final = 256  # a key on the curve P-256 has 91
_ANSWER_BYTES_MAX: Final = 65_536  # the authority with its predecessors has a few KB
_MESSAGE_CHARS_MAX: Final = 400
# The member answers when the leader has confirmed the write, or after its deadline of 5 s.
JOIN_SECONDS: Final = 15.0
EDGE_JOIN_SECONDS: Final = 120.0  # for all attempts of an edge, while hundreds join at once; guess
_UNANSWERED_SECONDS: Final = 30.0  # it gives up earlier if no attempt reaches a member; guess
_PAUSE_SECONDS_MAX: Final = 2.0  # between attempts; guess
_AGAIN: Final = "Check the address, then try again; if the token was used already, create a new one"
_CLOSING_SECONDS: Final = 1.0  # how long a member waits for the end of the connection; guess
_T = TypeVar("_T")


class JoinToken(NamedTuple):
    """A join token. Its text is ADDRESS/FINGERPRINT/kvj_SECRET, the last two in base64url.

    `address` is the host and port of a member's mesh port. `fingerprint` is the SHA-256 hash of the
    authority's certificate (DER). A token for edges has `edge/` before its last part.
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


class Welcome(NamedTuple):
    """What a new member needs to know. `authority` is the value of the authority row."""

    cluster: ClusterId
    account: AccountId
    cluster_key: bytes
    authority: bytes


class EdgeWelcome(NamedTuple):
    """What a new edge needs to know. Nothing of it is secret."""

    cluster: ClusterId
    account: AccountId
    enrolment: Enrolment


class _UnreachableError(LinkClosed):
    """Nothing listens at the address, or there is no way to it."""


class _LaterError(LinkClosed):
    """The member cannot admit a machine now."""


def fingerprint_of(certificate: str) -> bytes:
    """Return the fingerprint of a certificate in PEM."""
    return hashlib.sha256(ssl.PEM_cert_to_DER_cert(certificate)).digest()


def parse_join_token(given: str) -> JoinToken:
    """Parse the text of a join token. Raises ConfigError if it is incomplete."""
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


def join_cluster(token: JoinToken, node: NodeId, public_key: bytes) -> Welcome:
    """Join the cluster of a token. Raises ConfigError if that is not possible."""
    return trio.run(_join, token, node, public_key)


def join_as_edge(token: JoinToken, edge: EdgeRequest, via: str | None = None) -> EdgeWelcome:
    """Join as an edge, directly or through the tunnel of the edge at `via` (HOST:PORT).

    Raises ConfigError if that is not possible.
    """
    return trio.run(_join_as_edge, token, edge, via)


async def _join(token: JoinToken, node: NodeId, public_key: bytes) -> Welcome:
    try:
        return await _attempt(token, None, lambda link: _converse(link, token, node, public_key))
    except (LinkClosed, RemoteProtocolError) as error:
        raise ConfigError(f"cannot join through {token.address}: {error}. {_AGAIN}") from error


async def _join_as_edge(token: JoinToken, edge: EdgeRequest, via: str | None = None) -> EdgeWelcome:
    began = trio.current_time()
    seconds = 0.0  # a wrong address fails at once
    while True:
        try:
            return await _attempt(token, via, lambda link: _converse_as_edge(link, token, edge))
        except (LinkClosed, RemoteProtocolError) as error:
            if isinstance(error, _LaterError):
                seconds = EDGE_JOIN_SECONDS
            elif not isinstance(error, _UnreachableError | RemoteProtocolError):
                seconds = max(seconds, _UNANSWERED_SECONDS)
            if trio.current_time() >= began + seconds:
                raise ConfigError(
                    f"cannot join through {via or token.address}: {error}. Check the address, then "
                    f"try again; if the name is then taken, run `kvp2p edge remove {edge.name}`"
                ) from error
        await trio.sleep(random.uniform(0, _PAUSE_SECONDS_MAX))


async def _attempt(
    token: JoinToken, via: str | None, converse: Callable[[Transport], Awaitable[_T]]
) -> _T:
    """Connect, and converse. Raises LinkClosed, RemoteProtocolError or ConfigError."""
    result: _T | Exception = LinkClosed(f"no answer within {JOIN_SECONDS:.0f} s")
    with trio.move_on_after(JOIN_SECONDS):
        async with trio.open_nursery() as nursery:
            try:
                transport = await _connect(nursery, token.address, via)
                try:
                    result = await converse(transport)
                finally:
                    await transport.close()
            except (LinkClosed, RemoteProtocolError, ConfigError) as error:
                result = error  # the nursery would wrap an error that it raises
            nursery.cancel_scope.cancel()
    if isinstance(result, Exception):
        raise result
    return result


async def _connect(nursery: trio.Nursery, address: str, via: str | None = None) -> Transport:
    try:
        plain = await open_way(f"wss://{via or address}", is_tunnel=via is not None)
    except RelayBusy as error:
        raise _LaterError(str(error)) from error
    except LinkClosed as error:
        raise _UnreachableError(str(error)) from error
    return await upgrade_client(nursery, await secure_outgoing(plain, joining_context()), address)


async def _converse(
    transport: Transport, token: JoinToken, node: NodeId, public_key: bytes
) -> Welcome:
    await _check_authority(transport, token)
    await transport.send(encode([_JOIN, token.secret, node, public_key]))
    cluster, account, key, row = _answer(await transport.receive(), _WELCOME, 4)
    return Welcome(
        ClusterId(fixed(cluster, ID_BYTES, "cluster id")),
        AccountId(fixed(account, ID_BYTES, "account id")),
        fixed(key, KEY_BYTES, "cluster key"),
        blob(row, "authority row", _ANSWER_BYTES_MAX),
    )


async def _converse_as_edge(
    transport: Transport, token: JoinToken, edge: EdgeRequest
) -> EdgeWelcome:
    await _check_authority(transport, token)
    name, site, public_key = edge
    await transport.send(encode([_JOIN_EDGE, token.secret, name, site or "", public_key]))
    cluster, account, value = _answer(await transport.receive(), _WELCOME, 3)
    enrolment = decode_value(blob(value, "enrolment", _ANSWER_BYTES_MAX), Enrolment)
    if enrolment is None:
        raise RemoteProtocolError("the enrolment is invalid")
    return EdgeWelcome(
        ClusterId(fixed(cluster, ID_BYTES, "cluster id")),
        AccountId(fixed(account, ID_BYTES, "account id")),
        enrolment,
    )


async def _check_authority(transport: Transport, token: JoinToken) -> None:
    """Raise ConfigError unless the other end has a certificate from the token's authority."""
    from kvp2p.net.tls.authority import is_issued_by

    await transport.send(encode([_ASK, PROTOCOL, VERSION]))
    (authority,) = _answer(await transport.receive(), _AUTHORITY, 1)
    # Decode the text only once. Two decoders could find two different certificates in it, and an
    # attacker could let each check see the certificate that it expects.
    certificate = _decoded(text(authority, "authority", _ANSWER_BYTES_MAX))
    peer = transport.peer_certificate
    if hashlib.sha256(certificate).digest() != token.fingerprint:
        raise ConfigError(
            f"{token.address} belongs to another cluster than the join token, or the token is from "
            "before `kvp2p cluster rotate-ca` or a restore, or an attacker on the network poses as "
            "the cluster. Nothing was sent. Create a new token on a member"
        )
    if peer is None or not is_issued_by(peer.certificate, certificate, time.time()):
        raise ConfigError(
            f"the certificate of {token.address} is not from the cluster's authority, or has "
            "expired. Nothing was sent. Check the clocks of both machines; if they are right, "
            "an attacker on the network poses as the cluster"
        )


def _decoded(certificate: str) -> bytes:
    try:
        return ssl.PEM_cert_to_DER_cert(certificate)
    except ValueError as error:
        raise RemoteProtocolError("the certificate of its authority is damaged") from error


def _answer(data: bytes, expected: int, count: int) -> list[CborValue]:
    """Return the fields of an answer. Raises ConfigError if it is a refusal."""
    fields = items(decode(data, _ANSWER_BYTES_MAX), "answer", 8, 2)
    if fields[0] in (_REFUSE, _LATER):
        printable = "".join(filter(str.isprintable, text(fields[1], "refusal", _MESSAGE_CHARS_MAX)))
        if expected == _AUTHORITY:  # a relay could have sent it
            raise ConfigError(f"the other end has not proved who it is, and says {printable!r}")
        if fields[0] == _LATER:
            raise _LaterError(printable)
        raise ConfigError(f"the cluster refuses: {printable}")
    if fields[0] != expected or len(fields) != count + 1:
        raise RemoteProtocolError("the answer has an unknown form; use the same release of kvp2p")
    return fields[1:]


async def serve_joining(
    transport: Transport, security: LinkSecurity, time_limit: trio.CancelScope, remote: str
) -> None:
    """Answer a machine that has no certificate. Raises HandshakeRefused for anything but a join.

    `time_limit` ends the connection. It is extended when a join request has arrived.
    """
    try:
        _, protocol, version = _request(await transport.receive(), _ASK, 3)
        text(protocol, "protocol", WORD_CHARS_MAX)
        if protocol != PROTOCOL:
            raise RemoteProtocolError("the join request has another protocol")
        if (asked := number(version, "version")) != VERSION:
            problem = f"the new machine has wire version {asked} instead of {VERSION}"
            await transport.send(encode([_REFUSE, f"{problem}; {CHECKS[Refusal.OTHER_VERSION]}"]))
            raise RemoteProtocolError(problem)
        await transport.send(encode([_AUTHORITY, security.authority_certificate]))
        admit = _admission(await transport.receive(), security)
        time_limit.deadline = trio.current_time() + JOIN_SECONDS
        try:
            welcome = await admit(remote)
        except RequestError as error:
            kind = _LATER if error.code == "unavailable" else _REFUSE
            await transport.send(encode([kind, error.message[:_MESSAGE_CHARS_MAX]]))
        else:
            await transport.send(encode([_WELCOME, *welcome]))
        with suppress(LinkClosed), trio.move_on_after(_CLOSING_SECONDS):
            await transport.receive()  # the new machine closes the connection
    except RemoteProtocolError as error:
        raise HandshakeRefused(Refusal.NO_CERTIFICATE, str(error)) from error


def _admission(data: bytes, security: LinkSecurity) -> Callable[[str], Awaitable[list[bytes]]]:
    """Check the request of a new member or edge. Return the call that admits it."""
    if items(decode(data, HANDSHAKE_BYTES_MAX), "join message", 8, 1)[0] == _JOIN_EDGE:
        _, secret, name, site, public_key = _request(data, _JOIN_EDGE, 5)
        key = fixed(public_key, _EDGE_KEY_BYTES, "public key")
        edge = EdgeRequest(_name(name), None if site == "" else _name(site), key)
        return partial(security.admit_edge, fixed(secret, SECRET_BYTES, "secret"), edge)
    _, secret, node, public_key = _request(data, _JOIN, 4)
    return partial(
        security.admit,
        fixed(secret, SECRET_BYTES, "secret"),
        NodeId(fixed(node, ID_BYTES, "node id")),
        blob(public_key, "public key", _PUBLIC_KEY_BYTES_MAX, 1),
    )


def _name(value: CborValue) -> str:
    name = text(value, "name", EDGE_NAME_CHARS_MAX)
    if not re.match(NAME_PATTERN, name):
        raise RemoteProtocolError("the name of the edge or of its site is invalid")
    return name


def _request(data: bytes, expected: int, count: int) -> list[CborValue]:
    fields = items(decode(data, HANDSHAKE_BYTES_MAX), "join message", 8, 1)
    if fields[0] != expected or len(fields) != count:
        raise RemoteProtocolError("a machine without a certificate can only join")
    return fields


def _base64(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def _from_base64(part: str) -> bytes:
    try:
        data = base64.b64decode(part + "=" * (-len(part) % 4), altchars="-_", validate=True)
    except ValueError:
        data = b""
    if len(data) != _FINGERPRINT_BYTES:
        raise ValueError("a part has a wrong length or invalid characters")
    return data
