"""Cloudflare's bulk get: one JSON object with the values of up to a hundred keys.

The Workers binding protocol and the REST API share it. The values may be large, and the status must
be known before the first byte is sent. So a large response takes two passes: the first checks the
values, and the second writes them as JSON while the client reads.

Keeps true:
* All values of a response come from one transaction.
* Responses with more than AT_ONCE_BYTES_MAX of values are streamed [I9]. Values are checked before
  the head is sent. Both happen in pieces of _PIECE_BYTES, and other tasks run in between.
* Values that need the cache are read before the head is sent, so one that is missing gives 503.
  Such a response holds all its values in memory, of which each token has a share. It waits
  without a transaction.
In and out: the body of the request in, bytes or a stream out. RequestError has Cloudflare's texts.

A key without a value is null. Values are decoded like in JavaScript's `TextDecoder`: one byte order
mark at the beginning is dropped, and invalid bytes become U+FFFD. Miniflare does the same.
"""

import codecs
import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Final

import trio

from kvp2p.core.data.row import is_chunked, is_value, row_body, row_expires_at, row_value_bytes
from kvp2p.core.errors import KvError, RequestError, StoreError, ValueUnavailable
from kvp2p.core.ids import NamespaceId
from kvp2p.core.limits import (
    BULK_GET_KEYS_MAX,
    CACHE_WAIT_SECONDS,
    HTTP_BULK_CACHED_BYTES_MAX,
    KEY_BYTES_MAX,
    VALUE_BYTES_MAX,
)
from kvp2p.http.cloudflare.parameters import cache_ttl_of
from kvp2p.runtime.cache.reads import CacheReads
from kvp2p.runtime.cache.value_stream import ValueStream
from kvp2p.runtime.tokens.fair_shares import Holder
from kvp2p.schema.validation.bulk_items import flag_of
from kvp2p.schema.validation.json_text import JsonCheck, strict_json
from kvp2p.store.reads.cached_values import needs_cache
from kvp2p.store.reads.large_values import chunk_list_of, read_chunk, read_whole_value
from kvp2p.store.reads.listing import metadata_of
from kvp2p.store.reads.replica import View

# A response with up to this many bytes of values is sent in one piece. Creating it takes less than
# 1 ms. Guess.
AT_ONCE_BYTES_MAX: Final = 64 * 1024
# Each streamed part except the last has at least this size, so small values are sent together.
_PART_BYTES_MIN: Final = 64 * 1024
# Escapes make a piece up to six times as long. Checking the worst piece takes about 5 ms.
_PIECE_BYTES: Final = 32 * 1024
# The JSON of a request may have this many strings, members and items in total. A request for a
# hundred keys has about 210 of them.
_JSON_PARTS_MAX: Final = 1_000
_FETCHES_MAX: Final = 16  # values of one request that are read from the cache at a time; guess
_TOO_MANY_BYTES: Final = "too many bulk gets of cached values are under way; retry later"
_NOT_JSON: Final = "At least one of the requested keys corresponds to a non-json value"
_NOT_TEXT: Final = "At least one of the requested keys corresponds to a non-text value"


@dataclass(frozen=True, slots=True)
class BulkGet:
    """A parsed request. `cache_ttl` is the result of `cache_ttl_of`.

    If `has_expiration` is set, the response has the expiry of each value beside its metadata. Only
    the REST API sets it.
    """

    keys: tuple[str, ...]
    is_json: bool
    has_metadata: bool
    cache_ttl: int | None
    has_expiration: bool = False

    @property
    def raw_keys(self) -> list[bytes]:
        """The keys as they are stored."""
        return [key.encode("utf-8", "surrogatepass") for key in self.keys]

    def encode(self) -> bytes:
        """Return the body for sending this request to the leader, without `cache_ttl`."""
        kind = "json" if self.is_json else "text"
        return json.dumps(
            {"keys": self.keys, "type": kind, "withMetadata": self.has_metadata}
        ).encode("ascii")


