"""Sorts the connections to the mesh port: encrypts those of members, hands those of edges to
another process, and turns HTTP clients away.

Decides: what happens before the websocket upgrade, and how problems with certificates are reported.
Keeps true: a node always dials with TLS. It reads an incoming connection without TLS only to say
what is wrong: `objection` refuses the link.
In and out: TCP connections in, encrypted streams out. `server/node/certificates.py` implements
`LinkSecurity`. Simulated meshes have none, and use no TLS.
"""

import hmac
import json
import socket
import ssl
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple, Protocol

import trio

from kvp2p.core.errors import LinkClosed, TlsFailed
from kvp2p.core.ids import NodeId
from kvp2p.core.places import Places
from kvp2p.net.join_messages import EdgeWelcome, Welcome
from kvp2p.net.members.handshake import Refusal
from kvp2p.net.tcp import PeerCertificate, TcpStream
from kvp2p.net.tls.contexts import TLS_FIRST_BYTE

# How long to read on after the response. If a connection is closed while received bytes are unread,
# the client may lose the response. Guess.
_READ_ON_SECONDS: Final = 1.0
_RECORD_HEAD_BYTES: Final = 5  # RFC 8446, section 5.1; the last two are the length
_HELLO_BYTES_MAX: Final = 4_096  # the ClientHello of a node has 300 to 1 600
_HANDOVER_BYTES: Final = 1024 * 1024  # a waiting connection takes 768; Linux may allow less


class EdgeRequest(NamedTuple):
    """What a new edge says about itself. `public_key` is its Ed25519 key.

    With `replaces`, it may take the name of an edge of the same site. A member sets `asks_first`
    from the first message. It then raises JoinUnconfirmed if that edge may have queued writes.
    """

    name: str
    public_key: bytes
    replaces: bool = False
    asks_first: bool = False


class LinkSecurity(Protocol):
    """The certificates and admissions of the cluster, as far as this member knows them."""

    @property
    def server_context(self) -> ssl.SSLContext:
        """The settings for incoming links."""

    def client_context(self, node: NodeId | None) -> ssl.SSLContext:
        """Return the settings for a link to a node.

        `node` is None if only a URL is known, and not which node has it.
        """

    def objection(
        self, node: NodeId, certificate: PeerCertificate | None, *, is_dialled: bool
    ) -> Refusal | None:
        """Return why a node may not have a link, or None if it may.

        `certificate` is None if the link is not encrypted. `is_dialled` says whether this node has
        opened the connection.
        """

    async def admit(self, secret: bytes, node: NodeId, public_key: bytes, remote: str) -> Welcome:
        """Admit a new member that has the secret of a join token. Return what it needs to know.

        `remote` is the address of the new machine, for logs. Raises RequestError if the cluster
        does not admit it.
        """

    async def admit_edge(self, secret: bytes, edge: EdgeRequest, remote: str) -> EdgeWelcome:
        """Admit a new edge, as `admit` does for a member."""

    @property
    def authority_certificate(self) -> str:
        """The certificate of the cluster's authority, in PEM."""

    @property
    def cluster_version(self) -> int:
        """The cluster version that this member has applied."""

    @property
    def is_finalized(self) -> bool:
        """Whether it has stored that version. Data of an earlier release only counts as such."""


@contextmanager
def place_in(places: Places[trio.CancelScope], address: str) -> Iterator[trio.CancelScope]:
    """Occupy one of the limited places during a `with` block.

    The block is cancelled if it gets no place, or when another connection takes its place.
    """
    with trio.CancelScope() as scope:
        if (loser := places.take(scope, address, trio.current_time())) is not None:
            loser.cancel()
        try:
            yield scope
        finally:
            places.release(scope)


def member_protocol(cluster_key: bytes) -> str:
    """Return the protocol name (ALPN) by which members get the places that are kept for them.

    Strangers and edges cannot compute it. It proves nothing, because it is sent unencrypted.
    """
    return "kvp2p-" + hmac.digest(cluster_key, b"kvp2p member protocol", "sha256")[:12].hex()


def offers_protocol(hello: bytes, name: str) -> bool:
    """Return whether a ClientHello offers just this protocol.

    This parses nothing. A stranger who imitates an edge only reaches the handshake for edges.
    """
    # The extension 16 with one name, each part behind its length (RFC 7301, section 3.1).
    return bytes((0, 16, 0, len(name) + 3, 0, len(name) + 1, len(name))) + name.encode() in hello


