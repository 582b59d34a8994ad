"""One client's watch: its state, and its connection.

Keeps true: I9. No events are read for a client that has not accepted the previous ones. They stay
in the log, and the client gets them at its own pace.
In and out: encoded events in; they leave through the `ResponseSender` of the connection.
"""

from __future__ import annotations

import base64
import json
from binascii import hexlify
from collections.abc import Callable, Sequence
from time import monotonic
from typing import Final, Protocol

from kvp2p.core.data.system_rows import Token
from kvp2p.core.errors import RequestError
from kvp2p.server.gateway.connection.response_sender import ResponseSender
from kvp2p.server.gateway.response.responses import HEADS, row_members
from kvp2p.server.http.error_statuses import ERROR_STATUSES
from kvp2p.server.tokens.token_limits import TokenRules
from kvp2p.store.reads.watch import Event, EventKind, Position, Watch, encode_position


class WatcherList(Protocol):
    """The watchers of a gateway."""

    def add(self, watcher: Watcher) -> None: ...

    def remove(self, watcher: Watcher) -> None: ...


class Watcher:
    """A client that watches. `authorization` is checked again and again; `token` is its token."""

    __slots__ = (
        "_on_closed",
        "_rules",
        "_sender",
        "_watchers",
        "authorization",
        "has_values",
        "heartbeat_at",
        "read_at",
        "token",
        "unsent",
        "watch",
    )

    def __init__(
        self,
        watchers: WatcherList,
        watch: Watch,
        authorization: bytes,
        token: Token,
        rules: TokenRules,
        *,
        has_values: bool,
    ) -> None:
        self._watchers = watchers
        self._rules = rules
        self._sender: ResponseSender | None = None
        self._on_closed: Callable[[], None] = lambda: None
        self.watch = watch
        self.authorization = authorization
        self.token = token
        self.has_values = has_values
        self.unsent: list[bytes] = []
        self.heartbeat_at = monotonic()  # when the last heartbeat was sent
        self.read_at = (0, 0)  # the commit and the second at which `watch` has last read the store

    def start(self, sender: ResponseSender, on_closed: Callable[[], None]) -> None:
        """Begin to send events. `on_closed` is called when no more will follow."""
        self._sender, self._on_closed = sender, on_closed
        self._watchers.add(self)

    @property
    def is_open(self) -> bool:
        """Return whether the watch has started and not ended."""
        return self._sender is not None

    @property
    def is_reading(self) -> bool:
        """Return whether the client has accepted all events so far."""
        return self._sender is not None and not self._sender.is_sending

    @property
    def accepts_more(self) -> bool:
        """Return whether the client is reading, and its token may receive more bytes."""
        return self.is_reading and not self._rules.has_used_its_bytes(self.token)

    def id_of(self, position: Position | None) -> str:
        """Return the id of an event after which the client has this position."""
        return encode_position(position, self.watch.namespace, self.watch.prefix)

    def flush(self) -> None:
        """Send the events in `unsent`. If the client has gone, this closes the watcher."""
        if self._sender is not None and self.unsent:
            data = b"".join(self.unsent)
            self.unsent.clear()
            self._rules.add_bytes(self.token, len(data))
            self._sender.add(data)
            self._sender.flush()

    def end(self, error: RequestError) -> None:
        """Tell the client why its watch ends, and close it."""
        is_retryable = ERROR_STATUSES[error.code].retryable
        self.unsent.append(encode_end(error.code, error.message, is_retryable=is_retryable))
        self.flush()
        self.close()

    def close(self) -> None:
        """Send no more events. Idempotent."""
        if self._sender is not None:
            self._sender = None
            self._watchers.remove(self)
            self._on_closed()


# --- The events of a watch as bytes.
#
# Keeps true: the data of an event is one line of JSON, whatever its key and value contain. Of a
# group of events, only the last has an id. So after a break, the client gets the whole group again.
# Source: WHATWG, *HTML Standard*, section 9.2, "Server-sent events".

# `retry` makes browsers reconnect after one second. X-Accel-Buffering makes nginx pass on each
# event at once.
_HEAD: Final = (
    b"%bContent-Type: text/event-stream; charset=utf-8\r\nCache-Control: no-store\r\n"
    b"X-Accel-Buffering: no\r\n\r\nretry: 1000\n\n"
)
_DATA_WITHOUT_KEY: Final = {
    EventKind.READY: b"{}",
    EventKind.RESET: (
        b'{"message":"this node cannot continue from the position; forget all keys, '
        b'their current state follows"}'
    ),
}


def stream_head() -> bytes:
    """Return the start of the response. Its body ends when the connection closes."""
    return _HEAD % HEADS[200]


def encode_group(events: Sequence[Event], position: str, *, has_values: bool) -> bytes:
    """Return one event, or those of an atomic write."""
    *first, last = events
    parts = [
        b"event: %b\ndata: %b\n\n" % (one.kind.encode(), _data(one, has_values, b',"more":true'))
        for one in first
    ]
    return b"".join([*parts, _with_id(last.kind, _data(last, has_values, b""), position)])


def encode_heartbeat(lag_seconds: int, position: str) -> bytes:
    """Return a heartbeat."""
    return _with_id("heartbeat", b'{"lag_seconds":%d}' % lag_seconds, position)


def encode_end(code: str, message: str, *, is_retryable: bool) -> bytes:
    """Return the last event of a watch."""
    data = {"code": code, "message": message, "retryable": is_retryable}
    return b"event: end\ndata: %b\n\n" % json.dumps(data, separators=(",", ":")).encode("ascii")


def _with_id(name: str, data: bytes, position: str) -> bytes:
    return b"event: %b\ndata: %b\nid: %b\n\n" % (name.encode(), data, position.encode())


def _data(event: Event, has_values: bool, more: bytes) -> bytes:
    if not event.key:
        return _DATA_WITHOUT_KEY[event.kind]
    members = row_members(event.row) if event.row else b""
    if has_values and (value := event.small_value) is not None:
        members += _value_members(value)
    key = json.dumps(event.key.decode("utf-8", "replace")).encode("ascii")
    return b'{"key":%b,"version":"%b"%b%b}' % (key, hexlify(event.version), members, more)


def _value_members(value: bytes) -> bytes:
    try:
        return b',"value":%b' % json.dumps(value.decode("utf-8")).encode("ascii")
    except UnicodeDecodeError:
        return b',"value":"%b","base64":true' % base64.b64encode(value)
