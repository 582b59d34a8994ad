"""Sends the responses of one connection. Long ones are read and sent in steps.

Decides: when bytes are passed to the kernel, and when a client reads too slowly.
Keeps true: bytes leave in the order in which they were added. While a download or a stream is sent,
nothing is added. The pipeline answers no request while `waiting_bytes` is
HTTP_RESPONSE_BUFFER_BYTES_MAX or more [I9]. A download or a stream counts as that many bytes, so no
further request is answered before it ends.
In and out: `flush` sends all ready bytes in one call, and the first step of a download with them. A
task sends the rest, and lets other tasks run after each step.
"""

import fcntl
import math
import socket
import struct
import termios
from collections.abc import Callable
from time import monotonic
from typing import Final

import structlog
import trio

from kvp2p.core.errors import StoreError, ValueUnavailable
from kvp2p.core.limits import HTTP_RESPONSE_BUFFER_BYTES_MAX
from kvp2p.http.gateway.counters import Counters
from kvp2p.http.gateway.response.downloads import Download
from kvp2p.linux import TCP_NOTSENT_LOWAT
from kvp2p.net.tls.tls_socket import TlsSocket
from kvp2p.runtime.cache.value_stream import ValueStream
from kvp2p.runtime.config import HttpSettings

# A download lets other connections run after so many bytes. They take a gateway 0.1 ms, or about
# 1 ms with TLS and an encrypted store (`scripts/bench downloads`).
HTTP_DOWNLOAD_STEP_BYTES: Final = 1024 * 1024
# The kernel keeps at most this many unsent bytes of a connection with a long response. Without this
# limit, each stalled client could take 4 MiB of the kernel's memory.
HTTP_STREAM_NOT_SENT_BYTES: Final = 256 * 1024

_LOG = structlog.get_logger("kvp2p.gateway")
_RESET: Final = struct.pack("ii", 1, 0)  # SO_LINGER of 0 s: `close` drops all unsent bytes
_NOTHING: Final = memoryview(b"")
_DAMAGED: Final = (
    "the connection was closed in the middle of the value; "
    "run `kvp2p scrub` to find all damaged rows"
)


