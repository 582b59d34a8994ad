"""The stderr of a program that keeps running. A write to it never waits for the reader.

Decides: a thread writes the lines. While the output does not take them, they wait in memory.
Keeps true:
* At most LOG_BUFFER_BYTES_MAX wait [I9]. Further lines are dropped and counted.
* The thread exists only while lines wait, and holds no lock while it writes. So a process can fork.
* A line is usually written before `flush` returns. So a crash rarely loses one.
In and out: text in; one write(2) for each text out, so that lines of several processes do not mix.

O_NONBLOCK would not do. It has no effect on a file whose disk hangs, and it would also change the
output of every other program that shares it.
"""

import io
import os
import select
import sys
import threading
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from time import monotonic
from typing import Final

# Lines of the ordinary log of one process that are not written yet. Guess: some thousand lines.
LOG_BUFFER_BYTES_MAX: Final = 1024 * 1024


THREAD_NAME: Final = "log"
FLUSH_SECONDS: Final = 0.05  # the longest that a line delays its caller; guess
CLOSE_SECONDS: Final = 0.5  # how long the end of a process waits for the last lines; guess


class LogStream(io.TextIOBase):
    """A text stream to a descriptor. Any thread may write to it."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self.start_empty()

    def start_empty(self) -> None:
        """Forget all lines. The child of a fork calls this, because its parent writes them."""
        self._lock = threading.RLock()
        self._lines: deque[tuple[float, bytes]] = deque()  # each with the time of its `write`
        self._bytes = 0
        self._dropped = 0
        self._thread: threading.Thread | None = None
        self._is_awaited = False  # `flush` has waited for the present thread

    def fileno(self) -> int:
        return self._descriptor

    def isatty(self) -> bool:
        return os.isatty(self._descriptor)

    def write(self, text: str, /) -> int:
        """Queue a text, or drop it if too many bytes wait."""
        line = text.encode("utf-8", "backslashreplace")
        with self._lock:
            if self._bytes + len(line) > LOG_BUFFER_BYTES_MAX:
                self._dropped += 1
                return len(text)
            self._lines.append((monotonic(), line))
            self._bytes += len(line)
            if self._thread is not None:
                return len(text)
            self._thread = threading.Thread(target=self._write_lines, name=THREAD_NAME, daemon=True)
            self._is_awaited = False
            try:
                self._thread.start()
            except RuntimeError:  # no thread can be started; the lines probably say why
                self._thread = None
                while self._lines and select.select([], [self._descriptor], [], 0)[1]:
                    self._write_first_line()
        return len(text)

    def flush(self) -> None:
        """Wait for the queued lines for FLUSH_SECONDS, unless earlier ones have taken longer."""
        if not self._is_awaited:
            self._is_awaited = True
            self._wait(FLUSH_SECONDS)

    def finish(self) -> None:
        """Wait for the queued lines for CLOSE_SECONDS. Call this before the process ends."""
        self._wait(CLOSE_SECONDS)

    def waiting_s(self) -> float:
        """Return for how long the oldest unwritten line has waited, or 0."""
        with self._lock:
            return monotonic() - self._lines[0][0] if self._lines else 0.0

    def take_dropped(self) -> int:
        """Return how many lines were lost since the last call."""
        with self._lock:
            dropped, self._dropped = self._dropped, 0
        return dropped

    def _wait(self, seconds: float) -> None:
        with self._lock:
            thread = self._thread
        if thread is not None:
            thread.join(seconds)

    def _write_lines(self) -> None:
        while True:
            with self._lock:
                if not self._lines:
                    self._thread = None
                    return
            self._write_first_line()

    def _write_first_line(self) -> None:
        _, line = self._lines[0]
        is_written = self._write_whole(line)
        with self._lock:
            self._lines.popleft()
            self._bytes -= len(line)
            self._dropped += not is_written

    def _write_whole(self, line: bytes) -> bool:
        while line:
            try:
                line = line[os.write(self._descriptor, line) :]
            except BlockingIOError:  # another program has made the output non-blocking
                select.select([], [self._descriptor], [])
            except OSError:  # a closed pipe, or a full disk
                return False
        return True


STDERR: Final = LogStream(2)
if hasattr(os, "register_at_fork"):  # Windows has no `fork`
    os.register_at_fork(after_in_child=STDERR.start_empty)


@contextmanager
def stderr_without_waiting() -> Iterator[None]:
    """Replace `sys.stderr` by STDERR during the block. This also covers warnings and tracebacks."""
    before, sys.stderr = sys.stderr, STDERR
    try:
        yield
    finally:
        STDERR.finish()
        sys.stderr = before
