"""A store in memory, for the simulator and for tests. It has the same tables as a store on disk.

Keeps true: the guarantees of LMDB. A write transaction is visible completely or not at all, and a
read transaction always sees the state at its own start.
In and out: the store port. `copy` returns an independent store with the committed state.

A write transaction collects its changes and applies them when it commits. It changes a table in
place, or copies it first if a read transaction or a copy of the store uses it. In a simulation, no
read transaction is open during a commit, so tables are copied only after a copy of the store.
"""

import threading
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager

from kvp2p.core.errors import LocalProtocolError
from kvp2p.core.ids import DiskId
from kvp2p.core.limits import BACKLOG_BYTES_DEFAULT, HISTORY_BYTES_DEFAULT
from kvp2p.core.state.store_port import Identity
from kvp2p.store.read_transaction import StoreReadTransaction
from kvp2p.store.tables.layout import CHUNKS, ROWS, TABLE_KEY_BYTES_MAX
from kvp2p.store.tables.meta import Decoded
from kvp2p.store.tables.upgrade_steps import known_tables
from kvp2p.store.write_transaction import StoreWriteTransaction, WriteCache, initialize_store
from tests.simulator.world.damaged_file import BothTables, DamagedFile


class _Table:
    """A sorted table. If `is_shared`, a copy of the store uses it too, so do not change it."""

    __slots__ = ("is_shared", "keys", "values")

    def __init__(self, keys: list[bytes], values: dict[bytes, bytes]) -> None:
        self.keys = keys
        self.values = values
        self.is_shared = False

    def copy(self) -> _Table:
        return _Table(self.keys.copy(), self.values.copy())

    def apply(self, changes: dict[bytes, bytes | None]) -> None:
        for key, value in changes.items():
            is_there = key in self.values
            if value is not None:
                if not is_there:
                    self.keys.insert(bisect_left(self.keys, key), key)
                self.values[key] = value
            elif is_there:
                del self.keys[bisect_left(self.keys, key)]
                del self.values[key]


def _first_index(keys: list[bytes], start: bytes, *, after: bool) -> int:
    return bisect_right(keys, start) if after else bisect_left(keys, start)