class ResponseSender:
    """The sending half of a connection.

    The client is too slow if it accepts no bytes for `body_timeout_ms`. A download has that time
    once, and more for each byte that was sent. So pauses do not end it: buffers on the way, such as
    those of a proxy, make a steady visitor look like one that reads in rare bursts.

    `on_sent` is called when the task of `_send_rest` has sent everything, `abort` when the
    connection must be closed.
    """

    def __init__(
        self,
        nursery: trio.Nursery,
        counters: Counters,
        settings: HttpSettings,
        sock: socket.socket | TlsSocket,
        on_sent: Callable[[], None],
        abort: Callable[[], None],
    ) -> None:
        self._nursery = nursery
        self._counters = counters
        self._timeout_seconds = settings.body_timeout_ms / 1_000
        self._bytes_per_second_min = settings.download_bytes_per_second_min
        self._socket = sock
        self._on_sent = on_sent
        self._abort = abort
        self._stream: Download | ValueStream | None = None
        self.stream_authorization: bytes | None = None
        self._send_deadline = math.inf
        self._download_deadline = 0.0  # it still counts while the kernel has the last bytes
        self._rest = _NOTHING  # bytes that the kernel has not accepted; they precede `parts`
        self._limits_unsent_bytes = False
        self.is_closed = False
        self.is_sending = False  # whether the task of `_send_rest` runs
        self.parts: list[bytes] = []
        # The unsent bytes in `_rest` and in `parts`. An unfinished download or stream counts as
        # HTTP_RESPONSE_BUFFER_BYTES_MAX.
        self.waiting_bytes = 0

    @property
    def deadline(self) -> float:
        """Return when the client counts as too slow, in monotonic seconds."""
        if self._stream is None:
            return self._send_deadline
        if isinstance(self._stream, Download):
            return self._download_deadline
        return min(self._send_deadline, self._stream.deadline)

    @property
    def is_delivering(self) -> bool:
        """Return whether the kernel still has the end of a download that has time left.

        If the socket were closed, the kernel would drop these bytes after a pause of some minutes.
        """
        return (
            not self.is_sending
            and monotonic() < self._download_deadline
            and any(fcntl.ioctl(self._socket.fileno(), termios.TIOCOUTQ, bytes(4)))
        )

    @property
    def is_streaming(self) -> bool:
        """Return whether a download or a stream is being sent. Meanwhile, nothing may be added."""
        return self._stream is not None

    def add(self, data: bytes) -> None:
        """Send these bytes with the next `flush`."""
        assert self._stream is None, "no response may follow an unfinished stream"
        self.parts.append(data)
        self.waiting_bytes += len(data)

    def add_stream(self, stream: Download | ValueStream, authorization: bytes | None) -> None:
        """Send a body after the bytes that were added. The sender closes it."""
        assert self._stream is None, "a connection has one stream at a time"
        self.limit_unsent_bytes()
        self._stream = stream
        self.stream_authorization = authorization
        if isinstance(stream, Download):
            self._download_deadline = monotonic() + self._timeout_seconds
        self.waiting_bytes += HTTP_RESPONSE_BUFFER_BYTES_MAX

    def limit_unsent_bytes(self) -> None:
        """Let the kernel keep few unsent bytes, so that a client that stops reading is noticed."""
        if not self._limits_unsent_bytes and self._socket.family != socket.AF_UNIX:
            self._limits_unsent_bytes = True
            self._socket.setsockopt(
                socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, HTTP_STREAM_NOT_SENT_BYTES
            )

    def flush(self) -> None:
        """Send all ready bytes in one call. A task sends what the kernel does not accept."""
        if self.is_sending or self.is_closed:
            return
        if self.parts:
            self._step()
        if self.waiting_bytes and not self.is_closed:
            self.is_sending = True
            self._nursery.start_soon(self._send_rest)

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

    def _step(self) -> None:
        """Send the next bytes, as far as the kernel accepts them."""
        if not self._rest:
            self._rest, self.parts = memoryview(b"".join(self.parts)), []
        stream = self._stream
        try:
            if stream is None or self.parts:
                self._send()
            elif isinstance(stream, Download):
                self._continue_download(stream)
            else:
                self._continue_stream(stream)
        except Exception as error:  # noqa: BLE001  a bug may end this connection, but not the others: they share the nursery
            self._fail(error)

    def _continue_download(self, download: Download) -> None:
        step_ends_at = download.unsent_bytes - HTTP_DOWNLOAD_STEP_BYTES
        while True:
            piece = download.unsent()
            sent = self._send(piece)
            download.advance(sent)
            self._download_deadline += sent / self._bytes_per_second_min
            if not download.unsent_bytes:
                self._end_stream()
                return
            if not piece or sent < len(piece) or download.unsent_bytes <= step_ends_at:
                download.pause()
                return

    def _continue_stream(self, stream: ValueStream) -> None:
        if not self._rest:
            self._rest = memoryview(stream.next_chunk())
            self.waiting_bytes += len(self._rest)
        if self._rest:
            self._send()
        else:
            self._end_stream()

    def _send(self, piece: memoryview = _NOTHING) -> int:
        """Send `_rest`, and then a piece of a download. Return the sent bytes of that piece."""
        rest = self._rest
        if not (rest or piece):
            return 0
        try:
            sent = self._socket.sendmsg((rest, piece)) if piece else self._socket.send(rest)
        except BlockingIOError:
            return 0
        except OSError:
            self._abort()
            return 0
        self._counters.bytes_sent += sent
        if sent < len(rest):
            self._rest = rest[sent:]
            self.waiting_bytes -= sent
            return 0
        self._rest = _NOTHING
        self.waiting_bytes -= len(rest)
        return sent - len(rest)

    async def _send_rest(self) -> None:
        """Send all bytes, also those that are added meanwhile, as fast as the client reads."""
        try:
            while self.waiting_bytes and not self.is_closed:
                self._send_deadline = monotonic() + self._timeout_seconds
                await trio.lowlevel.wait_writable(self._socket)
                if isinstance(self._stream, Download) and not (self._rest or self.parts):
                    await self._stream.wait()
                if not self.is_closed:
                    self._step()
        except trio.ClosedResourceError:
            return
        except Exception as error:  # noqa: BLE001  as in `_step`
            self._fail(error)
        self._send_deadline = math.inf
        self.is_sending = False
        self._on_sent()

    def _fail(self, error: Exception) -> None:
        namespace, key = self._stream.at if self._stream else (b"", b"")
        log = _LOG.bind(namespace=namespace.hex(), key=key)
        if isinstance(error, ValueUnavailable):
            log.info("download_cut", reason=error.reason)
        elif isinstance(error, StoreError):
            log.error("value_damaged", error=str(error), advice=_DAMAGED)
        else:
            log.error("connection_failed", exc_info=error)
        self._abort()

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
        self._rest = _NOTHING
        self.parts.clear()
        if self._stream is not None:
            self._counters.streams_cut += 1
        self._end_stream()
