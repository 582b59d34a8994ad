"""Compaction: writing a store into a new file without unused space (`kvp2p compact`).

Decides: the order of the steps, and that only the history may be left out.
Keeps true
* No other process has the store open meanwhile (`file_locks.py`). So the node must be stopped.
* The new file has the same entries as the old one. It is synced before it is renamed. So after a
  crash at any moment, the store is the complete old file or the complete new one [I4, I5].
* The lock file stays, and the data file keeps its owner and its permissions.
In and out: a directory in, sizes out.

Entries are copied as they are stored, so encrypted values stay encrypted. LMDB's own compacting
copy would leave out only free pages. But a tombstone replaces its value in place, so after many
deletes most pages are in use and almost empty.
"""

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Final, NamedTuple

import lmdb

from kvp2p.atomic_file import sync_directory
from kvp2p.core.errors import StoreCorrupt, StoreError, StoreFull, StoreLocked
from kvp2p.core.ids import Stamp
from kvp2p.store.file_locks import DATA_FILE, try_lock_out_others
from kvp2p.store.lmdb_environment import COMPACTED_FILE, LIB_VERSION, TABLES_MAX, bytes_of
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.owner_rights import as_owner_of

# Bytes that `kvp2p compact` holds in memory, and writes in one transaction. Guess.
COMPACTION_SLICE_BYTES: Final = 4 * 1024 * 1024
# Room for one slice. Entries need at most twice their size in pages; the rest is for large ones.
_SPARE_MAP_BYTES: Final = 16 * COMPACTION_SLICE_BYTES


class Compacted(NamedTuple):
    """The size of the file before and after, and the size of the history in it."""

    bytes_before: int
    bytes_after: int
    history_bytes: int


def compact_store(
    directory: Path,
    *,
    drops_history: bool = False,
    on_progress: Callable[[int, int], object] = lambda _done, _total: None,
) -> Compacted:
    """Replace the data file of a store by one without unused space.

    Raises StoreLocked if another process has the store open, StoreFull if the disk has no room for
    the new file, and StoreError for other failures. The store then has all its keys. With
    `drops_history`, it may have lost its history.
    """
    old, new = directory / DATA_FILE, directory / COMPACTED_FILE
    if old.is_symlink():
        raise StoreError(
            f"{old} is a symbolic link, so its target would keep all old data. Move the whole"
            f" directory {directory} to the other disk, and link that; nothing was changed"
        )
    with ExitStack() as stack:
        store = stack.enter_context(LmdbStore.open(directory))
        # The lock must last until the rename, but LMDB must be closed before: its lock file has the
        # number of the last commit, which the next process must take from the new file.
        lock = os.dup(store.environment.lock)
        stack.callback(os.close, lock)
        if store.environment.users > 1 or not try_lock_out_others(lock):
            raise StoreLocked(
                f"another program has the store in {directory} open. Stop the node, programs with"
                " kvp2p.Replica, and commands such as backup or scrub; nothing was changed"
            )
        store.environment.require_known_tables("compact")
        bytes_before = old.stat().st_size
        history_bytes = _drop_history(store) if drops_history else _history_bytes(store)
        try:
            try:
                # The owner of the directory may swap names meanwhile, so use descriptors.
                with as_owner_of(directory) as place:
                    flags = os.O_RDWR | os.O_CREAT | os.O_EXCL
                    created = os.open(place / COMPACTED_FILE, flags, 0o600)
                stack.callback(os.close, created)
                _copy_owner_and_mode(_path_of(lock), _path_of(created))
                _copy(store, _path_of(created), on_progress)
                bytes_after = os.fstat(created).st_size
                store.close()
                new.replace(old)
            finally:
                new.unlink(missing_ok=True)
            sync_directory(directory)
        except OSError as error:
            raise StoreError(
                f"the store in {directory} cannot be compacted: {error}. It still has all keys"
            ) from error
    return Compacted(bytes_before, bytes_after, history_bytes)


def _history_bytes(store: LmdbStore) -> int:
    with store.read() as reader:
        return reader.history_bytes


def _drop_history(store: LmdbStore) -> int:
    """Drop the whole history, and return its new size."""
    store.history_bytes_max = 0
    with store.write(may_use_reserve=True) as writer:
        while writer.trim_history(Stamp(0)):
            pass
    return _history_bytes(store)


def _path_of(descriptor: int) -> Path:
    return Path(f"/proc/self/fd/{descriptor}")


def _copy_owner_and_mode(old: Path, new: Path) -> None:
    status = old.stat()
    os.chown(new, status.st_uid, status.st_gid)
    shutil.copystat(old, new)


def _copy(store: LmdbStore, new: Path, on_progress: Callable[[int, int], object]) -> None:
    """Append all entries to the tables of a new file. Each commit is synced."""
    source = store.environment
    try:
        with (
            source.handle.begin() as reading,
            lmdb.open(
                str(new),
                subdir=False,
                lock=False,
                # The map grows with the file, because the old one may take half of `ulimit -v`.
                map_size=_SPARE_MAP_BYTES,
                max_dbs=TABLES_MAX,
                lib_version=LIB_VERSION,
            ) as target,
        ):
            done = 0
            total = source.bytes_in_use(reading)
            for name, table in source.tables.items():
                copy = target.open_db(name.encode())
                copied = 0
                entries = reading.stat(table)["entries"]
                before = done
                for items in _slices(reading.cursor(table).iternext()):
                    target.set_mapsize(new.stat().st_size + _SPARE_MAP_BYTES)
                    with target.begin(write=True) as writing:
                        copied += writing.cursor(copy).putmulti(items, append=True)[1]
                    done = before + bytes_of(reading.stat(table)) * copied // max(copied, entries)
                    on_progress(done, total)
                if copied != entries:  # LMDB does not append a key that is out of order
                    raise StoreCorrupt(
                        f"the table {name} of the store in {store.directory} is damaged: it counts"
                        f" {entries} entries, but has {copied}. Run `kvp2p scrub`"
                    )
    except lmdb.Error as error:
        if isinstance(translated := store.translated(error), StoreFull):
            raise StoreFull(
                f"the disk of the store in {store.directory} has no room for the compacted file,"
                f" which needs up to {(store.bytes_in_use() >> 20) + 1} MiB beside the old one."
                " Free some space. The store still has all keys"
            ) from error
        raise translated from error


def _slices(entries: Iterator[tuple[bytes, bytes]]) -> Iterator[list[tuple[bytes, bytes]]]:
    """Group entries into lists of about COMPACTION_SLICE_BYTES."""
    items, size = [], 0
    for key, value in entries:
        items.append((key, value))
        size += len(key) + len(value)
        if size >= COMPACTION_SLICE_BYTES:
            yield items
            items, size = [], 0
    if items:
        yield items
