"""Asks the disk for a record of several pages at once, in a process without readahead.

Without readahead, the kernel reads one page for each fault. That suits the trees, but a chunk would
wait for the disk 65 times. py-lmdb touches each page of a value before it returns the value, even
as a view. So the place of a value must be found first. It is stored behind its key.

Decides: when to prefetch, which costs more than a lookup in memory. A chunk is prefetched unless it
has just been read. Other records are prefetched only after a large one has come from the disk.
Keeps true: a prefetch is only advice to the kernel. It changes no result, and raises no error.
In and out: a table and a key in, nothing out.
Source: `MDB_node` in mdb.c of LMDB 0.9, whose format `lmdb_environment.py` fixes.
"""

import os
import resource
import struct
from collections.abc import Callable
from time import monotonic
from typing import Any, Final

import lmdb

from kvp2p.core.limits import CHUNK_BYTES

# A smaller record has at most two pages, and LMDB reads the first one while it finds the key.
LARGE_RECORD_BYTES: Final = 2 * resource.getpagesize() - 16
# So many lookups are prefetched after a fault. If faults are rarer, they take little time; guess.
PREFETCHED_LOOKUPS: Final = 1_000
_RECENT_SECONDS: Final = 1.0  # the kernel keeps a page at least so long; guess
# Linux may limit one `posix_fadvise` to the readahead size of the disk. This is its default.
_ADVICE_BYTES_MAX: Final = 128 * 1024

_NODE: Final = struct.Struct("=IHH")  # before a key: length of the value, flags, length of the key
_HAS_OWN_PAGES: Final = 1  # with this flag, the number of the value's first page follows the key
_PAGE_NUMBER: Final = struct.Struct("N")
_PAGE_HEAD_BYTES: Final = _PAGE_NUMBER.size + 8

_FindPages = Callable[[memoryview], tuple[int, int]]


def page_finder() -> _FindPages | None:
    """Return the function that a `Prefetcher` needs, or None if this build of Python cannot."""
    try:
        import ctypes

        read_buffer = ctypes.pythonapi["PyObject_AsReadBuffer"]  # in the stable ABI
    except ImportError, AttributeError:
        return None
    read_buffer.argtypes = (ctypes.py_object, ctypes.c_void_p, ctypes.c_void_p)
    word, byref = ctypes.c_size_t, ctypes.byref
    node_at = (ctypes.c_char * _NODE.size).from_address
    number_at = (ctypes.c_char * _PAGE_NUMBER.size).from_address

    def find_pages(key: memoryview) -> tuple[int, int]:
        """Return the first page and the length of a key's value, or zeros if it is in the leaf."""
        address, length = word(), word()
        read_buffer(key, byref(address), byref(length))
        # Safe, even in a damaged page: LMDB has just read the same bytes.
        value_bytes, flags, _ = _NODE.unpack(node_at(address.value - _NODE.size))
        if not flags & _HAS_OWN_PAGES:
            return 0, 0
        return _PAGE_NUMBER.unpack(number_at(address.value + length.value))[0], value_bytes

    return find_pages


class Prefetcher:
    """Prefetches from the data file `descriptor`. Threads may share it.

    While `lookups_left` is above 0, readers call `prefetch` before each lookup.
    """

    def __init__(self, descriptor: int, page_bytes: int, find_pages: _FindPages) -> None:
        self._descriptor = descriptor
        self._page_bytes = page_bytes
        self._find_pages = find_pages
        self._faults = _major_faults()
        self._recent_chunks: set[bytes] = set()
        self._recent_until = 0.0
        self.lookups_left = 0

    def note_large_record(self) -> None:
        """Begin to prefetch if this process has waited for the disk since the last large record."""
        if (faults := _major_faults()) != self._faults:
            self._faults = faults
            self.lookups_left = PREFETCHED_LOOKUPS

    def prefetch_chunk(self, file: lmdb.Environment, table: Any, key: bytes) -> None:
        """Prefetch a chunk, unless that was done a moment ago. So a popular one costs nothing."""
        if (now := monotonic()) > self._recent_until:
            self._recent_until = now + _RECENT_SECONDS
            self._recent_chunks.clear()
        if key not in self._recent_chunks:
            self._recent_chunks.add(key)
            self.prefetch(file, table, key)

    def prefetch(self, file: lmdb.Environment, table: Any, key: bytes) -> None:
        """Start to read the record of a key, or else its neighbours, which a miss checks."""
        self.lookups_left -= 1
        try:
            # The caller's transaction may return copies, which do not say where they are from.
            with file.begin(table, None, False, True) as transaction:  # read-only, with views
                cursor = transaction.cursor()
                if cursor.set_range(key):
                    self._advise(found := cursor.key())
                    if found == key:
                        return
                if cursor.prev() if cursor.key() else cursor.last():
                    self._advise(cursor.key())
        except lmdb.Error, OSError, OverflowError:
            pass  # if the store has a problem, the lookup reports it

    def _advise(self, key: memoryview) -> None:
        page, value_bytes = self._find_pages(key)
        if value_bytes <= LARGE_RECORD_BYTES:
            return
        if value_bytes > CHUNK_BYTES:  # a whole chunk, or a damaged length
            self.note_large_record()
            # The next chunk of the value usually follows. The disk reads it while this one is sent.
            value_bytes = (CHUNK_BYTES + self._page_bytes) * (2 if self.lookups_left > 0 else 1)
        start = page * self._page_bytes
        end = start + _PAGE_HEAD_BYTES + value_bytes
        while start < end:
            length = min(end - start, _ADVICE_BYTES_MAX)
            os.posix_fadvise(self._descriptor, start, length, os.POSIX_FADV_WILLNEED)
            start += length


def _major_faults() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_majflt
