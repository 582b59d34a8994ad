"""Long responses that are sent in parts: those to bulk gets and to lists.

Decides: how many of them a process streams at the same time, and how long one stream may take.
Keeps true:
* A stream holds one part in memory [I9]. It may keep a read transaction open, which takes a reader
  slot of the store and keeps freed pages from being reused. So the number and the duration of
  streams are limited. Each token has a share of them.
* All parts come from one transaction, so a response never mixes two states [I3]. If a part cannot
  be read, the connection is closed.

Streams over the limit are rejected and not queued: a stream may take 60 s, and few clients would
wait that long.
"""

from collections.abc import Callable, Iterator
from time import monotonic
from typing import Protocol

from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.errors import RequestError
from kvp2p.core.limits import HTTP_STREAM_SECONDS_MAX, HTTP_STREAMS_MAX, STORE_STREAMS_MAX
from kvp2p.runtime.tokens.fair_shares import Holder, Shares, StepQueue


def streams_max(gateways: int) -> int:
    """Return how many responses each gateway of a node may stream.

    The gateways share the reader slots of the store, and must leave some for other reads.
    """
    return min(HTTP_STREAMS_MAX, STORE_STREAMS_MAX // gateways)


class Source(Protocol):
    """The content of a stream. It must be closed."""

    def next_chunk(self) -> bytes:
        """Return the next chunk, or b"" at the end. Raises StoreError."""
        ...

    def close(self) -> None:
        """End the read transaction. Idempotent."""
        ...


class ValueStreams:
    """Opens the streams of a process, and counts them."""

    __slots__ = ("shares", "steps", "streams_max")

    def __init__(self, streams_max: int = HTTP_STREAMS_MAX) -> None:
        self.streams_max = streams_max
        self.shares = Shares()
        self.steps = StepQueue()

    @property
    def open_count(self) -> int:
        return self.shares.used

    def open(self, holder: Holder, at: RowKey, open_source: Callable[[], Source]) -> ValueStream:
        """Open a stream for the value at `at`.

        If the holder has used up its share of the streams, this raises RequestError `overloaded`
        without calling `open_source`.
        """
        self.shares.require(holder, self.streams_max, "large responses to bulk gets and lists")
        source = open_source()
        self.shares.add(holder)
        return ValueStream(self, holder, at, source)


class ValueStream:
    """A response that is being sent. It must be closed.

    `head` is the head of the response, `at` the namespace and key of the value. `body_bytes` is the
    size of the value. If the body turns out longer, `on_more_bytes` gets the number of further
    bytes. `deadline` is in monotonic seconds.
    """

    def __init__(self, streams: ValueStreams, holder: Holder, at: RowKey, source: Source) -> None:
        self._streams = streams
        self._holder = holder
        self.at = at
        self._source: Source | None = source
        self.deadline = monotonic() + HTTP_STREAM_SECONDS_MAX
        self.head = b""
        self.body_bytes = 0
        self.on_more_bytes: Callable[[int], None] = lambda _: None
        self._read_bytes = 0
        self._first_chunk = b""

    async def check(self, steps: Iterator[None]) -> None:
        """Do the steps of a check that precedes the head, and let other tasks run in between.

        If a step raises, or the time of the stream is over, it closes the stream.
        """
        try:
            await self._streams.steps.wait(self._holder)
            for _ in steps:
                _require_time_left(self.deadline)
                await self._streams.steps.wait(self._holder)
        except BaseException:
            self.close()
            raise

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
        if first:
            return first
        chunk = self._source.next_chunk()
        self._read_bytes += len(chunk)
        if self._read_bytes > self.body_bytes:
            self.on_more_bytes(self._read_bytes - self.body_bytes)
            self.body_bytes = self._read_bytes
        return chunk

    def close(self) -> None:
        """End the read transaction. Idempotent."""
        source, self._source = self._source, None
        if source is not None:
            self._streams.shares.release(self._holder)
            source.close()


def _require_time_left(deadline: float) -> None:
    if monotonic() >= deadline:
        raise RequestError(
            "overloaded",
            f"the values could not be checked within {HTTP_STREAM_SECONDS_MAX:g} s; "
            "send fewer such requests at a time",
        )
