"""A fake data port on a real TCP socket, which sends prepared bytes."""

import json
import socket
import struct
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field

import trio


@dataclass(frozen=True)
class Seen:
    """A received request, with header names in lower case."""

    line: bytes
    headers: dict[bytes, bytes]
    body: bytes


@dataclass
class Caller:
    """The server's side of a connection."""

    stream: trio.SocketStream
    unread: bytearray = field(default_factory=bytearray)

    async def read(self, count: int = 1) -> list[Seen]:
        """Read `count` requests, or fewer if the client closes the connection."""
        seen: list[Seen] = []
        while len(seen) < count:
            request = self._take()
            if request is not None:
                seen.append(request)
                continue
            data = await self.stream.receive_some(65_536)
            if not data:
                break
            self.unread += data
        return seen

    def _take(self) -> Seen | None:
        head, end, rest = bytes(self.unread).partition(b"\r\n\r\n")
        line, *fields = head.split(b"\r\n")
        headers = {
            name.lower(): value for name, _, value in (field.partition(b": ") for field in fields)
        }
        length = int(headers.get(b"content-length", b"0"))
        if not end or len(rest) < length:
            return None
        self.unread = bytearray(rest[length:])
        return Seen(line, headers, rest[:length])

    async def say(self, data: bytes) -> None:
        await self.stream.send_all(data)

    async def reset(self) -> None:
        """Close the connection with a TCP reset."""
        self.stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        await self.stream.aclose()


Handler = Callable[[Caller], Awaitable[None]]


@asynccontextmanager
async def fake_server(handler: Handler) -> AsyncIterator[str]:
    """Serve each connection with `handler`, then close it. Yields the address of the server."""

    async def serve(stream: trio.SocketStream) -> None:
        # The client may close the connection early; the test checks how it handles that.
        async with stream:
            with suppress(trio.BrokenResourceError):
                await handler(Caller(stream))

    async with trio.open_nursery() as nursery:
        listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
        nursery.start_soon(trio.serve_listeners, serve, listeners)
        yield f"http://127.0.0.1:{listeners[0].socket.getsockname()[1]}"
        nursery.cancel_scope.cancel()


def passing_probes(handler: Handler) -> Handler:
    """Return a handler that answers a probe as a node does, and passes other connections on."""

    async def probed(caller: Caller) -> None:
        if await caller.stream.socket.recv(12, socket.MSG_PEEK) != b"GET /healthz":
            return await handler(caller)
        await caller.read()
        return await caller.say(answer(200, b'{"node_id": "1"}', b"Connection: close"))

    return probed


def answer(status: int, body: bytes = b"", *headers: bytes) -> bytes:
    """Return the bytes of a response with Content-Length."""
    lines = (b"HTTP/1.1 %d Said" % status, b"Content-Length: %d" % len(body), *headers)
    return b"\r\n".join(lines) + b"\r\n\r\n" + body


def saying(*answers: bytes, seen: list[Seen] | None = None) -> Handler:
    """Return a handler that sends the `answers` in order, one for each request."""

    async def handler(caller: Caller) -> None:
        for said in answers:
            requests = await caller.read()
            if not requests:
                return
            if seen is not None:
                seen.extend(requests)
            await caller.say(said)
        await caller.read()

    return handler


def refusal(status: int, code: str, applied: str | None = None, *headers: bytes) -> bytes:
    error = {"code": code, "message": "said so"} | ({} if applied is None else {"applied": applied})
    return answer(status, json.dumps({"error": error}).encode(), *headers)
