"""The fault proxy between real sockets on loopback: delays, limits, cuts and resets."""

import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from functools import partial
from typing import Any

import pytest
import trio

from kvp2p.testing.fault_proxy import CONNECTIONS_MAX, FaultProxy, ProxyRoute
from kvp2p.testing.faulty_links import HELD_BYTES_MAX, PIPE_BYTES_MAX, FaultLink
from kvp2p.testing.node_main import PROXY_HOST
from kvp2p.testing.ports import choose_ports
from kvp2p.testing.state_file import HOST
from tests.waiting import until

QUIET_SECONDS = 0.15  # bytes that the proxy does not hold back arrive much earlier


class Node:
    """A node as the proxy sees it: it listens, and dials from its own address."""

    def __init__(self, name: str, number: int) -> None:
        self.name = name
        self.address = f"127.0.7.{number}"
        (self.port,) = choose_ports(1)
        self.streams: list[trio.SocketStream] = []
        self._send, self._accepted = trio.open_memory_channel[trio.SocketStream](100)

    async def run(self, proxy: FaultProxy, *, task_status: trio.TaskStatus[None]) -> None:
        async with trio.open_nursery() as nursery:
            await nursery.start(partial(trio.serve_tcp, self._accept, self.port, host=HOST))
            proxy.add(ProxyRoute(self.name, self.address, (self.port,)))
            task_status.started()

    async def _accept(self, stream: trio.SocketStream) -> None:
        self.streams.append(stream)
        await self._send.send(stream)
        await trio.sleep_forever()

    async def dial(self, port: int, address: str = "") -> trio.SocketStream:
        stream = await trio.open_tcp_stream(PROXY_HOST, port, local_address=address or self.address)
        self.streams.append(stream)
        return stream

    async def accept(self) -> trio.SocketStream:
        return await self._accepted.receive()

    def has_accepted(self) -> bool:
        return bool(self._accepted.statistics().current_buffer_used)


class Pair:
    """Two nodes and the links between them."""

    def __init__(self) -> None:
        self.proxy = FaultProxy()
        self.a = Node("a", 1)
        self.b = Node("b", 2)

    @property
    def there(self) -> FaultLink:
        return self.proxy.links["a", "b"]

    @property
    def back(self) -> FaultLink:
        return self.proxy.links["b", "a"]

    async def connect(self) -> tuple[trio.SocketStream, trio.SocketStream]:
        """Let a dial b, and return both ends of the connection."""
        near = await self.dial()
        return near, await self.b.accept()

    async def dial(self) -> trio.SocketStream:
        return await self.a.dial(self.b.port)


def change(link: FaultLink, **faults: Any) -> None:
    link.set(link.faults._replace(**faults))


@asynccontextmanager
async def running() -> AsyncIterator[Pair]:
    pair = Pair()
    async with trio.open_nursery() as nursery:
        await nursery.start(pair.proxy.run)
        for node in (pair.a, pair.b):
            await nursery.start(node.run, pair.proxy)
        try:
            yield pair
        finally:
            nursery.cancel_scope.cancel()
            for stream in pair.a.streams + pair.b.streams:
                stream.socket.close()


async def receive(stream: trio.SocketStream, byte_count: int) -> bytes:
    data = b""
    while len(data) < byte_count:
        more = await stream.receive_some(byte_count - len(data))
        assert more, f"the stream ended after {data[-50:]!r}"
        data += more
    return data


async def hears_nothing(stream: trio.SocketStream) -> bool:
    """Return whether nothing arrives within `QUIET_SECONDS`: no bytes, no end and no reset."""
    with trio.move_on_after(QUIET_SECONDS) as scope:
        await trio.lowlevel.wait_readable(stream.socket)
    return scope.cancelled_caught


async def is_reset(stream: trio.SocketStream) -> bool:
    try:
        return await stream.receive_some(1) == b"never"
    except trio.BrokenResourceError:
        return True


async def test_bytes_and_ends_pass_in_both_directions() -> None:
    async with running() as pair:
        near, far = await pair.connect()
        assert far.socket.getpeername()[0] == pair.a.address
        large = bytes(range(256)) * 8_000
        async with trio.open_nursery() as nursery:
            for sender in (near, far):
                nursery.start_soon(sender.send_all, large)
            for receiver in (near, far):
                assert await receive(receiver, len(large)) == large
        await near.send_eof()
        assert await far.receive_some() == b""
        await far.send_all(b"still open this way")
        assert await receive(near, 19) == b"still open this way"
        await far.aclose()
        assert await near.receive_some() == b""
        await until(lambda: not pair.there.connections)
        assert pair.proxy._kept["a", pair.b.port] == []


