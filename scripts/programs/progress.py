"""Shows on stderr how far a long run is.

Decides: on a terminal, one line is updated every second. Elsewhere a new line is written every
minute and at the beginning of each step.
Keeps true: stdout contains only the result of the program. A thread does the printing, so progress
also shows while a computation blocks the event loop.
"""

import math
import shutil
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

IN_PLACE_SECONDS: Final = 1.0
LINE_SECONDS: Final = 60.0
_CLEAR: Final = "\r\x1b[K"  # go to the start of the line, and clear it (ECMA-48, EL)

Describe = Callable[[], str]


class Progress:
    """The progress of one program. Call `begin` for each step."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._describe: Describe | None = None
        self._is_in_place = sys.stderr.isatty()
        self._writing = threading.Lock()

    def begin(self, describe: Describe) -> None:
        """Begin a step. For each update, `describe` returns how far the step is."""
        self._describe = describe
        self.write()

    def write(self) -> None:
        """Print how far the present step is."""
        with self._writing:
            if self._describe is None:
                return  # no step has begun
            line = f"{self._name}: {self._describe()}"
            if self._is_in_place:
                sys.stderr.write(_CLEAR + line[: shutil.get_terminal_size().columns - 1])
            else:
                sys.stderr.write(line + "\n")
            sys.stderr.flush()

    @contextmanager
    def aside(self) -> Iterator[None]:
        """Clear the line of progress, and print no progress during the `with` block, so that the
        block can print something else.
        """
        with self._writing:
            if self._is_in_place:
                sys.stderr.write(_CLEAR)
                sys.stderr.flush()
            yield

    def run(self, over: threading.Event) -> None:
        """Print progress until `over` is set."""
        while not over.wait(IN_PLACE_SECONDS if self._is_in_place else LINE_SECONDS):
            self.write()


@contextmanager
def progress(name: str) -> Iterator[Progress]:
    """Show the progress of a program during the block."""
    shown = Progress(name)
    over = threading.Event()
    thread = threading.Thread(target=shown.run, args=(over,), daemon=True)
    thread.start()
    try:
        yield shown
    finally:
        over.set()
        thread.join()
        with shown.aside():
            pass  # `aside` clears the line, so that the result can begin there


def elapsed(seconds: float = math.inf) -> Describe:
    """Return a function that describes how much time has passed since this call: "2:05 of 10:00",
    or "2:05" when `seconds` is not given.
    """
    began = time.monotonic()
    if seconds == math.inf:
        return lambda: _clock(time.monotonic() - began)
    return lambda: f"{_clock(min(time.monotonic() - began, seconds))} of {_clock(seconds)}"


def _clock(seconds: float) -> str:
    return f"{int(seconds) // 60}:{int(seconds) % 60:02}"
