"""A small HTTP proxy for CONNECT. As a program, it serves at port 3128 and prints each target."""

import base64
import socket
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import trio

CREDENTIALS = "till:p%40ss%2Fword"  # as in a URL
_AUTHORIZATION = b"\r\nProxy-Authorization: Basic %b\r\n" % base64.b64encode(b"till:p@ss/word")


async def serve(note: Callable[[str], object], near: trio.SocketStream) -> None:
    """Serve one connection. The name `member.test` is known only here."""
    with suppress(OSError, trio.BrokenResourceError):
        head = await near.receive_some()
        if not head.startswith(b"CONNECT "):
            return
        target = head.split()[1].decode()
        note(target)
        if _AUTHORIZATION not in head:
            await near.send_all(b"HTTP/1.1 407 " + head)
            return
        host, port = target.replace("member.test", "localhost").split(":")
        async with await trio.open_tcp_stream(host, int(port)) as far:
            await near.send_all(b"HTTP/1.0 200 Open\r\nVia: %b\r\n\r\n" % (b"x" * 1_000))
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_copy, near, far)
                await _copy(far, near)


async def _copy(source: trio.SocketStream, sink: trio.SocketStream) -> None:
    with suppress(trio.BrokenResourceError):
        async for data in source:
            await sink.send_all(data)
    with suppress(OSError):
        sink.socket.shutdown(socket.SHUT_WR)


if __name__ == "__main__":
    trio.run(trio.serve_tcp, partial(serve, partial(print, flush=True)), 3128)