@pytest.mark.slow
async def test_delay_applies_to_one_direction_and_keeps_the_order() -> None:
    async with running() as pair:
        near, far = await pair.connect()
        change(pair.there, delay_ms=300)
        began = trio.current_time()
        await near.send_all(b"slow")
        await far.send_all(b"quick")
        assert await receive(near, 5) == b"quick"
        assert trio.current_time() - began < 0.25
        change(pair.there, delay_ms=0)  # earlier bytes keep their delay
        await near.send_all(b"later")
        assert await receive(far, 9) == b"slowlater"
        assert 0.295 < trio.current_time() - began < 5


@pytest.mark.slow
async def test_rate_limits_all_connections_of_a_link_together() -> None:
    async with running() as pair:
        ends = [await pair.connect() for _ in range(2)]
        change(pair.there, rate_kbps=1_600)  # 200 000 bytes a second
        began = trio.current_time()
        async with trio.open_nursery() as nursery:
            for near, far in ends:
                nursery.start_soon(near.send_all, bytes(50_000))
                nursery.start_soon(receive, far, 50_000)
        assert 0.45 < trio.current_time() - began < 5
        began = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ends[0][1].send_all, bytes(200_000))
            await receive(ends[0][0], 200_000)
        assert trio.current_time() - began < 0.9, "the limit applies to the other direction"


@pytest.mark.slow
async def test_cut_holds_bytes_and_sends_them_in_order_when_it_is_mended() -> None:
    async with running() as pair:
        near, far = await pair.connect()
        await near.send_all(b"before ")
        assert await receive(far, 7) == b"before "
        change(pair.there, cut=True)
        await near.send_all(b"during ")
        await far.send_all(b"the other way")
        assert await receive(near, 13) == b"the other way"
        assert await hears_nothing(far)
        await near.send_all(b"more ")
        assert await hears_nothing(far)
        assert (pair.there.waiting_bytes, pair.back.waiting_bytes) == (len(b"during more "), 0)
        change(pair.there, cut=False)
        await near.send_all(b"after")
        assert await receive(far, 17) == b"during more after"


async def test_cut_also_holds_bytes_that_were_delayed_before() -> None:
    async with running() as pair:
        near, far = await pair.connect()
        change(pair.there, delay_ms=50)
        await near.send_all(b"under way")
        await trio.sleep(0.02)
        change(pair.there, cut=True)
        assert await hears_nothing(far)
        change(pair.there, cut=False)
        assert await receive(far, 9) == b"under way"


@pytest.mark.slow
@pytest.mark.parametrize(("delay_ms", "bytes_max"), [(0, HELD_BYTES_MAX), (50, PIPE_BYTES_MAX)])
async def test_cut_link_under_load_holds_a_limited_number_of_bytes(
    delay_ms: int, bytes_max: int
) -> None:
    sent = received = 0
    piece = bytes(100_000)

    async def send(stream: trio.SocketStream) -> None:
        nonlocal sent
        while True:
            await stream.send_all(piece)
            sent += len(piece)

    async def take(stream: trio.SocketStream) -> None:
        nonlocal received
        while True:
            received += len(await stream.receive_some(65_536))

    async with running() as pair, trio.open_nursery() as nursery:
        near, far = await pair.connect()
        change(pair.there, delay_ms=delay_ms)
        near.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 65_536)
        (connection,) = pair.there.connections
        nursery.start_soon(send, near)
        nursery.start_soon(take, far)
        await until(lambda: received > 4_000_000)
        change(pair.there, cut=True)
        await trio.sleep(QUIET_SECONDS)
        assert connection.held_bytes <= bytes_max
        before = sent, received
        await trio.sleep(QUIET_SECONDS)
        assert before[1] == received, "bytes pass a cut link"
        # The proxy holds at most `bytes_max`. All other bytes on their way are in buffers of the
        # kernel.
        assert sent - received < bytes_max + 1_000_000
        change(pair.there, cut=False)
        await until(lambda: received > before[0] + 1_000_000)
        nursery.cancel_scope.cancel()


async def test_end_of_a_connection_does_not_pass_a_cut() -> None:
    async with running() as pair:
        near, far = await pair.connect()
        change(pair.there, cut=True)
        await near.send_all(b"last words")
        await near.aclose()
        assert await hears_nothing(far)
        change(pair.there, cut=False)
        assert await receive(far, 10) == b"last words"
        assert await far.receive_some() == b""


async def test_sender_to_a_closed_connection_gets_the_reset_when_the_way_back_is_mended() -> None:
    async with running() as pair:
        near, far = await pair.connect()
        change(pair.back, cut=True)
        far.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
        await far.aclose()  # SO_LINGER turns this into a reset
        await near.send_all(b"to nobody")
        await trio.sleep(0.02)
        await near.send_all(b"to nobody")
        assert await hears_nothing(near)
        change(pair.back, cut=False)
        assert await is_reset(near)


