"""A websocket connection that carries payloads, built on trio-websocket.

Decides: how a connection is upgraded, limited and closed.
Keeps true: a message over MESH_MESSAGE_BYTES_MAX ends the connection [I9]. Errors that a peer
causes in the library end only this connection, never the listener or the node.
In and out: payloads. Raises LinkClosed when the connection has ended, and RemoteProtocolError for
an invalid payload.

This module works around problems of trio-websocket 0.12:

* An exception in the library's reader task cancels all other tasks of the same nursery.
* An upgrade waits forever if the client hangs up meanwhile, or if the server refuses it.
* `accept()` raises when the peer resets the connection right after the upgrade.
* `aclose()` waits for the peer's answer without a limit, and leaves the socket open when the peer
  closed first.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final, cast

import structlog
import trio
from trio_websocket import (
    ConnectionClosed,
    ConnectionRejected,
    WebSocketConnection,
    wrap_client_stream,
    wrap_server_stream,
)
from wsproto.connection import ConnectionState
from wsproto.events import BytesMessage
from wsproto.utilities import ProtocolError

from kvp2p.core.errors import LinkClosed, RemoteProtocolError
from kvp2p.core.limits import MESH_MESSAGE_BYTES_MAX
from kvp2p.net.tcp import CountingStream, PeerCertificate

# The buffer size of each read. With the library's default of 4 KiB, a message of the greatest
# allowed size would take 64 reads.
RECEIVE_BYTES: Final = 64 * 1024
# After this many payload bytes the reader lets other tasks run. 64 KiB of small messages would make
# these tasks wait for 10 ms, and one write could be delayed in this way several times. Guess.
YIELD_BYTES: Final = 8 * 1024
CLOSE_GRACE_SECONDS: Final = 0.25  # time limit for the closing handshake; guess
# RFC 6455, section 7.4.1
CODE_NORMAL = 1000
CODE_PROTOCOL_ERROR = 1002
_REASON_CHARS_MAX: Final = 100  # RFC 6455: at most 123 bytes
_CODE_TOO_BIG: Final = 1009
# What the library raises when the connection has ended.
_BROKEN = (ConnectionClosed, ProtocolError, trio.BrokenResourceError, trio.ClosedResourceError)

_log = structlog.get_logger("kvp2p.mesh")


class Transport:
    """An open websocket. One task may send while another receives.

    Use `receive` during the handshake, and `receive_into` afterwards.
    """

    def __init__(
        self, websocket: WebSocketConnection, stream: trio.abc.Stream, reader: _GuardedReader
    ) -> None:
        self._websocket = websocket
        self._lock = _EagerLock()
        websocket._stream_lock = cast("trio.StrictFIFOLock", self._lock)  # noqa: SLF001
        self._stream = stream
        self._reader = reader
        self._is_sending = False
        self._unsent: bytes | None = None  # the rest of the frame that `send_nowait` has begun
        self._failure: Exception | None = None

    @property
    def received_bytes(self) -> int:
        """The number of received bytes, including those of incomplete payloads. It is always 0 if
        the stream does not count bytes.
        """
        return self._stream.received_bytes if isinstance(self._stream, CountingStream) else 0

    @property
    def is_encrypted(self) -> bool:
        return isinstance(self._stream, CountingStream) and self._stream.is_encrypted

    @property
    def peer_certificate(self) -> PeerCertificate | None:
        """The certificate of the other side, if it has sent one."""
        return self._stream.peer_certificate if isinstance(self._stream, CountingStream) else None

    def send_nowait(self, payload: bytes) -> bool:
        """Try to send one payload without waiting. Return whether all of it was sent.

        If not, a part may be sent, and the next call must be `send` with the same payload.
        """
        stream = self._stream
        websocket = self._websocket
        lock = self._lock.semaphore
        if not (isinstance(stream, CountingStream) and lock.value and websocket.closed is None):
            return False
        if websocket._wsproto.state is not ConnectionState.OPEN:  # noqa: SLF001
            return False  # `send` reports that the link is closing
        frame = websocket._wsproto.send(BytesMessage(payload))  # noqa: SLF001
        sent = stream.send_nowait(frame)
        if sent == len(frame):
            return True
        lock.acquire_nowait()  # so that the library sends no frame of its own inside this one
        self._unsent = frame[sent:]
        self._is_sending = True
        return False

    async def send(self, payload: bytes) -> None:
        """Send one payload. Other tasks run only while the kernel has no room for its bytes."""
        unsent, self._unsent = self._unsent, None
        self._is_sending = True
        try:
            if unsent is None:
                await self._websocket.send_message(payload)
            else:
                try:
                    await self._stream.send_all(unsent)
                finally:
                    self._lock.semaphore.release()
        except _BROKEN as error:
            raise LinkClosed(self._closing_reason()) from error
        # Do not move this to a `finally`. If the payload was not sent completely, the flag must
        # stay set, so that `close` skips the closing handshake.
        self._is_sending = False

    async def receive(self) -> bytes:
        """Wait for the next payload."""
        try:
            payload = await self._websocket.get_message()
        except ConnectionClosed as error:
            if self._failure is not None:
                raise self._failure from None
            if self._websocket.closed is not None and self._websocket.closed.code == _CODE_TOO_BIG:
                raise RemoteProtocolError(
                    f"a websocket message is over {MESH_MESSAGE_BYTES_MAX} bytes"
                ) from error
            raise LinkClosed(self._closing_reason()) from error
        return _binary(payload)

    async def receive_into(self, take: Callable[[bytes], None]) -> None:
        """Call `take` with each payload until the connection ends.

        Raises what `receive` raises, or the error of `take`.

        The library's reader task calls `take` directly. Normally the library passes each payload to
        another task through a memory channel. That costs two task switches, which is much for a
        payload of one small message.
        """

        def process_payload(payload: bytes | str) -> None:
            if self._failure is None:
                try:
                    take(_binary(payload))
                except Exception as error:  # noqa: BLE001  raised by `receive` below
                    self._failure = error
                    receiver.close()

        receiver = self._websocket._recv_channel  # noqa: SLF001  no public way around the channel
        self._websocket._send_channel = cast(  # noqa: SLF001
            "trio.MemorySendChannel[bytes | str]",
            _DirectChannel(self._websocket._send_channel, process_payload),  # noqa: SLF001
        )
        # First process the payloads that arrived before this call. They are still in the memory
        # channel, or the reader task is waiting to put them there.
        with suppress(trio.WouldBlock, trio.EndOfChannel, trio.ClosedResourceError):
            while True:
                process_payload(receiver.receive_nowait())
        await self.receive()  # waits for the end of the connection, and raises
        raise AssertionError("the library delivered a payload through its channel")

    async def close(self, code: int = CODE_NORMAL, reason: str = "") -> None:
        """Close the connection, if necessary without the closing handshake. Call this only once."""
        ascii_reason = "".join(character for character in reason if character.isascii())[
            :_REASON_CHARS_MAX
        ]
        try:
            # After an incomplete payload, the peer would read the closing handshake as the rest of
            # the payload.
            if not self._is_sending:
                with trio.move_on_after(CLOSE_GRACE_SECONDS, shield=True):
                    await self._websocket.aclose(code, ascii_reason)
        except _BROKEN as error:
            _log.debug("close_failed", error=repr(error))
        finally:
            self._reader.stop()
            await trio.aclose_forcefully(self._stream)

    def _closing_reason(self) -> str:
        closed = self._websocket.closed
        if closed is None or closed.code == 1006:
            return "the connection was lost"
        # The peer chose these words, so log only a few printable characters.
        printable = "".join(filter(str.isprintable, closed.reason or ""))[:_REASON_CHARS_MAX]
        return f"closed by the peer: {printable}" if printable else "closed by the peer"


class _EagerLock:
    """Replaces the library's send lock. Taking it while it is free does not switch tasks."""

    def __init__(self) -> None:
        self.semaphore = trio.Semaphore(1)  # unlike a lock, another task may release it

    async def __aenter__(self) -> None:
        await trio.lowlevel.checkpoint_if_cancelled()
        try:
            self.semaphore.acquire_nowait()
        except trio.WouldBlock:
            await self.semaphore.acquire()

    async def __aexit__(self, *_: object) -> None:
        self.semaphore.release()


