"""The parts of a gateway that all its connections use, and the order in which connections run.

Decides: when each connection is read (`ClientPoll`), when it continues after a response
(`ResumeQueue`), and for how long it may work before other connections and tasks run.
"""

import select
from collections.abc import Callable
from dataclasses import dataclass
from time import monotonic
from typing import Final, Protocol

import trio

from kvp2p.core.limits import (
    CHUNK_BYTES,
    HTTP_READING_SECONDS,
    HTTP_RECEIVE_BYTES,
    HTTP_ROUND_SECONDS,
)
from kvp2p.http.gateway.connection.forwarding import ApiProcess
from kvp2p.http.gateway.connection.repeated_get import RepeatedGets
from kvp2p.http.gateway.connection.slow_requests import SlowRequests
from kvp2p.http.gateway.counters import Counters
from kvp2p.http.gateway.merged_puts import RequestBatch
from kvp2p.http.gateway.request.body import BodyRules
from kvp2p.http.gateway.response.downloads import Download
from kvp2p.http.gateway.response.responses import STATUS_DIGITS
from kvp2p.http.gateway.router import Router
from kvp2p.http.gateway.submitter import Submitter
from kvp2p.http.pause_detector import PauseDetector
from kvp2p.http.uploads import BodyMemory, LargeWriteQueue
from kvp2p.runtime.config import HttpSettings
from kvp2p.runtime.ipc.node_client import NodeClient

# The gateway reads from this many connections, and then answers their requests. Guess: with more,
# the first response would wait too long.
HTTP_CONNECTIONS_PER_ROUND: Final = 64
# the shortest time slice, however many connections are busy; guess
HTTP_TIME_SLICE_SECONDS_MIN: Final = 0.00025


@dataclass(slots=True, kw_only=True)
class ConnectionContext:
    """Each gateway has one context. `is_draining` is set when the gateway begins to stop."""

    nursery: trio.Nursery
    settings: HttpSettings
    node: NodeClient
    counters: Counters
    body_memory: BodyMemory
    large_writes: LargeWriteQueue
    pauses: PauseDetector
    batch: RequestBatch
    bodies: BodyRules
    api: ApiProcess
    router: Router
    submitter: Submitter
    resume_queue: ResumeQueue
    slow_requests: SlowRequests
    repeated_gets: RepeatedGets
    poll: ClientPoll
    is_draining: bool = False


class Resumable(Protocol):
    """A connection that can continue when one of its requests has its response."""

    def advance(self) -> None: ...

    def proceed(self) -> None: ...


class ResumeQueue:
    """The connections that can continue, because one of their requests has its response.

    A group commit ends many writes at once. The connections continue only after the node client has
    reported the outcomes of all these writes, so each connection sends its responses in one call.
    `time_slice_seconds` is how long a connection may work before the others run.
    """

    def __init__(self, nursery: trio.Nursery, batch: RequestBatch) -> None:
        self._nursery = nursery
        self._batch = batch
        self._connections: list[Resumable] = []
        self._is_scheduled = False
        self.time_slice_seconds = HTTP_ROUND_SECONDS

    def add(self, connection: Resumable) -> None:
        """Add a connection. It continues with the next `resume_all`."""
        self._connections.append(connection)

    def resume_all(self) -> None:
        """Let all connections in the queue continue. Call this after the last `add` of a group."""
        if not self._connections:
            return
        connections, self._connections = dict.fromkeys(self._connections), []
        self.time_slice_seconds = max(
            HTTP_TIME_SLICE_SECONDS_MIN, HTTP_ROUND_SECONDS / len(connections)
        )
        try:
            for connection in connections:
                connection.advance()
            for connection in connections:  # a client process is woken once for many responses
                connection.proceed()
        finally:
            self._batch.end()

    def resume_soon(self, connection: Resumable) -> None:
        """Let a connection continue when all tasks that are ready now have run."""
        self.add(connection)
        self.resume_all_soon()

    def resume_all_soon(self) -> None:
        """Let all connections in the queue continue when all tasks that are ready now have run."""
        if not self._is_scheduled:
            self._is_scheduled = True
            self._nursery.start_soon(self._resume)

    async def _resume(self) -> None:
        await trio.lowlevel.checkpoint()
        self._is_scheduled = False
        self.resume_all()


class Readable(Protocol):
    """A non-blocking socket, encrypted or not."""

    def recv(self, count: int, /) -> bytes: ...

    def fileno(self) -> int: ...


