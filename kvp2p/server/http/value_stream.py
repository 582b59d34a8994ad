"""Large values that are sent to clients chunk by chunk.

Decides: how many values a process streams at the same time, and how long one stream may take.
Keeps true:
* I9. A stream holds one chunk in memory. Each stream keeps a read transaction open, which takes a
  reader slot of the store and keeps freed pages from being reused. So the number and the
  duration of streams are limited.
* I3. All chunks come from the transaction that the row was read in, so a stream never mixes two
  values. If a chunk cannot be read, the connection is closed.

Streams over the limit are rejected and not queued: a stream may take 60 s, and few clients would
wait that long.
"""

from __future__ import annotations

from collections.abc import Callable
from time import monotonic
from typing import Protocol

from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.errors import RequestError
from kvp2p.core.limits import HTTP_STREAM_SECONDS_MAX, HTTP_STREAMS_MAX, STORE_STREAMS_MAX


def streams_max(gateways: int) -> int:
    """Return how many values each gateway of a node may stream.

    The gateways share the reader slots of the store, and must leave some for other reads.
    """
    return min(HTTP_STREAMS_MAX, STORE_STREAMS_MAX // gateways)


class Source(Protocol):
    """The content of a stream: one value, or many values in one response. It must be closed."""

    def next_chunk(self) -> bytes:
        """Return the next chunk, or b"" at the end. Raises StoreError."""
        ...

    def close(self) -> None:
        """End the read transaction. Idempotent."""
        ...


class ValueStreams:
    """Opens the streams of a process, and counts them."""

    __slots__ = ("open_count", "streams_max")

    def __init__(self, streams_max: int = HTTP_STREAMS_MAX) -> None:
        self.streams_max = streams_max
        self.open_count = 0

    def open(self, at: RowKey, open_source: Callable[[], Source]) -> ValueStream:
        """Open a stream for the value at `at`.

        If too many streams are open, this raises RequestError `overloaded` without calling
        `open_source`.
        """
        if self.open_count >= self.streams_max:
            raise RequestError(
                "overloaded",
                f"this gateway already sends {self.streams_max} large values, its limit; "
                "retry later or use another node",
                self.streams_max,
            )
        source = open_source()
        self.open_count += 1
        return ValueStream(self, at, source)


class ValueStream:
    """A value that is being sent. It must be closed.

    `head` is the head of the response, `at` the namespace and key of the value. `body_bytes` is the
    size of the value. `deadline` is in monotonic seconds.
    """

    __slots__ = ("_first_chunk", "_source", "_streams", "at", "body_bytes", "deadline", "head")

    def __init__(self, streams: ValueStreams, at: RowKey, source: Source) -> None:
        self._streams = streams
        self.at = at
        self._source: Source | None = source
        self.deadline = monotonic() + HTTP_STREAM_SECONDS_MAX
        self.head = b""
        self.body_bytes = 0
        self._first_chunk = b""

    def read_ahead(self) -> None:
        """Read the first chunk now, so that a damaged value is found before the head is sent.

        If that fails, it closes the stream. Raises StoreError.
        """
        try:
            self._first_chunk = self.next_chunk()
        except Exception:
            self.close()
            raise

    def next_chunk(self) -> bytes:
        """Return the next chunk, or b"" at the end. Raises StoreError."""
        assert self._source is not None, "the stream is closed"
        first, self._first_chunk = self._first_chunk, b""
        return first or self._source.next_chunk()

    def close(self) -> None:
        """End the read transaction. Idempotent."""
        source, self._source = self._source, None
        if source is not None:
            self._streams.open_count -= 1
            source.close()
