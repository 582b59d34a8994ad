"""The unix socket stream: the calling task sends, and waits only for the kernel."""

import socket
from collections import deque
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing, contextmanager

import pytest
import trio
import trio.testing

from kvp2p.runtime.ipc.stream import UnixStream

PIECE = b"0123456789abcdef" * 4_096


@contextmanager
def connected() -> Iterator[tuple[UnixStream, deque[bytes], trio.SocketStream]]:
    """Yield a stream, the queue whose bytes it sends, and the other end of the connection."""
    near, far = socket.socketpair(socket.AF_UNIX)
    queue: deque[bytes] = deque()
    other = trio.SocketStream(trio.socket.from_stdlib_socket(far))
    with far, closing(UnixStream(near, lambda: queue.popleft() if queue else b"")) as stream:
        yield stream, queue, other


@asynccontextmanager
async def pushing(stream: UnixStream) -> AsyncIterator[None]:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(stream.push)
        await trio.testing.wait_all_tasks_blocked()
        yield
        nursery.cancel_scope.cancel()


async def receive_exactly(stream: trio.SocketStream, count: int) -> bytes:
    data = b""
    while len(data) < count:
        data += await stream.receive_some(65_536)
    return data


async def test_flush_sends_all_waiting_bytes_in_the_same_call() -> None:
    with connected() as (stream, queue, other):
        queue.extend([b"one ", b"two"])
        stream.flush()
        assert not queue
        assert await other.receive_some() == b"one two"


async def test_flush_soon_sends_bytes_together_with_later_ones() -> None:
    with connected() as (stream, queue, other):
        async with pushing(stream):
            queue.append(b"one ")
            stream.flush_soon()
            queue.append(b"two")
            assert await other.receive_some() == b"one two"


async def test_push_sends_bytes_that_were_queued_before_it_started() -> None:
    with connected() as (stream, queue, other):
        queue.append(b"early")
        stream.flush_soon()
        async with pushing(stream):
            assert await other.receive_some() == b"early"


async def test_bytes_that_the_kernel_refused_are_sent_first_and_in_order() -> None:
    with connected() as (stream, queue, other):
        pieces = [bytes([number]) * len(PIECE) for number in range(32)]
        async with pushing(stream):
            queue.extend(pieces)
            stream.flush()
            left = len(queue)
            assert 0 < left < len(pieces)
            stream.flush()
            stream.flush_soon()
            await trio.testing.wait_all_tasks_blocked()
            assert len(queue) == left
            assert await receive_exactly(other, len(pieces) * len(PIECE)) == b"".join(pieces)


async def test_receive_returns_bytes_and_then_the_end_of_the_stream() -> None:
    with connected() as (stream, _, other):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(other.send_all, b"data")
            assert await stream.receive() == b"data"
        await other.send_eof()
        assert await stream.receive() == b""


@pytest.mark.parametrize("is_full", [False, True], ids=["idle", "while the kernel buffer is full"])
async def test_push_raises_when_the_connection_is_broken(is_full: bool) -> None:
    with connected() as (stream, queue, other):
        with pytest.raises(ExceptionGroup) as raised:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(stream.push)
                await trio.testing.wait_all_tasks_blocked()
                queue.extend([PIECE] * 32 if is_full else [])
                stream.flush()
                await other.aclose()
                queue.append(PIECE)
                stream.flush()  # does not raise
        assert raised.group_contains(BrokenPipeError)
