"""A TCP or TLS socket for httpcore2, under trio or asyncio.

The streams that httpcore2 brings start a timer and pass through the event loop for each write and
each read, which takes a quarter of the time of a GET. This one does so only if it must wait.
"""

import os
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import anyio
import httpcore2

from kvp2p.client.transport.connections import PART_BYTES, Endpoint, Trust
from kvp2p.net.name_lookups import await_look_up


class AsyncSocket(httpcore2.AsyncNetworkStream):
    """A connected socket that does not block. Its methods raise the errors of httpcore2."""

    def __init__(self, connected: socket.socket) -> None:
        self.socket = connected

    async def read(self, max_bytes: int, timeout: float | None = None) -> bytes:  # noqa: ASYNC109
        try:
            return await _when_ready(self.socket, partial(self.socket.recv, max_bytes), timeout)
        except OSError as error:
            is_late = isinstance(error, TimeoutError)
            raise (httpcore2.ReadTimeout if is_late else httpcore2.ReadError) from error

    async def write(self, buffer: bytes, timeout: float | None = None) -> None:  # noqa: ASYNC109
        rest = memoryview(buffer)
        try:
            while rest:
                send = partial(self.socket.send, rest[:PART_BYTES])
                rest = rest[await _when_ready(self.socket, send, timeout, is_write=True) :]
        except OSError as error:
            is_late = isinstance(error, TimeoutError)
            raise (httpcore2.WriteTimeout if is_late else httpcore2.WriteError) from error

    async def aclose(self) -> None:
        self.socket.close()


async def _when_ready[T](
    waited: socket.socket,
    operation: Callable[[], T],
    timeout_s: float | None,
    *,
    is_write: bool = False,
) -> T:
    """Repeat an operation until it does not block. Raises OSError, also for a timeout."""
    has_waited = False
    while True:
        try:
            result = operation()
        except (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError) as error:
            is_plain = isinstance(error, BlockingIOError)
            needs_room = is_write if is_plain else isinstance(error, ssl.SSLWantWriteError)
        else:
            if not (has_waited or is_write):
                await anyio.lowlevel.checkpoint()  # a fast download must not hold up other tasks
            return result
        with anyio.fail_after(timeout_s):
            await (anyio.wait_writable if needs_room else anyio.wait_readable)(waited)
        has_waited = True


async def connect(
    endpoint: Endpoint, trust: Trust | None, *, lookup_s: float, timeout_s: float
) -> AsyncSocket:
    """Open a connection as `http.client` does: try each address of the host for `timeout_s`, and
    then begin TLS. DNS gets `lookup_s`. Raises OSError.
    """
    answer = await await_look_up(endpoint.host, lookup_s, anyio.sleep)
    *first_addresses, last_address = (
        socket.getaddrinfo(address, endpoint.port, type=socket.SOCK_STREAM)[0]
        for address in answer.addresses
    )
    for address in first_addresses:
        with suppress(OSError):
            opened = await _connect_to(address, timeout_s)
            break
    else:
        opened = await _connect_to(last_address, timeout_s)
    try:
        if endpoint.is_encrypted:
            assert trust is not None
            opened = trust.context().wrap_socket(
                opened, server_hostname=endpoint.host, do_handshake_on_connect=False
            )
            await _when_ready(opened, opened.do_handshake, timeout_s)
    except BaseException:
        opened.close()
        raise
    return AsyncSocket(opened)


async def _connect_to(found: Any, timeout_s: float) -> socket.socket:
    family, kind, protocol, _, address = found
    opened = socket.socket(family, kind, protocol)
    try:
        opened.setblocking(False)
        opened.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with suppress(BlockingIOError):
            opened.connect(address)
        with anyio.fail_after(timeout_s):
            await anyio.wait_writable(opened)
        if number := opened.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            raise OSError(number, os.strerror(number))
    except BaseException:
        opened.close()
        raise
    return opened
