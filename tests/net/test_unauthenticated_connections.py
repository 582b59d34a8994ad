"""Connections from any program to the mesh port: none of them ends the listener or keeps memory."""

import json
import os
import socket
import ssl
import struct
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing, suppress

import pytest
import structlog
import trio
import trio.testing
from trio_websocket import ConnectionClosed, WebSocketConnection, wrap_client_stream

from kvp2p.core.limits import MESH_MESSAGE_BYTES_MAX, NOT_SENT_BYTES_MAX, UNAUTHENTICATED_LINKS_MAX
from kvp2p.core.wire.mesh_codec import encode_message, pack
from kvp2p.core.wire.mesh_format import Pong
from kvp2p.linux import TCP_NOTSENT_LOWAT
from kvp2p.net.link_security import EdgeHandover, secure_outgoing
from kvp2p.net.members.handshake import Handshake, HandshakePhase, LocalIdentity
from kvp2p.net.members.mesh_settings import MeshSettings
from kvp2p.net.rate_limited_log import NOTICE_SECONDS, RateLimitedLog
from kvp2p.net.tcp import TcpStream
from kvp2p.net.tls.contexts import edge_client_context, joining_context
from kvp2p.net.websocket_transport import upgrade_server
from tests.net.hosts import CLUSTER, DATA_URL, KEY, Node, node_id, numbered, running, until
from tests.net.sample_joins import Security
from tests.net.tls.connections import contexts

HASTY = MeshSettings(
    ping_interval_ms=100,
    link_timeout_ms=5_000,
    handshake_timeout_ms=300,
    backoff_ms_min=10,
    backoff_ms_max=20,
)
PATIENT = MeshSettings(handshake_timeout_ms=600_000)  # a test fails if the node waits for this
UPGRADE = (
    b"GET / HTTP/1.1\r\nHost: a\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\n"
)


@asynccontextmanager
async def attacked_node() -> AsyncIterator[Node]:
    """Run a node. Afterwards check that it still accepts a member."""
    a, b = Node("a", settings=HASTY), Node("b", settings=HASTY)
    async with running(a, b):
        yield a
        await until(lambda: len(a.mesh._strangers) == 0)
        b.mesh.connect(a.id, a.url)
        await a.host.until_up(b.id)
        assert a.host.ups == 1


def reset(stream: trio.SocketStream | TcpStream) -> None:
    """Close a connection with RST instead of FIN."""
    stream.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    trio.lowlevel.notify_closing(stream.socket)
    stream.socket.close()


async def ended(stream: trio.abc.ReceiveStream) -> bytes:
    """Read until the remote end closes the connection. Return what it has sent."""
    received = b""
    with trio.fail_after(5):
        try:
            while data := await stream.receive_some():
                received += data
        except trio.BrokenResourceError:
            pass
    return received


FIRST_BYTES = {
    "nothing": b"",
    "garbage": b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" * 20,
    "plain HTTP": b"GET / HTTP/1.1\r\nHost: a\r\n\r\n",
    "half a request": UPGRADE[:40],
    "endless headers": b"GET / HTTP/1.1\r\n" + b"X-Header: value\r\n" * 5_000,
    "upgrade and silence": UPGRADE,
    "upgrade and garbage": UPGRADE + b"\xff" * 100,
    "upgrade and an unmasked frame": UPGRADE + b"\x82\x01a",
    "upgrade and an endless frame": UPGRADE
    + b"\x82\xff\x00\x00\x00\x01\x00\x00\x00\x00\x00\x00\x00\x00"
    + bytes(100_000),
}


@pytest.mark.long
@pytest.mark.parametrize("first", FIRST_BYTES.values(), ids=FIRST_BYTES.keys())
@pytest.mark.parametrize("ending", ["wait", "hang up", "reset"])
async def test_listener_survives_any_first_bytes(first: bytes, ending: str) -> None:
    async with attacked_node() as a:
        stream = await trio.open_tcp_stream("127.0.0.1", a.mesh.port)
        async with stream:
            with suppress(trio.BrokenResourceError):
                await stream.send_all(first)
                if ending == "wait":
                    await ended(stream)
            if ending == "reset":
                reset(stream)


