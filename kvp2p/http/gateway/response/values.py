"""The GET of a key, for all protocols: from a namespace and a key to the bytes of the response.

Decides: which values are downloads: all that are not in their row. Very long lists are streams.
Keeps true: a damaged value is not sent, and its key is logged. A value that cannot be fetched is
503, unless its key has changed. A 404 would wrongly say that the key is absent [B7].
"""

from binascii import hexlify
from dataclasses import dataclass
from functools import lru_cache
from io import BytesIO
from typing import Final

import structlog

from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.row import (
    FLAG_METADATA,
    ROW_FLAGS,
    is_value,
    row_body,
    row_header_lines,
    row_value_bytes,
    row_version,
)
from kvp2p.core.errors import RequestError, StoreCorrupt, ValueUnavailable
from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.core.limits import CACHE_READ_ATTEMPTS_MAX, CHUNK_BYTES, HTTP_RESPONSE_BUFFER_BYTES_MAX
from kvp2p.http.gateway.current_view import CurrentView
from kvp2p.http.gateway.request.exchange import Exchange, Response, ValueFormat
from kvp2p.http.gateway.response.delayed import DelayedResponses
from kvp2p.http.gateway.response.downloads import CachedDownload, Downloads, StoredDownload
from kvp2p.http.gateway.response.errors import error_response_for
from kvp2p.http.gateway.response.ranges import not_satisfiable, partial_head, requested_range
from kvp2p.http.gateway.response.responses import HEADS, version_lines, with_lines
from kvp2p.runtime.cache.reads import CacheRead
from kvp2p.runtime.cache.value_stream import ValueStreams
from kvp2p.store.reads.cached_values import needs_cache
from kvp2p.store.reads.large_values import chunk_list_of

_LOG = structlog.get_logger("kvp2p.gateway")
_CACHE_STATUS: Final = b"CF-Cache-Status"
CACHE_HIT: Final = b"CF-Cache-Status: HIT\r\n"
CACHE_MISS: Final = b"CF-Cache-Status: MISS\r\n"
_DAMAGED: Final = "run `kvp2p scrub` to find all damaged rows, and to repair them from other nodes"


