"""The steps that a call asks its client to perform, and their results.

A call is a generator that does no I/O: a `Plan`. It yields a step, and gets the result of the step
back. `Client` performs the steps with blocking I/O, and `AsyncClient` with `await`.
"""

import re
from collections.abc import Generator, Iterator
from dataclasses import dataclass
from io import SEEK_END
from typing import IO, Any, Final

from kvp2p.schema.response import Headers, OnProgress

_PART_BYTES: Final = 256 * 1024
_FORBIDDEN_IN_HEADER: Final = re.compile(rb"[\x00\r\n]")
# A gateway may let a large request wait 10 s for memory, and 60 s for other large values. Then the
# write and the reply may each take one second for each MiB.
LARGE_BYTES: Final = 32_768
MEMORY_WAIT_S: Final = 10.0
LARGE_WAIT_S: Final = MEMORY_WAIT_S + 60
LARGE_S_PER_MIB: Final = 2.0


def large_s(request_bytes: int) -> float:
    """Return the extra seconds to wait for the response to a request of this size."""
    is_large = request_bytes > LARGE_BYTES
    return LARGE_WAIT_S + -(-request_bytes // 2**20) * LARGE_S_PER_MIB if is_large else 0.0


def check_headers(headers: Headers) -> None:
    """Raise ValueError for line breaks in a name or value."""
    for name, value in headers:
        if _FORBIDDEN_IN_HEADER.search(name + value):
            raise ValueError(f"a header must not have line breaks: {name + b': ' + value!r}")


class FileChanged(ValueError):
    """A file changed its size while it was sent. Nothing was stored."""


class FileBody:
    """The rest of a seekable file, as the body of a request. Only one part is in memory [I9].

    `is_complete` is false until the last part is taken. Without that part, nodes store nothing.
    """

    def __init__(self, file: IO[bytes], on_progress: OnProgress | None) -> None:
        self._file = file
        self._on_progress = on_progress
        self._start = file.tell()
        self._value_bytes = file.seek(0, SEEK_END) - self._start
        self.is_complete = False

    def __len__(self) -> int:
        return self._value_bytes

    def __iter__(self) -> Iterator[bytes]:
        """Return the parts from the start. The iterator raises FileChanged."""
        self.is_complete = False
        return self._parts()

    def _parts(self) -> Iterator[bytes]:
        self._file.seek(self._start)
        left = self._value_bytes
        while left:
            part = self._file.read(min(left, _PART_BYTES))
            left -= len(part)
            if not part or (not left and self._file.read(1)):
                raise FileChanged(f"the file no longer has {self._value_bytes} bytes")
            self.is_complete = not left
            yield part
            if self._on_progress is not None:
                self._on_progress(self._value_bytes - left, self._value_bytes)


class ConnectionLost(Exception):
    """The connection ended before the response. Callers of a client never get this exception."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


class NotSent(ConnectionLost):
    """No node has the whole request. It is safe to send it again."""


class Unanswered(ConnectionLost):
    """A node may have the request, but no valid response came."""


@dataclass(frozen=True, slots=True)
class SendRequest:
    """Send a request once. The result is a `Response` or a `ConnectionLost`.

    The node may be silent for `timeout_s`. With `is_stream`, the body of a 200 is not read: it
    stays open for `Receive`, until the plan asks for another stream, or ends.
    """

    method: str
    url: str
    target: str
    headers: Headers
    body: bytes | FileBody
    timeout_s: float
    is_write: bool = False
    is_stream: bool = False

    def with_token(self, token: str) -> SendRequest:
        """Return this request with a token. `dataclasses.replace` would take twice as long."""
        headers = ((b"Authorization", b"Bearer " + token.encode()), *self.headers)
        first = self.method, self.url, self.target
        return SendRequest(
            *first, headers, self.body, self.timeout_s, self.is_write, self.is_stream
        )

    @property
    def silent_s(self) -> float:
        """`timeout_s`, and the time for which a large request may wait in a node."""
        if len(self.body) <= LARGE_BYTES:
            return self.timeout_s
        return self.timeout_s + (large_s(len(self.body)) if self.method == "PUT" else MEMORY_WAIT_S)


@dataclass(frozen=True, slots=True)
class Receive:
    """Read from the open stream. The result is bytes, b"" at its end, or a `ConnectionLost`."""


@dataclass(frozen=True, slots=True)
class Pause:
    """Wait."""

    seconds: float


@dataclass(frozen=True, slots=True)
class Deliver[T]:
    """Give an item to the caller, who iterates over the call."""

    item: T


Step = SendRequest | Receive | Pause
# A call that returns a T.
type Plan[T] = Generator[Step, Any, T]
# A call that delivers any number of T.
type Series[T] = Generator[Step | Deliver[T], Any]