class _DirectChannel:
    """Replaces the sending end of the library's memory channel. It passes each payload to `take`.

    Each time it has passed YIELD_BYTES, it lets other tasks run.
    """

    def __init__(
        self, replaced: trio.MemorySendChannel[bytes | str], take: Callable[[bytes | str], None]
    ) -> None:
        self._replaced = replaced
        self._take = take
        self._unyielded_bytes = 0

    async def send(self, payload: bytes | str) -> None:
        self._take(payload)
        self._unyielded_bytes += len(payload)
        if self._unyielded_bytes >= YIELD_BYTES:
            self._unyielded_bytes = 0
            await trio.lowlevel.checkpoint()

    async def aclose(self) -> None:
        await self._replaced.aclose()  # wakes the task in `receive`


def _binary(payload: bytes | str) -> bytes:
    if not isinstance(payload, bytes):
        raise RemoteProtocolError("the peer sent a text message; only binary messages are allowed")
    return payload


async def upgrade_client(nursery: trio.Nursery, stream: trio.abc.Stream, host: str) -> Transport:
    """Upgrade an outgoing connection to a websocket. Raises LinkClosed when the server refuses."""

    async def wrap(reader: trio.Nursery) -> WebSocketConnection:
        return await wrap_client_stream(
            reader,
            # The library's annotation demands a SocketStream, but any stream works.
            cast("trio.SocketStream", stream),
            host,
            "/",
            max_message_size=MESH_MESSAGE_BYTES_MAX,
            receive_buffer_size=RECEIVE_BYTES,
        )

    return await _upgrade(nursery, stream, wrap)


