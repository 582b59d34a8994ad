"""Tunnels: how a machine that can reach only an edge gets a connection to a member.

    dialler                                   relay (an edge)                member
    CONNECT member, Max-Forwards: 8   --->    dials one of its own ways --->
                                      <---    200
    TLS                               <--->   copies the bytes          <--->

Decides: these two messages, and which of its ways a relay takes.
Keeps true
* The dialler cannot name a target. So a relay is no proxy to other hosts.
* E4: a relay only sees encrypted bytes.
* I9: the number of tunnels, their idle time and the relays in a row are limited. When all places
  are taken, the address with the most tunnels loses one.
In and out: `open_way` returns a TCP connection that is used as if it led to a member's mesh port.
Source: CONNECT and Max-Forwards of RFC 9110, sections 9.3.6 and 7.6.2.
"""

from __future__ import annotations

import re
import socket
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import trio

from kvp2p.core.errors import LinkClosed
from kvp2p.core.limits import TUNNEL_HOPS_MAX, TUNNELS_MAX
from kvp2p.net.addresses import connection_failure, parse_mesh_url
from kvp2p.net.tcp import TcpSockets, TcpStream

Ways = Callable[[], Sequence[tuple[str, bool]]]  # mesh URLs, each with `is_tunnel`

TUNNEL_FIRST_BYTE: Final = b"C"
# A link with deltas has a heartbeat every 2 s. An edge closes an unused link after 60 s.
IDLE_SECONDS: Final = 90.0
_OPENING_SECONDS: Final = 8.0  # less than the dialler waits, so that it gets the reason
_NEXT_WAY_SECONDS: Final = 0.5  # after this time, a relay also tries its next way; guess
_HEAD_BYTES_MAX: Final = 512
_REQUEST: Final = b"CONNECT member HTTP/1.1\r\nMax-Forwards: %d\r\n\r\n"
_REQUEST_FORM: Final = re.compile(_REQUEST.replace(b".", rb"\.").replace(b"%d", rb"(\d{1,3})"))
_OPENED: Final = b"HTTP/1.1 200 OK\r\n\r\n"
_REFUSED: Final = b"HTTP/1.1 503 "
_BROKEN: Final = (trio.BrokenResourceError, trio.ClosedResourceError)


async def open_way(
    url: str, *, is_tunnel: bool, dial_from: str | None = None, hops: int = TUNNEL_HOPS_MAX
) -> trio.SocketStream:
    """Connect to a mesh port. With `is_tunnel`, go on through this edge to some member.

    Raises LinkClosed. The caller limits the time.
    """
    try:
        stream = await TcpSockets().dial(*parse_mesh_url(url), dial_from)
    except (OSError, ValueError) as error:
        raise LinkClosed(connection_failure(error)) from error
    assert isinstance(stream, trio.SocketStream), "real sockets were dialled"
    if is_tunnel:
        try:
            await _ask(stream, hops)
        except BaseException:
            await trio.aclose_forcefully(stream)
            raise
    return stream


async def _ask(stream: trio.SocketStream, hops: int) -> None:
    with suppress(*_BROKEN):  # the next call reports it
        await stream.send_all(_REQUEST % hops)
    answer = await _read_head(stream)
    if answer.startswith(_REFUSED):
        reason = re.sub(rb"[^ -~]", b"", answer.removeprefix(_REFUSED)).decode()
        raise LinkClosed(f"the relay opens no tunnel: {reason}")
    if answer != _OPENED:
        raise LinkClosed("it opens no tunnel; only the mesh port of an edge does")


async def _read_head(stream: trio.SocketStream) -> bytes:
    """Read up to an empty line, and no byte more."""
    head = b""
    try:
        while b"\r\n\r\n" not in head and len(head) < _HEAD_BYTES_MAX:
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

    def __init__(self, ways: Ways, dial_from: str | None) -> None:
        self._open: dict[trio.CancelScope, str] = {}  # with the dialler's address, oldest first
        self._ways = ways
        self._dial_from = dial_from

    @property
    def count(self) -> int:
        return len(self._open)

    @staticmethod
    async def read_request(stream: trio.SocketStream) -> int:
        """Return how many relays the dialler allows. Raises LinkClosed if it asks for more."""
        request = _REQUEST_FORM.fullmatch(await _read_head(stream))
        if request is None:
            raise LinkClosed("the request for a tunnel is invalid")
        return min(int(request[1]), TUNNEL_HOPS_MAX)

    async def serve(self, stream: trio.SocketStream, hops: int, address: str) -> None:
        """Answer a request, and copy bytes until one end closes. The caller closes `stream`."""
        if self.count >= TUNNELS_MAX and not self._make_room(address):
            await _refuse(stream, f"it has {TUNNELS_MAX} tunnels already")
            return
        with trio.CancelScope() as scope:
            self._open[scope] = address
            try:
                onward = await self._open_onward(hops - 1)
                if onward is None:
                    await _refuse(stream, "it cannot reach a member")
                    return
                async with TcpStream(stream) as near, TcpStream(onward) as far:
                    near.send_nowait(_OPENED)  # a new socket has room for it
                    await _copy_both(near, far)
            finally:
                self._open.pop(scope, None)

    def _make_room(self, address: str) -> bool:
        counts = Counter(self._open.values())
        ((greediest, most),) = counts.most_common(1)
        if most <= counts[address] + 1:
            return False
        newest = next(scope for scope, one in reversed(self._open.items()) if one == greediest)
        newest.cancel()
        del self._open[newest]
        return True

    async def _open_onward(self, hops: int) -> trio.SocketStream | None:
        """Take the first way that opens. Only the first may be a tunnel, so none branches."""
        ways = [
            (url, is_tunnel)
            for index, (url, is_tunnel) in enumerate(self._ways())
            if not is_tunnel or (index == 0 and hops > 0)
        ]
        opened: list[trio.SocketStream] = []

        async def attempt(url: str, is_tunnel: bool, failed: trio.Event) -> None:
            with suppress(LinkClosed):
                opened.append(
                    await open_way(url, is_tunnel=is_tunnel, dial_from=self._dial_from, hops=hops)
                )
                nursery.cancel_scope.cancel()
            failed.set()

        try:
            with trio.move_on_after(_OPENING_SECONDS):
                async with trio.open_nursery() as nursery:
                    for url, is_tunnel in ways:
                        failed = trio.Event()
                        nursery.start_soon(attempt, url, is_tunnel, failed)
                        with trio.move_on_after(_NEXT_WAY_SECONDS):
                            await failed.wait()
            return opened.pop(0) if opened else None
        finally:
            for unused in opened:
                unused.socket.close()


async def _refuse(stream: trio.SocketStream, reason: str) -> None:
    with suppress(*_BROKEN):
        await stream.send_all(_REFUSED + reason.encode() + b"\r\n\r\n")


async def _copy_both(near: TcpStream, far: TcpStream) -> None:
    async def copy(source: TcpStream, sink: TcpStream) -> None:
        with suppress(*_BROKEN):
            while data := await source.receive_some():
                nursery.cancel_scope.relative_deadline = IDLE_SECONDS
                await sink.send_all(data)
        # The other direction may still have the last message of a link.
        await sink.send_eof()

    async with trio.open_nursery() as nursery:
        nursery.cancel_scope.relative_deadline = IDLE_SECONDS
        nursery.start_soon(copy, near, far)
        nursery.start_soon(copy, far, near)
