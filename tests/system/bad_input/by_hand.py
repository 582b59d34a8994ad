"""A mesh client that can break the rules of the protocol, and a server that a node dials."""

import socket
import ssl
import struct
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import groupby
from typing import cast

import trio
from trio_websocket import (
    ConnectionClosed,
    WebSocketConnection,
    wrap_client_stream,
    wrap_server_stream,
)

from kvp2p.core.data.messages import Digest, LaneFragment, Message, lane_of
from kvp2p.core.errors import HandshakeRefused
from kvp2p.core.wire.cbor import CborValue, decode
from kvp2p.core.wire.mesh_codec import encode_message, pack, unpack_link
from kvp2p.core.wire.mesh_format import LinkMessage, Ping, Pong, Receipt, ReceiptRequest
from kvp2p.net.link_security import secure_outgoing
from kvp2p.net.members.flow_control import FragmentJoiner
from kvp2p.net.members.handshake import Handshake, HandshakePhase, LocalIdentity
from kvp2p.net.tcp import TcpStream
from kvp2p.net.tls.contexts import joining_context
from tests.system.bad_input.cluster import Cluster
from tests.waiting import until

UPGRADE = (
    b"GET / HTTP/1.1\r\nHost: a\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\n"
)
ENDS_WITHIN_S = 25.0  # only a node that hangs needs this long
MESSAGE_BYTES_MAX = 1 << 24  # the longest message that this client accepts
PROOF, REFUSE, REFUSE_VERSION, REFUSE_COPY = 2, 4, 13, 14  # kinds of messages of a handshake


def reset(stream: trio.SocketStream | TcpStream) -> None:
    """Close a connection with RST instead of FIN."""
    stream.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    trio.lowlevel.notify_closing(stream.socket)
    stream.socket.close()


async def read_to_end(stream: trio.abc.ReceiveStream) -> bytes:
    """Read until the other end closes the connection."""
    received = b""
    with trio.fail_after(ENDS_WITHIN_S), suppress(trio.BrokenResourceError):
        while data := await stream.receive_some():
            received += data
    return received


def first_message() -> bytes:
    """Return the first message of a TLS client."""
    outgoing = ssl.MemoryBIO()
    client = joining_context().wrap_bio(ssl.MemoryBIO(), outgoing)
    with suppress(ssl.SSLWantReadError):
        client.do_handshake()
    return outgoing.read()


def fields_of(message: bytes) -> list[CborValue]:
    """Return the fields of a handshake message."""
    fields = decode(message, MESSAGE_BYTES_MAX)
    assert isinstance(fields, list)
    return fields


@dataclass
class Socket:
    """A websocket and the connection below it."""

    connection: WebSocketConnection
    stream: TcpStream

    async def send(self, payload: str | bytes) -> None:
        await self.connection.send_message(payload)

    async def receive(self) -> bytes:
        with trio.fail_after(ENDS_WITHIN_S):
            payload = await self.connection.get_message()
        assert isinstance(payload, bytes)
        return payload

    async def ending(self) -> str:
        """Read until the connection ends. Return why the node refused the handshake, or else why it
        ended the connection.
        """
        word = ""
        try:
            while True:
                message = fields_of(await self.receive())
                if message[0] == REFUSE:
                    word = str(message[-1])
                elif message[0] == REFUSE_VERSION:
                    word = "other_version"
                elif message[0] == REFUSE_COPY:
                    word = "copied_node_id"
        except ConnectionClosed as error:
            if word or error.reason is None:
                return word or "lost"
            return error.reason.reason or str(error.reason.code)


async def connected(cluster: Cluster, context: ssl.SSLContext | None) -> TcpStream:
    """Connect to the mesh port of the leader, with TLS if there is a context for it.

    Raises LinkClosed if the TLS handshake fails.
    """
    plain = await trio.open_tcp_stream("127.0.0.1", cluster.node("n1").mesh_port)
    with trio.fail_after(ENDS_WITHIN_S):
        stream = await secure_outgoing(plain, context)
    assert isinstance(stream, TcpStream)
    return stream


@asynccontextmanager
async def upgraded(cluster: Cluster, context: ssl.SSLContext | None) -> AsyncIterator[Socket]:
    """Open a websocket to the mesh port of the leader, as `connected` does."""
    stream = await connected(cluster, context)
    async with stream, trio.open_nursery() as nursery:
        with trio.fail_after(ENDS_WITHIN_S):  # the library waits forever if the node closes now
            connection = await wrap_client_stream(
                nursery,
                cast("trio.SocketStream", stream),  # any stream works
                "localhost",
                "/",
                max_message_size=MESSAGE_BYTES_MAX,
            )
        yield Socket(connection, stream)
        nursery.cancel_scope.cancel()


def identity(cluster: Cluster) -> LocalIdentity:
    """Return the identity of an admitted node that has no link."""
    known = cluster.nodes.known
    return LocalIdentity(known.cluster, cluster.nodes.take(), b"byhand.1", known.cluster_key)


