"""The targets `join`, `connection` and `certificate`: what machines without a link can send.

`join` feeds messages to a member that a new machine asks, or to a new machine that asks a member.
`connection` feeds the first bytes of a connection to the mesh port. `certificate` reads the public
key in a certificate.

Whatever the bytes are, the connection must end with one of the documented errors. And a new machine
must never send its secret to a server that cannot prove that it belongs to the cluster.
"""

import re
import ssl
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import cache, partial
from typing import Final, NamedTuple, cast

import trio
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from kvp2p.core.data.admission import encode_authority
from kvp2p.core.data.edges import NAME_PATTERN, Enrolment, Succession
from kvp2p.core.data.system_rows import encode_value
from kvp2p.core.errors import (
    ConfigError,
    HandshakeRefused,
    LinkClosed,
    RemoteProtocolError,
    RequestError,
)
from kvp2p.core.ids import AccountId, ClusterId, NodeId
from kvp2p.net.join_messages import (
    JOIN_CODEC,
    SECRET_BYTES,
    AskAuthority,
    AuthorityAnswer,
    EdgeWelcome,
    JoinAsEdge,
    JoinAsMember,
    JoinRefusal,
    Welcome,
)
from kvp2p.net.joining import (
    JoinToken,
    JoinWait,
    _ask_as_edge,
    _ask_as_member,
    _converse,
    fingerprint_of,
    serve_joining,
)
from kvp2p.net.link_security import EdgeRequest, LinkSecurity, secure_incoming
from kvp2p.net.members.handshake import PROTOCOL, Refusal
from kvp2p.net.tcp import PeerCertificate
from kvp2p.net.tls.authority import create_authority, create_private_key, issue
from kvp2p.net.tls.contexts import joining_context, link_server_context, public_key_in
from kvp2p.net.websocket_transport import Transport, upgrade_server
from kvp2p.version import CLUSTER_VERSIONS

_SECRET: Final = b"s" * SECRET_BYTES
_NODE: Final = NodeId(b"n" * 16)
_EDGE: Final = EdgeRequest("till-1", bytes(32))
_ENROLMENT: Final = encode_value(Enrolment(Succession(0, bytes(32), bytes(64)), ()))
_UPGRADE: Final = (
    b"GET / HTTP/1.1\r\nHost: a\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\n"
)
# Far more than the answer to any input needs.
_SECONDS_MAX: Final = 10


class _Authority(NamedTuple):
    """The authority of a cluster, and the certificate of a member."""

    authority: str
    row: bytes
    certificate: bytes
    context: ssl.SSLContext


@cache
def _cluster(name: bytes) -> _Authority:
    key = name * 2
    private_key = create_private_key()
    now = time.time()
    authority = create_authority(ClusterId(name), key, now)
    while not _body_of(authority.certificate).endswith("="):  # `_two_in_one` needs this
        authority = create_authority(ClusterId(name), key, now)
    chain = issue(authority, key, _NODE, private_key, ["127.0.0.1"], now).chain
    return _Authority(
        authority.certificate,
        encode_authority(authority),
        ssl.PEM_cert_to_DER_cert(chain),
        link_server_context(chain, private_key, authority.trusted),
    )


def _body_of(certificate: str) -> str:
    """Return the base64 text of a certificate in PEM."""
    return "".join(certificate.splitlines()[1:-1])


def _two_in_one(first: str, second: str) -> str:
    """Return a PEM text in which some decoders find one certificate, and others the second.

    Some ignore everything after the character `=`. Others take text before an empty line for a
    header.
    """
    begin, *_, end = first.splitlines()
    return "\n".join([begin, f"{_body_of(first)}: header", "", _body_of(second), end])


def _own() -> _Authority:
    """Return the authority of the cluster to which the member belongs."""
    return _cluster(b"the own cluster!")


def _other() -> _Authority:
    return _cluster(b"another cluster!")