def parse_bulk_get(body: bytes) -> BulkGet:
    """Parse the body of a request. Raises RequestError."""
    try:
        request = strict_json(body, _JSON_PARTS_MAX)
    except ValueError:
        request = None
    keys = request.get("keys") if isinstance(request, dict) else None
    if (
        not isinstance(request, dict)
        or not isinstance(keys, list)
        or not all(isinstance(key, str) for key in keys)
    ):
        raise RequestError("bad_request", 'The body must be JSON: {"keys": ["..."]}')
    if len(keys) > BULK_GET_KEYS_MAX:
        raise RequestError(
            "bad_limit", f"You can request a maximum of {BULK_GET_KEYS_MAX} keys", BULK_GET_KEYS_MAX
        )
    if not keys:
        raise RequestError("bad_limit", "You must request a minimum of 1 key", 1)
    kind = request.get("type") or "text"
    # a tuple, because `kind` may be a list, which a set cannot look up
    if kind not in ("text", "json"):
        raise RequestError(
            "bad_query", f'"{str(kind)[:40]}" is not a valid type. Use "json" or "text"'
        )
    for key in keys:
        _require_key(key)
    ttl = request.get("cacheTtl")
    cache_ttl = (
        None if ttl is None else cache_ttl_of({b"cache_ttl": str(ttl).encode("utf-8", "replace")})
    )
    has_metadata = flag_of(request, "withMetadata")
    return BulkGet(tuple(dict.fromkeys(keys)), kind == "json", has_metadata, cache_ttl)


def _require_key(key: str) -> None:
    length = len(key.encode("utf-8", "replace"))
    if length > KEY_BYTES_MAX:
        raise RequestError("key_too_long", f"Encoded length of {length} is too long", KEY_BYTES_MAX)
    if key in {"", ".", ".."}:
        raise RequestError("bad_key", f"Key name {key} is not legal")