@asynccontextmanager
async def dialled(cluster: Cluster, who: LocalIdentity | None = None) -> AsyncIterator[Socket]:
    """Open a websocket to the leader with the certificate of an admitted node."""
    node = cluster.nodes.take() if who is None else who.node
    async with upgraded(cluster, cluster.nodes.client_context(node)) as link:
        yield link


async def shake_hands(link: Socket, who: LocalIdentity, sent: list[bytes] | None = None) -> str:
    """Do the handshake as the node that dials. Return "" if the link opens, else the reason of the
    refusal.

    With `sent`, append every message of this client to that list.
    """
    handshake = Handshake(who, True, b"1" * 32)
    message = handshake.start()
    try:
        while handshake.phase is not HandshakePhase.OPEN:
            if message is not None:
                if sent is not None:
                    sent.append(message)
                await link.send(message)
            if handshake.phase is HandshakePhase.PROVEN and handshake.decides:
                await link.send(handshake.accept())
                break
            message = handshake.receive(await link.receive())
    except HandshakeRefused as error:
        return error.reason
    except ConnectionClosed:
        return "lost"
    return ""


@dataclass
class Member:
    """This client's end of an open link, which tests use to break the rules. It answers pings
    and requests for receipts, unless `is_mute`.
    """

    link: Socket
    heard: list[Message | LinkMessage] = field(default_factory=list)
    is_mute: bool = False
    reason: str = ""
    ended: trio.Event = field(default_factory=trio.Event)

    async def listen(self) -> None:
        fragments = FragmentJoiner()
        try:
            while True:
                payload = await self.link.connection.get_message()
                assert isinstance(payload, bytes)
                for message in unpack_link(payload):
                    if isinstance(message, LaneFragment):
                        self.heard += fragments.add(message)
                    elif not isinstance(message, Ping | ReceiptRequest):
                        self.heard.append(message)
                    elif self.is_mute:
                        pass
                    elif isinstance(message, Ping):
                        await self.say(Pong(message.number, time.monotonic_ns()))
                    else:
                        await self.say(Receipt())
        except ConnectionClosed as error:
            self.reason = (
                "lost" if error.reason is None else error.reason.reason or str(error.reason.code)
            )
        finally:
            self.ended.set()

    async def say(self, *messages: Message | LinkMessage) -> None:
        for _, of_one_lane in groupby(messages, lane_of):
            await self.link.send(pack([encode_message(message) for message in of_one_lane]))

    async def hears[AnyMessage](self, kind: type[AnyMessage]) -> AnyMessage:
        """Wait for a message of this kind, and remove it from `heard`."""
        with trio.fail_after(ENDS_WITHIN_S):
            await until(lambda: any(isinstance(heard, kind) for heard in self.heard))
        message = next(heard for heard in self.heard if isinstance(heard, kind))
        self.heard.remove(message)
        return message

    async def greets(self) -> Digest:
        """Send the digest of a new node of this epoch, and return the digest of the leader.

        Before that, the leader ignores all messages but rosters.
        """
        digest = await self.hears(Digest)
        await self.say(Digest(digest.epoch, bootstrapped=False, wall_ms=digest.wall_ms))
        return digest

    async def ending(self) -> str:
        """Wait until the link ends, and return the reason that the node gives."""
        with trio.fail_after(ENDS_WITHIN_S):
            await self.ended.wait()
        return self.reason

    @property
    def is_open(self) -> bool:
        return not self.ended.is_set()


@asynccontextmanager
async def member(cluster: Cluster, who: LocalIdentity | None = None) -> AsyncIterator[Member]:
    """Open a link to the leader as a member."""
    known = who or identity(cluster)
    async with dialled(cluster, known) as link, trio.open_nursery() as nursery:
        assert await shake_hands(link, known) == ""
        made = Member(link)
        nursery.start_soon(made.listen)
        yield made
        nursery.cancel_scope.cancel()


def other_instance(who: LocalIdentity) -> LocalIdentity:
    """Return the identity of another process with the same node id, as if someone had copied the
    data directory and started it twice.
    """
    return replace(who, instance=b"byhand.2")


@asynccontextmanager
async def trap(
    cluster: Cluster, serve: Callable[[trio.SocketStream], Awaitable[None]]
) -> AsyncIterator[None]:
    """Serve connections at the URL that `n2` dials."""

    async def answer(stream: trio.SocketStream) -> None:
        async with stream:
            with suppress(trio.BrokenResourceError, trio.ClosedResourceError, ConnectionClosed):
                await serve(stream)

    async with trio.open_nursery() as nursery:
        await nursery.start(partial(trio.serve_tcp, answer, cluster.trap_port, host="127.0.0.1"))
        yield
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def accepted(stream: trio.SocketStream, context: ssl.SSLContext) -> AsyncIterator[Socket]:
    """Accept a websocket with TLS on a connection that a node has opened."""
    async with TcpStream(stream) as encrypted, trio.open_nursery() as nursery:
        await encrypted.start_tls(context, server_side=True)
        request = await wrap_server_stream(nursery, encrypted, max_message_size=MESSAGE_BYTES_MAX)
        yield Socket(await request.accept(), encrypted)
        nursery.cancel_scope.cancel()
