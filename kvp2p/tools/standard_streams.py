r"""The standard streams of a program, and what happens when output is lost.

Decides: `run_program` replaces stdout and stderr, and ends the program.
Keeps true:
* stdout and stderr are UTF-8, whatever the locale is. Characters that UTF-8 cannot express become
  escapes such as \ud800, which are also valid in JSON.
* If stdout cannot be written to, the program prints one message and exits with NOT_PRINTED. If only
  the reader has closed the pipe, as `head` does, the program ends quietly.
* Writing to stderr never fails: text that cannot be written is dropped.
* Ctrl-C ends the program with INTERRUPTED, also while a slow reader delays the output. In that
  case, the output is lost. It also ends a wait for input in `parts_of`.
In and out: a program prints with `print`, `sys.stdout` or a library. A write that fails raises
`NotPrinted`. Catch it only to undo a change, or to report that a change was applied.
"""

import errno
import os
import select
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from io import BufferedReader, BufferedWriter, FileIO, RawIOBase, TextIOWrapper
from pathlib import Path
from typing import IO, Any, Final, NoReturn

from kvp2p.tools.failures import INTERRUPTED, NOT_PRINTED, usage

DASH: Final = Path("-")  # as the name of a file: stdin or stdout
INPUT_PART_BYTES_MAX: Final = 256 * 1024
SIGNAL_CHECK_SECONDS: Final = 0.1
# They end a program that does not handle them. Windows has no SIGHUP.
ENDING_SIGNALS: Final = [
    number for number in signal.Signals if number.name in ("SIGTERM", "SIGHUP")
]


class NotPrinted(Exception):
    """stdout cannot be written to."""


class Stdout(FileIO):
    """The descriptor of stdout. After an error or Ctrl-C, later output is dropped, because the
    program is ending.
    """

    error: OSError | None = None

    def write(self, data: Any, /) -> int:
        if self.error is not None:
            return len(data)
        with self._errors_translated():
            # `write` returns None if the pipe or terminal is full, and another program has made it
            # non-blocking. Then wait until it has room.
            while (written := super().write(data)) is None:
                select.select([], [self], [])
        return written

    def close_copy(self) -> None:
        """Close a copy of the descriptor: network file systems report some errors only then."""
        with self._errors_translated():
            os.close(os.dup(self.fileno()))

    @contextmanager
    def _errors_translated(self) -> Iterator[None]:
        try:
            yield
        except KeyboardInterrupt:
            self.error = InterruptedError(errno.EINTR, "interrupted")
            raise NotPrinted(self.error.strerror) from self.error
        except OSError as error:
            self.error = error
            raise NotPrinted(error.strerror) from error


class Stderr(FileIO):
    """The descriptor of stderr. Text that cannot be written is dropped."""

    def write(self, data: Any, /) -> int:
        with suppress(OSError):
            return super().write(data) or len(data)
        return len(data)


def parts_of(stream: IO[bytes]) -> Iterator[bytes]:
    """Yield the bytes of a file, pipe or terminal as they arrive. A terminal yields lines.

    Python runs a signal handler only between system calls. A blocking `read` that starts just after
    Ctrl-C would keep waiting, so this function polls with a short timeout. Raises OSError.
    """
    while True:
        # On Windows, `select` accepts only sockets.
        if os.name == "nt" or select.select([stream], [], [], SIGNAL_CHECK_SECONDS)[0]:
            if not (part := os.read(stream.fileno(), INPUT_PART_BYTES_MAX)):
                return
            yield part


def utf8_text(
    stream: IO[bytes] | BufferedWriter, *, is_line_buffered: bool = False
) -> TextIOWrapper:
    """Return a text stream that writes UTF-8 and accepts every string."""
    return TextIOWrapper(
        stream, encoding="utf-8", errors="backslashreplace", line_buffering=is_line_buffered
    )


def finish_output() -> None:
    """Write all output. Raises NotPrinted, also for errors that appear when a file is closed."""
    sys.stdout.flush()
    descriptor = getattr(getattr(sys.stdout, "buffer", None), "raw", None)
    if isinstance(descriptor, Stdout) and descriptor.error is None:
        descriptor.close_copy()


