"""Splits the bytes of a connection into requests.

Decides: where a request ends, and which requests are rejected because of their head or framing.
Keeps true: target, headers, chunk extensions and trailers are limited while they arrive [I9]. After
a framing error, no further bytes of the connection are parsed as requests.
In and out: `feed(bytes)` in. Requests go to a `RequestQueue` in their order.
Source: RFC 9112 (2022).

llhttp checks the syntax of each head. It rejects Content-Length with Transfer-Encoding, two
lengths, bare LF and folded headers. It gets no callbacks, because a call for each header would take
longer than the rest of a GET. So this module cuts the checked head into lines, and finds the end of
the body.
"""

import re
from functools import lru_cache
from typing import Final

from httptools import HttpParserError, HttpParserUpgrade, HttpRequestParser

from kvp2p.core.errors import RequestError
from kvp2p.core.limits import (
    HTTP_CHUNK_EXTENSION_BYTES_MAX,
    HTTP_HEADER_BYTES_MAX,
    HTTP_HEADERS_MAX,
    HTTP_URL_BYTES_MAX,
)
from kvp2p.http.gateway.request.body import BodyRules, RequestBody, RequestQueue
from kvp2p.http.gateway.request.exchange import FORWARDED, Exchange, Route
from kvp2p.http.gateway.request.headers import KNOWN_STARTS, HeaderFields
from kvp2p.http.gateway.request.routes import Resolver

# After a connection has parsed this many bytes of requests, it lets other connections run. This is
# about a hundred small requests. Guess.
HTTP_REQUESTS_BYTES_PER_SLICE: Final = 8 * 1024
_LINES_MAX: Final = HTTP_HEADERS_MAX + 3  # with the request line, the empty line and the end
# How many chunks and chunk headers one call reads. They take less time than a slow request.
_STEPS_MAX: Final = 100
_TEXT: Final = rb"[\t\x20-\x7e\x80-\xff]"
# The header of a chunk, with the CRLF before it.
_CHUNK: Final = re.compile(
    rb"\r\n([0-9A-Fa-f]{1,16})(?:;%b{1,%d})?\r\n" % (_TEXT, HTTP_CHUNK_EXTENSION_BYTES_MAX)
)
_CHUNK_BYTES_MAX: Final = HTTP_CHUNK_EXTENSION_BYTES_MAX + 21
_TRAILER: Final = re.compile(rb"(?:[-!#$%%&'*+.^`|~\w]++:%b*+\r\n)*+\r\n" % _TEXT)


class RequestParser:
    """Parses the requests of one connection.

    `body` is the body that is arriving, and `rest` an incomplete head or chunk header. After
    `is_over` was set, all bytes are ignored.
    """

    def __init__(self, queue: RequestQueue, resolve: Resolver, rules: BodyRules) -> None:
        self._queue = queue
        self._resolve = resolve
        self._rules = rules
        self._fields = HeaderFields([])
        self._left_bytes = 0  # of the body, or of its current chunk
        self.body: RequestBody | None = None
        self.rest = b""
        self.has_new_head = False  # whether the last `feed` began the head in `rest`
        self.is_over = False

    def feed(self, data: bytes) -> bytes:
        """Parse more bytes. Return those that must wait until other connections have run."""
        if self.rest:
            data, self.rest = self.rest + data, b""
            self.has_new_head = False
        else:
            self.has_new_head = True
        at = 0
        size = len(data)
        steps = 0
        try:
            while at < size and not self.is_over:
                if steps > _STEPS_MAX or (
                    at >= HTTP_REQUESTS_BYTES_PER_SLICE and self.body is None
                ):
                    return data[at:]
                if self.body is None:
                    at = self._read_head(data, at)
                else:
                    at = self._read_body(self.body, data, at)
                    steps += 1
        except RequestError as error:
            self.reject(error)
        return b""

    def reject(self, error: RequestError) -> None:
        """Answer the request that is arriving with an error, and end the connection."""
        body = self.body
        self.is_over = True
        self.close()
        unknown = Exchange(b"", Route.NONE, HeaderFields([]))
        self._queue.reject(unknown if body is None else body.exchange, error)

    def close(self) -> None:
        """Drop the body that is arriving."""
        if self.body is not None:
            self.body.drop()

    def _read_head(self, data: bytes, at: int) -> int:
        """Read a head, and return where the next bytes begin."""
        if data[at] in b"\r\n":
            return len(data) - len(data[at:].lstrip(b"\r\n"))  # empty lines may precede a request
        end = data.find(b"\r\n\r\n", at) + 4
        head = data[at:end] if end > 3 else data[at:]
        lines = check_head(head)
        if end == 3:
            self.rest = head
            self.has_new_head |= at > 0
            return len(data)
        if (known_lines := known_lines_of(lines)) != self._fields.lines:
            self._fields = _fields_of(*known_lines)
        fields = self._fields
        words = lines[0].split()
        is_kept_alive = (
            len(words) == 3 and words[2] == b"HTTP/1.1" and fields.keeps_alive
        ) or _check_version(words, fields)
        exchange = self._resolve(words[0], words[1], fields)
        exchange.head = head
        if not is_kept_alive or words[0] == b"CONNECT":
            exchange.closes = True
        body_end = end + fields.content_length
        if not (fields.has_body or exchange.route in FORWARDED) or (
            end < body_end <= len(data)
            and not fields.expects_continue
            and self._rules.keep_whole(exchange, data[end:body_end])
        ):
            self.is_over = exchange.closes
            self._queue.add(exchange)
            return body_end
        self.body = RequestBody(exchange, self._queue, self._rules)
        self._left_bytes = fields.content_length
        self.body.begin(fields)
        if fields.is_chunked:
            return end - 2  # see _CHUNK
        if not fields.content_length:
            self._end_body(self.body)
        return end

    def _read_body(self, body: RequestBody, data: bytes, at: int) -> int:
        """Read a part of a body or a chunk header, and return where the next bytes begin."""
        if self._left_bytes:
            part = data[at : at + self._left_bytes]
            self._left_bytes -= len(part)
            body.receive(part)
            if not (self._left_bytes or self._fields.is_chunked):
                self._end_body(body)
            return at + len(part)
        chunk = _CHUNK.match(data, at)
        if chunk is None:
            line, is_whole, _ = data[at + 2 : at + _CHUNK_BYTES_MAX].partition(b"\n")
            if len(line.partition(b";")[2].removesuffix(b"\r")) > HTTP_CHUNK_EXTENSION_BYTES_MAX:
                limit = HTTP_CHUNK_EXTENSION_BYTES_MAX
                raise _malformed(f"a chunk extension is longer than {limit} bytes", limit)
            if is_whole or len(data) - at >= _CHUNK_BYTES_MAX:
                raise _malformed("the header of a chunk is invalid")
        elif size := int(chunk[1], 16):
            self._left_bytes = size
            return chunk.end()
        elif trailer := _TRAILER.match(data, chunk.end(), chunk.end() + HTTP_HEADER_BYTES_MAX):
            self._end_body(body)  # the headers of a trailer are ignored
            return trailer.end()
        elif len(data) - chunk.end() >= HTTP_HEADER_BYTES_MAX or b"\r\n\r\n" in data[at:]:
            raise _malformed(
                f"the trailer is invalid, or longer than {HTTP_HEADER_BYTES_MAX} bytes",
                HTTP_HEADER_BYTES_MAX,
            )
        self.rest = data[at:]
        return len(data)

    def _end_body(self, body: RequestBody) -> None:
        self.body = None
        self.is_over = body.exchange.closes
        body.finish()