@pytest.mark.parametrize("is_there", [True, False])
async def test_new_connection_waits_for_the_end_of_a_cut_in_either_direction(
    is_there: bool,
) -> None:
    async with running() as pair:
        link = pair.there if is_there else pair.back
        change(link, cut=True)
        near = await pair.dial()
        await near.send_all(b"hello")
        await trio.sleep(QUIET_SECONDS)
        assert not pair.b.has_accepted()
        change(link, cut=False)
        assert await receive(await pair.b.accept(), 5) == b"hello"


async def test_dial_that_is_closed_during_a_cut_never_arrives() -> None:
    async with running() as pair:
        change(pair.there, cut=True)
        near = await pair.dial()
        await near.send_all(b"hello")
        await near.aclose()
        await trio.sleep(0.02)
        change(pair.there, cut=False)
        await trio.sleep(QUIET_SECONDS)
        assert not pair.b.has_accepted()
        assert pair.proxy._kept["a", pair.b.port] == []


async def test_number_of_dials_during_a_cut_is_limited_and_the_oldest_are_reset() -> None:
    async with running() as pair:
        change(pair.there, cut=True)
        dialled = []
        for _ in range(CONNECTIONS_MAX + 2):
            dialled.append(await pair.dial())
            await trio.sleep(0.005)  # so that the proxy accepts the dials in this order
        assert [await is_reset(stream) for stream in dialled[:2]] == [True, True]
        assert len(pair.proxy._kept["a", pair.b.port]) == CONNECTIONS_MAX
        assert await hears_nothing(dialled[2])
        change(pair.there, cut=False)
        for _ in range(CONNECTIONS_MAX):
            await pair.b.accept()


async def test_stalled_link_passes_connections_and_resets_but_no_bytes() -> None:
    async with running() as pair:
        change(pair.there, stall=True)
        near, far = await pair.connect()
        await near.send_all(b"stands still")
        assert await hears_nothing(far)
        change(pair.there, stall=False)
        assert await receive(far, 12) == b"stands still"
        change(pair.there, stall=True)
        near.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
        await near.aclose()
        assert await is_reset(far)


@pytest.mark.slow
async def test_reset_ends_one_side_at_once_and_the_other_when_it_sends() -> None:
    async with running() as pair:
        near, far = await pair.connect()
        pair.there.reset()
        assert await is_reset(far)
        assert await hears_nothing(near)
        change(pair.back, cut=True)
        await near.send_all(b"are you there?")
        assert await hears_nothing(near)
        change(pair.back, cut=False)
        assert await is_reset(near)
        near, far = await pair.connect()
        await near.send_all(b"a new one")
        assert await receive(far, 9) == b"a new one"


@pytest.mark.parametrize("pause", [0, 0.02])
async def test_reset_of_both_directions_ends_both_sides_at_once(pause: float) -> None:
    async with running() as pair:
        near, far = await pair.connect()
        pair.back.reset()
        await trio.sleep(pause)
        pair.there.reset()
        assert await is_reset(far)
        assert await is_reset(near)
        await until(lambda pair=pair: not pair.there.connections)


async def test_dial_to_a_node_that_is_down_is_reset() -> None:
    async with running() as pair:
        (port,) = choose_ports(1)
        pair.proxy.add(ProxyRoute("c", "127.0.7.3", (port,)))
        assert await is_reset(await pair.a.dial(port))


async def test_link_without_faults_carries_any_number_of_connections() -> None:
    async with running() as pair:
        (near, far), *_ = [await pair.connect() for _ in range(CONNECTIONS_MAX + 2)]
        await near.send_all(b"the oldest")
        assert await receive(far, 10) == b"the oldest"


@pytest.mark.parametrize("address", ["127.0.7.9", "127.0.7.1"])
async def test_connection_from_an_unknown_address_is_reset(address: str) -> None:
    async with running() as pair:
        stream = await pair.b.dial(pair.a.port, address)
        assert await is_reset(stream)


async def test_log_lines_of_the_proxy_start_with_the_time_as_those_of_nodes(
    capsys: pytest.CaptureFixture[str],
) -> None:
    async with (
        running() as pair,
        await pair.a.dial(pair.b.port, "127.0.7.9") as stranger,
    ):
        with pytest.raises(trio.BrokenResourceError):
            await stranger.receive_some()
    time, _, text = capsys.readouterr().out.partition(" ")
    assert datetime.fromisoformat(time).tzinfo == UTC
    assert (len(time), time[-1]) == (27, "Z")
    assert "dials b" in text
