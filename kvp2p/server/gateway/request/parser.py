"""Parses the bytes of a connection into requests, with the checks that httptools does not make.

Decides: where a request ends, and which requests are rejected because of their head or framing.
Keeps true: [I9] target, headers, chunk extensions and trailers are limited while they arrive. After
a framing error, no further bytes of the connection are parsed as requests.
In and out: `feed(bytes)` in. Requests go to a `RequestQueue` in their order. `PortRules` says
which resource a request names, and how large its body may be. If `rejection` is set, the connection
must end after the earlier responses.
Source: RFC 9112 (2022). httptools uses the parser llhttp, which rejects Content-Length with
Transfer-Encoding, two lengths, bare LF and folded headers. But llhttp accepts targets of 1 MB,
`Transfer-Encoding: gzip, chunked`, a missing Host, 60 KB of chunk extensions, HTTP/0.9 and 2.0.

llhttp has neither a callback nor a limit for chunk extensions. So chunk headers are fed in slices
that are slightly longer than the longest valid chunk header. If a whole slice causes no event, the
extension is too long.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from enum import Enum, auto
from typing import Final, Protocol

import httptools

from kvp2p.core.errors import RequestError
from kvp2p.core.limits import (
    HTTP_CHUNK_EXTENSION_BYTES_MAX,
    HTTP_DISCARDED_BODY_BYTES_MAX,
    HTTP_HEADER_BYTES_MAX,
    HTTP_HEADERS_MAX,
    HTTP_URL_BYTES_MAX,
    INLINE_VALUE_BYTES_MAX,
    VALUE_BYTES_MAX,
)
from kvp2p.server.gateway.request.exchange import Exchange
from kvp2p.server.gateway.request.headers import HeaderFields, Pairs
from kvp2p.server.gateway.request.port_rules import PortRules
from kvp2p.server.gateway.request.target import NO_TARGET, Target
from kvp2p.server.http.error_statuses import value_too_large
from kvp2p.server.http.uploads import BodyMemory

# The longest valid chunk header has 16 hex digits, the extension, CR and LF. A slice is longer.
_SLICE_BYTES: Final = HTTP_CHUNK_EXTENSION_BYTES_MAX + 20
_HTTP_VERSIONS: Final = frozenset({"1.1", "1.0"})
_CHUNKED: Final = re.compile(rb"chunked", re.IGNORECASE)


class Phase(Enum):
    """The part of a request that the next byte belongs to."""

    BETWEEN = auto()
    HEAD = auto()
    BODY = auto()


class RequestQueue(Protocol):
    """Receives the parsed requests: the `Pipeline`, which documents these methods."""

    def answer_plain_get(self, raw_target: bytes, fields: HeaderFields) -> bool: ...

    def add(self, exchange: Exchange) -> None: ...

    def add_large(self, exchange: Exchange) -> None: ...

    def end_large(self, exchange: Exchange) -> None: ...

    def send_continue(self) -> None: ...


class RequestBody:
    """The body of the request that a connection receives now. The results go to its `Exchange`.

    Values of up to INLINE_VALUE_BYTES_MAX are kept in memory, larger ones are uploaded to the node
    in chunks. [I9] The bodies that this process holds fit into its `BodyMemory`. Each is held in
    one piece: a list of parts took twenty times the memory when the parts were tiny.
    """

    def __init__(self, queue: RequestQueue, memory: BodyMemory) -> None:
        self._queue = queue
        self._memory = memory
        self._exchange: Exchange | None = None
        self._content: bytes | bytearray | None = None  # None: the body is uploaded or dropped
        self._memory_bytes_max = 0
        self.received_bytes = 0

    def begin(
        self, exchange: Exchange, bytes_max: int, content_length: int, *, expects_continue: bool
    ) -> None:
        """Start the body of a request. Keep up to `bytes_max` bytes of it; with 0, drop it."""
        self._exchange = exchange
        self.received_bytes = 0
        is_kept = 0 < bytes_max >= content_length
        self._content = b"" if is_kept else None
        self._memory_bytes_max = INLINE_VALUE_BYTES_MAX if exchange.is_key_write else bytes_max
        if (
            content_length > INLINE_VALUE_BYTES_MAX
            and (is_kept or expects_continue)
            and exchange.method == b"PUT"
        ):
            # Start the upload before the body arrives. So a client that waits for "100 Continue"
            # can get an error before it sends the body.
            self._start_upload(b"")

    def receive(self, part: bytes) -> None:
        """Receive a part of the body.

        Read and drop a body that is too large for a value, so that the connection stays usable.
        Raises RequestError if the body exceeds HTTP_DISCARDED_BODY_BYTES_MAX.
        """
        self.received_bytes += len(part)
        content = self._content
        if self.received_bytes > VALUE_BYTES_MAX:
            self.drop()
            if self.received_bytes > HTTP_DISCARDED_BODY_BYTES_MAX:
                raise value_too_large(self.received_bytes, is_all=False)
        elif content is None:
            if self._exchange is not None and self._exchange.upload is not None:
                self._exchange.upload.feed(part)
        elif self.received_bytes > self._memory_bytes_max:
            self._start_upload(part)
        elif not self._memory.reserve(len(part)):
            self.drop()
            assert self._exchange is not None, "a part follows `begin`"
            self._exchange.error = RequestError(
                "overloaded",
                "this gateway is receiving too many values; nothing was stored; retry later",
            )
        elif isinstance(content, bytearray):
            content += part
        else:  # most bodies have only one part: keep it without a copy
            self._content = bytearray(content) + part if content else part

    def _start_upload(self, part: bytes) -> None:
        exchange, early = self._exchange, self._content
        assert exchange is not None, "a part follows `begin`"
        self.drop()
        if exchange.is_key_write:  # no other request needs a large body
            self._queue.add_large(exchange)
            assert exchange.upload is not None, "`add_large` sets it"
            for one in (early, part):
                if one:
                    exchange.upload.feed(bytes(one))

    def finish(self) -> None:
        """Store the complete body in its exchange."""
        exchange, content = self._exchange, self._content
        assert exchange is not None, "`finish` follows `begin`"
        self._exchange = self._content = None
        exchange.body_bytes = self.received_bytes
        if exchange.upload is not None:
            if self.received_bytes > VALUE_BYTES_MAX:
                exchange.error = value_too_large(self.received_bytes)
        elif self.received_bytes:
            exchange.body = None if content is None else bytes(content)

    def drop(self) -> None:
        """Drop the received part of the body, and the rest when it arrives. Idempotent."""
        if self._exchange is not None and self._exchange.upload is not None:
            self._exchange.upload.close()
        content, self._content = self._content, None
        if content:
            self._memory.release(len(content))


class _LastRequest(Exception):
    """A callback raises this to stop httptools after the last request of a connection."""


class RequestParser:
    """Parses the requests of one connection. `clock` returns monotonic seconds."""

    def __init__(
        self,
        queue: RequestQueue,
        rules: PortRules,
        memory: BodyMemory,
        clock: Callable[[], float],
    ) -> None:
        self._queue = queue
        self._rules = rules
        self._clock = clock
        self._body = RequestBody(queue, memory)
        self._parser = httptools.HttpRequestParser(self)
        self._target = b""
        self._pairs: Pairs = []
        self._known_pairs: Pairs = []
        self.fields = HeaderFields([])  # the headers of the latest request
        self._exchange: Exchange | None = None  # the request whose body is arriving
        self._head_bytes = 0  # bytes of an unfinished head, except those of its first `feed`
        self._events = 0  # how many pieces of bodies, chunk headers and chunk ends were parsed
        self._quiet_bytes = 0  # bytes since the last content, chunk header or chunk end
        self._is_in_chunk_header = False
        self._repeated_head = b""  # a head that must be parsed again, without its Upgrade header
        self.phase = Phase.BETWEEN
        self.heads_begun = 0  # how many heads have begun: the number of the latest one
        self.is_last = False  # whether the latest request ends the connection
        self.rejection: RequestError | None = None

    @property
    def is_over(self) -> bool:
        """Return whether all further bytes of the connection are ignored."""
        return self.is_last or self.rejection is not None

    @property
    def target(self) -> Target:
        """The target of the request whose body is arriving, or NO_TARGET if there is none."""
        if self.phase is not Phase.BODY:
            return NO_TARGET
        if self._exchange is not None:
            return self._exchange.target
        try:
            return self._rules.resolve(self._parser.get_method(), self._target, self.fields)[0]
        except RequestError:
            return NO_TARGET

    def close(self) -> None:
        """Drop the body that is arriving."""
        self._body.drop()

    # --- bytes

    def feed(self, data: bytes) -> None:
        """Parse more bytes. Nothing is parsed after `is_last` or `rejection` was set."""
        phase = self.phase
        if phase is Phase.BETWEEN:
            is_sliced = _CHUNKED.search(data) is not None
        elif phase is Phase.BODY and self._plain_body_bytes_left() >= len(data):
            self._feed(data)  # only body bytes, no head
            return
        else:
            is_sliced = (
                phase is Phase.HEAD or self.fields.is_chunked or _CHUNKED.search(data) is not None
            )
        head_before = self.heads_begun if phase is Phase.HEAD else -1
        if is_sliced:
            self._feed_sliced(data)
        else:
            self._feed(data)
        if self.phase is Phase.HEAD and self.rejection is None:
            self._head_bytes = (
                self._head_bytes + len(data) if head_before == self.heads_begun else 0
            )
            if (
                self._head_bytes > HTTP_URL_BYTES_MAX + HTTP_HEADER_BYTES_MAX
                or len(self._pairs) > HTTP_HEADERS_MAX
            ):
                self.rejection = RequestError(
                    "headers_too_large",
                    f"the headers are longer than {HTTP_HEADER_BYTES_MAX} bytes, "
                    f"or there are more than {HTTP_HEADERS_MAX}",
                    HTTP_HEADER_BYTES_MAX,
                )

    def _plain_body_bytes_left(self) -> int:
        """Return how many of the next bytes belong to a body with a Content-Length."""
        if self.phase is not Phase.BODY or self.fields.is_chunked:
            return 0
        return self.fields.content_length - self._body.received_bytes

    def _is_chunked_body(self) -> bool:
        return self.phase is Phase.BODY and self.fields.is_chunked

    def _feed(self, data: bytes | memoryview) -> None:
        while data:
            try:
                self._parser.feed_data(data)
                return
            except httptools.HttpParserUpgrade as upgrade:
                # This server ignores the Upgrade header, as RFC 9110 section 7.8 allows. So the
                # remaining bytes are the body or the next request. httptools needs a new parser for
                # them.
                self._parser = httptools.HttpRequestParser(self)
                data = self._repeated_head + data[upgrade.args[0] :]
                self._repeated_head = b""
            except httptools.HttpParserCallbackError as error:
                cause = error.__context__
                if isinstance(cause, RequestError):
                    self.rejection = cause
                elif not isinstance(cause, _LastRequest):
                    raise
                return
            except httptools.HttpParserError as error:
                self.rejection = RequestError(
                    "malformed_request", f"the request is not valid HTTP/1.1: {error}"
                )
                return

    def _feed_sliced(self, data: bytes) -> None:
        """Feed chunked bodies in slices, and most other bytes in one piece.

        If a head may contain the word "chunked", its end is fed in slices too. Otherwise one piece
        could contain the end of the head and a long part of the chunked body.
        """
        view = memoryview(data)
        at = 0
        while at < len(data) and not self.is_over:
            was_chunked_body = self._is_chunked_body()
            if was_chunked_body or self.phase is Phase.HEAD:
                end = at + _SLICE_BYTES
            elif left := self._plain_body_bytes_left():
                end = at + left
            else:
                match = _CHUNKED.search(data, at)
                end = max(match.start(), at + 1) if match else len(data)
            events = self._events
            part = view[at:end]
            self._feed(part)
            at = end
            is_quiet = was_chunked_body and self._is_chunked_body() and events == self._events
            self._quiet_bytes = self._quiet_bytes + len(part) if is_quiet else 0
            self._limit_quiet_bytes()

    def _limit_quiet_bytes(self) -> None:
        """Reject a chunk extension or a trailer that is too long."""
        if self._is_in_chunk_header:
            where, limit, slices_max = (
                "a chunk extension",
                HTTP_CHUNK_EXTENSION_BYTES_MAX,
                _SLICE_BYTES,
            )
        else:
            where, limit, slices_max = "the trailer", HTTP_HEADER_BYTES_MAX, HTTP_HEADER_BYTES_MAX
        if self._quiet_bytes >= slices_max:
            self.rejection = RequestError(
                "malformed_request", f"{where} is longer than {limit} bytes", limit
            )

    # --- callbacks of httptools. Their exceptions arrive as HttpParserCallbackError.

    def on_message_begin(self) -> None:
        self.phase = Phase.HEAD
        self.heads_begun += 1

    def on_url(self, part: bytes) -> None:
        self._target = self._target + part if self._target else part
        if len(self._target) > HTTP_URL_BYTES_MAX:
            raise RequestError(
                "url_too_long",
                f"the URL is longer than {HTTP_URL_BYTES_MAX} bytes",
                HTTP_URL_BYTES_MAX,
            )

    def on_header(self, name: bytes, value: bytes) -> None:
        """Collect a header. Headers of a trailer are collected too, and dropped later."""
        self._pairs.append((name, value))

    def on_headers_complete(self) -> None:
        """Check the head before the body arrives."""
        pairs = self._pairs
        if pairs != self._known_pairs:
            self._known_pairs = pairs
            self.fields = HeaderFields(pairs)
        self._pairs = []
        self.phase = Phase.BODY
        self._exchange = None
        fields = self.fields
        if not fields.is_plain or fields.content_length or fields.has_keep_alive:
            self._check_head(fields)

    def _check_head(self, fields: HeaderFields) -> None:
        parser = self._parser
        if fields.error is not None:
            raise fields.error
        version = parser.get_http_version()
        if version not in _HTTP_VERSIONS:
            raise _version_not_supported()
        if version == "1.1" and not fields.has_host:
            raise RequestError("malformed_request", "an HTTP/1.1 request needs a Host header")
        if not (fields.is_chunked or fields.content_length):
            return
        if version == "1.0" and fields.is_chunked:
            raise RequestError("malformed_request", "HTTP/1.0 does not have Transfer-Encoding")
        if parser.should_upgrade() and parser.get_method() != b"CONNECT":
            self._repeat_head()
            return
        if fields.content_length > VALUE_BYTES_MAX and (
            fields.expects_continue or fields.content_length > HTTP_DISCARDED_BODY_BYTES_MAX
        ):
            raise value_too_large(fields.content_length)
        self._begin_body(parser.get_method(), fields)

    def _repeat_head(self) -> None:
        """Let `_feed` parse the current head again, without its Upgrade header.

        With that header, llhttp treats the body as data of the new protocol. It calls
        `on_message_complete` next, which ignores the request.
        """
        parser, pairs = self._parser, self._known_pairs
        start = b"%b %b HTTP/%b" % (
            parser.get_method(),
            self._target,
            parser.get_http_version().encode("ascii"),
        )
        lines = [b"%b: %b" % pair for pair in pairs if pair[0].lower() != b"upgrade"]
        self._repeated_head = b"\r\n".join([start, *lines, b"\r\n"])
        self._known_pairs, self.fields = [], HeaderFields([])

    def _begin_body(self, method: bytes, fields: HeaderFields) -> None:
        target, target_fields = self._rules.resolve(method, self._target, fields)
        exchange = self._exchange = Exchange(method, target, target_fields, self._clock())
        self._is_in_chunk_header = fields.is_chunked
        self._body.begin(
            exchange,
            self._rules.body_bytes_max(method, target, target_fields),
            fields.content_length,
            expects_continue=fields.expects_continue,
        )
        if fields.expects_continue:
            self._queue.send_continue()

    def on_body(self, part: bytes) -> None:
        self._events += 1
        self._body.receive(part)

    def on_chunk_header(self) -> None:
        self._events += 1
        self._is_in_chunk_header = False

    def on_chunk_complete(self) -> None:
        self._events += 1
        self._is_in_chunk_header = True

    def on_message_complete(self) -> None:
        self.phase = Phase.BETWEEN
        if self._pairs:
            self._pairs = []  # drop the headers of the trailer
        fields, parser = self.fields, self._parser
        method = parser.get_method()
        # An HTTP/1.0 client reuses a connection only if the response allows it. The responses of
        # the gateway never do.
        is_kept_alive = parser.should_keep_alive() and not (
            fields.has_keep_alive and parser.get_http_version() == "1.0"
        )
        target, self._target = self._target, b""
        if (
            is_kept_alive
            and fields.is_plain
            and method == b"GET"
            and self._queue.answer_plain_get(target, fields)
        ):
            return
        if self._repeated_head:
            return
        if not is_kept_alive and parser.get_http_version() not in _HTTP_VERSIONS:
            raise _version_not_supported()
        exchange = self._exchange
        if exchange is None:
            exchange = Exchange(method, *self._rules.resolve(method, target, fields), self._clock())
        else:
            self._body.finish()
            exchange.received_at = self._clock()
        if not is_kept_alive or method == b"CONNECT":
            exchange.closes = self.is_last = True
        if exchange.upload is None:
            self._queue.add(exchange)
        else:
            self._queue.end_large(exchange)
        if self.is_last:
            raise _LastRequest


def _version_not_supported() -> RequestError:
    return RequestError("version_not_supported", "the data port supports HTTP/1.1 only")
