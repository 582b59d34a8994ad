"""Measures the throughput of trio-websocket between two processes, without any code of kvp2p.

Messages and receive buffers are as large as those between nodes. A client masks the bytes that it
sends (RFC 6455, section 5.3), a server does not. So both directions are measured, and the figures
of kvp2p are compared with the faster direction.

The second process runs this module as a program: it prints its port, and serves connections.
"""

import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

import trio
from trio_websocket import (
    ConnectionClosed,
    WebSocketConnection,
    WebSocketRequest,
    open_websocket,
    serve_websocket,
)

from kvp2p.core.limits import MESH_MESSAGE_BYTES_MAX
from kvp2p.net.websocket_transport import RECEIVE_BYTES
from scripts.programs import ROOT
from scripts.programs.bench.results import CannotMeasure

MESSAGE = bytes(range(256)) * (MESH_MESSAGE_BYTES_MAX // 256)


@contextmanager
def other_end() -> Iterator[int]:
    """Run the second process until the block ends, and yield its port."""
    process = subprocess.Popen(
        [sys.executable, "-m", "scripts.programs.bench.bare_websocket"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        cwd=ROOT,
    )
    try:
        assert process.stdout is not None
        line = process.stdout.readline()
        if not line:
            raise CannotMeasure("the other process of the websocket did not start, see above")
        yield int(line)
    finally:
        process.kill()
        process.communicate()


def mb_per_s(port: int, megabytes: int) -> tuple[float, float]:
    """Send `megabytes` from server to client, then as many from client to server.

    Return the speed of each direction in MB/s (10^6 bytes of payload).
    """
    count = max(1, megabytes * 1_000_000 // len(MESSAGE))
    return trio.run(_transfer, port, count)


async def _transfer(port: int, count: int) -> tuple[float, float]:
    async with open_websocket(
        "127.0.0.1", port, f"/{count}", use_ssl=False, receive_buffer_size=RECEIVE_BYTES
    ) as websocket:
        await websocket.send_message(b"go")
        began = time.perf_counter()
        for _ in range(count):
            await websocket.get_message()
        down_s = time.perf_counter() - began
        began = time.perf_counter()
        for _ in range(count):
            await websocket.send_message(MESSAGE)
        await websocket.get_message()  # the server answers when it has received everything
        up_s = time.perf_counter() - began
    megabytes = count * len(MESSAGE) / 1e6
    return megabytes / down_s, megabytes / up_s


async def _serve_one(request: WebSocketRequest) -> None:
    count = int(request.path[1:])
    websocket: WebSocketConnection = await request.accept()
    try:
        await websocket.get_message()
        for _ in range(count):
            await websocket.send_message(MESSAGE)
        for _ in range(count):
            await websocket.get_message()
        await websocket.send_message(b"done")
        await websocket.get_message()  # wait until the client closes the connection
    except ConnectionClosed:
        return


async def _serve() -> None:
    async with trio.open_nursery() as nursery:
        serve = partial(
            serve_websocket, _serve_one, "127.0.0.1", 0, None, receive_buffer_size=RECEIVE_BYTES
        )
        server = await nursery.start(serve)
        print(server.port, flush=True)


if __name__ == "__main__":
    trio.run(_serve)
