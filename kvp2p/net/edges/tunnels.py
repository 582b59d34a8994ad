"""Tunnels: how a machine that can reach only an edge gets a connection to a member.

The machine uses that edge as a *relay*, as it would use an HTTP proxy. It sends CONNECT. The relay
dials one of its own *ways*, the mesh URLs of members or of further relays, and then copies bytes in
both directions. TLS runs from end to end inside the tunnel.

    dialler                                   relay (an edge)                member
    CONNECT member, Max-Forwards: 8   --->    dials one of its own ways --->
                                      <---    200
    TLS                               <--->   copies the bytes          <--->

Keeps true
* Both ends ignore unknown headers, so a later release can add some [E12]. `KV-Tunnel` is the
  version that a relay needs for the request. It is not the edge protocol, because a relay only
  copies bytes.
* The dialler cannot name a target. So a relay is no proxy to other hosts.
* A relay is not trusted, and sees only encrypted bytes [E4].
* The number of tunnels, their idle time and the relays in a row are limited [I9]. When all places
  are taken, the address with the most tunnels loses one.
* One address cannot take all places for handshakes at the member.
In and out: `open_way` returns a TCP connection that is used as if it led to a member's mesh port.
Source: CONNECT and Max-Forwards of RFC 9110, sections 9.3.6 and 7.6.2.
"""

import math
import re
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import trio

from kvp2p.core.errors import LinkClosed
from kvp2p.core.limits import NEW_TUNNELS_MAX, TUNNELS_MAX
from kvp2p.core.places import Places
from kvp2p.net.addresses import connection_failure, parse_mesh_url
from kvp2p.net.edges.claimed_addresses import ClaimedAddresses
from kvp2p.net.edges.proxy import ANSWER_BYTES_MAX, Proxy, proxy_for
from kvp2p.net.link_security import place_in
from kvp2p.net.tcp import TcpSockets, TcpStream
from kvp2p.version import __version__

TUNNEL_HOPS_MAX: Final = 8  # relays in a row. This also ends a loop of relays. Guess.

Ways = Callable[[], Sequence[tuple[str, bool]]]  # mesh URLs, each with `is_tunnel`

TUNNEL_FIRST_BYTE: Final = b"C"
# A link with deltas has a heartbeat every 2 s. An edge closes an unused link after 60 s.
IDLE_SECONDS: Final = 90.0
_OPENING_SECONDS: Final = 8.0  # less than the dialler waits, so that it gets the reason
_PROXY_SECONDS: Final = 9.0  # less than the dialler waits, so that the reason names the proxy
_NEXT_WAY_SECONDS: Final = 0.5  # after this time, a relay also tries its next way; guess
_NEW_SECONDS: Final = 10.0  # by default, a member waits 5 s for a hello, and 5 s for the rest
_CLOSING_SECONDS: Final = 5.0  # for the dialler's last message, after the member has closed
_HEAD_BYTES_MAX: Final = 2_048
_TUNNEL_VERSION: Final = 1
_REQUEST: Final = b"CONNECT member HTTP/1.1\r\n"
_HEADERS: Final = b"KV-Tunnel: %d\r\nMax-Forwards: %d\r\n\r\n"
_NUMERIC_HEADER: Final = re.compile(rb"^([\w-]+): *(\d{1,3})\r$", re.MULTILINE)
_OPENED: Final = b"HTTP/1.1 200 OK\r\n"
_REFUSED: Final = b"HTTP/1.1 503 "
_BUSY: Final = b"HTTP/1.1 429 "
_BROKEN: Final = (trio.BrokenResourceError, trio.ClosedResourceError)


class RelayBusy(LinkClosed):
    """A relay has no place for a tunnel now."""


async def open_way(
    url: str,
    *,
    is_tunnel: bool,
    is_direct: bool = False,
    dial_from: str | None = None,
    hops: int = TUNNEL_HOPS_MAX,
    claims: ClaimedAddresses | None = None,
) -> trio.SocketStream:
    """Connect to a mesh port. With `is_tunnel`, go on through this edge to some member.

    HTTPS_PROXY is used unless `is_direct` is set. A relay is always dialled directly.
    Raises LinkClosed. The caller limits the time.
    """
    try:
        target = parse_mesh_url(url)
        if not (is_tunnel or is_direct) and (proxy := proxy_for(*target)) is not None:
            return await _connect_through(proxy, *target, dial_from)
        stream = await _connect(url, dial_from, claims)
    except (OSError, ValueError) as error:
        raise LinkClosed(connection_failure(error)) from error
    if is_tunnel:
        try:
            await _ask(stream, hops)
        except BaseException:
            await trio.aclose_forcefully(stream)
            raise
    return stream