def run_program(name: str, run: Callable[[], int]) -> NoReturn:
    """Run a program, and exit with the status that `run` returns or passes to `sys.exit`. The
    message about lost output begins with `name`.
    """
    _open_closed_descriptors()
    stdout = Stdout(1, "w", closefd=False)
    stderr = Stderr(2, "w", closefd=False)
    before = sys.stdout, sys.stderr
    sys.stdout = utf8_text(BufferedWriter(stdout), is_line_buffered=stdout.isatty())
    sys.stderr = utf8_text(BufferedWriter(stderr), is_line_buffered=True)
    status: Any = 0
    try:
        try:
            status = run()
        except SystemExit as ended:
            status = ended.code
        finish_output()
    except* NotPrinted:  # trio raises it in a group
        assert stdout.error is not None
        if stdout.error.errno == errno.EINTR:
            status = INTERRUPTED
        elif stdout.error.errno != errno.EPIPE:
            sys.stderr.write(f"{name}: cannot write to stdout: {stdout.error.strerror}\n")
            status = status or NOT_PRINTED
    except* KeyboardInterrupt:
        status = INTERRUPTED
    finally:
        sys.stdout, sys.stderr = before
    sys.exit(status)


def _open_closed_descriptors() -> None:
    """Open the standard descriptors that the caller has closed (`>&-`). Otherwise, a file or socket
    of this program could get the number of stdout, and would then receive the output.
    """
    # Open stdin for writing only, and the others for reading only, so that using them fails.
    for descriptor, mode in enumerate((os.O_WRONLY, os.O_RDONLY, os.O_RDONLY)):
        try:
            os.fstat(descriptor)
        except OSError:
            os.set_inheritable(os.open(os.devnull, mode), True)
    sys.stdin = sys.stdin or os.fdopen(0, closefd=False)


@contextmanager
def exiting_on_signals() -> Iterator[None]:
    """Turn SIGTERM and SIGHUP into an exception, so that the block removes its temporary files."""
    # A signal that is ignored, as under nohup, must stay ignored.
    deadly = [
        signal_number
        for signal_number in ENDING_SIGNALS
        if signal.getsignal(signal_number) is signal.SIG_DFL
    ]
    status = 0

    def end(number: int, _frame: object) -> None:
        nonlocal status
        status = 128 + number
        try:  # trio must cancel its tasks first; an exception from here would abandon them
            sys.modules["trio"].lowlevel.current_trio_token().run_sync_soon(sys.exit)
        except KeyError, AttributeError, RuntimeError:  # trio does not run
            sys.exit(status)

    for signal_number in deadly:
        signal.signal(signal_number, end)
    try:
        yield
    finally:
        for signal_number in deadly:
            signal.signal(signal_number, signal.SIG_DFL)
        if status:
            sys.exit(status)  # in place of the error of trio


@contextmanager
def open_input(file: Path) -> Iterator[IO[bytes]]:
    """Open a file, a pipe or, for DASH, stdin. The stream has a `name` for messages, and cannot
    seek. Raises Failure if the file cannot be opened.
    """
    if file == DASH:
        yield BufferedReader(_PartReader(sys.stdin.buffer, "stdin"))
        return
    with open_file(file) as stream:
        yield BufferedReader(_PartReader(stream, str(file)))


def open_file(file: Path) -> IO[bytes]:
    """Open a file for reading. Raises Failure."""
    try:
        return file.open("rb")
    except OSError as error:
        usage(f"cannot read {file}: {error.strerror}")


class _PartReader(RawIOBase):
    """A stream that reads with `parts_of`."""

    def __init__(self, stream: IO[bytes], name: str) -> None:
        self.name = name
        self._parts = parts_of(stream)
        self._rest = memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any, /) -> int:
        rest = self._rest or memoryview(next(self._parts, b""))
        count = min(len(rest), len(buffer))
        buffer[:count] = rest[:count]
        self._rest = rest[count:]
        return count
