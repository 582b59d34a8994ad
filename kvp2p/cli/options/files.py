"""Arguments that name files and directories.

Decides: `-` means stdin or stdout. Where a stream cannot be used, `-` is refused. So no command
creates a file with the name `-` by accident.
In and out: every argument of the type Path has one of the parsers `file_or_dash` and `path_only`.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from io import BufferedReader, RawIOBase
from pathlib import Path
from typing import IO, Annotated, Any, Final

import click

from kvp2p.cli.parameters import Option
from kvp2p.tools.failures import usage
from kvp2p.tools.standard_streams import parts_of

DASH: Final = Path("-")


def file_or_dash(text: str) -> Path:
    """Parse a file argument. `-` becomes DASH, and `./-` names the file."""
    return Path(text).absolute() if text != "-" and Path(text) == DASH else Path(text)


def path_only(text: str) -> Path:
    """Parse an argument that a stream cannot replace: a directory, or a file that is read again."""
    if text == "-":
        raise click.BadParameter("this cannot be stdin or stdout; write ./- if that is its name")
    return file_or_dash(text)


Output = Annotated[
    Path | None,
    Option(
        "--output", "-o", parser=file_or_dash, metavar="FILE", help="Write to a file; - is stdout."
    ),
]
SaveOld = Annotated[
    Path | None,
    Option(
        "--save-old",
        parser=path_only,
        metavar="FILE",
        help="First save the old values to this new file.",
    ),
]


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
