"""The connection pool of both transports, and what else they share: request heads and TLS trust.

Opening a connection costs more than a GET. So a finished request leaves its connection open (HTTP
keep-alive), on a stack of idle ones for its node. The next request takes the top one, in the same
time for any number of connections. A connection belongs to one request at a time.

This module also decides which failures prove that a request was not sent. Only after those may the
client repeat a write that has no idempotency key.
"""

import math
import re
import select
import socket
import ssl
import time
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Final, Protocol

from kvp2p.client.steps import ConnectionLost, FileBody, NotSent, SendRequest, Unanswered
from kvp2p.core.errors import ConfigError
from kvp2p.net import name_lookups
from kvp2p.net.addresses import connection_failure, parse_data_url
from kvp2p.net.tls.contexts import client_context, file_stamp
from kvp2p.schema.response import Headers
from kvp2p.version import __version__

CONNECT_TIMEOUT_S: Final = 3.0  # long enough to repeat a lost SYN, which takes 1 s
# A write has an unknown outcome if the other side closes an idle connection at the same moment. So
# a client gives a connection up long before a node (75 s) or a common proxy does.
IDLE_S_MAX: Final = 5.0
PART_BYTES: Final = 64 * 1024  # a timeout applies to each such part of a body
CLOSED: Final = "the connection was closed"
NOT_HTTP: Final = "the response is not valid HTTP"
TIMED_OUT: Final = "timed out"
_HOST: Final = re.compile(r"[\w.:%-]+")


@dataclass(frozen=True, slots=True)
class Endpoint:
    """The parts of the URL of a node. `authority` is the value of the header Host."""

    is_encrypted: bool
    host: str
    port: int
    authority: bytes
    base_path: str


@lru_cache(maxsize=256)
def endpoint_of(url: str) -> Endpoint:
    """Return the parts of a URL. Raises ValueError, whose message says what to change."""
    host, port, base_path = parse_data_url(url)
    is_encrypted = url.lower().startswith("https:")
    try:
        host = host.encode("idna").decode("ascii")
    except UnicodeError:  # a part of the name is empty or too long
        host = ""
    if not _HOST.fullmatch(host):
        raise ValueError("its host is neither an IP address nor a host name")
    name = f"[{host.partition('%')[0]}]" if ":" in host else host
    authority = name if port is None else f"{name}:{port}"
    port = port or (443 if is_encrypted else 80)
    return Endpoint(is_encrypted, host, port, authority.encode("ascii"), base_path)


def client_headers() -> Headers:
    """Return the headers of all requests of a client. A proxy must not compress the responses."""
    return (b"User-Agent", b"kvp2p/" + __version__.encode()), (b"Accept-Encoding", b"identity")


def request_headers(step: SendRequest, endpoint: Endpoint, of_client: Headers) -> Headers:
    """Return all headers of a request."""
    headers = ((b"Host", endpoint.authority), *of_client, *step.headers)
    if step.method == "GET" and not step.body:
        return headers
    return (*headers, (b"Content-Length", b"%d" % len(step.body)))


class Trust:
    """The certificates that a client trusts. The constructor raises ConfigError."""

    def __init__(self, ca_file: str | None) -> None:
        self._stamp = file_stamp(ca_file)
        self._context = client_context(ca_file)
        # The program may change its directory.
        self._ca_file = str(Path(ca_file).absolute()) if ca_file and self._stamp else None

    def context(self) -> ssl.SSLContext:
        """Return the settings for a new connection. Read the CA file again if it has changed."""
        stamp = file_stamp(self._ca_file)
        if stamp and stamp != self._stamp:
            with suppress(ConfigError):  # keep the old certificates while the file is written
                self._context, self._stamp = client_context(self._ca_file), stamp
        return self._context


class PooledConnection(Protocol):
    """An open connection of either transport."""

    socket: socket.socket

    def close(self) -> None: ...


class ConnectionPool[Connection: PooledConnection]:
    """The open connections of one client. Threads may share them without a lock, which a child of
    `fork` could inherit locked: each change is one operation on a deque or a set.
    """

    def __init__(self) -> None:
        self._idle: dict[str, deque[tuple[float, Connection]]] = {}  # by URL, the oldest first
        self.busy: set[Connection] = set()
        self.paused: set[Connection] = set()  # busy ones whose stream is not being read now
        self._is_closed = False

    def take_idle(self, url: str) -> Connection | None:
        """Return the connection that was used last, so that spare ones expire. The caller adds it
        to `busy`, as it does with a new one. Raises RuntimeError after `close`.
        """
        if self._is_closed:
            raise RuntimeError("the client is closed")
        self._close_idle(time.monotonic() - IDLE_S_MAX)
        while True:
            try:
                _, connection = self._idle[url].pop()
            except LookupError:
                return None
            if not _is_readable(connection.socket):
                return connection
            connection.close()  # the other side has closed it

    def resume(self, connection: Connection) -> bool:
        """Remove a connection from `paused`. Return false if `close` has closed it."""
        try:
            self.paused.remove(connection)
        except KeyError:
            return False
        return True

    def release(self, url: str, connection: Connection, *, is_reusable: bool) -> None:
        """End the use of a connection by a request."""
        self.busy.discard(connection)
        self.paused.discard(connection)
        if is_reusable and not self._is_closed:
            self._idle.setdefault(url, deque()).append((time.monotonic(), connection))
        else:
            connection.close()

    def close(self) -> None:
        """Close all connections. If a caller waits for one, it wakes up and closes it."""
        self._is_closed = True
        self._close_idle(math.inf)
        for connection in tuple(self.busy):
            if self.resume(connection):
                connection.close()
            with suppress(OSError):  # not the method of SSLSocket, which would switch TLS off
                socket.socket.shutdown(connection.socket, socket.SHUT_RDWR)

    def _close_idle(self, used_before: float) -> None:
        for idle in tuple(self._idle.values()):
            try:
                while idle[0][0] < used_before:
                    idle.popleft()[1].close()
            except IndexError:
                continue


def _is_readable(idle: socket.socket) -> bool:
    if not hasattr(select, "poll"):  # Windows, whose `select` accepts a socket of any number
        return bool(select.select([idle], [], [], 0)[0])
    poller = select.poll()
    poller.register(idle, select.POLLIN)
    return bool(poller.poll(0))


def reason_of(error: BaseException) -> str:
    """Return in plain words why the operating system or TLS has ended a connection."""
    return TIMED_OUT if isinstance(error, TimeoutError) else connection_failure(error) or CLOSED


def is_silence(lost: ConnectionLost) -> bool:
    """Return whether a request has waited in vain for its node, or for DNS."""
    return lost.reason.endswith(TIMED_OUT) or name_lookups.SILENT in lost.reason


def not_connected(step: SendRequest, reason: str) -> NotSent:
    """Return the result of a request for which no connection was made, also if TLS has failed."""
    return NotSent(f"cannot reach {step.url}: {reason}")


def interrupted(step: SendRequest, reason: str) -> ConnectionLost:
    """Return the result of a request whose connection has failed after it was made."""
    if isinstance(step.body, FileBody) and not step.body.is_complete:
        return NotSent(f"{step.url} did not get the whole value, and stored nothing: {reason}")
    if step.is_stream and reason == CLOSED:
        return Unanswered(f"{step.url} closed the connection")
    return Unanswered(f"no answer from {step.url}: {reason}")
