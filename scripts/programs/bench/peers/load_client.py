"""A client that sends as many requests as a server can answer.

Each connection sends a request, waits for the response, and sends the next one. One loop serves all
connections: it first receives from all that are ready, and then sends all next requests. So the
client takes about as much processor time for a request as wrk does. `kvp2p.client` would take more
than the servers.
"""

import resource
import select
import socket
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from typing import NamedTuple

from scripts.programs.bench.peers.protocols import Conversation, WrongResponseError
from scripts.programs.bench.results import CannotMeasure, Spread
from scripts.programs.load_generator import percentile
from scripts.programs.process_usage import cpu_seconds

RECEIVE_BYTES = 65_536
ANSWER_SECONDS_MAX = 10.0


class _Connection:
    """`requests` yields the bytes of each next request, without end."""

    __slots__ = ("receive", "received", "requests", "send", "sent_at", "socket")

    def __init__(self, port: int, conversation: Conversation, number: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), ANSWER_SECONDS_MAX)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.send, self.receive = self.socket.sendall, self.socket.recv
        self.send(conversation.greeting(number))
        answer = b""
        while not answer.endswith(conversation.greeting_end):
            part = self.receive(RECEIVE_BYTES)
            if not part:
                raise WrongResponseError("the server closed the connection")
            answer += part
        self.socket.settimeout(None)  # with a timeout, Python polls before each send and receive
        self.requests = conversation.requests(number)
        self.received = b""
        self.sent_at = 0.0


class LoadClient:
    """Clients of one server, which listens on `port` of this machine."""

    def __init__(self, port: int, conversation: Conversation, connections: int) -> None:
        self._is_complete = conversation.is_complete
        _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))  # for 1 000 connections
        opened = [_Connection(port, conversation, number) for number in range(connections)]
        self._by_descriptor = {connection.socket.fileno(): connection for connection in opened}
        self._poll = select.epoll()
        for descriptor in self._by_descriptor:
            self._poll.register(descriptor, select.EPOLLIN)

    def close(self) -> None:
        """Close all connections."""
        self._poll.close()
        for connection in self._by_descriptor.values():
            connection.socket.close()

    def run(self, seconds: float, count_max: int = sys.maxsize) -> list[float]:
        """Send requests for `seconds`, and return how long each took, in seconds.

        Stop before that when `count_max` requests have their responses. Raises WrongResponseError.
        """
        durations: list[float] = []
        clock = time.perf_counter
        by_descriptor = self._by_descriptor
        is_complete = self._is_complete
        now = clock()
        ends = now + seconds
        ended = list(by_descriptor.values())
        open_requests = 0
        while ended or open_requests:
            if now < ends and len(durations) < count_max:
                open_requests += len(ended)
                for connection in ended:
                    connection.sent_at = now
                    connection.send(next(connection.requests))
            ready = self._poll.poll(ANSWER_SECONDS_MAX) if open_requests else []
            if open_requests and not ready:
                parts = [client.received for client in by_descriptor.values() if client.received]
                raise WrongResponseError(f"there was no response, only {parts[:1]!r:.300}")
            ended = []
            for descriptor, _ in ready:
                connection = by_descriptor[descriptor]
                part = connection.receive(RECEIVE_BYTES)
                if not part:
                    raise WrongResponseError("the server closed the connection")
                data = connection.received + part
                if is_complete(data):
                    connection.received = b""
                    ended.append(connection)
                else:
                    connection.received = data
            now = clock()
            durations += [now - connection.sent_at for connection in ended]
            open_requests -= len(ended)
        return durations


class Measured(NamedTuple):
    """One repetition."""

    per_s: float
    p50_ms: float
    p99_ms: float
    server_us: float  # processor time of the server for each request
    client_percent: float


def cells_of(runs: Sequence[Measured]) -> dict[str, Spread]:
    """Return the columns of a table for the repetitions of a load."""
    columns = ("per_s", "p50_ms", "p99_ms", "server_µs", "client_percent")
    return dict(zip(columns, map(Spread.of, zip(*runs, strict=True)), strict=True))


class Load(NamedTuple):
    """Requests for one server. If each request makes several calls, the calls are counted."""

    port: int
    processes: Sequence[int]
    conversation: Conversation
    calls: int = 1

    @contextmanager
    def client(self, connections: int) -> Iterator[LoadClient]:
        """Connect. Errors of the client become CannotMeasure."""
        try:
            with closing(LoadClient(self.port, self.conversation, connections)) as client:
                yield client
        except (WrongResponseError, OSError) as error:
            raise CannotMeasure(f"the server on port {self.port}: {error}") from error

    def measure(self, connections: int, seconds: float, count_max: int = sys.maxsize) -> Measured:
        """Send requests on new connections. The first request of each is not measured."""
        with self.client(connections) as client:
            client.run(ANSWER_SECONDS_MAX, 1)
            before = cpu_seconds(self.processes)
            own_before = time.process_time()
            began = time.perf_counter()
            durations = client.run(seconds, count_max)
            took_s, own_s = time.perf_counter() - began, time.process_time() - own_before
            server_s = cpu_seconds(self.processes) - before
        durations.sort()
        calls = len(durations) * self.calls
        return Measured(
            calls / took_s,
            percentile(durations, 50) * 1e3 / self.calls,
            percentile(durations, 99) * 1e3 / self.calls,
            server_s * 1e6 / calls,
            own_s / took_s * 100,
        )
