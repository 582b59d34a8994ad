"""Many watchers, one writer and one reader of a gateway, in one loop.

While it measures, the client only stores the bytes that arrive, with their time. It parses them
afterwards. So an event takes a few microseconds of its processor time. Writes and reads are sent at
a fixed rate, whether the earlier ones have their responses or not.
Keeps true: a measurement fails unless each watcher that reads got each of its events once, in
order.
"""

import re
import select
import socket
import time
from bisect import bisect_left
from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import NamedTuple
from urllib.parse import urlsplit

from scripts.programs.bench.peers.load_client import RECEIVE_BYTES
from scripts.programs.bench.peers.templates import VALUE_BYTES
from scripts.programs.bench.results import CannotMeasure

ANSWER_SECONDS_MAX = 30.0
QUIET_SECONDS = 0.1  # the client parses only after it has received nothing for so long
WATCHERS_PER_STEP = 16  # after this many watchers, the client looks for responses again
GETS_PER_WRITE = 2
KEYS_PER_PREFIX = 10
# Together, these values are more than the kernel keeps for a watcher that does not read.
BLOCKING_VALUES, BLOCKING_VALUE_BYTES = 40, 30_000
BLOCKED_RECEIVE_BYTES = 4_096

_READY = re.compile(rb"event: ready\n")
_PUT_EVENT = re.compile(rb'event: put\ndata: [^\n]*"value":"(\d+) *"}\nid: [^\n]+\n\n')
_RESPONSE = re.compile(rb"HTTP/1.1 (\d+)")


class Times(NamedTuple):
    """Milliseconds from the sending of each request until its result has arrived."""

    last_watcher_ms: list[float]
    get_ms: list[float]


class Recording:
    """The bytes that a connection has received, with the time of each piece."""

    def __init__(self) -> None:
        self.pieces: list[bytes] = []
        self.times: list[float] = []

    def find(self, pattern: re.Pattern[bytes]) -> list[tuple[int, float]]:
        """Return the number in each match of a pattern, and when its last byte has arrived."""
        ends = list(accumulate(map(len, self.pieces)))
        return [
            (int(match[1]), self.times[bisect_left(ends, match.end())])
            for match in pattern.finditer(b"".join(self.pieces))
        ]

    def has(self, pattern: re.Pattern[bytes], count: int) -> bool:
        """Return whether a pattern matches at least `count` times."""
        return len(pattern.findall(b"".join(self.pieces))) >= count


def last_arrivals(watchers: Sequence[tuple[Recording, Sequence[int]]]) -> dict[int, float]:
    """Return when each write has reached its last watcher.

    Each watcher comes with the numbers of the writes that it must have got. Raises CannotMeasure.
    """
    last: dict[int, float] = {}
    for recording, wanted in watchers:
        events = recording.find(_PUT_EVENT)
        numbers = [number for number, _ in events]
        if numbers != list(wanted):
            raise CannotMeasure(f"a watcher got the writes {numbers!r:.300} instead of {wanted}")
        for number, at in events:
            last[number] = max(at, last.get(number, at))
    return last


