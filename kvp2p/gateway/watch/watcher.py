"""One client's watch: its state, and its connection.

Keeps true: I9. No events are read for a client that has not accepted the previous ones. They stay
in the log, and the client gets them at its own pace.
In and out: encoded events in; they leave through the `ResponseSender` of the connection.
"""

from __future__ import annotations

from collections.abc import Callable
from time import monotonic
from typing import Protocol

from kvp2p.core.data.system_rows import Token
from kvp2p.errors import RequestError
from kvp2p.gateway.response_sender import ResponseSender
from kvp2p.gateway.watch.event_stream import encode_end
from kvp2p.http.error_statuses import ERROR_STATUSES
from kvp2p.http.token_rules import TokenRules
from kvp2p.store.watch import Watch
from kvp2p.store.watch_position import Position, encode_position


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
