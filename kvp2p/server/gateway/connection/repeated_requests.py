"""The hot path: handles requests whose bytes differ from the last request of their connection only
in the key and the value.

Decides: which requests need no parser. Clients send the same headers with each request, so the
gateway remembers what surrounded the key of the last GET or PUT. If the next request has the same
bytes around a key, the parser would find the same method, headers and namespace in it.
Keeps true: the response has the same bytes as that of the general path (tests compare them). The
general path handles all requests that this module does not recognise, and all values in chunks.
In and out: the received bytes of many connections in. This module answers GETs, passes puts to
`MergedPuts`, and returns the bytes that the general path must process.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from time import monotonic
from typing import Final, NamedTuple, Protocol, TypeVar

from kvp2p.core.data.entry import PLAIN_HEAD
from kvp2p.core.data.operations import Outcome, Put
from kvp2p.core.data.system_rows import Permission
from kvp2p.core.ids import NamespaceId
from kvp2p.core.limits import INLINE_VALUE_BYTES_MAX, KEY_BYTES_MAX
from kvp2p.server.gateway.counters import Counters
from kvp2p.server.gateway.merged_puts import RequestBatch
from kvp2p.server.gateway.native.get import GetHandler
from kvp2p.server.gateway.response.responses import plain_value_response
from kvp2p.server.http.pause_detector import PauseDetector

# The characters of a path (RFC 3986, section 3.3) except "%", which begins an escape.
_KEY_CHARACTERS: Final = (
    b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-._~!$&'()*+,;=:@/"
)
_API: Final = b"/v1/"
_NOT_FOUND: Final = b"HTTP/1.1 404"


class RequestPattern(NamedTuple):
    """The bytes of a request, except for its key and value.

    `rest_bytes` is the length of everything after the key, including the value of a PUT. `access`
    is the key of the needed permission in `TokenChecker.permitted`.
    """

    before_key: bytes
    after_key: bytes
    rest_bytes: int
    access: tuple[bytes, bytes, Permission]


class PatternClient(Protocol):
    """A connection.

    `pattern` is that of the last request. It is None while the connection is busy, or if the hot
    path could not have handled that request.
    """

    pattern: RequestPattern | None
    read_deadline: float

    def begin_put(self, now: float) -> None: ...

    def end_put(self, outcome: Outcome) -> None: ...

    def send(self, response: bytes) -> None: ...


_Client = TypeVar("_Client", bound=PatternClient)


def pattern_of(data: bytes, authorization: bytes, value_bytes: int) -> RequestPattern | None:
    """Return the pattern of the request `data`, which has a value of this size.

    Return None if `data` is not exactly one GET or PUT that the hot path could handle.
    """
    method, _, rest = data.partition(b" ")
    target = rest.partition(b" ")[0]
    key_at = target.find(b"/", len(_API)) + 1
    is_put = method == b"PUT"
    if not (
        target.startswith(_API)
        and 0 < key_at < len(target)
        and (
            0 < value_bytes <= INLINE_VALUE_BYTES_MAX
            if is_put
            else method == b"GET" and not value_bytes
        )
    ):
        return None
    head_bytes = len(data) - value_bytes
    if data.find(b"\r\n\r\n") + 4 != head_bytes:
        return None  # an empty line follows the request
    start = len(method) + 1
    return RequestPattern(
        data[: start + key_at],
        data[start + len(target) : head_bytes],
        len(data) - start - len(target),
        (
            authorization,
            target[len(_API) : key_at - 1],
            Permission.WRITE if is_put else Permission.READ,
        ),
    )


@dataclass(frozen=True, slots=True)
class RepeatedRequests:
    """Handles requests of all connections of a gateway. An idle client may wait `idle_seconds`."""

    batch: RequestBatch
    get_handler: GetHandler
    permitted: Mapping[tuple[bytes | None, bytes, Permission], NamespaceId]  # of the `TokenChecker`
    pauses: PauseDetector
    counters: Counters
    idle_seconds: float

    def handle(self, received: Sequence[tuple[_Client, bytes]]) -> list[tuple[_Client, bytes]]:
        """Handle the requests that repeat the last one of their connection. Return the others.

        All responses are sent after the last lookup. So the client process is woken once for many
        responses, which takes less time in the kernel.
        """
        started_at = monotonic()
        others: list[tuple[_Client, bytes]] = []
        responses: list[tuple[_Client, bytes]] = []
        bytes_received = 0
        for one in received:
            client, data = one
            try:
                response = self._handle_one(client, data, started_at)
            except Exception:  # noqa: BLE001  the general path reports the error
                response = None
            if response is None:
                others.append(one)
                continue
            bytes_received += len(data)
            if response:
                responses.append((client, response))
        self.counters.bytes_received += bytes_received
        if responses:
            self._send(responses, started_at)
        return others

    def _handle_one(self, client: PatternClient, data: bytes, now: float) -> bytes | None:
        """Return the response to a GET, b"" for a PUT that has started, or None for all others."""
        pattern = client.pattern
        if pattern is None:
            return None
        before_key, after_key, rest_bytes, access = pattern
        key = data[len(before_key) : -rest_bytes]
        if (
            not data.startswith(before_key)
            or not data.startswith(after_key, len(data) - rest_bytes)
            or not 1 <= len(key) <= KEY_BYTES_MAX
            or key.translate(None, _KEY_CHARACTERS)
            or key.startswith(b".")  # may be "." or "..", which are invalid
        ):
            return None
        view = self.batch.view.view or self.batch.view.open()  # this may clear `permitted`
        namespace = self.permitted.get(access)
        if namespace is None:
            return None
        if len(after_key) == rest_bytes:  # a GET has no value
            row = view.stored_row(namespace, key)
            if row is None or not row.startswith(PLAIN_HEAD):
                return self.get_handler.small_value(view, row)
            return plain_value_response(row)
        if self.pauses.may_have_old_bytes(now):
            return None
        client.begin_put(now)
        value = data[len(data) - rest_bytes + len(after_key) :]
        self.batch.puts.add(Put(namespace, key, value), client.end_put)
        return b""

    def _send(self, responses: list[tuple[_Client, bytes]], started_at: float) -> None:
        idle_until = started_at + self.idle_seconds
        for client, response in responses:
            client.read_deadline = idle_until
            client.send(response)
        counters = self.counters
        # The hot path sends only these two statuses.
        missing = sum(response.startswith(_NOT_FOUND) for _, response in responses)
        counters.values_read += len(responses) - missing
        if missing:
            counters.count(b"GET", 404, missing)
        counters.reads.observe(monotonic() - started_at, len(responses))