async def upgrade_server(nursery: trio.Nursery, stream: trio.abc.Stream) -> Transport:
    """Upgrade an incoming connection to a websocket.

    Raises LinkClosed when the client hangs up or does not send a websocket upgrade.
    """

    async def wrap(reader: trio.Nursery) -> WebSocketConnection:
        request = await wrap_server_stream(
            reader,
            stream,
            max_message_size=MESH_MESSAGE_BYTES_MAX,
            receive_buffer_size=RECEIVE_BYTES,
        )
        return await request.accept()

    return await _upgrade(nursery, stream, wrap)


async def _upgrade(
    nursery: trio.Nursery,
    stream: trio.abc.Stream,
    wrap: Callable[[trio.Nursery], Awaitable[WebSocketConnection]],
) -> Transport:
    """Upgrade a connection. `wrap` calls the library.

    If the library's reader task ends during the upgrade, `wrap` would wait forever. So this
    function then cancels `wrap`, and raises LinkClosed.
    """
    transport: Transport | None = None
    with trio.CancelScope() as scope:
        reader = _GuardedReader(nursery, scope)
        try:
            transport = Transport(await wrap(cast("trio.Nursery", reader)), stream, reader)
            return transport
        except _BROKEN as error:
            raise LinkClosed("the connection was lost during the upgrade") from error
        finally:
            if transport is None:
                reader.stop()
                await trio.aclose_forcefully(stream)
    if reader.rejected_with:
        raise LinkClosed(
            "this is not a mesh port, because it refused the websocket upgrade with HTTP status "
            f"{reader.rejected_with}; the mesh port is 8789 by default"
        )
    raise LinkClosed("the peer hung up during the websocket upgrade")


class _GuardedReader:
    """The library gets this object in place of a nursery, and uses it only to start its reader
    task.

    An error of the reader task is only logged. Cancelling the nursery does not end the reader task,
    because the closing handshake needs it. `stop` ends it.

    `rejected_with` is the HTTP status with which the server has refused the upgrade, or 0.
    """

    def __init__(self, nursery: trio.Nursery, upgrade: trio.CancelScope) -> None:
        self._nursery = nursery
        self._upgrade = upgrade
        self._scope = trio.CancelScope(shield=True)
        self.rejected_with = 0

    def start_soon(self, reader: Callable[[], Awaitable[Any]]) -> None:
        self._nursery.start_soon(self._run, reader)

    def stop(self) -> None:
        self._scope.cancel()

    async def _run(self, reader: Callable[[], Awaitable[Any]]) -> None:
        try:
            with self._scope:
                await reader()
        except ConnectionRejected as error:
            self.rejected_with = error.status_code
        except Exception as error:  # noqa: BLE001  caused by the peer's bytes
            _log.debug("websocket_reader_failed", error=repr(error))
        finally:
            self._upgrade.cancel()
