"""Pairs of encrypted sockets for tests."""

import os
import socket
import ssl
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from kvp2p.core.data.admission import Authority
from kvp2p.core.errors import TlsFailed
from kvp2p.core.ids import ClusterId, NodeId
from kvp2p.net.tls.authority import create_authority, create_private_key, issue
from kvp2p.net.tls.contexts import link_client_context, link_server_context
from kvp2p.net.tls.tls_socket import TlsSocket, open_tls

CLUSTER, KEY = ClusterId(b"c" * 16), os.urandom(32)
AUTHORITY = create_authority(CLUSTER, KEY, time.time(), names=["n1"])
PRIVATE_KEY = create_private_key()


def contexts(
    node: NodeId,
    authority: Authority = AUTHORITY,
    trusted: str = AUTHORITY.trusted,
    at: float | None = None,
) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    """Return the settings of a node for incoming and outgoing links."""
    chain = issue(authority, KEY, node, PRIVATE_KEY, ["localhost"], at or time.time()).chain
    return (
        link_server_context(chain=chain, private_key=PRIVATE_KEY, trusted=trusted),
        link_client_context(chain=chain, private_key=PRIVATE_KEY, trusted=trusted),
    )


async def connect(
    server: ssl.SSLContext, client: ssl.SSLContext, host: str | None = None
) -> tuple[TlsSocket, TlsSocket]:
    """Return both ends of an encrypted connection, the server's first. Raises TlsFailed."""
    ends: dict[str, TlsSocket | TlsFailed] = {}
    there, back = socket.socketpair()

    async def open_end(name: str, sock: socket.socket, context: ssl.SSLContext) -> None:
        is_server = name == "server"
        try:
            ends[name] = await open_tls(
                sock, context, server_side=is_server, host=None if is_server else host
            )
        except TlsFailed as error:
            ends[name] = error

    async with trio.open_nursery() as nursery:
        nursery.start_soon(open_end, "server", there, server)
        nursery.start_soon(open_end, "client", back, client)
    made, other = ends["server"], ends["client"]
    for end in (other, made):
        if isinstance(end, TlsFailed):
            for outcome in (made, other):
                if isinstance(outcome, TlsSocket):
                    outcome.close()
            raise end
    assert isinstance(made, TlsSocket)
    assert isinstance(other, TlsSocket)
    return made, other


@asynccontextmanager
async def connected() -> AsyncIterator[tuple[TlsSocket, TlsSocket]]:
    """Yield both ends of a link."""
    server, client = await connect(contexts(NodeId(b"s" * 16))[0], contexts(NodeId(b"c" * 16))[1])
    try:
        yield server, client
    finally:
        server.close()
        client.close()
