"""One end of the unix socket between the node process and another local process.

Keeps true: the stream calls `take` for more bytes only when it has sent all bytes of the previous
call [I9]. So it never holds more than one result of `take`.
In and out: `flush` gets bytes from `take` and sends them at once. If the kernel does not accept all
of them, the task `push` sends the rest.

`trio.SocketStream` is not used, because it lets other tasks run after each message that it sends or
receives. These task switches took most of the processor time of a write.
"""

import socket
from collections.abc import Callable

import trio

# The size of the buffer for each read. With a larger buffer, the allocator would map and unmap
# memory at each read.
RECEIVE_BYTES = 65_536


class UnixStream:
    """A connected unix socket. It calls `take` to get the next bytes to send, or b"" if there are
    none.
    """

    __slots__ = ("_push_wanted", "_socket", "_take", "_unsent")

    def __init__(self, connected: socket.socket, take: Callable[[], bytes]) -> None:
        connected.setblocking(False)
        self._socket = connected
        self._take = take
        # bytes that `take` has returned and the kernel has not accepted yet
        self._unsent: bytes | memoryview = b""
        self._push_wanted = trio.lowlevel.ParkingLot()

    def close(self) -> None:
        """Close the socket, and wake the tasks that wait for it."""
        trio.lowlevel.notify_closing(self._socket)
        self._socket.close()

    def flush(self) -> None:
        """Send as many waiting bytes as the kernel accepts now.

        This raises no error. If the connection is broken, `push` raises the error.
        """
        if self._unsent:
            return  # `push` continues when the kernel has room
        try:
            self._send()
        except OSError:
            self._push_wanted.unpark()

    def flush_soon(self) -> None:
        """Let `push` send the waiting bytes in the next scheduler round, together with all bytes
        that are queued until then.
        """
        self._push_wanted.unpark()

    async def push(self) -> None:
        """Until cancelled, send what `flush` could not send. Raises OSError if the connection is
        broken.
        """
        while True:
            self._send()
            if self._unsent:
                await trio.lowlevel.wait_writable(self._socket)
            else:
                await self._push_wanted.park()

    def _send(self) -> None:
        while data := self._unsent or self._take():
            # Keep the bytes in `_unsent` while they are being sent. `flush` ignores errors. `push`
            # then tries to send these bytes again, gets the same error, and raises it.
            self._unsent = data
            try:
                sent = self._socket.send(data)
            except BlockingIOError:
                sent = 0
            self._unsent = memoryview(data)[sent:] if sent < len(data) else b""
            if self._unsent:
                self._push_wanted.unpark()
                return

    async def receive(self) -> bytes:
        """Wait for bytes and return them, or b"" at the end of the stream. Raises OSError if the
        connection is broken.
        """
        while True:
            await trio.lowlevel.wait_readable(self._socket)
            try:
                return self._socket.recv(RECEIVE_BYTES)
            except BlockingIOError:
                continue
