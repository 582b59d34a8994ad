"""`TcpStream`, and `Transport.receive_into`, which gets its payloads directly from the websocket
library's reader task.
"""

import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import pytest
import trio
import trio.testing

from kvp2p.core.errors import LinkClosed, RemoteProtocolError
from kvp2p.net.tcp import TcpStream
from kvp2p.net.websocket_transport import (
    YIELD_BYTES,
    Transport,
    _DirectChannel,
    upgrade_client,
    upgrade_server,
)
from tests.waiting import until


@asynccontextmanager
async def sockets() -> AsyncIterator[tuple[trio.SocketStream, trio.SocketStream]]:
    """Yield both ends of a TCP connection."""
    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    there = await trio.open_tcp_stream("127.0.0.1", listeners[0].socket.getsockname()[1])
    back = await listeners[0].accept()
    async with listeners[0], there, back:
        yield there, back


@asynccontextmanager
async def streams() -> AsyncIterator[tuple[TcpStream, TcpStream]]:
    """Yield both ends of a TCP connection as the mesh uses them."""
    async with sockets() as (there, back), TcpStream(there) as one, TcpStream(back) as other:
        yield one, other


@asynccontextmanager
async def transports() -> AsyncIterator[tuple[Transport, Transport]]:
    """Yield both ends of a websocket."""
    async with streams() as (there, back), trio.open_nursery() as nursery:
        ends: dict[str, Transport] = {}

        async def serve() -> None:
            ends["server"] = await upgrade_server(nursery, back)

        async with trio.open_nursery() as upgrades:
            upgrades.start_soon(serve)
            ends["client"] = await upgrade_client(nursery, there, "localhost")
        yield ends["client"], ends["server"]
        for end in ends.values():
            await end.close()
        nursery.cancel_scope.cancel()


async def test_message_larger_than_the_kernel_buffers_arrives_complete() -> None:
    sent = bytes(range(256)) * 40_000
    received = bytearray()
    async with streams() as (there, reader), trio.open_nursery() as nursery:
        nursery.start_soon(there.send_all, sent)
        while len(received) < len(sent):
            received += await reader.receive_some(65_536)
    assert received == sent


async def test_reader_of_a_busy_socket_lets_other_tasks_run() -> None:
    async with streams() as (there, reader), trio.open_nursery() as nursery:
        turns = 0

        async def count() -> None:
            nonlocal turns
            while True:
                turns += 1
                await trio.lowlevel.checkpoint()

        await there.send_all(bytes(2_000))
        nursery.start_soon(count)
        for _ in range(200):
            assert len(await reader.receive_some(10)) == 10
        assert turns >= 199
        nursery.cancel_scope.cancel()


async def test_end_of_stream_returns_no_bytes_and_a_reset_raises() -> None:
    async with streams() as (there, back):
        await there.send_eof()
        assert await back.receive_some() == b""
        await there.wait_send_all_might_not_block()
    async with streams() as (there, broken):
        there.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
        await there.aclose()
        with pytest.raises(trio.BrokenResourceError):
            await broken.receive_some()
        with pytest.raises(trio.BrokenResourceError):
            await broken.send_all(b"x")


async def test_closing_a_stream_ends_its_reader_and_writer() -> None:
    async with streams() as (stream, _), trio.open_nursery() as nursery:

        async def read() -> None:
            with pytest.raises(trio.ClosedResourceError):
                await stream.receive_some()

        nursery.start_soon(read)
        await trio.testing.wait_all_tasks_blocked()
        await stream.aclose()
        with pytest.raises(trio.ClosedResourceError):
            await stream.send_all(b"x")


async def test_earlier_payloads_are_delivered_first() -> None:
    async with transports() as (client, server):
        processed: list[bytes] = []
        early = [b"1", b"2", b"3"]
        for payload in early:
            await client.send(payload)
        await trio.testing.wait_all_tasks_blocked(0.05)
        assert await server.receive() == b"1"
        async with trio.open_nursery() as nursery:

            async def receive() -> None:
                with pytest.raises(LinkClosed, match="closed by the peer: enough"):
                    await server.receive_into(processed.append)

            nursery.start_soon(receive)
            await client.send(b"4")
            await trio.testing.wait_all_tasks_blocked(0.05)
            assert processed == [b"2", b"3", b"4"]
            await client.close(reason="enough")


async def test_reader_lets_other_tasks_run_while_a_peer_keeps_sending() -> None:
    processed: list[bytes | str] = []
    replaced, _ = trio.open_memory_channel[bytes | str](0)
    channel = _DirectChannel(replaced, processed.append)
    with trio.testing.assert_no_checkpoints():
        await channel.send(bytes(YIELD_BYTES - 1))
    with trio.testing.assert_checkpoints():
        await channel.send(b"x")
    with trio.testing.assert_no_checkpoints():
        await channel.send(b"x")
    assert len(processed) == 3
    await channel.aclose()


async def test_error_of_the_receiver_is_raised_and_stops_the_delivery() -> None:
    async with transports() as (client, server):
        processed: list[bytes] = []

        def process(payload: bytes) -> None:
            processed.append(payload)
            if payload == b"bad":
                raise ZeroDivisionError

        for payload in (b"good", b"bad", b"behind"):
            await client.send(payload)
        with pytest.raises(ZeroDivisionError):
            await server.receive_into(process)
        await trio.testing.wait_all_tasks_blocked(0.05)
        assert processed == [b"good", b"bad"]


async def test_text_message_is_rejected_by_receive_into() -> None:
    async with transports() as (client, server):
        await client._websocket.send_message("text")
        with pytest.raises(RemoteProtocolError, match="only binary messages are allowed"):
            await server.receive_into(lambda _: None)


async def test_small_payload_is_sent_without_a_switch_of_tasks() -> None:
    """This fails if a new version of the library no longer uses the lock that kvp2p replaces."""
    async with transports() as (client, server), trio.open_nursery() as nursery:
        has_switched = trio.Event()

        async def other_task() -> None:
            has_switched.set()
            await trio.lowlevel.checkpoint()

        await trio.testing.wait_all_tasks_blocked()
        nursery.start_soon(other_task)
        await client.send(b"x")
        assert not has_switched.is_set()
        assert await server.receive() == b"x"


@asynccontextmanager
async def receiving(transport: Transport) -> AsyncIterator[list[bytes]]:
    """Yield the list of the payloads that a transport has received."""
    payloads: list[bytes] = []

    async def receive() -> None:
        with suppress(LinkClosed):
            await transport.receive_into(payloads.append)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(receive)
        await trio.testing.wait_all_tasks_blocked()
        yield payloads
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("is_client", [True, False])
async def test_frames_of_all_lengths_arrive(is_client: bool) -> None:
    async with transports() as ends, trio.open_nursery() as nursery:
        sender, receiver = ends if is_client else reversed(ends)
        sent = [bytes([length % 251]) * length for length in (1, 125, 126, 127, 65_535, 65_536, 2)]

        async def send() -> None:
            for payload in sent:
                if not sender.send_nowait(payload):
                    await sender.send(payload)

        nursery.start_soon(send)
        assert [await receiver.receive() for _ in sent] == sent


async def test_library_sends_no_frame_inside_one_that_was_begun() -> None:
    async with transports() as (client, server), trio.open_nursery() as nursery:
        payload, count = bytes(range(256)) * 1_000, 1
        while client.send_nowait(payload):
            count += 1
        nursery.start_soon(client._websocket.pong)
        async with receiving(server) as payloads:
            await client.send(payload)
            await until(lambda: len(payloads) == count)
        assert payloads == [payload] * count
