"""Sends the responses of one connection. Large values are read and sent chunk by chunk.

Decides: when bytes are passed to the kernel.
Keeps true: bytes leave in the order in which they were added. While a value is streamed, nothing is
added. [I9] The pipeline answers no request while `waiting_bytes` is HTTP_RESPONSE_BUFFER_BYTES_MAX
or more. A stream counts as that many bytes, so no further request is answered before it ends.
In and out: `flush` sends all ready bytes in one call. If the kernel does not accept all of them, a
task sends the rest. This task also sends streamed values, and lets other tasks run after each
chunk.
"""

from __future__ import annotations

import math
import socket
import struct
from collections.abc import Callable
from time import monotonic
from typing import Final

import structlog
import trio

from kvp2p.core.errors import StoreError, ValueUnavailable
from kvp2p.core.limits import HTTP_RESPONSE_BUFFER_BYTES_MAX, HTTP_STREAM_NOT_SENT_BYTES
from kvp2p.http.gateway.counters import Counters
from kvp2p.net.linux import TCP_NOTSENT_LOWAT
from kvp2p.net.tls.tls_socket import TlsSocket
from kvp2p.runtime.cache.value_stream import ValueStream

_LOG = structlog.get_logger("kvp2p.gateway")
_RESET: Final = struct.pack("ii", 1, 0)  # SO_LINGER of 0 s: `close` drops all unsent bytes
_DAMAGED: Final = (
    "the connection was closed in the middle of the value; "
    "run `kvp2p scrub` to find all damaged rows"
)


class ResponseSender:
    """The sending half of a connection.

    The client is too slow if it accepts no bytes for `timeout_seconds`. `on_sent` is called when
    the task of `_send_rest` has sent everything, `abort` when the connection must be closed.
    """

    def __init__(
        self,
        nursery: trio.Nursery,
        counters: Counters,
        timeout_seconds: float,
        sock: socket.socket | TlsSocket,
        on_sent: Callable[[], None],
        abort: Callable[[], None],
    ) -> None:
        self._nursery = nursery
        self._counters = counters
        self._timeout_seconds = timeout_seconds
        self._socket = sock
        self._on_sent = on_sent
        self._abort = abort
        self._stream: ValueStream | None = None
        self._send_deadline = math.inf
        self.is_closed = False
        self.is_sending = False  # whether the task of `_send_rest` runs
        self.parts: list[bytes] = []
        # The unsent bytes in `parts` and in `_send_rest`. An unfinished stream counts as
        # HTTP_RESPONSE_BUFFER_BYTES_MAX.
        self.waiting_bytes = 0

    @property
    def deadline(self) -> float:
        """Return when the client counts as too slow, in monotonic seconds."""
        return (
            self._send_deadline
            if self._stream is None
            else min(self._send_deadline, self._stream.deadline)
        )

    @property
    def is_streaming(self) -> bool:
        """Return whether a value is being streamed. Until it ends, nothing may be added."""
        return self._stream is not None

    def add(self, data: bytes) -> None:
        """Send these bytes with the next `flush`."""
        assert self._stream is None, "no response may follow an unfinished stream"
        self.parts.append(data)
        self.waiting_bytes += len(data)

    def add_stream(self, stream: ValueStream) -> None:
        """Send a value after the bytes that were added. The sender closes the stream."""
        assert self._stream is None, "a connection has one stream at a time"
        self.limit_unsent_bytes()
        self._stream = stream
        self.waiting_bytes += HTTP_RESPONSE_BUFFER_BYTES_MAX

    def limit_unsent_bytes(self) -> None:
        """Let the kernel keep few unsent bytes, so that a client that stops reading is noticed."""
        if self._socket.family != socket.AF_UNIX:
            self._socket.setsockopt(
                socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, HTTP_STREAM_NOT_SENT_BYTES
            )

    def flush(self) -> None:
        """Send all ready bytes in one call. A task sends what the kernel does not accept."""
        if self.is_sending or self.is_closed:
            return
        if self.parts:
            data, self.parts = b"".join(self.parts), []
            sent = self._send(data)
            if sent < len(data):
                self._start_task(memoryview(data)[sent:])
                return
        if self._stream is not None:
            self._start_task(memoryview(b""))

    def send_now(self, data: bytes) -> bool:
        """Send bytes while nothing else is unsent. If the result is False, call `flush`."""
        try:
            sent = self._socket.send(data)
        except OSError:
            sent = 0  # `flush` finds the error again
        self._counters.bytes_sent += sent
        if sent == len(data):
            return True
        self.add(data[sent:])
        return False

    def _start_task(self, rest: memoryview) -> None:
        if not self.is_closed:
            self.is_sending = True
            self._nursery.start_soon(self._send_rest, rest)

    def _send(self, data: bytes | memoryview) -> int:
        try:
            sent = self._socket.send(data)
        except BlockingIOError:
            return 0
        except OSError:
            self._abort()
            return 0
        self.waiting_bytes -= sent
        self._counters.bytes_sent += sent
        return sent

    async def _send_rest(self, rest: memoryview) -> None:
        """Send `rest`, and all bytes that are added meanwhile, as fast as the client reads."""
        try:
            while not self.is_closed:
                if not rest:
                    if not self.parts and self._stream is not None and self._stream.wait:
                        self._send_deadline = math.inf  # the client is not the slow one
                        await self._stream.wait()
                    rest = memoryview(self._next())
                    if not rest:
                        break
                self._send_deadline = monotonic() + self._timeout_seconds
                await trio.lowlevel.wait_writable(self._socket)
                rest = rest[self._send(rest) :]
        except trio.ClosedResourceError:
            return
        except ValueUnavailable:  # the cache has logged why
            self._abort()
        self._send_deadline = math.inf
        self.is_sending = False
        self._on_sent()

    def _next(self) -> bytes:
        data, self.parts = b"".join(self.parts), []
        if data:
            return data
        chunk = b""
        if self._stream is not None:
            try:
                chunk = self._stream.next_chunk()
            except StoreError as error:
                namespace, key = self._stream.at
                _LOG.error(
                    "value_damaged",
                    namespace=namespace.hex(),
                    key=key,
                    error=str(error),
                    advice=_DAMAGED,
                )
                self._abort()
            except Exception:  # noqa: BLE001  a bug may end this connection, but not the others: they share the nursery
                _LOG.exception("connection_failed")
                self._abort()
            self.waiting_bytes += len(chunk)
            if not chunk:
                self._end_stream()
        return chunk

    def _end_stream(self) -> None:
        stream, self._stream = self._stream, None
        if stream is not None:
            self.waiting_bytes -= HTTP_RESPONSE_BUFFER_BYTES_MAX
            stream.close()

    def close(self) -> None:
        """Close the socket, and drop all unsent bytes."""
        self.is_closed = True
        trio.lowlevel.notify_closing(self._socket)
        if self.waiting_bytes:
            # The client has not read everything. Without a reset, the kernel would keep the unsent
            # bytes, up to some megabytes, for minutes.
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
        self._socket.close()
        self.parts.clear()
        if self._stream is not None:
            self._counters.streams_cut += 1
        self._end_stream()
