"""The links of edges, at both ends: websockets in TLS 1.3.

The machines of `core/edges/` do no I/O, so this module dials, accepts, sends and receives for them.
One process may have a thousand links, and a slow peer must not delay the others. So sending never
waits. Each link has a queue of its own. A congested link drops deltas, which its peer can request
again, and a link whose queue is full is closed. Until a peer is authenticated, its connection may
use only little time and memory.

Keeps true
* The promises about links in `core/edges/events.py`.
* Queues, messages and unauthenticated connections are limited, so no peer can fill the memory [I9].
  Each link hands over one message and then lets the others run.
* An idle link sends nothing. The machines notice a dead peer.
* An error that a peer causes ends only its link. An error of `on_event` ends the nursery.
In and out: `perform` takes the effects of a machine, and `on_event` gets its events.

It uses wsproto directly. trio-websocket needs a second task for each link, cannot share a frame
between links, and has one size limit for the whole life of a link.
"""

import hashlib
import socket
import ssl
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import Final

import trio
from wsproto import ConnectionType, WSConnection
from wsproto.connection import Connection
from wsproto.events import AcceptConnection, BytesMessage, Event, Request
from wsproto.utilities import ProtocolError

from kvp2p.core.edges.events import (
    Arrived,
    CloseLink,
    Dial,
    LinkEnded,
    LinkId,
    LinkOpened,
    Progress,
    Transmit,
)
from kvp2p.core.edges.link_flow import MESSAGE_COST_BYTES, LinkFlow
from kvp2p.core.edges.messages import Echo, Push, encode
from kvp2p.core.errors import LinkClosed, RemoteProtocolError, TlsFailed
from kvp2p.core.limits import (
    EDGE_FIRST_BYTES_MAX,
    EDGE_LINKS_MAX,
    EDGE_MESSAGE_BYTES_MAX,
    EDGE_QUEUE_BYTES_MAX,
)
from kvp2p.core.places import Places
from kvp2p.net.addresses import plain_address
from kvp2p.net.edges.claimed_addresses import ClaimedAddresses
from kvp2p.net.edges.tunnels import TUNNEL_FIRST_BYTE, Tunnels, Ways, open_way
from kvp2p.net.link_security import place_in, reject_http_client
from kvp2p.net.tcp import TcpStream
from kvp2p.net.tls.contexts import (
    TLS_FIRST_BYTE,
    edge_client_context,
    edge_server_context,
    public_key_in,
)

EDGE_PUSH_BYTES_MAX: Final = 1024 * 1024  # with more of them, a host drops deltas
OPENING_SECONDS: Final = 10.0  # as long as the machines wait for a proof
_CLOSING_SECONDS: Final = 5.0  # for the messages that wait; guess
_PATIENCE_SECONDS: Final = 2.0  # a handshake keeps its place for this long; guess
_FAILURES: Final = (
    LinkClosed,
    TlsFailed,
    RemoteProtocolError,
    ProtocolError,
    UnicodeError,  # from wsproto, for a header
    trio.BrokenResourceError,
    trio.ClosedResourceError,
)

# The key is whether this end has dialled. Only the dialler masks its frames (RFC 6455, section
# 5.3).
_FRAMERS: Final = {
    False: Connection(ConnectionType.SERVER),
    True: Connection(ConnectionType.CLIENT),
}

_Frames = dict[tuple[bool, bytes], bytes]  # by that key, and by the payload
LinkEvent = LinkOpened | Arrived | Progress | LinkEnded


@dataclass(slots=True)
class LinkCounters:
    """Totals since the start. The bytes are those of messages."""

    sent_bytes: int = 0
    received_bytes: int = 0
    dropped_deltas: int = 0
    congested_links: int = 0
    refused_connections: int = 0


class _EdgeConnection:
    """One link. `queue` has the frames that the kernel has no room for. Then `flushed` is unset."""

    stream: TcpStream
    websocket: WSConnection
    flushed: trio.Event

    def __init__(self, number: LinkId) -> None:
        self.number = number
        self.is_open = False
        self.flow = LinkFlow(number)
        self.queue: deque[bytes] = deque()
        self.queued_bytes = 0
        self.reading = trio.CancelScope()
        self.reason = ""  # why it has failed