async def _connect(
    url: str, dial_from: str | None, claims: ClaimedAddresses | None
) -> trio.SocketStream:
    host, port = parse_mesh_url(url)
    if claims is not None:
        await claims.check(url, host)
    stream = await TcpSockets().dial(host, port, dial_from)
    assert isinstance(stream, trio.SocketStream), "real sockets were dialled"
    if claims is not None:
        try:  # the name server may have given the dial another answer
            await claims.check(url, stream.socket.getpeername()[0])
        except BaseException:
            await trio.aclose_forcefully(stream)
            raise
    return stream


async def _connect_through(
    proxy: Proxy, host: str, port: int, dial_from: str | None
) -> trio.SocketStream:
    stream = None
    head = None
    try:
        try:
            await trio.socket.getaddrinfo(proxy.host, 0)  # slow DNS is not the proxy's silence
            with trio.move_on_after(_PROXY_SECONDS):
                stream = await trio.open_tcp_stream(proxy.host, proxy.port, local_address=dial_from)
                await stream.send_all(proxy.request(host, port))
                head = await _read_head(stream, ANSWER_BYTES_MAX)
        except (OSError, LinkClosed, *_BROKEN) as error:
            raise LinkClosed(f"{proxy} has failed: {connection_failure(error)}") from error
        if stream is None or head is None:
            raise LinkClosed(f"{proxy} has not answered within {_PROXY_SECONDS:.0f} s")
        proxy.check_answer(head, host, port)
    except BaseException:
        if stream is not None:
            await trio.aclose_forcefully(stream)
        raise
    return stream


async def _ask(stream: trio.SocketStream, hops: int) -> None:
    with suppress(*_BROKEN):  # the next call reports it
        await stream.send_all(_REQUEST + _HEADERS % (_TUNNEL_VERSION, hops))
    answer = await _read_head(stream)
    for status, error in ((_REFUSED, LinkClosed), (_BUSY, RelayBusy)):
        if answer.startswith(status):
            line, _, _ = answer.removeprefix(status).partition(b"\r\n")
            reason = re.sub(rb"[^ -~]", b"", line).decode()
            raise error(f"the relay opens no tunnel: {reason}")
    if not (answer.startswith(_OPENED) and answer.endswith(b"\r\n\r\n")):
        raise LinkClosed("it opens no tunnel; only the mesh port of an edge does")


async def _read_head(stream: trio.SocketStream, bytes_max: int = _HEAD_BYTES_MAX) -> bytes:
    """Read up to an empty line, and no byte more."""
    head = b""
    try:
        while b"\r\n\r\n" not in head and len(head) < bytes_max:
            waiting = await stream.socket.recv(_HEAD_BYTES_MAX, socket.MSG_PEEK)
            if not waiting:
                raise LinkClosed("it closed the connection before the tunnel was open")
            before, end, _ = (head + waiting).partition(b"\r\n\r\n")
            head += await stream.socket.recv(len(before + end) - len(head))
    except OSError as error:
        raise LinkClosed(connection_failure(error)) from error
    return head


