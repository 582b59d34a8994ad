"""Opening LMDB files.

Decides: the options of each LMDB environment, and which kvp2p error each LMDB error becomes.
Keeps true
* LMDB syncs every commit completely, so that an acknowledged write survives a crash [I5]. This was
  tested with files in states that a crash could leave. With `metasync=False`, one of 309 such files
  had lost an acknowledged write. With `sync=False`, some files crashed the interpreter.
* A process opens each file only once, as LMDB requires. All parts of the process share the open
  file. So the first part that opens it decides whether the kernel reads ahead.
* Each read transaction has a slot in the lock file that the node uses. A process that cannot get
  such slots cannot open the store.
In and out: a directory in, an open `Environment` with its tables out.

Each process maps `map_bytes` of address space, but at most half of its limit (RLIMIT_AS). This
needs no memory and no disk space. The map does not grow later. The LMDB version is fixed to 0.9
(data format 1), so that environment variables cannot change the file format.
"""

from __future__ import annotations

import errno
import os
import threading
import tomllib
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack, nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

import lmdb

from kvp2p.atomic_file import sync_directory
from kvp2p.core.errors import (
    StoreAccessError,
    StoreError,
    StoreFormatError,
    StoreFull,
    StoreVersionError,
)
from kvp2p.core.limits import STORE_READERS_MAX
from kvp2p.store.file_locks import DATA_FILE, READERS_FILE, access_error, lock_data_file
from kvp2p.store.full_disk import (
    address_space_bytes,
    free_bytes,
    full_disk_advice,
    map_advice,
    means_full_disk,
)
from kvp2p.store.owner_rights import as_owner_of
from kvp2p.store.prefetch import Prefetcher, page_finder
from kvp2p.store.tables.layout import META
from kvp2p.store.tables.store_format import FORMAT_KEY, StoreFormat, check_format, decode_format
from kvp2p.store.tables.upgrade_steps import known_tables
from kvp2p.version import __version__

# Ended read transactions that are kept for reuse. To begin one again takes 0.13 µs, and to create a
# new one 0.5 µs.
SPARE_TRANSACTIONS_MAX: Final = 16
COMPACTED_FILE: Final = "compacted.mdb"  # the new data file, until `kvp2p compact` renames it
MAP_BYTES_DEFAULT: Final = 1 << 40
_HALVED_MAP_BYTES_MIN: Final = 1 << 28  # if even this does not fit, memory is lacking; guess
TABLES_MAX: Final = len(known_tables())
LIB_VERSION: Final = 0  # the number for LMDB 0.9

FileKey = tuple[int, int]

_FORBIDDEN = {errno.EROFS, errno.EACCES, errno.EPERM}


def _map_setting(directory: Path) -> int:
    """Return `map_bytes` of the node that a store belongs to. The node reports invalid settings."""
    with suppress(OSError, ValueError, KeyError, TypeError):
        settings = tomllib.loads((directory.parent / "kvp2p.toml").read_text(encoding="utf-8"))
        if 0 < (map_bytes := int(settings["store"]["map_bytes"])) < 1 << 63:
            return map_bytes
    return MAP_BYTES_DEFAULT


def _code_of(error: lmdb.Error | OSError) -> int:
    return getattr(error, "errno" if isinstance(error, OSError) else "code", 0) or 0


def translate(
    error: lmdb.Error | OSError, where: Path, free: Callable[[], int] | None = None
) -> StoreError:
    """Return the kvp2p error for an LMDB error. The failed transaction has changed nothing.

    `free` replaces `free_bytes`.
    """
    free = free or partial(free_bytes, where)
    code = _code_of(error)
    if isinstance(error, lmdb.MapFullError):
        return StoreFull(
            f"the store in {where} has filled its map; {map_advice()}. Then restart the node"
        )
    if isinstance(error, lmdb.MapResizedError):
        return StoreError(
            f"the store in {where} has grown beyond the map of this process. Open it again. If this"
            f" happens again, {map_advice()}"
        )
    if code == errno.ENOMEM:
        return StoreAccessError(
            f"this process has too little address space or memory for the store in {where}. Raise"
            " `ulimit -v`, or lower `map_bytes` under [store] in kvp2p.toml. The map is never"
            " smaller than the file, which `kvp2p compact` can shrink"
        )
    if means_full_disk(code, free):
        return StoreFull(
            f"the store in {where} {full_disk_advice(where)}. The node then continues by itself "
            f"({error})"
        )
    if code == errno.EIO:
        return StoreError(
            f"the disk of the store in {where} failed: {error}. Check the kernel log, and move the "
            "directory to another disk if this happens again. The node restarts with all synced "
            "data"
        )
    if code in _FORBIDDEN:
        reason = f"{error.filename}: {error.strerror}" if isinstance(error, OSError) else error
        # A failing disk is often mounted read-only by the kernel, and may work again.
        return (StoreError if code == errno.EROFS else StoreAccessError)(
            f"the store in {where} cannot be written: {reason}. The user of kvp2p needs write "
            "access, and the file system must not be mounted read-only"
        )
    if isinstance(error, lmdb.InvalidError | lmdb.VersionMismatchError):
        return StoreFormatError(f"{where / DATA_FILE} is not an LMDB 0.9 file: {error}")
    if isinstance(error, lmdb.ReadersFullError):
        return StoreError(
            f"all {STORE_READERS_MAX} reader slots of {where} are in use. Close some programs that"
            " read the store, and try again. A running node frees the slots of ended programs"
            " within 10 s"
        )
    return StoreError(f"the store in {where} failed: {error}")