def check_head(head: bytes) -> list[bytes]:
    """Return the lines of a head, or of the part of it that has arrived. Raises RequestError."""
    lines = head.split(b"\n")
    if len(head) > HTTP_URL_BYTES_MAX or len(lines) > _LINES_MAX:
        _require_limits(head, lines)
    try:
        HttpRequestParser(None).feed_data(head)
    except HttpParserUpgrade:
        pass  # a server may ignore the Upgrade header (RFC 9110, section 7.8)
    except HttpParserError as error:
        raise _malformed(f"the request is not valid HTTP/1.1: {error}") from error
    return lines


def known_lines_of(lines: list[bytes]) -> list[bytes]:
    """Return the lines that begin like a known header, except workerd's copy of the URL."""
    return [line for line in lines if line[:4] in KNOWN_STARTS and line[:8] != b"CF-KV-FL"]


@lru_cache(256)  # guess. Requests with bodies often differ only in their Content-Length
def _fields_of(*known_lines: bytes) -> HeaderFields:
    return HeaderFields([*known_lines])


def _require_limits(head: bytes, lines: list[bytes]) -> None:
    words = lines[0].split()
    if len(lines[0]) > HTTP_URL_BYTES_MAX + 32 or max(map(len, words), default=0) > (
        HTTP_URL_BYTES_MAX
    ):
        message = f"the URL is longer than {HTTP_URL_BYTES_MAX} bytes"
        raise RequestError("url_too_long", message, HTTP_URL_BYTES_MAX)
    if len(lines) > _LINES_MAX:
        message = f"the request has more than {HTTP_HEADERS_MAX} headers"
        raise RequestError("headers_too_large", message, HTTP_HEADERS_MAX)
    if len(head) - len(lines[0]) - 3 > HTTP_HEADER_BYTES_MAX:
        message = f"the headers are longer than {HTTP_HEADER_BYTES_MAX} bytes"
        raise RequestError("headers_too_large", message, HTTP_HEADER_BYTES_MAX)


def _check_version(words: list[bytes], fields: HeaderFields) -> bool:
    """Check a request that ends its connection, and return False. Raises RequestError.

    An HTTP/1.0 client reuses a connection only if the response allows it, and these never do.
    """
    if words[2:] not in ([b"HTTP/1.1"], [b"HTTP/1.0"]):
        raise RequestError("http_version_not_supported", "the data port supports HTTP/1.1 only")
    if words[2] == b"HTTP/1.1" and b"host" not in fields.values:
        raise _malformed("an HTTP/1.1 request needs a Host header")
    if words[2] == b"HTTP/1.0" and fields.is_chunked:
        raise _malformed("HTTP/1.0 does not have Transfer-Encoding")
    return False


def _malformed(message: str, limit: int | None = None) -> RequestError:
    return RequestError("malformed_request", message, limit)