async def test_listener_survives_a_reset_at_any_moment_of_the_upgrade() -> None:
    async with attacked_node() as a:
        for number in range(40):
            stream = await trio.open_tcp_stream("127.0.0.1", a.mesh.port)
            await stream.send_all(UPGRADE)
            for _ in range(number % 10):
                await trio.lowlevel.checkpoint()
            reset(stream)


@pytest.mark.slow
async def test_silent_connection_is_closed_after_the_handshake_timeout() -> None:
    async with attacked_node() as a:
        begin = trio.current_time()
        stream = await trio.open_tcp_stream("127.0.0.1", a.mesh.port)
        await stream.send_all(UPGRADE)
        await ended(stream)
        assert 0.2 < trio.current_time() - begin < 4  # the default timeout is 5 s
        await stream.aclose()


@pytest.mark.parametrize("body_bytes", [0, 3_000_000])
async def test_http_client_is_told_where_the_data_port_is(body_bytes: int) -> None:
    request = f"PUT /v1/words/k HTTP/1.1\r\nHost: a\r\nContent-Length: {body_bytes}\r\n\r\n"
    async with attacked_node() as a:
        stream = await trio.open_tcp_stream("127.0.0.1", a.mesh.port)
        async with stream, trio.open_nursery() as nursery:
            nursery.start_soon(stream.send_all, request.encode() + bytes(body_bytes))
            head, _, body = (await ended(stream)).decode().partition("\r\n\r\n")
            nursery.cancel_scope.cancel()
    assert head.startswith("HTTP/1.1 404 ")
    error = json.loads(body)["error"]
    assert (
        error["message"]
        == f"this is the mesh port, which only nodes use; the data port is {DATA_URL}"
    )
    assert error["applied"] == "no"


async def test_number_of_unauthenticated_connections_is_limited() -> None:
    a, b = Node("a", settings=PATIENT), Node("b", settings=HASTY)
    async with running(a, b):
        waiting = [
            await trio.open_tcp_stream("127.0.0.1", a.mesh.port)
            for _ in range(UNAUTHENTICATED_LINKS_MAX)
        ]
        await until(lambda: len(a.mesh._strangers) == UNAUTHENTICATED_LINKS_MAX)
        one_more = await trio.open_tcp_stream("127.0.0.1", a.mesh.port)
        assert await ended(one_more) == b""
        assert len(a.mesh._strangers) == UNAUTHENTICATED_LINKS_MAX
        for stream in (*waiting, one_more):
            await stream.aclose()
        b.mesh.connect(a.id, a.url)
        await a.host.until_up(b.id)


async def test_garbage_in_tls_ends_the_connection_before_its_timeout() -> None:
    sent = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        joining_context().wrap_bio(ssl.MemoryBIO(), sent).do_handshake()
    hello = sent.read()
    a = Node("a", settings=PATIENT, security=Security())
    async with running(a):
        for data in (hello + bytes(1_000), hello * 2, hello[:5] + b"\xff" * len(hello)):
            async with await trio.open_tcp_stream("127.0.0.1", a.mesh.port) as plain:
                await plain.send_all(data)
                await ended(plain)
        for context in (joining_context(), contexts(node_id("b"))[1]):
            for is_encrypted in (False, True):
                plain = await trio.open_tcp_stream("127.0.0.1", a.mesh.port)
                async with await secure_outgoing(plain, context) as stream:
                    assert isinstance(stream, TcpStream)
                    if is_encrypted:
                        await stream.send_all(b"\x00garbage" * 100)
                    else:  # write past the TLS library, into the same connection
                        os.write(stream.socket.fileno(), b"\x00garbage" * 100)
                    await ended(stream)


