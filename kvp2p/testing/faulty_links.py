"""The links of the fault proxy, with their faults and the connections that pass through them.

Decides: when the bytes that one node has sent reach the other node.
Keeps true: as long as a connection stays open, no fault drops, changes or reorders its bytes. While
a link is cut, the node at its end does not learn that the other node has closed or reset a
connection. For each direction of a connection the proxy buffers at most HELD_BYTES_MAX, or
PIPE_BYTES_MAX on a link with a delay. The buffers of the kernel come on top of that.

The faults of a directed link, which carries the bytes from node x to node y:

    cut         Nothing passes: no bytes, no end of a connection, no new connection. The proxy
                stops reading from x, so x's send buffers fill up. Everything that waits is
                delivered when the link is mended. The link from y to x still works. (On a real
                network it would stop too, because TCP's acknowledgements could not pass.)
    stall       Bytes wait, as if y did not read them. New connections and resets still pass.
    delay_ms    Each byte arrives this many milliseconds later.
    rate_kbps   All connections on the link together carry at most this many kilobits per second.
    reset       This happens once: y's end of each open connection is reset. x notices it when it
                next sends something.
"""

import fcntl
import socket
import struct
import sys
import termios
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

import trio

from kvp2p.linux import TCP_NOTSENT_LOWAT

# The most bytes that the proxy holds for one direction of a connection, on a link without a delay.
# The limit is small, so that a sender is soon blocked when the link is cut.
HELD_BYTES_MAX = 64 * 1024
# The same limit for a link with a delay. A line with 80 Mbit/s and a delay of 100 ms has this many
# bytes on their way.
PIPE_BYTES_MAX = 1024 * 1024
# The size of the kernel's send buffer and receive buffer for each socket (Linux doubles this
# number). By default these buffers grow up to 6 MB, and a sender could go on for a long time after
# a cut.
SOCKET_BUFFER_BYTES = 64 * 1024
# The most bytes of a socket that wait in the kernel to be sent (TCP_NOTSENT_LOWAT). Nodes use the
# same limit.
NOT_SENT_BYTES_MAX = 16 * 1024
READ_BYTES = 64 * 1024
# A link with a limited rate passes bytes on in pieces. One piece is what the rate allows in this
# time. With smaller pieces the proxy would use too much processor time.
PIECE_SECONDS = 0.02


class Faults(NamedTuple):
    """The faults of a directed link. A `rate_kbps` of 0 means no limit."""

    cut: bool = False
    stall: bool = False
    delay_ms: int = 0
    rate_kbps: int = 0


NO_FAULTS = Faults()