class EdgeLinks:
    """All links of one machine. Their tasks run in `nursery`.

    `on_event` must handle its event before it returns, and may call `perform`. `perform` never
    calls `on_event`. `certificate` is a chain and its private key in PEM, for `accept`. No peer
    checks the chain, so it need not be renewed. `accept` opens tunnels only if `ways` is given.
    HTTP clients are sent to `data_url`.
    """

    def __init__(
        self,
        nursery: trio.Nursery,
        on_event: Callable[[LinkEvent], None],
        *,
        certificate: tuple[str, str] | None = None,
        ways: Ways | None = None,
        dial_from: str | None = None,
        claims: ClaimedAddresses | None = None,
        data_url: str = "",
        handshakes_max: int = EDGE_LINKS_MAX,
        first_bytes_max: int = EDGE_FIRST_BYTES_MAX,
    ) -> None:
        self.counters = LinkCounters()
        self.tunnels = None if ways is None else Tunnels(ways, dial_from, claims)
        self._nursery = nursery
        self._on_event = on_event
        self._claims = claims
        self._dial_from = dial_from
        self._data_url = data_url
        self._first_bytes_max = first_bytes_max
        self._links: dict[LinkId, _EdgeConnection] = {}  # those that the machine knows
        self._served = 0  # open links, including those that the machine has closed
        self._numbers = count(1)
        # Connections that the machine does not count.
        self._opening = Places[trio.CancelScope](handshakes_max, _PATIENCE_SECONDS)
        self._closing = Places[trio.CancelScope](handshakes_max)
        self._listener: tuple[ssl.SSLContext, bytes] | None = None
        if certificate is not None:
            first = certificate[0].partition(ssl.PEM_FOOTER)[0].strip() + "\n" + ssl.PEM_FOOTER
            tls_key = hashlib.sha256(public_key_in(ssl.PEM_cert_to_DER_cert(first))).digest()
            self._listener = (edge_server_context(*certificate), tls_key)

    def perform(self, effect: Dial | Transmit | CloseLink) -> None:
        """Perform an effect without waiting."""
        if isinstance(effect, Transmit):
            self._transmit(effect)
        elif isinstance(effect, Dial):
            link = self._links[effect.link] = _EdgeConnection(effect.link)
            self._nursery.start_soon(self._dial, link, effect)
        elif (closed := self._links.pop(effect.link, None)) is not None:
            if closed.is_open and not closed.reason:
                self._flush(closed, {}, is_closing=True)
            closed.reading.cancel()

    async def wait_closed(self) -> None:
        """Wait until the peers have closed all links. An earlier end could lose a Goodbye."""
        while self._served:  # noqa: ASYNC110  only at the end of a process
            await trio.sleep(0.01)

    # --- sending

    def _transmit(self, effect: Transmit) -> None:
        payload = encode(effect.message)
        is_delta = isinstance(effect.message, Push | Echo)
        frames: _Frames = {}
        now_ns = time.monotonic_ns()
        for number in effect.links:
            link = self._links.get(number)
            if link is None or not link.is_open or link.reason:
                continue
            queued_bytes = link.flow.queued_bytes + link.queued_bytes
            if is_delta and (queued_bytes > EDGE_PUSH_BYTES_MAX or link.flow.is_congested(now_ns)):
                self.counters.dropped_deltas += 1  # safe: the receiver sees the gap [E1]
            elif self._require_room(link, len(payload)):
                link.flow.push(effect.message, payload, now_ns)
                self._flush(link, frames)

    def _require_room(self, link: _EdgeConnection, size: int) -> bool:
        """Return whether the queues of a link can take more bytes. If not, end the link."""
        if link.flow.queued_bytes + link.queued_bytes + size <= EDGE_QUEUE_BYTES_MAX:
            return True
        self.counters.congested_links += 1
        _fail(link, f"over {EDGE_QUEUE_BYTES_MAX} bytes wait for the peer to read them")
        return False

    def _flush(self, link: _EdgeConnection, frames: _Frames, *, is_closing: bool = False) -> None:
        """Send what the flow permits. `frames` has those that other links have just sent."""
        is_dialled = link.number < 0
        for payload in link.flow.take(time.monotonic_ns(), is_closing=is_closing):
            self.counters.sent_bytes += len(payload)
            frame = frames.get((is_dialled, payload))
            if frame is None:
                frame = _FRAMERS[is_dialled].send(BytesMessage(payload))
                frames[is_dialled, payload] = frame
            self._send(link, frame)

    def _send(self, link: _EdgeConnection, frame: bytes) -> None:
        if not link.queue:
            sent = link.stream.send_nowait(frame)
            if sent == len(frame):
                return
            frame = frame[sent:]
            link.flushed = trio.Event()
            self._nursery.start_soon(_write, link)
        link.queue.append(frame)
        link.queued_bytes += len(frame) + MESSAGE_COST_BYTES

    # --- opening

    async def _dial(self, link: _EdgeConnection, dial: Dial) -> None:
        stream = None
        tls_key = b""
        address = ""
        try:
            with link.reading, trio.move_on_after(OPENING_SECONDS):
                try:
                    plain = await open_way(
                        dial.url,
                        is_tunnel=dial.is_tunnel,
                        is_direct=dial.is_neighbour,
                        dial_from=self._dial_from,
                        claims=self._claims,
                    )
                    address = _address_of(plain)
                    stream = TcpStream(plain)
                    tls_key = await _upgrade_dialled(link, stream)
                except _FAILURES as error:
                    link.reason = _reason_of(error)
            if tls_key and link.number in self._links:
                link.reading = trio.CancelScope()
                await self._serve(link, LinkOpened(link.number, tls_key, address))
            elif self._links.pop(link.number, None) is not None:
                reason = link.reason or f"no answer within {OPENING_SECONDS:.0f} s"
                self._on_event(LinkEnded(link.number, reason))
        finally:
            if stream is not None:
                await trio.aclose_forcefully(stream)

    async def accept(self, plain: trio.SocketStream) -> None:
        """Serve a connection to the mesh port until it ends, and close it."""
        assert self._listener is not None, "a listener needs a certificate"
        context, tls_key = self._listener
        link = _EdgeConnection(next(self._numbers))
        address = _address_of(plain)
        stream: TcpStream | trio.SocketStream = plain
        is_open = False
        hops = None
        try:
            with (
                trio.move_on_after(OPENING_SECONDS),
                place_in(self._opening, address) as place,
                suppress(OSError, *_FAILURES),
            ):
                first = await plain.socket.recv(1, socket.MSG_PEEK)
                if first == TUNNEL_FIRST_BYTE and self.tunnels is not None:
                    hops = await self.tunnels.read_request(plain)
                elif first == TLS_FIRST_BYTE:
                    stream = TcpStream(plain)
                    await stream.start_tls(context, server_side=True)
                    await reject_http_client(stream, self._data_url)
                    await _upgrade_accepted(link, stream)
                    is_open = True
                else:
                    stream = TcpStream(plain)
                    await reject_http_client(stream, self._data_url)
            self.counters.refused_connections += place.cancelled_caught
            if is_open:
                self._links[link.number] = link
                await self._serve(link, LinkOpened(link.number, tls_key, address))
            elif hops is not None and self.tunnels is not None:
                await self.tunnels.serve(plain, hops, address)
        finally:
            await trio.aclose_forcefully(stream)

    # --- receiving and closing

    async def _serve(self, link: _EdgeConnection, opened: LinkOpened) -> None:
        link.is_open = True
        self._served += 1
        self._on_event(opened)
        with link.reading:
            await self._read(link)
        if self._links.pop(link.number, None) is not None:
            self._on_event(LinkEnded(link.number, link.reason))
        elif not link.reason:
            await self._linger(link, opened.address)
        self._served -= 1

    async def _read(self, link: _EdgeConnection) -> None:
        # The machine closes a link whose first message is no valid proof.
        bytes_max = self._first_bytes_max
        link.stream.on_partial_record = partial(self._on_progress, link)
        while True:
            try:
                payload = await self._receive(link, bytes_max)
                event = link.flow.receive(payload, bytes_max, time.monotonic_ns())
            except _FAILURES as error:
                _fail(link, _reason_of(error))
                return
            # The peer may send fragments without reading their confirmations.
            if link.reading.cancel_called or not self._require_room(link, 0):
                return
            self._flush(link, {})
            if event is not None:
                self._on_event(event)
            if isinstance(event, Arrived):
                bytes_max = EDGE_MESSAGE_BYTES_MAX

    def _on_progress(self, link: _EdgeConnection) -> None:
        event = link.flow.progress(time.monotonic_ns())
        if event is not None and not link.reading.cancel_called:
            self._on_event(event)

    async def _receive(self, link: _EdgeConnection, bytes_max: int) -> bytes:
        """Return the next websocket message. Other tasks run once for each frame."""
        message = bytearray()
        while True:
            event = await _next_event(link)
            if not isinstance(event, BytesMessage):
                raise RemoteProtocolError("the peer sent a frame that is no binary message")
            message += event.data
            self.counters.received_bytes += len(event.data)
            if len(message) > bytes_max:
                raise RemoteProtocolError(f"a message has over {bytes_max} bytes")
            if event.message_finished:
                return bytes(message)
            self._on_progress(link)

    async def _linger(self, link: _EdgeConnection, address: str) -> None:
        """Send the queued frames.

        Then keep reading, because a close with unread bytes can lose the Goodbye.
        """
        with (
            trio.move_on_after(_CLOSING_SECONDS),
            place_in(self._closing, address),
            suppress(*_FAILURES),
        ):
            if link.queue:
                await link.flushed.wait()
            await link.stream.send_eof()
            while await link.stream.receive_some():
                pass


