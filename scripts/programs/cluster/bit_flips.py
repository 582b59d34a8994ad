"""Flips a bit of a key or a value in the file of a store, in place, as a bad disk would.

LMDB does not notice it. So a damaged key stays where it was, and may be out of order. The node may
run meanwhile, and the store may be encrypted.
"""

from __future__ import annotations

import mmap
import struct
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import islice
from pathlib import Path
from random import Random
from typing import Any, Final, NamedTuple

import lmdb

from kvp2p.store.file_locks import DATA_FILE
from kvp2p.store.lmdb_environment import open_environment
from kvp2p.store.tables.layout import TABLE_NAMES

# What precedes a key in a leaf page: the size of the value, flags, and the size of the key.
_NODE_HEAD: Final = struct.Struct("=IHH")
_OVERFLOWS: Final = 1  # the value has pages of its own


class Flip(NamedTuple):
    """A bit of a record. `bit` counts through the key, and then through the stored value."""

    table: str
    key: bytes
    bit: int

    @property
    def is_in_key(self) -> bool:
        return self.bit < 8 * len(self.key)

    def __str__(self) -> str:
        part = "key" if self.is_in_key else "value"
        return f"bit {self.bit}, in the {part} of {self.table} {self.key[:48]!r}"


def flip_bit(directory: Path, flip: Flip) -> None:
    """Flip one bit in the store in a directory."""
    with _without_writers(directory) as (transaction, handles):
        _flip(directory, flip, dict(transaction.cursor(handles[flip.table]))[flip.key])


def flip_random_bit(directory: Path, random: Random, tables: Sequence[str] = TABLE_NAMES) -> Flip:
    """Flip a random bit. Each table with records is equally likely, and so are key and value."""
    with _without_writers(directory) as (transaction, handles):
        counts = {table: transaction.stat(handles[table])["entries"] for table in tables}
        table = random.choice([table for table in tables if counts[table]])
        records = transaction.cursor(handles[table])
        key, stored = next(islice(records, random.randrange(counts[table]), None))
        first, size = random.choice(((0, len(key)), (len(key), len(stored))))
        flip = Flip(table, key, 8 * first + random.randrange(8 * size))
        _flip(directory, flip, stored)
    return flip


@contextmanager
def _without_writers(directory: Path) -> Iterator[tuple[lmdb.Transaction[bytes], dict[str, Any]]]:
    environment = open_environment(directory, None, readonly=False)
    try:
        with environment.handle.begin(write=True) as transaction:
            yield transaction, environment.tables
    finally:
        environment.release()


def _flip(directory: Path, flip: Flip, stored: bytes) -> None:
    """Change the record wherever the file has it. The other places are unused pages."""
    key = flip.key
    at = flip.bit // 8
    if flip.is_in_key:
        at += _NODE_HEAD.size
        patterns = [
            _NODE_HEAD.pack(len(stored), 0, len(key)) + key + stored,
            _NODE_HEAD.pack(len(stored), _OVERFLOWS, len(key)) + key,
        ]
    else:
        at = at - len(key)
        patterns = [stored]
    with (directory / DATA_FILE).open("r+b") as file, mmap.mmap(file.fileno(), 0) as content:
        starts = [start for pattern in patterns for start in _starts(content, pattern)]
        assert starts, "the file has the record"
        for start in starts:
            content[start + at] ^= 1 << flip.bit % 8


def _starts(content: mmap.mmap, pattern: bytes) -> Iterator[int]:
    start = -1
    while (start := content.find(pattern, start + 1)) >= 0:
        yield start