class _Tables:
    """The committed tables at the start of a read transaction."""

    __slots__ = ("_tables",)

    def __init__(self, tables: dict[str, _Table]) -> None:
        self._tables = tables

    def get(self, table: str, key: bytes) -> bytes | None:
        return self._tables[table].values.get(key)

    def get_many(self, table: str, keys: Sequence[bytes]) -> dict[bytes, bytes]:
        return {key: value for key in keys if (value := self.get(table, key)) is not None}

    def scan(
        self, table: str, start: bytes = b"", *, after: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        held = self._tables[table]
        for index in range(_first_index(held.keys, start, after=after), len(held.keys)):
            key = held.keys[index]
            yield key, held.values[key]

    def last_before(self, table: str, key: bytes) -> tuple[bytes, bytes] | None:
        keys = self._tables[table].keys
        for index in reversed(range(bisect_left(keys, key))):
            if (value := self.get(table, keys[index])) is not None:
                return keys[index], value
        return None

    def count(self, table: str) -> int:
        return len(self._tables[table].keys)


class _Changes(_Tables):
    """The committed tables with the changes of a write transaction. None marks a removed key."""

    __slots__ = ("changes",)

    def __init__(self, tables: dict[str, _Table]) -> None:
        super().__init__(tables)
        self.changes: dict[str, dict[bytes, bytes | None]] = {name: {} for name in known_tables()}

    def get(self, table: str, key: bytes) -> bytes | None:
        changes = self.changes[table]
        return changes[key] if key in changes else self._tables[table].values.get(key)

    def scan(
        self, table: str, start: bytes = b"", *, after: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        changes = self.changes[table]
        if not changes:
            yield from super().scan(table, start, after=after)
            return
        changed = sorted(key for key in changes if key > start or (key == start and not after))
        index = 0
        for key, value in super().scan(table, start, after=after):
            while index < len(changed) and changed[index] < key:
                yield from self._changed(changes, changed[index])
                index += 1
            if index < len(changed) and changed[index] == key:
                yield from self._changed(changes, key)
                index += 1
            else:
                yield key, value
        for key in changed[index:]:
            yield from self._changed(changes, key)

    def add_table(self, table: str) -> None:
        assert table in self.changes, "a store in memory has all tables from its start"

    @staticmethod
    def _changed(changes: dict[bytes, bytes | None], key: bytes) -> Iterator[tuple[bytes, bytes]]:
        value = changes[key]
        if value is not None:
            yield key, value

    def last_before(self, table: str, key: bytes) -> tuple[bytes, bytes] | None:
        changes = self.changes[table].items()
        changed = [
            (changed_key, value)
            for changed_key, value in changes
            if changed_key < key and value is not None
        ]
        return max(filter(None, (super().last_before(table, key), *changed)), default=None)

    def count(self, table: str) -> int:
        values = self._tables[table].values
        difference = sum(
            (value is not None) - (key in values) for key, value in self.changes[table].items()
        )
        return super().count(table) + difference

    def put(self, table: str, key: bytes, value: bytes) -> None:
        assert 1 <= len(key) <= TABLE_KEY_BYTES_MAX, "LMDB would reject this key"
        self.changes[table][key] = value

    def put_many(self, table: str, items: Sequence[tuple[bytes, bytes]]) -> None:
        for key, value in items:
            self.put(table, key, value)

    def delete(self, table: str, key: bytes) -> None:
        self.changes[table][key] = None

    def delete_many(self, table: str, keys: Iterable[bytes]) -> None:
        self.changes[table].update(dict.fromkeys(keys))


class MemoryStore:
    """A store in memory. Several threads may use it, with one write transaction at a time."""

    history_bytes_max = HISTORY_BYTES_DEFAULT
    backlog_bytes_max = BACKLOG_BYTES_DEFAULT
    file: DamagedFile | None = None  # from a flipped bit until the salvage
    has_had_damage = False

    def __init__(
        self,
        identity: Identity,
        *,
        bootstrapped: bool = True,
    ) -> None:
        first = _Changes({name: _Table([], {}) for name in known_tables()})
        initialize_store(first, identity, bootstrapped=bootstrapped)
        self._begin({name: _Table([], {}) for name in known_tables()})
        self._commit(first)

    def _begin(self, tables: dict[str, _Table]) -> None:
        self._tables = tables
        self._readers = 0
        self._is_writing = False
        self._cache: WriteCache | None = None
        self._decoded: Decoded = {}
        self._lock = threading.Lock()

    def copy(self) -> MemoryStore:
        """Return an independent store with the committed state. Both stores share each table until
        one of them changes it.
        """
        other = MemoryStore.__new__(MemoryStore)
        other.history_bytes_max = self.history_bytes_max
        other.backlog_bytes_max = self.backlog_bytes_max
        other.has_had_damage = self.has_had_damage
        with self._lock:
            for table in self._tables.values():
                table.is_shared = True
            other._begin(dict(self._tables))
        return other

    def read(self) -> AbstractContextManager[StoreReadTransaction]:
        """Open a read transaction on the committed state. Flipped bits cause no error in it."""
        return self._read(ignores_losses=self.has_had_damage)

    def read_as_node(self) -> AbstractContextManager[StoreReadTransaction]:
        """Open a read transaction that meets damage, as those of a node's processes do."""
        return self._read(ignores_losses=False) if self.file is None else self.file.store.read()

    @contextmanager
    def _read(self, *, ignores_losses: bool) -> Iterator[StoreReadTransaction]:
        with self._lock:
            self._readers += 1
            tables = self._tables
        try:
            yield StoreReadTransaction(
                _Tables(tables), self._decoded, ignores_losses=ignores_losses
            )
        finally:
            with self._lock:
                self._readers -= 1

    @contextmanager
    def write(self, *, may_use_reserve: bool = False) -> Iterator[StoreWriteTransaction]:
        """Open the write transaction. It is committed when the `with` block has ended. If the block
        raises an exception, the transaction is undone.

        There is no reserve in memory, so `may_use_reserve` has no effect. Raises LocalProtocolError
        when another write transaction is open.
        """
        with self._lock:
            if self._is_writing:
                raise LocalProtocolError("another write transaction of this store is open")
            self._is_writing = True
        cache, self._cache = self._cache or WriteCache(), None
        try:
            changes = _Changes(self._tables)
            if self.file is not None:
                with self.file.store.write(may_use_reserve=True) as writer:
                    writer.tables = BothTables(writer.tables, changes)
                    yield writer
                self._commit(changes)
                return
            writer = StoreWriteTransaction(
                changes, cache, self.history_bytes_max, lambda _: self.backlog_bytes_max
            )
            yield writer
            cache = writer.flush()
            self._commit(changes)
            self._cache = cache
        finally:
            self._is_writing = False

    def _commit(self, changes: _Changes) -> None:
        with self._lock:
            tables = dict(self._tables)
            for name, changed in changes.changes.items():
                if changed:
                    if self._readers or tables[name].is_shared:
                        tables[name] = tables[name].copy()
                    tables[name].apply(changed)
            self._tables = tables

    def move_to_file(self, alarm: Callable[[str], None], *, is_encrypted: bool) -> DamagedFile:
        """Let the node work on a real file, in which bits can flip."""
        with self.read() as txn:
            self.file = DamagedFile(txn, alarm, is_encrypted=is_encrypted)
        self.has_had_damage = True
        self.file.store.history_bytes_max = self.history_bytes_max
        self.file.store.backlog_bytes_max = self.backlog_bytes_max
        return self.file

    def salvage_if_due(self, disk: DiskId) -> None:
        """Do what a node does at its start.

        A store that is beyond repair goes on without its damage. Other faults replace nodes.
        """
        if self.file is not None and self.file.is_salvage_due():
            with self.read() as txn:
                tables = self.file.salvaged(txn, disk)
            self.file.remove()
            self.file = self._cache = None
            if tables is not None:
                self._tables = {name: _Table([*found], found) for name, found in tables.items()}

    @property
    def is_damaged(self) -> bool:
        """Whether bits have flipped, and the repair has not ended."""
        if self.file is not None or not self.has_had_damage:
            return self.has_had_damage
        with self.read() as txn:
            return txn.recount is not None

    @property
    def has_lost_rows(self) -> bool:
        """Whether the store is damaged, and needs rows or chunks of another member."""
        if not self.is_damaged:
            return False
        if self.file is not None and any(flip.table in (ROWS, CHUNKS) for flip in self.file.flips):
            return True
        with self.read() as txn:
            return bool(txn.lost_ranges) or next(txn.pending_rows(), None) is not None

    def reader_check(self) -> int:
        """Return 0, because there are no reader slots in memory."""
        return 0

    def close(self) -> None:
        """Do nothing, because there is no file to close."""