class ScriptedTransport:
    """A connection on which the other side sends given messages, and then disconnects."""

    def __init__(self, messages: Sequence[bytes], certificate: bytes | None = None) -> None:
        self.sent: list[bytes] = []
        self.peer_certificate: PeerCertificate | None = None
        if certificate is not None:
            self.peer_certificate = PeerCertificate(_NODE.hex(), b"", certificate)
        self._messages = iter(messages)

    async def send(self, payload: bytes) -> None:
        self.sent.append(payload)

    async def receive(self) -> bytes:
        await trio.lowlevel.checkpoint()
        message = next(self._messages, None)
        if message is None:
            raise LinkClosed("the other side has disconnected")
        return message


_EDGE_WELCOME: Final = EdgeWelcome(ClusterId(b"c" * 16), AccountId(b"a" * 16), _ENROLMENT)


def _welcome() -> Welcome:
    return Welcome(_EDGE_WELCOME.cluster, _EDGE_WELCOME.account, b"k" * 32, _own().row)


class _Security:
    """The certificates of a member. It admits nodes that know the secret."""

    authority_certificate = property(lambda _: _own().authority)
    cluster_version = CLUSTER_VERSIONS.newest
    is_finalized = True
    server_context = property(lambda _: _own().context)

    def client_context(self, node: NodeId | None) -> ssl.SSLContext | None:
        raise AssertionError("this member must not dial")

    def objection(self, node: NodeId, certificate: PeerCertificate | None) -> Refusal | None:
        return Refusal.NOT_ADMITTED

    async def admit(self, secret: bytes, node: NodeId, public_key: bytes, remote: str) -> Welcome:
        await trio.lowlevel.checkpoint()
        assert len(secret) == SECRET_BYTES
        assert len(node) == len(_NODE)
        assert public_key
        if secret != _SECRET:
            raise RequestError("bad_request", "the secret is wrong")
        return _welcome()

    async def admit_edge(self, secret: bytes, edge: EdgeRequest, remote: str) -> EdgeWelcome:
        assert re.match(NAME_PATTERN, edge.name)
        assert len(edge.public_key) == len(_EDGE.public_key)
        await self.admit(secret, _NODE, edge.public_key, remote)
        return _EDGE_WELCOME


_SECURITY: Final = cast("LinkSecurity", _Security())


# --- join


def feed_join(data: bytes) -> None:
    """Send messages to a member, or to a new machine if the first byte is odd.

    Each message begins with its length in two bytes.
    """
    messages = []
    at = 1
    while at < len(data):
        end = at + 2 + int.from_bytes(data[at : at + 2], "big")
        messages.append(data[at + 2 : end])
        at = end
    trio.run(_ask if data[:1] and data[0] & 1 else _serve, messages)


async def _serve(messages: Sequence[bytes]) -> None:
    transport = ScriptedTransport(messages)
    try:
        with trio.fail_after(_SECONDS_MAX) as time_limit:
            await serve_joining(cast("Transport", transport), _SECURITY, time_limit, "test")
    except HandshakeRefused, LinkClosed:
        pass
    assert len(transport.sent) <= len(messages), "the member has sent more than answers"


async def _ask(messages: Sequence[bytes]) -> None:
    """Join through a member, and through a server whose certificate is from another cluster."""
    for is_edge in (False, True):
        await _join_through(ScriptedTransport(messages, _own().certificate), is_edge=is_edge)
        impostor = ScriptedTransport(messages, _other().certificate)
        await _join_through(impostor, is_edge=is_edge)
        assert not any(_SECRET in message for message in impostor.sent), (
            "an impostor got the secret"
        )


async def _join_through(transport: ScriptedTransport, *, is_edge: bool) -> None:
    token = JoinToken("127.0.0.1:1", fingerprint_of(_own().authority), _SECRET)
    link, wait = cast("Transport", transport), JoinWait()
    with suppress(ConfigError, LinkClosed, RemoteProtocolError):
        if is_edge:
            await _converse(link, token, wait, partial(_ask_as_edge, token, _EDGE))
        else:
            await _converse(link, token, wait, partial(_ask_as_member, token, _NODE, b"key"))
    assert wait.may_be_admitted == any(_SECRET in message for message in transport.sent)