class Tunnels:
    """The tunnels that an edge keeps open for others. `count` is their number."""

    def __init__(
        self, ways: Ways, dial_from: str | None, claims: ClaimedAddresses | None = None
    ) -> None:
        self._open = Places[trio.CancelScope](TUNNELS_MAX, patience_seconds=math.inf)
        self._ways = ways
        self._dial_from = dial_from
        self._claims = claims

    @property
    def count(self) -> int:
        return len(self._open)

    @staticmethod
    async def read_request(stream: trio.SocketStream) -> int:
        """Read a CONNECT, and return its limit of relays. Raises LinkClosed for other requests."""
        head = await _read_head(stream)
        numbers = {name.lower(): int(number) for name, number in _NUMERIC_HEADER.findall(head)}
        version, hops = numbers.get(b"kv-tunnel"), numbers.get(b"max-forwards")
        is_request = head.startswith(_REQUEST) and head.endswith(b"\r\n\r\n")
        if is_request and version and version > _TUNNEL_VERSION:
            reason = (
                f"the request has tunnel version {version}, and kvp2p {__version__} supports "
                f"{_TUNNEL_VERSION}; upgrade kvp2p on the relay"
            )
            await _refuse(stream, _REFUSED, reason)
            raise LinkClosed(reason)
        if not (is_request and version) or hops is None:
            raise LinkClosed("the request for a tunnel is invalid")
        return min(hops, TUNNEL_HOPS_MAX)

    async def serve(self, stream: trio.SocketStream, hops: int, address: str) -> None:
        """Answer a request, and copy bytes until one end closes. The caller closes `stream`."""
        if self._open.count_since(address, trio.current_time() - _NEW_SECONDS) >= NEW_TUNNELS_MAX:
            await _refuse(stream, _BUSY, f"this address has {NEW_TUNNELS_MAX} new tunnels already")
            return
        with place_in(self._open, address) as place:
            if not place.cancel_called:
                await self._relay(stream, hops)
                return
        if not place.cancelled_caught:  # it has never had a place
            await _refuse(stream, _BUSY, f"it has {TUNNELS_MAX} tunnels already")

    async def _relay(self, stream: trio.SocketStream, hops: int) -> None:
        try:
            onward = await self._open_onward(hops - 1)
        except LinkClosed as error:
            await _refuse(stream, _BUSY if isinstance(error, RelayBusy) else _REFUSED, str(error))
            return
        async with TcpStream(stream) as near, TcpStream(onward) as far:
            near.send_nowait(_OPENED + b"\r\n")  # a new socket has room for it
            await _copy_both(near, far)

    async def _open_onward(self, hops: int) -> trio.SocketStream:
        """Dial the ways, and return the first connection that opens.

        Only the first way of the list may lead to another relay, so a request cannot multiply.

        Raises LinkClosed.
        """
        ways = [
            (url, is_tunnel)
            for index, (url, is_tunnel) in enumerate(self._ways())
            if not is_tunnel or (index == 0 and hops > 0)
        ]
        opened: list[trio.SocketStream] = []
        errors: list[LinkClosed] = []

        async def attempt(url: str, is_tunnel: bool, failed: trio.Event) -> None:
            try:
                opened.append(
                    await open_way(
                        url,
                        is_tunnel=is_tunnel,
                        dial_from=self._dial_from,
                        hops=hops,
                        claims=self._claims,
                    )
                )
                nursery.cancel_scope.cancel()
            except LinkClosed as error:
                errors.append(error)
            failed.set()

        try:
            with trio.move_on_after(_OPENING_SECONDS):
                async with trio.open_nursery() as nursery:
                    for url, is_tunnel in ways:
                        failed = trio.Event()
                        nursery.start_soon(attempt, url, is_tunnel, failed)
                        with trio.move_on_after(_NEXT_WAY_SECONDS):
                            await failed.wait()
            if opened:
                return opened.pop(0)
            if any(isinstance(error, RelayBusy) for error in errors):
                raise RelayBusy("the next relay has too many tunnels")
            has_no_dns = any(isinstance(error.__cause__, socket.gaierror) for error in errors)
            raise LinkClosed("it cannot reach a member" + "; check its DNS" * has_no_dns)
        finally:
            for unused in opened:
                unused.socket.close()


async def _refuse(stream: trio.SocketStream, status: bytes, reason: str) -> None:
    with suppress(*_BROKEN):
        await stream.send_all(status + reason.encode() + b"\r\n\r\n")


async def _copy_both(near: TcpStream, far: TcpStream) -> None:
    async def copy(source: TcpStream, sink: TcpStream) -> None:
        with suppress(*_BROKEN):
            while data := await source.receive_some():
                nursery.cancel_scope.relative_deadline = IDLE_SECONDS
                await sink.send_all(data)
        # The other direction may still have the last message of a link.
        await sink.send_eof()

    async def copy_from_dialler() -> None:
        await copy(near, far)
        dialler_closed.set()

    dialler_closed = trio.Event()
    async with trio.open_nursery() as nursery:
        nursery.cancel_scope.relative_deadline = IDLE_SECONDS
        nursery.start_soon(copy_from_dialler)
        await copy(far, near)
        # The member has closed. Limit the wait, or a refused dialler could keep the tunnel open.
        with trio.move_on_after(_CLOSING_SECONDS):
            await dialler_closed.wait()
        nursery.cancel_scope.cancel()
