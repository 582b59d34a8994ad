"""Parse HTTP responses. This module does no I/O.

Keeps true: an unfinished response has at most `response_bytes_max` bytes [I9]. Interim responses
(1xx) are dropped.
In and out: `feed(bytes)` calls the function `sink` with each complete response. `expect_head()`
announces a response to HEAD, which has no body.
Source: RFC 9112 (2022), sections 6 and 9. One difference: a response must have a length or chunks.
Otherwise a response could look complete although the connection was lost in the middle.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property

import httptools


class InvalidBytes(Exception):
    """The server sent an invalid response. The parser cannot be used any more."""


class Response:
    """One response. The dict of headers is built when it is first used."""

    def __init__(
        self, status: int, raw_headers: list[tuple[bytes, bytes]], body: bytes, *, closes: bool
    ) -> None:
        self.status = status
        self.raw_headers = raw_headers
        self.body = body
        self.closes = closes

    @cached_property
    def headers(self) -> dict[bytes, bytes]:
        """Header values by lower-case name. Repeated headers are joined with a comma."""
        headers: dict[bytes, bytes] = {}
        for raw_name, value in self.raw_headers:
            name = raw_name.lower()
            headers[name] = headers[name] + b", " + value if name in headers else value
        return headers

    def __repr__(self) -> str:
        return f"Response(status={self.status}, body_bytes={len(self.body)})"


class ResponseParser:
    """Split a stream of bytes into responses. If `sink` raises an exception, `feed` raises
    `InvalidBytes`.
    """

    def __init__(self, sink: Callable[[Response], None], *, response_bytes_max: int) -> None:
        self._sink = sink
        self._response_bytes_max = response_bytes_max
        self._head_expected = False
        self._start_stream()

    def _start_stream(self) -> None:
        self._raw_headers: list[tuple[bytes, bytes]] = []
        self._parts: list[bytes] = []
        self._unfinished_bytes = 0
        self._is_head_answered = False
        self._llhttp = httptools.HttpResponseParser(self)

    def expect_head(self) -> None:
        """Expect the response to a HEAD request next. Call this only between two responses."""
        self._head_expected = True

    def feed(self, data: bytes | memoryview) -> None:
        """Parse the next bytes. After an `InvalidBytes` error, do not use the parser any more."""
        # Count before parsing: a response that ends inside `data` resets the counter.
        self._unfinished_bytes += len(data)
        try:
            self._llhttp.feed_data(data)
        except httptools.HttpParserUpgrade as upgrade:
            raise InvalidBytes("the server switched protocols") from upgrade
        except httptools.HttpParserCallbackError as error:
            # httptools keeps the callback's own exception in __context__.
            raise InvalidBytes(str(error.__context__ or error)) from error
        except httptools.HttpParserError as error:
            raise InvalidBytes(str(error)) from error
        if self._unfinished_bytes > self._response_bytes_max:
            raise InvalidBytes(f"a response of more than {self._response_bytes_max} bytes")
        if self._is_head_answered:
            # llhttp would now wait for the body that Content-Length announces. It cannot be told
            # that a response to HEAD has no body. So replace the parser.
            self._start_stream()

    # httptools calls the methods below.

    def on_message_begin(self) -> None:
        if self._is_head_answered:
            raise InvalidBytes("more bytes after the response to HEAD")
        self._raw_headers = []
        self._parts = []

    def on_header(self, name: bytes, value: bytes) -> None:
        self._raw_headers.append((name, value))

    def on_headers_complete(self) -> None:
        if self._head_expected:
            status = self._llhttp.get_status_code()
            if status >= 200:
                self._head_expected = False
                self._is_head_answered = True
                response = Response(status, self._raw_headers, b"", closes=False)
                response.closes = response.headers.get(b"connection", b"").lower() == b"close"
                self._sink(response)

    def on_body(self, data: bytes) -> None:
        if self._is_head_answered:
            raise InvalidBytes("a body in the response to HEAD")
        self._parts.append(data)

    def on_message_complete(self) -> None:
        self._unfinished_bytes = 0
        if self._is_head_answered:
            return
        llhttp = self._llhttp
        status: int = llhttp.get_status_code()
        if status < 200:
            return
        parts = self._parts
        body = parts[0] if len(parts) == 1 else b"".join(parts)
        self._sink(Response(status, self._raw_headers, body, closes=not llhttp.should_keep_alive()))