def _with_lengths(side: int, *messages: bytes) -> bytes:
    return bytes([side]) + b"".join(
        len(message).to_bytes(2, "big") + message for message in messages
    )


def join_seeds() -> list[bytes]:
    """Return complete and refused requests to begin with."""
    ask = JOIN_CODEC.encode(AskAuthority(PROTOCOL, False, *CLUSTER_VERSIONS))
    welcome = JOIN_CODEC.encode(_welcome())
    return [
        _with_lengths(0, ask, JOIN_CODEC.encode(JoinAsMember(_SECRET, _NODE, b"key"))),
        _with_lengths(0, ask, JOIN_CODEC.encode(JoinAsMember(bytes(SECRET_BYTES), _NODE, b"key"))),
        _with_lengths(
            0,
            ask,
            JOIN_CODEC.encode(JoinAsEdge(_SECRET, _EDGE.name, _EDGE.public_key, replaces=True)),
        ),
        _with_lengths(
            1,
            JOIN_CODEC.encode(AuthorityAnswer(_own().authority)),
            JOIN_CODEC.encode(_EDGE_WELCOME),
        ),
        *(
            _with_lengths(1, JOIN_CODEC.encode(AuthorityAnswer(cluster.authority)), welcome)
            for cluster in (_own(), _other())
        ),
        _with_lengths(
            1,
            JOIN_CODEC.encode(AuthorityAnswer(_two_in_one(_own().authority, _other().authority))),
            welcome,
        ),
        _with_lengths(
            1,
            JOIN_CODEC.encode(AuthorityAnswer(_own().authority)),
            JOIN_CODEC.encode(JoinRefusal("no")),
        ),
    ]


# --- connection


def feed_connection(data: bytes) -> None:
    """Send the first bytes of a connection to the mesh port, and then no more."""
    trio.run(_connect, data)


async def _connect(data: bytes) -> None:
    ours, theirs = trio.socket.socketpair()
    async with trio.SocketStream(theirs) as client, trio.open_nursery() as nursery:
        nursery.start_soon(_send_and_read, client, data)
        try:
            with trio.fail_after(_SECONDS_MAX):
                secure = await secure_incoming(trio.SocketStream(ours), _SECURITY, "none")
                await (await upgrade_server(nursery, secure)).close()
        except LinkClosed:
            pass
        nursery.cancel_scope.cancel()


async def _send_and_read(client: trio.SocketStream, data: bytes) -> None:
    try:
        await client.send_all(data)
        await client.send_eof()
        while await client.receive_some():
            pass
    except trio.BrokenResourceError:
        pass  # the node has closed the connection


def connection_seeds() -> list[bytes]:
    """Return the beginnings of connections with TLS, of links without it, and of HTTP clients."""
    outgoing = ssl.MemoryBIO()
    client = joining_context().wrap_bio(ssl.MemoryBIO(), outgoing)
    with suppress(ssl.SSLWantReadError):
        client.do_handshake()
    return [outgoing.read(), _UPGRADE, _UPGRADE + b"\x82\x80mask", b"GET / HTTP/1.1\r\n\r\n"]


# --- certificate


def feed_certificate(data: bytes) -> None:
    """Read the public key in a certificate. It must be the key that `cryptography` finds."""
    try:
        found = public_key_in(data)
    except ValueError:
        found = None
    try:
        key = x509.load_der_x509_certificate(data).public_key()
        expected = key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    except Exception:  # noqa: BLE001  the certificate is invalid, and TLS would refuse it
        return
    assert found == expected, "the two readers find different keys"


def certificate_seeds() -> list[bytes]:
    """Return the certificates of a member and of its authority."""
    return [_own().certificate, ssl.PEM_cert_to_DER_cert(_own().authority)]