async def test_edge_is_handed_over_unread_also_if_its_hello_comes_in_pieces() -> None:
    sent = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        edge_client_context().wrap_bio(ssl.MemoryBIO(), sent).do_handshake()
    hello = sent.read()
    with closing(EdgeHandover()) as edges:
        a = Node("a", settings=MeshSettings(), edges=edges)
        async with running(a), await trio.open_tcp_stream("127.0.0.1", a.mesh.port) as edge:
            for piece in (hello[:2], hello[2:40], hello[40:]):
                await until(lambda: a.mesh._silent)
                await trio.testing.wait_all_tasks_blocked(0.01)
                await edge.send_all(piece)
            async with await edges.receive() as handed:
                assert await handed.receive_some() == hello
                await edge.send_all(b"!")
                assert await handed.receive_some() == b"!"


async def test_silent_connections_make_room_for_a_member(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvp2p.net.members.mesh.SILENT_CONNECTIONS_MAX", 1)
    with closing(EdgeHandover()) as edges:
        a, b = Node("a", settings=PATIENT, edges=edges), Node("b", settings=HASTY)
        async with running(a, b), await trio.open_tcp_stream("127.0.0.1", a.mesh.port) as silent:
            await until(lambda: a.mesh._silent)
            b.mesh.connect(a.id, a.url)
            await a.host.until_up(b.id)
            assert await ended(silent) == b""


@asynccontextmanager
async def websocket(node: Node) -> AsyncIterator[WebSocketConnection]:
    stream = await trio.open_tcp_stream("127.0.0.1", node.mesh.port)
    async with stream, trio.open_nursery() as nursery:
        yield await wrap_client_stream(nursery, stream, "localhost", "/")
        nursery.cancel_scope.cancel()


async def shake_hands(connection: WebSocketConnection) -> None:
    """Do the handshake as the member `0`. It has the smaller id, so it also accepts the link."""
    handshake = Handshake(LocalIdentity(CLUSTER, node_id("0"), b"byhand.1", KEY), True, b"1" * 32)
    message = handshake.start()
    while handshake.phase is not HandshakePhase.PROVEN:
        if message is not None:
            await connection.send_message(message)
        answer = await connection.get_message()
        assert isinstance(answer, bytes)
        message = handshake.receive(answer)
    await connection.send_message(handshake.accept())


@pytest.mark.parametrize(
    "message", ["text", b"", b"garbage", bytes(1_000), bytes(MESH_MESSAGE_BYTES_MAX + 1)]
)
async def test_invalid_first_message_is_refused(message: str | bytes) -> None:
    async with attacked_node() as a, websocket(a) as connection:
        await connection.send_message(message)
        with trio.fail_after(5), pytest.raises(ConnectionClosed):
            while True:
                await connection.get_message()


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        (bytes(MESH_MESSAGE_BYTES_MAX + 1), "over 262144 bytes"),
        (b"\x81\x82\x01", "ends inside"),
        (b"", "ends inside"),
        ("text", "only binary messages are allowed"),
    ],
    ids=["oversize", "cut off", "empty", "text"],
)
async def test_member_that_violates_the_protocol_loses_only_its_own_link(
    message: str | bytes, expected: str
) -> None:
    a, b = Node("a"), Node("b")
    async with running(a, b):
        b.mesh.connect(a.id, a.url)
        await a.host.until_up(b.id)
        async with websocket(a) as connection:
            await shake_hands(connection)
            await a.host.until_up(node_id("0"))
            await connection.send_message(
                pack([encode_message(Pong(1, 1)), encode_message(numbered(1))])
            )
            await a.host.until_messages(1)
            await connection.send_message(message)
            await a.host.until_down(node_id("0"))
        assert a.host.reasons[0].startswith("protocol error: ")
        assert expected in a.host.reasons[0]
        assert a.host.up == {b.id}
        assert a.host.messages == [numbered(1)]