async def peek_hello(stream: trio.SocketStream) -> bytes:
    """Return the ClientHello of a connection or b"", and leave it unread.

    The caller limits the time.
    """
    connection = stream.socket
    wanted = 1
    try:
        while True:
            first = await connection.recv(_HELLO_BYTES_MAX, socket.MSG_PEEK)
            if len(first) < wanted or first[:1] != TLS_FIRST_BYTE:
                return b""
            length = int.from_bytes(first[3:5]) if len(first) >= _RECORD_HEAD_BYTES else 0
            wanted = min(_RECORD_HEAD_BYTES + length, _HELLO_BYTES_MAX)
            if len(first) >= wanted:
                return first
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, wanted)
            await trio.lowlevel.wait_readable(connection)  # until the rest has come, or the end
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)
    except OSError:
        return b""  # the next read reports it


class EdgeHandover:
    """Passes connections from the node process to the publisher process (SCM_RIGHTS, unix(7)).

    The supervisor creates it before it forks. So connections wait in it while the publisher starts.
    """

    def __init__(self) -> None:
        kind = socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK
        self._sender, self._receiver = socket.socketpair(socket.AF_UNIX, kind)
        self._sender.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _HANDOVER_BYTES)

    def fileno(self) -> int:
        """Return a descriptor that is readable while a connection waits."""
        return self._receiver.fileno()

    def send(self, stream: trio.SocketStream) -> bool:
        """Pass a connection on. Return False if too many wait. The caller closes `stream`."""
        try:
            socket.send_fds(self._sender, [b"\0"], [stream.socket.fileno()])
        except OSError:
            return False
        return True

    async def receive(self) -> trio.SocketStream:
        """Wait for the next connection."""
        while True:
            await trio.lowlevel.wait_readable(self._receiver)
            # The list is empty if this process has too many open files.
            for descriptor in socket.recv_fds(self._receiver, 1, 1)[1]:
                with suppress(OSError):  # the connection may have ended already
                    plain = trio.socket.from_stdlib_socket(socket.socket(fileno=descriptor))
                    return trio.SocketStream(plain)

    def close(self) -> None:
        self._sender.close()
        self._receiver.close()


async def secure_incoming(
    stream: trio.abc.Stream, security: LinkSecurity | None, data_url: str
) -> trio.abc.Stream:
    """Return the stream for a connection that another machine has opened.

    Raises LinkClosed if the TLS handshake fails, or if an HTTP client has connected. That client
    is sent to `data_url`.
    """
    if not isinstance(stream, trio.SocketStream):
        return stream
    try:
        first = await stream.socket.recv(1, socket.MSG_PEEK)
    except OSError as error:
        raise LinkClosed("the connection was lost before the upgrade") from error
    tcp = TcpStream(stream)
    try:
        if first == TLS_FIRST_BYTE and security is not None:
            await _start_tls(tcp, security.server_context, server_side=True)
        await reject_http_client(tcp, data_url)
    except BaseException:
        await trio.aclose_forcefully(tcp)
        raise
    return tcp


async def secure_outgoing(
    stream: trio.abc.Stream, context: ssl.SSLContext | None
) -> trio.abc.Stream:
    """Return the stream for a connection that this node has opened. Raises LinkClosed.

    `context` is None only in simulations and tests.
    """
    if not isinstance(stream, trio.SocketStream):
        return stream
    tcp = TcpStream(stream)
    if context is not None:
        await _start_tls(tcp, context, server_side=False)
    return tcp


async def _start_tls(tcp: TcpStream, context: ssl.SSLContext, *, server_side: bool) -> None:
    try:
        await tcp.start_tls(context, server_side=server_side)
    except TlsFailed as error:
        raise LinkClosed(f"no encrypted link is possible: {error}") from error


async def reject_http_client(stream: TcpStream, data_url: str) -> None:
    """Answer an HTTP client, and raise LinkClosed. Do nothing if the client may be a node.

    A node that dials is never answered here, because its request asks for a websocket. The error
    message sends the client to `data_url`.
    """
    try:
        first = await stream.peek()
        head, end, _ = first.lower().partition(b"\r\n\r\n")
        if not end or b" http/1." not in head or b"\r\nupgrade: websocket" in head:
            return
        await stream.send_all(_response(data_url))
        await stream.send_eof()
        with trio.move_on_after(_READ_ON_SECONDS):
            while await stream.receive_some():
                pass
    except trio.BrokenResourceError as error:
        raise LinkClosed("the connection was lost before the upgrade") from error
    raise LinkClosed("an HTTP client has used the mesh port")


def _response(data_url: str) -> bytes:
    error = {
        "code": "route_not_found",
        "message": f"this is the mesh port, which only nodes use; the data port is {data_url}",
        "retryable": False,
        "applied": "no",
    }
    body = json.dumps({"error": error}).encode()
    return (
        b"HTTP/1.1 404 Not Found\r\nContent-Type: application/json\r\nConnection: close\r\n"
        b"Content-Length: %d\r\n\r\n%b" % (len(body), body)
    )
