"""One request and its response.

In and out: the parser creates an exchange when a request is complete. A request with a large value
gets its exchange before the body arrives, and an `Upload` then receives the body. A handler, or the
outcome of the write, sets the response.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from kvp2p.core.errors import RequestError
from kvp2p.core.ids import Version
from kvp2p.server.gateway.native.watch import Watcher
from kvp2p.server.gateway.request.headers import HeaderFields
from kvp2p.server.gateway.request.target import Route, Target
from kvp2p.server.http.uploads import Upload
from kvp2p.server.http.value_stream import ValueStream

WRITE_METHODS = frozenset({b"PUT", b"DELETE"})


class Exchange:
    """A request, and its response once it is known.

    A request whose head did not arrive completely has no `fields`. A dropped body leaves only its
    length, `body_bytes`. `error` is set if the request turned out to be invalid while its body
    arrived.

    `address` is the client's IP address. `keys` are those of a bulk get, or those that an atomic
    write puts. `observers` are called when the response is known, even if the client has gone.
    """

    __slots__ = (
        "address",
        "arrived_at",
        "body",
        "body_bytes",
        "closes",
        "deleted_keys",
        "error",
        "fields",
        "is_abandoned",
        "is_key_write",
        "is_received",
        "is_write",
        "keys",
        "method",
        "observers",
        "on_response",
        "received_at",
        "response",
        "stop_waiting",
        "stream",
        "target",
        "upload",
        "version",
        "watcher",
    )

    def __init__(
        self, method: bytes, target: Target, fields: HeaderFields | None, received_at: float
    ) -> None:
        self.method = method
        self.target = target
        self.fields = fields
        self.body: bytes | None = b""
        self.body_bytes = 0
        self.error: RequestError | None = None
        self.received_at = received_at  # when this process read the end of the request
        self.arrived_at = received_at  # when the end of the request reached this machine
        self.is_write = method in WRITE_METHODS or (
            method == b"POST" and target.route is Route.NAMESPACE
        )
        self.is_key_write = self.is_write and bool(target.key)
        self.closes = False  # whether the connection ends after the response
        self.is_abandoned = False
        self.response: bytes | None = None
        self.stream: ValueStream | None = None  # the body that follows `response`, if it is large
        self.upload: Upload | None = None  # the body of the request, if it is large
        # Whether the whole request has arrived. The response waits for that.
        self.is_received = True
        self.address = ""
        self.keys: Sequence[bytes] = ()
        self.deleted_keys: Sequence[bytes] = ()
        self.version: Version | None = None  # of a write that was acknowledged
        self.watcher: Watcher | None = None  # sends the body that follows `response`
        self.stop_waiting: Callable[[], None] | None = None  # ends the wait of a read at once
        self.observers: list[Callable[[Exchange], None]] = []
        self.on_response: Callable[[], None] | None = None

    def end(self, response: bytes | ValueStream) -> None:
        """Set the response. Call this only once."""
        assert self.response is None
        if isinstance(response, ValueStream):
            self.response = response.head
            self.stream = response
            if self.is_abandoned:
                response.close()
        else:
            self.response = response
        for observe in self.observers:
            observe(self)
        if self.on_response is not None:
            self.on_response()

    def abandon(self) -> None:
        """Drop the exchange: the response will not be sent."""
        self.is_abandoned = True
        if self.stop_waiting is not None:
            self.stop_waiting()
        if self.stream is not None:
            self.stream.close()
        if self.upload is not None:
            self.upload.close()