@dataclass(frozen=True, slots=True)
class ValueResponses:
    """Creates the responses. The methods raise one of REFUSALS."""

    view: CurrentView
    downloads: Downloads
    streams: ValueStreams
    delayed: DelayedResponses

    def get(
        self, exchange: Exchange, at: RowKey, value_format: ValueFormat, attempt: int = 1
    ) -> Response | None:
        """Answer GET or HEAD of the key at `at`. Return None if the value must be fetched first."""
        row = (self.view.view or self.view.open()).visible_row(at[0], at[1])
        if attempt == 1:  # for a later one, the permission was checked in an earlier view
            exchange.read = (at[0], value_format, self.view.token_checker.generation)
        if exchange.fields.has_conditions and (
            response := _unmet_condition(exchange, row, value_format)
        ):
            return response
        if row is None:
            return value_format.missing(exchange)
        return self.respond(exchange, at, row, value_format, attempt)

    def respond(
        self,
        exchange: Exchange,
        at: RowKey,
        row: bytes,
        value_format: ValueFormat,
        attempt: int = CACHE_READ_ATTEMPTS_MAX,
    ) -> Response | None:
        """Return the value of a row or a range of it, or None if it must be fetched first.

        If the fetch fails, an `attempt` before the last one tries the newer row of the key.
        """
        span = requested_range(exchange, row) if exchange.fields.has_range else None
        if span is not None and not span:
            return not_satisfiable(row)
        if is_value(row):
            if span is None:
                return value_format.response(row)
            value = row_body(row)
            head = partial_head(value_format.response(row, len(value)), span, len(value))
            return head + value[span.start : span.stop]
        view = self.view.open()
        try:
            if needs_cache(view.transaction, row):
                return self._from_cache(exchange, at, row, value_format, span, attempt)
            chunks = chunk_list_of(row)
            head = value_format.response(row, chunks.value_bytes)
            if exchange.method == b"HEAD":
                return head
            download = StoredDownload(self.downloads, exchange.authorization, at, chunks, span)
        except StoreCorrupt as error:
            _LOG.error(
                "value_damaged", namespace=at[0].hex(), key=at[1], error=str(error), advice=_DAMAGED
            )
            raise RequestError(
                "unavailable", "this node's copy of the value is damaged; use another node"
            ) from error
        download.head = partial_head(head, span, chunks.value_bytes)
        return download

    def _from_cache(
        self,
        exchange: Exchange,
        at: RowKey,
        row: bytes,
        value_format: ValueFormat,
        span: range | None,
        attempt: int,
    ) -> Response | None:
        if exchange.method == b"HEAD":
            return value_format.response(row, row_value_bytes(row))
        read = self._open_cached(at, row, span)
        if read.try_hit():
            return self._cached_response(exchange, at, row, value_format, span, read)
        read.close()

        async def fetch() -> Response | None:
            read = self._open_cached(at, row, span)
            self.view.close()
            try:
                await read.wait()
            except BaseException as error:
                read.close()
                may_retry = (
                    isinstance(error, ValueUnavailable) and attempt < CACHE_READ_ATTEMPTS_MAX
                )
                if may_retry and self.view.open().visible_row(*at) != row:
                    return self.get(exchange, at, value_format, attempt + 1)
                raise
            return self._cached_response(exchange, at, row, value_format, span, read)

        self.delayed.wait_for(exchange, fetch)
        return None

    def _open_cached(self, at: RowKey, row: bytes, span: range | None) -> CacheRead:
        read = self.view.cache.open(at, row)
        if span is not None:
            read.move_to(span.start // read.listed.chunk_bytes)
        return read

    def _cached_response(
        self,
        exchange: Exchange,
        at: RowKey,
        row: bytes,
        value_format: ValueFormat,
        span: range | None,
        read: CacheRead,
    ) -> Response:
        """Return the response for a read that has its first chunk. The response closes it."""
        head = cached_head(value_format, row, is_hit=read.is_hit)
        download = CachedDownload(self.downloads, exchange.authorization, at, read, span)
        download.head = partial_head(head, span, read.listed.value_bytes)
        return download

    def document(self, exchange: Exchange, response: bytes) -> Response:
        """Return a JSON response, as a stream if it is more than a connection may hold.

        So one token cannot keep megabytes on each of its connections.
        """
        if len(response) <= HTTP_RESPONSE_BUFFER_BYTES_MAX or exchange.method == b"HEAD":
            return response
        head, empty_line, body = response.partition(b"\r\n\r\n")
        holder = self.view.holder(exchange.authorization)
        stream = self.streams.open(holder, (SYSTEM_NAMESPACE, b"a list"), lambda: _Document(body))
        stream.head = head + empty_line
        stream.body_bytes = len(body)
        return stream


def cached_head(value_format: ValueFormat, row: bytes, *, is_hit: bool) -> bytes:
    """Return the head for a value from the cache, with HIT or MISS. A binding's STALE stays."""
    head = value_format.response(row, row_value_bytes(row))
    if _CACHE_STATUS not in value_format.lines:
        return head[:-2] + (CACHE_HIT if is_hit else CACHE_MISS) + b"\r\n"
    return head if is_hit else head.replace(CACHE_HIT, CACHE_MISS, 1)


class _Document(BytesIO):
    """The source of a stream that is in memory already."""

    def next_chunk(self) -> bytes:
        return self.read(CHUNK_BYTES)


def _unmet_condition(
    exchange: Exchange, row: bytes | None, value_format: ValueFormat
) -> bytes | None:
    """Return the 412 for If-Match, the 304 for If-None-Match, or None."""
    expected = exchange.fields.if_match()
    version = None if row is None else row_version(row)
    if expected is not None and (version is None or expected not in {True, version}):
        why = "has another version; see the KV-Version header" if version else "does not exist"
        error = RequestError("precondition_failed", f"the key {why}")
        return with_lines(error_response_for(exchange, error), version_lines(version))
    if row is not None and exchange.fields.if_none_match(hexlify(row_version(row))):
        return not_modified(value_format, row)
    return None


def not_modified(value_format: ValueFormat, row: bytes) -> bytes:
    """Return the 304 for a row."""
    served = value_format.default_lines
    if row[ROW_FLAGS] & FLAG_METADATA and value_format.headers:
        served = value_format.headers(row_header_lines(row))
    return b"%b%b%b\r\n" % (HEADS[304], version_lines(row_version(row)), _lines_for_caches(served))


@lru_cache(64)  # guess: the values of a cluster have few combinations of headers
def _lines_for_caches(served: bytes) -> bytes:
    """Return those header lines of a 200 that a 304 repeats (RFC 9110, section 15.4.5)."""
    lines = served.splitlines(keepends=True)
    return b"".join(line for line in lines if line.startswith((b"Cache-", b"Vary")))