class PolledClient(Protocol):
    """A connection, or a client that has not sent anything yet."""

    @property
    def socket(self) -> Readable: ...

    @property
    def repeated_get(self) -> Callable[[bytes], bytes | Download | None] | None: ...

    def abort(self) -> None: ...

    def send(self, response: bytes | Download, now: float) -> None: ...

    def receive(self, data: bytes, arrived_at: float | None) -> None:
        """Process what the client has sent. No bytes mean that it sends nothing more.

        `arrived_at` is None if this process was paused: then the bytes may be old.
        """
        ...

    def proceed(self) -> None:
        """Send the responses. Call this after `receive`."""
        ...


class ClientPoll:
    """Reads from the sockets of all clients of one gateway.

    In a round, each connection that has sent something is read once. So a busy client does not
    delay the others. A connection that is not watched is not read, so TCP stops its client [I9].

    One epoll instance watches all sockets, and one task serves them. With a task for each
    connection, a third of the processor time of a GET was spent in trio, waiting for the socket
    (measured).
    """

    def __init__(self, batch: RequestBatch, pauses: PauseDetector, counters: Counters) -> None:
        self._batch = batch
        self._counters = counters
        self._pauses = pauses
        self._poll = select.epoll()
        self._clients: dict[int, PolledClient] = {}  # by the descriptor of the socket

    def watch(self, client: PolledClient) -> None:
        """Call `client.receive` when the client sends something. Idempotent."""
        descriptor = client.socket.fileno()
        if descriptor not in self._clients:
            self._clients[descriptor] = client
            self._poll.register(descriptor, select.EPOLLIN)

    def ignore(self, client: PolledClient) -> None:
        """Stop watching a client. Call this before its socket is closed. Idempotent."""
        descriptor = client.socket.fileno()
        if self._clients.pop(descriptor, None) is not None:
            self._poll.unregister(descriptor)

    async def run(self) -> None:
        """Serve the clients until cancelled."""
        while True:
            await trio.lowlevel.wait_readable(self._poll.fileno())
            ends_at = monotonic() + HTTP_READING_SECONDS
            try:
                while self._serve_round() and monotonic() < ends_at:
                    pass
            finally:
                self._batch.end()

    def close(self) -> None:
        """Release the epoll instance, after all clients have been ignored."""
        self._poll.close()

    def _serve_round(self) -> bool:
        """Read once from each client that has sent something. Return whether there was one."""
        received: list[tuple[PolledClient, bytes]] = []
        ready = self._poll.poll(0, HTTP_CONNECTIONS_PER_ROUND)
        if not ready:
            return False
        now = monotonic()
        arrived_at = None if self._pauses.may_have_old_bytes(now) else now
        for descriptor, _ in ready:
            client = self._clients[descriptor]
            try:
                received.append((client, client.socket.recv(HTTP_RECEIVE_BYTES)))
            except BlockingIOError:
                continue
            except OSError:
                client.abort()
        try:
            self._answer(received, now, arrived_at)
        finally:
            self._batch.view.close()  # the next requests must see all writes that end until then
        return bool(received)

    def _answer(
        self, received: list[tuple[PolledClient, bytes]], now: float, arrived_at: float | None
    ) -> None:
        counters = self._counters
        repeated: list[tuple[PolledClient, bytes | Download]] = []
        download_bytes = 0
        others = []
        for client, data in received:
            counters.bytes_received += len(data)
            try:
                response = (get := client.repeated_get) and get(data)
            except Exception:  # noqa: BLE001  the general path reports the bug
                response = None
            if not response:
                client.receive(data, arrived_at)
                others.append(client)
                continue
            repeated.append((client, response))
            if not isinstance(response, bytes):
                download_bytes += response.body_bytes
                if download_bytes >= CHUNK_BYTES:  # more would not stay in the processor's cache
                    self._send(repeated, now)
                    repeated, download_bytes = [], 0
        # Send after the last lookup. So a client process is woken once for many responses, which
        # takes less time in the kernel.
        if repeated:
            self._send(repeated, now)
        for client in others:
            client.proceed()

    def _send(self, repeated: list[tuple[PolledClient, bytes | Download]], now: float) -> None:
        counters = self._counters
        for client, response in repeated:
            client.send(response, now)
            head = response if isinstance(response, bytes) else response.head
            counters.responses[b"GET", head[STATUS_DIGITS]] += 1
        counters.reads.observe(monotonic() - now, len(repeated))