def bytes_of(tree: Mapping[str, Any]) -> int:
    """Return the size of the pages of a table. `tree` is the result of LMDB's `stat`."""
    return int((tree["branch_pages"] + tree["leaf_pages"] + tree["overflow_pages"]) * tree["psize"])


def _table_names(transaction: lmdb.Transaction[Any]) -> set[str]:
    keys = transaction.cursor().iternext(values=False)
    return {bytes(key).decode(errors="replace") for key in keys}


@dataclass(slots=True, eq=False)
class Environment:
    """An open file with its tables. `users` counts how often this process has it open.

    `lock` is the descriptor from `lock_data_file`. Only a file without readahead has a
    `prefetcher`.
    """

    directory: Path
    file: FileKey
    handle: lmdb.Environment
    lock: int
    is_readonly: bool
    # LMDB's table handles by name. py-lmdb has no public type for them.
    tables: dict[str, Any] = field(default_factory=dict)
    users: int = 1
    prefetcher: Prefetcher | None = None

    def bytes_in_use(self, transaction: lmdb.Transaction[Any]) -> int:
        """Return the size of all pages that are in use, as the transaction sees them."""
        names = self.tables.keys() & _table_names(transaction)  # it may be older than a table
        trees = [transaction.stat(), *(transaction.stat(self.tables[name]) for name in names)]
        return sum(map(bytes_of, trees))

    def stored_format(self, transaction: lmdb.Transaction[Any]) -> StoreFormat:
        """Return the record `format`. Raises StoreFormatError."""
        # A search could be misled by another damaged key, which a salvage can remove.
        records = transaction.cursor(self.tables[META])
        stored = next((raw for key, raw in records if key == FORMAT_KEY), None)
        return decode_format(stored, self.directory)

    def open_tables(self, names: Iterable[str]) -> None:
        """Open tables for all later transactions. This thread must have no write transaction."""
        # Without a transaction, `open_db` begins one, and keeps the interpreter's lock while it
        # waits for the writer. If that is another thread, both wait for ever.
        with nullcontext() if self.is_readonly else self.handle.begin(write=True) as txn:
            opened = {name: self.handle.open_db(name.encode(), txn, create=False) for name in names}
        self.tables.update(opened)

    def require_known_tables(self, command: str) -> None:
        """Raise StoreVersionError if the store has a table that a command would leave out."""
        with self.handle.begin() as transaction:
            unknown = sorted(_table_names(transaction).difference(known_tables()))
        if unknown:
            raise StoreVersionError(
                f"the store in {self.directory} has the table {unknown[0]!r}, which kvp2p"
                f" {__version__} does not know. Run `kvp2p {command}` with the newest release that"
                " this node has run; nothing was changed"
            )

    def release(self) -> None:
        """End one use of the file in this process. The last use closes the file."""
        with _lock:
            self.users -= 1
            if self.users == 0 and hasattr(self, "handle"):  # see `_forget_inherited_files`
                _open.pop(self.file, None)
                self.handle.close()
                os.close(self.lock)


_open: dict[FileKey, Environment] = {}
_lock = threading.Lock()


def _before_fork() -> None:
    """Begin a transaction in each file that is open for reading, until the fork is over.

    py-lmdb keeps a spare transaction for reuse. A child that drops the file would free the parent's
    reader slot if that transaction were spare, but not if it is open.
    """
    _held_during_fork.extend(
        [environment.handle.begin() for environment in _open.values() if environment.is_readonly]
    )