@pytest.mark.long
async def test_listener_survives_a_flood_of_websocket_pings() -> None:
    async with attacked_node() as a:
        stream = await trio.open_tcp_stream("127.0.0.1", a.mesh.port)
        await stream.send_all(UPGRADE)
        with trio.move_on_after(0.5):
            try:
                while True:
                    await stream.send_all(b"\x89\x80\x00\x00\x00\x00" * 1_000)
            except trio.BrokenResourceError:
                pass
        await stream.aclose()


Serve = Callable[[trio.SocketStream], Awaitable[None]]


async def refuse_upgrade(stream: trio.SocketStream) -> None:
    await stream.receive_some()
    await stream.send_all(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n")
    await stream.aclose()


async def refuse_upgrade_with_a_body(stream: trio.SocketStream) -> None:
    await stream.receive_some()
    await stream.send_all(b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhello")
    await trio.sleep(1)


async def hang_up(stream: trio.SocketStream) -> None:
    await stream.receive_some()
    await stream.aclose()


async def reset_at_once(stream: trio.SocketStream) -> None:
    await trio.lowlevel.checkpoint()
    reset(stream)


async def answer_garbage(stream: trio.SocketStream) -> None:
    await stream.receive_some()
    await stream.send_all(b"\x00" * 1_000)
    await trio.sleep(1)


async def stay_silent(stream: trio.SocketStream) -> None:
    await trio.sleep(1)


async def upgrade_and_reset(stream: trio.SocketStream) -> None:
    async with trio.open_nursery() as nursery:
        upgraded = TcpStream(stream)
        await upgrade_server(nursery, upgraded)
        reset(upgraded)
        nursery.cancel_scope.cancel()


@pytest.mark.long
@pytest.mark.parametrize(
    "serve",
    [
        refuse_upgrade,
        refuse_upgrade_with_a_body,
        hang_up,
        reset_at_once,
        answer_garbage,
        stay_silent,
        upgrade_and_reset,
    ],
)
async def test_dialling_continues_after_any_answer(serve: Serve) -> None:
    attempts = 0

    async def count(stream: trio.SocketStream) -> None:
        nonlocal attempts
        attempts += 1
        with suppress(trio.BrokenResourceError):
            await serve(stream)

    async with attacked_node() as a, trio.open_nursery() as nursery:
        listeners = await nursery.start(trio.serve_tcp, count, 0)
        a.mesh.connect(None, f"ws://127.0.0.1:{listeners[0].socket.getsockname()[1]}")
        await until(lambda: attempts >= 3)
        nursery.cancel_scope.cancel()


async def test_mesh_sockets_limit_the_unsent_bytes_in_the_kernel() -> None:
    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with listeners[0]:
        plain = await trio.open_tcp_stream("127.0.0.1", listeners[0].socket.getsockname()[1])
        async with TcpStream(plain) as stream:
            assert isinstance(stream.socket, socket.socket)
            options = (socket.TCP_NODELAY, TCP_NOTSENT_LOWAT)
            set_to = [stream.socket.getsockopt(socket.IPPROTO_TCP, option) for option in options]
            assert set_to == [1, NOT_SENT_BYTES_MAX]


def test_repeated_warnings_are_counted_and_logged_once_in_an_interval() -> None:
    async def main() -> None:
        limited = RateLimitedLog()
        for _ in range(5):
            limited.warn("handshake_refused", "wrong_key")
        limited.warn("handshake_refused", "malformed")
        await trio.sleep(NOTICE_SECONDS)
        limited.warn("handshake_refused", "wrong_key", remote="x")

    with structlog.testing.capture_logs() as logs:
        trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert [(line["reason"], line.get("suppressed")) for line in logs] == [
        ("wrong_key", None),
        ("malformed", None),
        ("wrong_key", 4),
    ]
