"""Keeps values and lists that a command needs later in a temporary file, and not in memory [I9].

Keeps true: the file has no name. So no other user can open it, and it ends with the process.
In and out: bytes in, a `SpooledValue` out; or items in, and the same items out, also sorted. A disk
that is full or fails raises Failure.
"""

import heapq
import marshal
import struct
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, suppress
from itertools import chain
from operator import itemgetter
from typing import IO, Any, Final, NamedTuple

from kvp2p.tools.failures import REFUSED, Failure

_MEMORY_BYTES_MAX: Final = 4 * 1024 * 1024  # a command with less needs no disk; guess
# A sort has one run in memory, and then one block of each run: under 1 % of all items. Guesses.
_RUN_BYTES_MAX: Final = 2 * 1024 * 1024
_BLOCK_BYTES: Final = 16 * 1024
_LENGTH: Final = struct.Struct("I")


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

    def add(self, value: bytes | bytearray) -> SpooledValue:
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


class SpooledList[Item]:
    """A list in a spool. It can only be appended to, and be read from its start.

    Items consist of JSON's types and tuples, but not of their subclasses.
    """

    def __init__(self, spool: Spool, items: Iterable[Item] = ()) -> None:
        self._spool = spool
        self._blocks: list[SpooledValue] = []
        self._latest = bytearray()
        self._count = 0
        self.extend(items)

    def append(self, item: Item) -> None:
        encoded = _encoded(item)
        self._latest += _LENGTH.pack(len(encoded))
        self._latest += encoded
        self._count += 1
        if len(self._latest) >= _BLOCK_BYTES:
            self._blocks.append(self._spool.add(self._latest))
            self._latest = bytearray()

    def extend(self, items: Iterable[Item]) -> None:
        for item in items:
            self.append(item)

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[Item]:
        for block in chain(map(SpooledValue.read, self._blocks), [bytes(self._latest)]):
            view = memoryview(block)
            end = 0
            while end < len(block):
                start = end + _LENGTH.size
                end = start + _LENGTH.unpack_from(block, end)[0]
                yield marshal.loads(view[start:end])  # noqa: S302  only this process has the file


def sorted_on_disk[Item](items: Iterable[Item], key: Callable[[Item], str]) -> Iterator[Item]:
    """Sort items that a `SpooledList` accepts. Those with equal keys stay in their order."""
    with open_spool() as spool:
        runs: list[Iterable[Item]] = []
        run: list[tuple[str, bytes]] = []  # encoded, because objects may take 30 times as much
        run_bytes = 0

        def in_order() -> Iterator[Item]:
            run.sort(key=itemgetter(0))
            return (marshal.loads(encoded) for _, encoded in run)  # noqa: S302  from `_encoded`

        for item in items:
            run.append((key(item), encoded := _encoded(item)))
            run_bytes += len(encoded)
            if run_bytes >= _RUN_BYTES_MAX:
                runs.append(SpooledList(spool, in_order()))
                run, run_bytes = [], 0
        yield from heapq.merge(*runs, in_order(), key=key)


def _encoded(item: Any) -> bytes:
    return marshal.dumps(item)  # pickle would fail for deeply nested metadata


def _failure(error: OSError) -> Failure:
    message = f"the values cannot be kept in a temporary file: {error.strerror}"
    advice = "Set TMPDIR to a directory with room for them."
    return Failure(REFUSED, "temporary_file", message, advice)
