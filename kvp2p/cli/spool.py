"""Keeps the values that a command needs later in a temporary file, and not in memory [I9].

Keeps true: the file has no name. So no other user can open it, and it ends with the process.
In and out: bytes in, a `SpooledValue` out. A disk that is full or fails raises Failure.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import IO, Final, NamedTuple

from kvp2p.cli.failures import REFUSED, Failure

_MEMORY_BYTES_MAX: Final = 4 * 1024 * 1024  # a command with less needs no disk; guess


class SpooledValue(NamedTuple):
    """The place of a value in a spool. It can be read as long as the spool is open."""

    file: IO[bytes]
    offset: int
    size: int

    def read(self) -> bytes:
        try:
            self.file.seek(self.offset)
            return self.file.read(self.size)
        except OSError as error:
            raise _failure(error) from error


class Spool:
    """Values, one after another."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._size = 0

    def add(self, value: bytes) -> SpooledValue:
        spooled = SpooledValue(self._file, self._size, len(value))
        try:
            self._file.seek(self._size)
            self._file.write(value)
            self._file.flush()  # a full disk must show before the command has changed anything
        except OSError as error:
            raise _failure(error) from error
        self._size += len(value)
        return spooled


@contextmanager
def open_spool() -> Iterator[Spool]:
    """Yield an empty spool in TMPDIR."""
    file = tempfile.SpooledTemporaryFile(_MEMORY_BYTES_MAX)  # noqa: SIM115
    try:
        yield Spool(file)
    finally:
        with suppress(OSError):  # it would repeat a write that has failed
            file.close()


def _failure(error: OSError) -> Failure:
    message = f"the values cannot be kept in a temporary file: {error.strerror}"
    advice = "Set TMPDIR to a directory with room for them."
    return Failure(REFUSED, "temporary_file", message, advice)
