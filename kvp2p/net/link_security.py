"""Encrypts new connections between nodes, before the websocket upgrade.

Decides: how problems with certificates are reported.
Keeps true: a node always dials with TLS. It reads an incoming connection without TLS only to say
what is wrong: `objection` refuses the link.
In and out: TCP connections in, encrypted streams out. `node/certificates.py` implements
`LinkSecurity`. Simulated meshes have none, and use no TLS.
"""

from __future__ import annotations

import socket
import ssl
from typing import Protocol

import trio

from kvp2p.errors import LinkClosed, TlsFailed
from kvp2p.ids import NodeId
from kvp2p.net.handshake import Refusal
from kvp2p.net.http_answer import reject_http_client
from kvp2p.net.tcp_stream import PeerCertificate, TcpStream
from kvp2p.tls.contexts import TLS_FIRST_BYTE


class LinkSecurity(Protocol):
    """What the cluster has decided about certificates, as far as this node knows."""

    @property
    def server_context(self) -> ssl.SSLContext:
        """The settings for incoming links."""
        ...

    def client_context(self, node: NodeId | None) -> ssl.SSLContext:
        """Return the settings for a link to a node.

        `node` is None if only a URL is known, and not which node has it.
        """
        ...

    def objection(
        self, node: NodeId, certificate: PeerCertificate | None, *, is_dialled: bool
    ) -> Refusal | None:
        """Return why a node may not have a link, or None if it may.

        `certificate` is None if the link is not encrypted. `is_dialled` says whether this node has
        opened the connection.
        """
        ...

    async def admit(
        self, secret: bytes, node: NodeId, public_key: bytes, remote: str
    ) -> list[bytes]:
        """Admit a new node that has the secret of a join token. Return what it needs to know.

        `remote` is the address of the new machine, for logs. Raises RequestError if the cluster
        does not admit it.
        """
        ...

    @property
    def authority_certificate(self) -> str:
        """The certificate of the cluster's authority, in PEM."""
        ...


async def secure_incoming(
    stream: trio.abc.Stream, security: LinkSecurity | None, other_ports: str
) -> trio.abc.Stream:
    """Return the stream for a connection that another machine has opened.

    Raises LinkClosed if the TLS handshake fails, or if an HTTP client has connected. `other_ports`
    tells this client where the other ports are.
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
        await reject_http_client(tcp, other_ports)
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