class BulkValues:
    """The response to a bulk get, read from a view.

    If `is_small`, the response can be sent in one piece. Otherwise this object is the `Source` of a
    stream, and its `close` ends the view. If `is_framed`, the stream is sent as a chunked body.
    Otherwise the body ends where the connection ends.
    """

    def __init__(
        self, view: View, namespace: NamespaceId, request: BulkGet, *, is_framed: bool
    ) -> None:
        self._view = view
        self._has_view = True
        self._is_framed = is_framed
        self._request = request
        self._namespace = namespace
        self._held_rows: list[tuple[str, bytes | None]] | None = None
        # The keys whose values need the cache, and the fetched values. Both are indexed by row.
        self._cached_keys: dict[bytes, bytes] = {}
        self._fetched: dict[bytes, bytes] = {}
        self._release: Callable[[], None] = lambda: None
        total = 0
        for key, (_, row) in zip(request.raw_keys, self._rows(), strict=True):
            if row is not None:
                total += row_value_bytes(row)
                if not is_value(row) and needs_cache(view.transaction, row):
                    self._cached_keys[row] = key
        if total > VALUE_BYTES_MAX:
            raise RequestError(
                "value_too_large",
                "Total size of request exceeds the limit of 25MB",
                VALUE_BYTES_MAX,
            )
        self.value_bytes = total
        self.is_small = total <= AT_ONCE_BYTES_MAX and not self._cached_keys
        if self.is_small:
            self._held_rows = list(self._rows())
        self._parts = self._framed()

    def _rows(self) -> Iterator[tuple[str, bytes | None]]:
        """Yield each key with its row. Large rows are read one at a time, because a hundred of them
        may take 3 MiB [I9].
        """
        if self._held_rows is not None:
            yield from self._held_rows
            return
        for key, raw_key in zip(self._request.keys, self._request.raw_keys, strict=True):
            yield key, self._view.visible_row(self._namespace, raw_key)

    @property
    def is_cached(self) -> bool:
        """Whether a value needs the cache. Such a response ends its view before it waits."""
        return bool(self._cached_keys)

    async def fetch(self, stream: ValueStream, cache: CacheReads, holder: Holder) -> None:
        """If the response `is_cached`, read all its values. If that fails, close its stream.

        Raises RequestError and StoreError.
        """
        if not self.is_cached:
            return
        try:
            if not cache.held_bytes.allows(holder, HTTP_BULK_CACHED_BYTES_MAX, self.value_bytes):
                raise RequestError("overloaded", _TOO_MANY_BYTES)
            cache.held_bytes.add(holder, self.value_bytes)
            self._release = partial(cache.held_bytes.release, holder, self.value_bytes)
            self._held_rows = list(self._rows())
            for _, row in self._held_rows:
                if row is not None and is_chunked(row) and row not in self._cached_keys:
                    self._fetched[row] = read_whole_value(self._view.transaction, row)
            self._end_view()
            await self._read_cached(cache)
        except BaseException:
            stream.close()
            raise

    async def _read_cached(self, cache: CacheReads) -> None:
        waiting = iter(self._cached_keys.items())
        failures = list[KvError]()

        async def read_next() -> None:
            for row, key in waiting:
                try:
                    self._fetched[row] = await cache.whole((self._namespace, key), row)
                except (ValueUnavailable, StoreError) as error:
                    failures.append(error)
                    nursery.cancel_scope.cancel()
                    return

        with trio.move_on_after(2 * CACHE_WAIT_SECONDS):
            async with trio.open_nursery() as nursery:
                for _ in range(_FETCHES_MAX):
                    nursery.start_soon(read_next)
        if not self._cached_keys.keys() <= self._fetched.keys():
            raise failures[0] if failures else ValueUnavailable("its source is too slow")

    def require_json(self) -> Iterator[None]:
        """If the request is for JSON, check that each value is JSON. Raises RequestError.

        It yields after each piece, so that the caller can let other tasks run.
        """
        for _, row in self._rows():
            if row is not None and self._request.is_json:
                check = JsonCheck()
                try:
                    for piece in self._pieces(row):
                        check.feed(piece)
                        yield
                    check.finish()
                except ValueError as error:
                    raise RequestError("bad_request", _NOT_JSON) from error

    def require_text(self) -> Iterator[None]:
        """If the request is for text, check that each value is UTF-8. Raises RequestError.

        It yields after each piece, so that the caller can let other tasks run.
        """
        for _, row in self._rows():
            if row is not None and not self._request.is_json:
                decoder = codecs.getincrementaldecoder("utf-8")()
                try:
                    for piece in self._pieces(row):
                        decoder.decode(piece)
                        yield
                    decoder.decode(b"", final=True)
                except UnicodeDecodeError as error:
                    raise RequestError("bad_request", _NOT_TEXT) from error

    def whole(self) -> bytes:
        """Return the JSON in one piece."""
        return b"".join(self._write())

    def next_chunk(self) -> bytes:
        """Return the next part of the body, or b"" at the end. Raises StoreError."""
        return next(self._parts, b"")

    def close(self) -> None:
        """End the view."""
        self._fetched.clear()
        self._release()
        self._end_view()

    def _end_view(self) -> None:
        if self._has_view:
            self._has_view = False
            self._view.__exit__(None, None, None)

    def _framed(self) -> Iterator[bytes]:
        collected = bytearray()
        for part in self._write():
            collected += part
            if len(collected) >= _PART_BYTES_MIN:
                yield self._frame(bytes(collected))
                collected.clear()
        yield self._frame(bytes(collected))
        if self._is_framed:
            yield b"0\r\n\r\n"

    def _frame(self, part: bytes) -> bytes:
        return b"%x\r\n%b\r\n" % (len(part), part) if self._is_framed else part

    def _write(self) -> Iterator[bytes]:
        separator = b"{"
        for key, row in self._rows():
            yield b"%b%b:" % (separator, _json_string(key))
            separator = b","
            if row is None:
                yield b"null"
            elif not self._request.has_metadata:
                yield from self._value(row)
            else:
                yield b'{"value":'
                yield from self._value(row)
                expires_at = row_expires_at(row) if self._request.has_expiration else 0
                expiration = b',"expiration":%d' % expires_at if expires_at else b""
                yield b',"metadata":%b%b}' % (metadata_of(row) or b"null", expiration)
        yield b"}"

    def _value(self, row: bytes) -> Iterator[bytes]:
        if self._request.is_json:
            for text in self._decoded(row):
                yield text.encode("utf-8")
            return
        yield b'"'
        for text in self._decoded(row):
            yield _json_string(text)[1:-1]
        yield b'"'

    def _decoded(self, row: bytes) -> Iterator[str]:
        if is_value(row):
            yield row_body(row).removeprefix(codecs.BOM_UTF8).decode("utf-8", "replace")
            return
        decoder = codecs.getincrementaldecoder("utf-8")("replace")
        yield from map(decoder.decode, self._pieces(row))
        yield decoder.decode(b"", final=True)

    def _pieces(self, row: bytes) -> Iterator[bytes]:
        """Yield a value in pieces, without its byte order mark."""
        for index, content in enumerate(self._contents(row)):
            begin = 3 if not index and content.startswith(codecs.BOM_UTF8) else 0
            for at in range(begin, len(content), _PIECE_BYTES):
                yield content[at : at + _PIECE_BYTES]

    def _contents(self, row: bytes) -> Iterator[bytes]:
        if is_value(row) or row in self._fetched:
            yield self._fetched.get(row) or row_body(row)
            return
        chunks = chunk_list_of(row)
        for index in range(len(chunks.ids)):
            yield read_chunk(self._view.transaction, chunks, index)


def _json_string(text: str) -> bytes:
    return json.dumps(text).encode("ascii")
