"""Copying a store while its node writes to it.

LMDB makes the copy and leaves out free pages.
Keeps true: the copy has one committed state, so its rows, log and position agree [I4]. For this, a
read transaction stays open until the copy is finished. Until then LMDB cannot reuse free pages, so
the store's file grows by everything that the node writes. The copy of an encrypted store is
encrypted, too.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import lmdb

from kvp2p.core.errors import StoreAccessError
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.read_transaction import StoreReadTransaction

_CHUNK_BYTES = 1 << 20


class FileCopy:
    """One committed state of a store. `reader` reads it, and `chunks` copies it."""

    def __init__(self, store: LmdbStore, transaction: lmdb.Transaction[bytes]) -> None:
        self._store = store
        self._transaction = transaction
        self._on_close = ExitStack()
        self.begun_at = time.time()
        self.reader = StoreReadTransaction(store.tables(transaction), store.decoded)

    @property
    def bytes_in_use(self) -> int:
        """The approximate size of the copy."""
        return self._store.environment.bytes_in_use(self._transaction)

    def check_records(self) -> None:
        """Read each record of this state. Raises StoreCorrupt, because LMDB would copy damage."""
        for table in self._store.environment.tables:
            for _ in self.reader.tables.scan(table):
                pass

    def chunks(self) -> Iterator[bytes]:
        """Iterate over the bytes of the copy. Raises StoreError when the file cannot be read.

        A thread runs LMDB's copy into a pipe. When the caller stops early, the pipe is closed and
        the thread ends.
        """
        reading, writing = os.pipe()
        failures: list[lmdb.Error] = []

        def copy() -> None:
            try:
                self._store.environment.handle.copyfd(writing, compact=True, txn=self._transaction)
            except lmdb.Error as error:
                failures.append(error)
            finally:
                os.close(writing)

        thread = threading.Thread(target=copy, name="store-copy", daemon=True)
        try:
            thread.start()
        except RuntimeError as error:
            os.close(reading)
            os.close(writing)
            raise StoreAccessError(
                "no thread can be started to copy the store; raise `ulimit -u` or `ulimit -v`"
            ) from error
        with ExitStack() as stack:
            stack.callback(thread.join)
            pipe = stack.enter_context(os.fdopen(reading, "rb", buffering=0))
            self._on_close.push(stack)
            while chunk := pipe.read(_CHUNK_BYTES):
                yield chunk
        if failures:
            raise self._store.translated(failures[0]) from failures[0]

    def close(self) -> None:
        """Stop a copy that is still being made, then end the transaction."""
        self._on_close.close()
        self._transaction.abort()


@contextmanager
def open_file_copy(store: LmdbStore) -> Iterator[FileCopy]:
    """Yield a file copy of a store. Writes during the block do not change the file copy."""
    try:
        file_copy = FileCopy(store, store.begin())
    except lmdb.Error as error:
        raise store.translated(error) from error
    try:
        yield file_copy
    except lmdb.Error as error:
        raise store.translated(error) from error
    finally:
        file_copy.close()