class FaultLink:
    """The link from one node to another, with its faults and its connections."""

    def __init__(self, source: str, target: str) -> None:
        self.source = source
        self.target = target
        self.faults = NO_FAULTS
        self.free_at = 0.0  # with a limited rate, the next byte waits until this time
        self.connections: list[ProxiedConnection] = []  # the connections that use this link
        self._changes = trio.lowlevel.ParkingLot()

    def set(self, faults: Faults) -> None:
        """Replace all faults."""
        self.faults = faults
        self.free_at = 0.0
        self.notify()

    def notify(self) -> None:
        """Wake all tasks that wait for a change of this link."""
        self._changes.unpark_all()

    async def change(self) -> None:
        """Wait for the next `notify`."""
        await self._changes.park()

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait until a condition holds. It is checked now and after each `notify`."""
        while not condition():
            await self.change()

    async def until_mended(self) -> None:
        """Wait until the link is not cut."""
        await self.until(lambda: not self.faults.cut)

    def reset(self) -> None:
        """Reset the receiving node's end of each connection."""
        for connection in list(self.connections):
            connection.reset(self)

    @property
    def waiting_bytes(self) -> int:
        """The number of bytes that wait to pass this link, in the proxy or in the kernel. It shows
        whether a fault has an effect.
        """
        return sum(connection.waiting_bytes(self) for connection in self.connections)

    @property
    def held_bytes_max(self) -> int:
        """The most bytes that the proxy may hold for one connection on this link."""
        faults = self.faults
        if not faults.delay_ms:
            return HELD_BYTES_MAX
        if not faults.rate_kbps:
            return PIPE_BYTES_MAX
        return min(PIPE_BYTES_MAX, HELD_BYTES_MAX + faults.rate_kbps * faults.delay_ms // 8)

    @property
    def piece_bytes_max(self) -> int:
        """The most bytes that may pass in one piece."""
        rate_kbps = self.faults.rate_kbps
        return max(1, int(rate_kbps * 125 * PIECE_SECONDS)) if rate_kbps else READ_BYTES

    def note_passed(self, byte_count: int) -> None:
        """Record that bytes have passed. If the rate is limited, the next bytes must wait."""
        rate_kbps = self.faults.rate_kbps
        if rate_kbps:
            self.free_at = max(self.free_at, trio.current_time()) + byte_count / (rate_kbps * 125)


class _Pump:
    """One direction of a connection. One task runs `read`, which takes bytes from the sender, and
    another task runs `write`, which passes them on. Both raise OSError when the connection fails.
    """

    def __init__(
        self, link: FaultLink, back: FaultLink, source: socket.socket, sink: socket.socket
    ) -> None:
        self.link = link
        self.held_bytes = 0
        self._back = back
        self._source = source
        self._sink = sink
        # The held data, in pieces, each with the time from which it may pass. An empty piece ends
        # the stream.
        self._queue: deque[tuple[float, memoryview]] = deque()

    async def read(self) -> None:
        """Read until the end of the stream. On a link without faults, `read` also writes the data
        at once: handing it to the task of `write` would double the processor time.
        """
        link = self.link
        while True:
            await link.until(self._may_read)
            await trio.lowlevel.wait_readable(self._source)
            if not self._may_read():
                continue
            try:
                data = memoryview(
                    self._source.recv(min(READ_BYTES, link.held_bytes_max - self.held_bytes))
                )
            except BlockingIOError:
                continue
            if not data:
                self._hold(data)
                return
            if not self._queue and link.faults == NO_FAULTS:
                data = data[await self._pass_on(data) :]
            if data:
                self._hold(data)

    @property
    def waiting_bytes(self) -> int:
        """The number of bytes that the proxy holds or has not read yet."""
        unread = (
            fcntl.ioctl(self._source, termios.FIONREAD, bytes(4))
            if self._source.fileno() >= 0
            else bytes(4)
        )
        return self.held_bytes + int.from_bytes(unread, sys.byteorder)

    def _may_read(self) -> bool:
        return not self.link.faults.cut and self.held_bytes < self.link.held_bytes_max

    def _hold(self, data: memoryview) -> None:
        self._queue.append((trio.current_time() + self.link.faults.delay_ms / 1_000, data))
        self.held_bytes += len(data)
        self.link.notify()

    async def write(self) -> None:
        """Write each piece of the held data as soon as it may pass, until the end of the stream."""
        link = self.link
        while True:
            await link.until(self._may_write)
            due_at, data = self._queue[0]
            due_at = max(due_at, link.free_at if link.faults.rate_kbps else 0)
            if due_at > trio.current_time():
                with trio.move_on_at(due_at):
                    await link.change()
                continue
            if not data:
                self._sink.shutdown(socket.SHUT_WR)
                return
            passed = await self._pass_on(data[: link.piece_bytes_max])
            if not passed:
                await trio.lowlevel.wait_writable(self._sink)
                continue
            if passed == len(data):
                self._queue.popleft()
            else:
                self._queue[0] = (due_at, data[passed:])
            self.held_bytes -= passed
            link.note_passed(passed)
            link.notify()

    def _may_write(self) -> bool:
        return bool(self._queue) and not self.link.faults.cut and not self.link.faults.stall

    async def _pass_on(self, data: memoryview) -> int:
        """Write as much as the kernel accepts now, and return the number of bytes."""
        try:
            return self._sink.send(data)
        except BlockingIOError:
            return 0
        except OSError:
            # The receiver has closed the connection. The sender learns this over the link back, so
            # wait while that link is cut.
            await self._back.until_mended()
            raise


class ProxiedConnection:
    """A connection between two nodes. `there` is the link from the node that opened the connection
    to the other node, and `back` is the link in the opposite direction.
    """

    def __init__(
        self, there: FaultLink, back: FaultLink, near: socket.socket, far: socket.socket
    ) -> None:
        self._ends = {there: far, back: near}  # the socket at the end of each link
        self._pumps = (_Pump(there, back, near, far), _Pump(back, there, far, near))
        self._reset: set[FaultLink] = set()
        self._scope = trio.CancelScope()

    @property
    def held_bytes(self) -> int:
        """The number of bytes that the proxy holds for both directions, without those in the
        kernel.
        """
        return sum(pump.held_bytes for pump in self._pumps)

    def waiting_bytes(self, link: FaultLink) -> int:
        """Return how many bytes of this connection wait to pass one of its two links."""
        return sum(pump.waiting_bytes for pump in self._pumps if pump.link is link)

    def reset(self, *links: FaultLink) -> None:
        """Reset the connection at the receiving ends of these links, or at both ends if no link is
        given.
        """
        self._reset.update(links or self._ends)
        self._scope.cancel()

    async def run(self) -> None:
        """Forward bytes until both directions have ended, or until one end fails or is reset. Then
        close both sockets.
        """
        for link in self._ends:
            link.connections.append(self)
        try:
            await self._forward()
            if len(self._reset) == 1:
                await self._end_the_other(*self._reset)
        finally:
            for link, end in self._ends.items():
                link.connections.remove(self)
                close(end, by_reset=bool(self._reset))

    async def _forward(self) -> None:
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    for pump in self._pumps:
                        nursery.start_soon(pump.read)
                        nursery.start_soon(pump.write)
        except* OSError:
            self._reset.update(self._ends)

    async def _end_the_other(self, reset: FaultLink) -> None:
        """Reset the connection of the node at the end of the link `reset`. Then wait until the
        other node sends something: on a real network, it would notice the reset only then. The
        caller resets the connection of this other node afterwards.
        """
        close(self._ends[reset], by_reset=True)
        (back,) = (link for link in self._ends if link is not reset)
        with trio.CancelScope() as self._scope:
            await reset.until_mended()
            await trio.lowlevel.wait_readable(self._ends[back])
            await back.until_mended()
        self._reset.update(self._ends)


def tune(end: socket.socket) -> socket.socket:
    """Give a socket small buffers, and make the kernel send small pieces without delay."""
    end.setblocking(False)
    end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SOCKET_BUFFER_BYTES)
    end.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, SOCKET_BUFFER_BYTES)
    end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    end.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, NOT_SENT_BYTES_MAX)
    return end


def close(end: socket.socket, *, by_reset: bool) -> None:
    """Close a socket, unless it is closed already."""
    if end.fileno() < 0:
        return
    if by_reset:
        end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    trio.lowlevel.notify_closing(end)
    end.close()


def is_established(end: socket.socket) -> bool:
    """Return whether the other end has neither closed nor reset the connection."""
    # The first byte is tcp_info.tcpi_state, and 1 is TCP_ESTABLISHED.
    return end.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0] == 1
