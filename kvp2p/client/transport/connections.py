"""What both transports share: the head of a request, idle connections, and lost connections.

Decides: which idle connection a request gets, and which failures prove that it was not sent.
Keeps true: a connection belongs to one request at a time. Finding one takes the same time for any
number of connections.
"""

from __future__ import annotations

import time
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from typing import Final, Generic, TypeVar

from kvp2p.client.steps import ConnectionLost, FileBody, Headers, NotSent, SendRequest, Unanswered
from kvp2p.net.addresses import connection_failure, parse_data_url
from kvp2p.version import __version__

CONNECT_TIMEOUT_S: Final = 3.0  # long enough to repeat a lost SYN, which takes 1 s
# A write has an unknown outcome if the other side closes an idle connection at the same moment. So
# a client gives a connection up long before a node (75 s) or a common proxy does.
IDLE_S_MAX: Final = 5.0
CLIENT_CLOSED: Final = "the client is closed"
CLOSED: Final = "the connection was closed"
NOT_HTTP: Final = "the response is not valid HTTP"
TIMED_OUT: Final = "timed out"

Connection = TypeVar("Connection")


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
    host = host if host.isascii() else host.encode("idna").decode("ascii")
    name = f"[{host.partition('%')[0]}]" if ":" in host else host
    authority = name if port is None else f"{name}:{port}"
    port = port or (443 if is_encrypted else 80)
    return Endpoint(is_encrypted, host, port, authority.encode("ascii"), base_path)


def client_headers(token: str) -> Headers:
    """Return the headers of all requests of a client. A proxy must not compress the responses."""
    headers = (b"User-Agent", b"kvp2p/" + __version__.encode()), (b"Accept-Encoding", b"identity")
    return (*headers, (b"Authorization", b"Bearer " + token.encode())) if token else headers


def request_headers(step: SendRequest, endpoint: Endpoint, of_client: Headers) -> Headers:
    """Return all headers of a request."""
    headers = ((b"Host", endpoint.authority), *of_client, *step.headers)
    if step.method == "GET" and not step.body:
        return headers
    return (*headers, (b"Content-Length", b"%d" % len(step.body)))


class IdleConnections(Generic[Connection]):
    """The open connections that no request uses. Threads may share them without a lock, which a
    child of `fork` could inherit locked: each change is one operation on a deque.
    """

    def __init__(self) -> None:
        self._by_url: dict[str, deque[tuple[float, Connection]]] = {}

    def put(self, url: str, connection: Connection) -> None:
        self._by_url.setdefault(url, deque()).append((time.monotonic(), connection))

    def take(self, url: str) -> Connection | None:
        """Remove and return the connection that was used last, so that spare ones expire."""
        try:
            return self._by_url[url].pop()[1]
        except LookupError:
            return None

    def take_expired(self, idle_s_max: float = IDLE_S_MAX) -> list[Connection]:
        """Remove and return the connections that have been idle for so long."""
        expired = []
        used_before = time.monotonic() - idle_s_max
        for idle in tuple(self._by_url.values()):
            if idle:
                with suppress(IndexError):
                    while idle[0][0] <= used_before:
                        expired.append(idle.popleft()[1])
        return expired


def reason_of(error: Exception) -> str:
    """Return in plain words why the operating system or TLS has ended a connection."""
    return connection_failure(error) or CLOSED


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