class WatchClient:
    """Clients of a namespace that has the key `key/0`. Raises CannotMeasure and OSError."""

    def __init__(self, data_url: str, token: str, namespace: str, prefixes: int) -> None:
        url = urlsplit(data_url)
        self._address = url.hostname, url.port
        self._path = f"/v1/{namespace}".encode()
        self._lines = (
            f"HTTP/1.1\r\nHost: {url.netloc}\r\nAuthorization: Bearer {token}\r\n".encode()
        )
        self._prefixes = prefixes
        self._connections: dict[int, tuple[socket.socket, Recording]] = {}
        self._watchers: list[Recording] = []
        self._writes_at: list[float] = []
        self._gets_at: list[float] = []
        self._watcher_poll, self._poll = select.epoll(), select.poll()
        self._poll.register(self._watcher_poll, select.POLLIN)
        self._writer, self._written = self._connect()
        self._reader, self._read = self._connect()
        self._poll.register(self._writer, select.POLLIN)
        self._poll.register(self._reader, select.POLLIN)

    def close(self) -> None:
        """Close all connections."""
        self._watcher_poll.close()
        for connection, _ in self._connections.values():
            connection.close()

    def add_blocked_watchers(self, count: int) -> None:
        """Start watchers that stop reading, and fill their buffers. Call this first."""
        for _ in range(count):
            connection, recording = self._connect(BLOCKED_RECEIVE_BYTES)
            self._watch(connection, 0)
            while not recording.has(_READY, 1):
                self._receive(connection.fileno())
        for number in range(BLOCKING_VALUES):
            self._put(number, BLOCKING_VALUE_BYTES)
        self._wait_until(lambda: self._written.has(_RESPONSE, BLOCKING_VALUES))
        self._written.pieces.clear()
        self._written.times.clear()

    def add_watchers(self, count: int) -> None:
        """Start watchers that read, of each prefix in turn. Wait until they are ready."""
        for number in range(count):
            connection, recording = self._connect()
            self._watch(connection, number % self._prefixes)
            self._watcher_poll.register(connection, select.EPOLLIN)
            self._watchers.append(recording)
        self._wait_until(lambda: all(watcher.has(_READY, 1) for watcher in self._watchers))

    def run(self, writes: int, writes_per_s: float) -> None:
        """Write to each prefix in turn, and read `key/0` meanwhile. Call this once."""
        began = time.monotonic()
        for step in range(writes * GETS_PER_WRITE):
            self._receive_until(began + step / GETS_PER_WRITE / writes_per_s)
            self._gets_at.append(time.monotonic())
            self._reader.sendall(b"GET %b/key/0 %b\r\n" % (self._path, self._lines))
            if step % GETS_PER_WRITE == 0:
                self._writes_at.append(time.monotonic())
                self._put(step // GETS_PER_WRITE, VALUE_BYTES)
        self._receive_until(began + writes / writes_per_s)

    def times(self) -> Times:
        """Wait for the last results of `run`, check all results, and return their times."""
        writes = len(self._writes_at)
        watchers = [
            (recording, range(number % self._prefixes, writes, self._prefixes))
            for number, recording in enumerate(self._watchers)
        ]
        self._wait_until(
            lambda: (
                self._read.has(_RESPONSE, len(self._gets_at))
                and self._written.has(_RESPONSE, writes)
            )
        )
        responses = self._read.find(_RESPONSE)
        statuses = {status for status, _ in responses + self._written.find(_RESPONSE)}
        if statuses != {200}:
            raise CannotMeasure(f"the responses have the statuses {sorted(statuses)}")
        self._wait_until(
            lambda: all(watcher.has(_PUT_EVENT, len(wanted)) for watcher, wanted in watchers)
        )
        return Times(
            [
                (at - self._writes_at[number]) * 1e3
                for number, at in last_arrivals(watchers).items()
            ],
            [(at - sent) * 1e3 for (_, at), sent in zip(responses, self._gets_at, strict=True)],
        )

    def _connect(self, receive_bytes: int | None = None) -> tuple[socket.socket, Recording]:
        connection = socket.socket()
        opened = self._connections[connection.fileno()] = connection, Recording()
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if receive_bytes is not None:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_bytes)
            connection.settimeout(ANSWER_SECONDS_MAX)  # no other connection waits in `recv`
        connection.connect(self._address)
        return opened

    def _watch(self, connection: socket.socket, prefix: int) -> None:
        query = b"watch&values&skip_existing&prefix=flags/%d/" % prefix
        connection.sendall(b"GET %b?%b %b\r\n" % (self._path, query, self._lines))

    def _put(self, number: int, value_bytes: int) -> None:
        key = b"flags/%d/%d" % (number % self._prefixes, number % KEYS_PER_PREFIX)
        head = b"PUT %b/%b %bContent-Length: %d\r\n" % (self._path, key, self._lines, value_bytes)
        self._writer.sendall(b"%b\r\n%b" % (head, (b"%d" % number).ljust(value_bytes)))

    def _wait_until(self, is_complete: Callable[[], bool]) -> None:
        deadline = time.monotonic() + ANSWER_SECONDS_MAX
        while self._receive_some(QUIET_SECONDS) or not is_complete():
            if time.monotonic() > deadline:
                raise CannotMeasure(f"events or responses took over {ANSWER_SECONDS_MAX:g} s")

    def _receive_until(self, end: float) -> None:
        self._receive_some(0)  # even if the client is late
        while (seconds := end - time.monotonic()) > 0:
            self._receive_some(seconds)

    def _receive_some(self, seconds_max: float) -> bool:
        ready = self._poll.poll(seconds_max * 1e3)
        for descriptor, _ in ready:
            if descriptor in self._connections:
                self._receive(descriptor)
            else:
                for watcher, _ in self._watcher_poll.poll(0, WATCHERS_PER_STEP):
                    self._receive(watcher)
        return bool(ready)

    def _receive(self, descriptor: int) -> None:
        connection, recording = self._connections[descriptor]
        piece = connection.recv(RECEIVE_BYTES)
        if not piece:
            raise CannotMeasure(f"the gateway closed a connection after {recording.pieces[-1:]}")
        recording.pieces.append(piece)
        recording.times.append(time.monotonic())