def _fail(link: _EdgeConnection, reason: str) -> None:
    link.reason = link.reason or reason
    link.reading.cancel()


async def _write(link: _EdgeConnection) -> None:
    """Send the queue of a link. This task exists only while the kernel has no room."""
    try:
        while link.queue:
            await trio.lowlevel.checkpoint()
            await link.stream.send_all(link.queue[0])
            link.queued_bytes -= len(link.queue.popleft()) + MESSAGE_COST_BYTES
    except _FAILURES as error:
        _fail(link, _reason_of(error))
    link.flushed.set()


async def _next_event(link: _EdgeConnection) -> Event:
    """Return the next event of the websocket. Other tasks run first."""
    event = next(link.websocket.events(), None)
    if event is not None:
        await trio.lowlevel.checkpoint()
    while event is None:
        data = await link.stream.receive_some()
        if not data:
            raise LinkClosed("closed by the peer")
        link.websocket.receive_data(data)
        event = next(link.websocket.events(), None)
    return event


async def _upgrade_dialled(link: _EdgeConnection, stream: TcpStream) -> bytes:
    """Return the `tls_key` of the other end."""
    link.stream = stream
    link.websocket = WSConnection(ConnectionType.CLIENT)
    await stream.start_tls(edge_client_context(), server_side=False)
    await stream.send_all(link.websocket.send(Request(host="kvp2p", target="/")))
    if not isinstance(await _next_event(link), AcceptConnection) or not stream.peer_certificate:
        raise LinkClosed("this is not a mesh port; the mesh port is 8789 by default")
    return hashlib.sha256(stream.peer_certificate.public_key).digest()


async def _upgrade_accepted(link: _EdgeConnection, stream: TcpStream) -> None:
    link.stream = stream
    link.websocket = WSConnection(ConnectionType.SERVER)
    await _next_event(link)
    await stream.send_all(link.websocket.send(AcceptConnection()))


def _address_of(stream: trio.SocketStream) -> str:
    try:
        return plain_address(stream.socket.getpeername())
    except OSError:
        return ""


def _reason_of(error: Exception) -> str:
    # The peer may have chosen some of these words.
    return "".join(filter(str.isprintable, str(error)))[:200] or "the connection was lost"