def _forget_inherited_files() -> None:
    """In a child of `fork`, drop the files that the parent has opened for reading.

    Their reader slots belong to the parent. If the child used them, they would be freed when the
    parent ends, and the node would overwrite pages that the child is reading. If the child closed
    a file, it would free the slots of the parent. py-lmdb drops an inherited file without closing
    it.
    """
    global _lock
    _lock = threading.Lock()  # a thread of the parent may have held it
    _held_during_fork.clear()
    for environment in [environment for environment in _open.values() if environment.is_readonly]:
        del _open[environment.file], environment.handle
        environment.tables.clear()
        os.close(environment.lock)  # the parent's copy keeps its lock


_held_during_fork: list[lmdb.Transaction[bytes]] = []
os.register_at_fork(
    before=_before_fork,
    after_in_parent=_held_during_fork.clear,
    after_in_child=_forget_inherited_files,
)


def file_key(directory: Path) -> FileKey | None:
    """Return the device and inode of the data file in a directory, or None if there is no file."""
    try:
        status = (directory / DATA_FILE).stat()
    except FileNotFoundError:
        return None
    except OSError as error:
        raise access_error(directory, _code_of(error)) from error
    return status.st_dev, status.st_ino


def make_environment(directory: Path, map_bytes: int) -> Environment:
    """Create an empty LMDB file. The caller creates the tables and then calls `release`.

    Raises StoreError when the directory already has a store.
    """
    try:
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        with suppress(FileExistsError):
            (directory / DATA_FILE).touch(mode=0o600, exist_ok=False)
    except OSError as error:
        raise StoreError(f"no store can be created in {directory}: {error}") from error
    with _lock:
        environment = _open_file(directory, map_bytes, readonly=False, readahead=True)
    if environment.handle.stat()["entries"]:
        environment.release()
        raise StoreError(f"{directory} already has a store; nothing was changed")
    return environment


def open_environment(
    directory: Path, map_bytes: int | None, *, readonly: bool, readahead: bool = True
) -> Environment:
    """Open the store in a directory. If this process has already opened it, share the open file.

    Without `map_bytes`, the setting in the node's `kvp2p.toml` counts. Raises StoreVersionError for
    another format, StoreAccessError if this process cannot use the store safely, StoreLocked during
    a compaction, and StoreError when there is no complete store.

    With `readahead`, the kernel also reads the pages around each one that is not in memory. That
    speeds up a scan, but is wasted on single keys.
    """
    file = file_key(directory)
    if file is None:
        raise StoreError(f"there is no store in {directory}; create one with `kvp2p init`")
    with _lock:
        shared = _open.get(file)
        if shared is not None:
            if shared.is_readonly and not readonly:
                raise StoreError(
                    f"this process has opened {directory} for reading; open it for writing first"
                )
            shared.users += 1
            return shared
        if (directory / DATA_FILE).stat().st_size == 0:
            raise _not_complete(directory)
        map_bytes = map_bytes or _map_setting(directory)
        environment = _open_file(directory, map_bytes, readonly=readonly, readahead=readahead)
        try:
            _open_tables(environment)
            _require_in_place(directory, environment.file)
            if not readonly:
                _clean_up_compaction(directory)
        except StoreError:
            environment.handle.close()
            os.close(environment.lock)
            raise
        _open[environment.file] = environment
        return environment


def peek_at_environment(directory: Path) -> Environment:
    """Open a store without changing any file, not even LMDB's lock file.

    Only a short-lived process may do this, because a writer can make its reads fail or crash.
    Raises OSError, lmdb.Error and StoreError.
    """
    descriptor = os.open(directory / DATA_FILE, os.O_RDONLY)
    status = os.fstat(descriptor)
    handle = lmdb.open(
        str(directory),
        map_size=status.st_size,
        readonly=True,
        lock=False,
        max_dbs=TABLES_MAX,
        lib_version=LIB_VERSION,
    )
    file = status.st_dev, status.st_ino
    environment = Environment(directory, file, handle, descriptor, is_readonly=True)
    _open_tables(environment)
    return environment


def _clean_up_compaction(directory: Path) -> None:
    """A compaction may have been killed before its rename, or before it has synced that."""
    try:
        (directory / COMPACTED_FILE).unlink(missing_ok=True)
        sync_directory(directory)
    except OSError as error:
        raise translate(error, directory) from error


