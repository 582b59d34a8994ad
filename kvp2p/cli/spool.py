"""Keeps the values that a command needs later in a temporary file, and not in memory [I9].

Keeps true: the file has no name. So no other user can open it, and it ends with the process.
In and out: bytes in, a `SpooledValue` out. A disk that is full or fails raises Failure.
"""

from __future__ import annotations

import tempfile
from contextlib import closing, suppress
from typing import IO, Final, NamedTuple

from kvp2p.cli.failures import REFUSED, Failure

_MEMORY_BYTES_MAX: Final = 4 * 1024 * 1024  # a command with less needs no disk; guess


class SpooledValue(NamedTuple):
    """The place of a value in a spool. It can be read as long as the spool is open."""

    spool: Spool
    offset: int
    size: int

    def read(self) -> bytes:
        return self.spool.read(self.offset, self.size)


class Spool:
    """Values, one after another. The latest ones are in memory, and all others in the file."""

    def __init__(self) -> None:
        self._file: IO[bytes] | None = None
        self._file_bytes = 0
        self._latest = bytearray()

    def add(self, value: bytes) -> SpooledValue:
        spooled = SpooledValue(self, self._file_bytes + len(self._latest), len(value))
        if len(self._latest) + len(value) <= _MEMORY_BYTES_MAX:
            self._latest += value
            return spooled
        try:
            self._file = self._file or tempfile.TemporaryFile()  # noqa: SIM115  `close` closes it
            self._file.seek(self._file_bytes)
            self._file.writelines((self._latest, value))
            self._file.flush()  # a full disk must show before the command has changed anything
        except OSError as error:
            raise _failure(error) from error
        self._file_bytes = spooled.offset + spooled.size
        self._latest = bytearray()
        return spooled

    def read(self, offset: int, size: int) -> bytes:
        if self._file is None or offset >= self._file_bytes:
            start = offset - self._file_bytes
            return bytes(self._latest[start : start + size])
        try:
            self._file.seek(offset)
            return self._file.read(size)
        except OSError as error:
            raise _failure(error) from error

    def close(self) -> None:
        if self._file is not None:
            with suppress(OSError):  # it would repeat a write that has failed
                self._file.close()


def open_spool() -> closing[Spool]:
    """Return an empty spool in TMPDIR, for a `with` block."""
    return closing(Spool())


def _failure(error: OSError) -> Failure:
    message = f"the values cannot be kept in a temporary file: {error.strerror}"
    advice = "Set TMPDIR to a directory with room for them."
    return Failure(REFUSED, "temporary_file", message, advice)