def _not_complete(directory: Path) -> StoreError:
    return StoreError(
        f"the store in {directory} is not complete; `kvp2p init` is running or was interrupted"
    )


def _require_in_place(directory: Path, file: FileKey) -> None:
    if file_key(directory) != file:
        raise StoreError(
            f"the store in {directory} was replaced while it was opened; open it again"
        )


def _open_file(directory: Path, map_bytes: int, *, readonly: bool, readahead: bool) -> Environment:
    """Lock the data file, open it, and check that this process gets reader slots."""
    find_pages = None if readahead else page_finder()
    readahead = find_pages is None  # large values are slow without either readahead or prefetch
    with ExitStack() as on_error:
        try:
            with as_owner_of(directory) as place:
                lock = lock_data_file(place, readonly=readonly, shown=directory)
                on_error.callback(os.close, lock)
                status = os.fstat(lock)
                file = status.st_dev, status.st_ino
                _require_in_place(place, file)  # from now on, no compaction can replace it
                # A killed process with the same id may have left slots, as in a restarted
                # container. They look alive now, so the file would grow for ever. Closing frees
                # them.
                _map_file(place, map_bytes, readonly=readonly, readahead=readahead).close()
                handle = _map_file(place, map_bytes, readonly=readonly, readahead=readahead)
            on_error.callback(handle.close)
            _require_slot(directory, handle)
            prefetcher = find_pages and Prefetcher(lock, handle.stat()["psize"], find_pages)
        except (OSError, lmdb.Error) as error:
            raise _open_error(directory, error, readonly=readonly) from error
        on_error.pop_all()
    return Environment(directory, file, handle, lock, readonly, prefetcher=prefetcher)


def _map_file(
    directory: Path, map_bytes: int, *, readonly: bool, readahead: bool
) -> lmdb.Environment:
    limit = address_space_bytes()
    if limit is not None:
        map_bytes = min(map_bytes, limit // 2)
    while True:
        try:
            return lmdb.open(
                str(directory),
                map_size=map_bytes,
                readonly=readonly,
                readahead=readahead,
                create=not readonly,
                mode=0o600,
                max_readers=STORE_READERS_MAX,
                max_dbs=TABLES_MAX,
                max_spare_txns=SPARE_TRANSACTIONS_MAX,
                lib_version=LIB_VERSION,
            )
        except lmdb.MemoryError:
            # Some processors have less address space than the default map: many ARM boards have
            # 512 GiB. Under a limit, a smaller map would differ between the processes of a node.
            if limit is not None or map_bytes <= _HALVED_MAP_BYTES_MIN:
                raise
            map_bytes //= 2


def _require_slot(directory: Path, handle: lmdb.Environment) -> None:
    with handle.begin() as transaction:
        facts = handle.info()
        if not facts["num_readers"]:  # on a read-only mount, LMDB silently uses no lock file
            raise access_error(directory, errno.EROFS)
        if transaction.id() > facts["last_txnid"]:  # the first number comes from the lock file
            raise StoreAccessError(
                f"{directory / DATA_FILE} was replaced, but another program still uses the old file"
                f" with {READERS_FILE}; end that program"
            )


def _open_error(directory: Path, error: OSError | lmdb.Error, *, readonly: bool) -> StoreError:
    code = _code_of(error)
    if code == errno.EAGAIN:
        return StoreError(
            f"another process with the id {os.getpid()} uses the store in {directory}, from another"
            " PID namespace. LMDB tells its readers apart by their ids. Run this program in the PID"
            " namespace of the node: `--pid container:NAME` in Docker, `pid: service:NAME` in"
            " Compose, or `shareProcessNamespace: true` in Kubernetes"
        )
    if readonly and code in _FORBIDDEN:
        return access_error(directory, code)
    return translate(error, directory)


def _open_tables(environment: Environment) -> None:
    handle = environment.handle
    where = str(environment.directory)
    try:
        if not handle.stat()["entries"]:
            raise _not_complete(environment.directory)
        try:
            environment.open_tables([META])
        except (lmdb.NotFoundError, lmdb.IncompatibleError) as error:
            raise StoreFormatError(
                f"{where} has an LMDB file that is not a store of kvp2p"
            ) from error
        with handle.begin() as transaction:
            found = environment.stored_format(transaction)
        # `LmdbStore` makes the stricter check for those readers that are no `Replica`.
        readonly = environment.is_readonly
        check_format(found, where, is_replica=readonly)
        environment.open_tables(known_tables(found.version))
    except lmdb.Error as error:
        raise translate(error, environment.directory) from error
