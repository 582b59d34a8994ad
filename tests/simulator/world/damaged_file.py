"""The file of a simulated disk on which bits flip.

What a damaged key does depends on LMDB's pages. So from the first flip until the salvage, the node
works on a real file, plain or encrypted. Its writes also go to the tables in memory, which have no
damage. Observers read those, and so know what the node should have answered.
"""

import shutil
import tempfile
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Final

from kvp2p.core.errors import StoreBeyondRepair, StoreCorrupt, StoreFormatError
from kvp2p.core.ids import DiskId
from kvp2p.core.state.system_state import is_namespace_deleted
from kvp2p.store.checks.damage_flag import clear_damage_flag, damaged_transaction
from kvp2p.store.checks.salvage import needs_salvage, salvage
from kvp2p.store.checks.scrub import scrub
from kvp2p.store.encryption.data_keys import RING_NAME
from kvp2p.store.encryption.master_key import read_master_key
from kvp2p.store.encryption.whole_store import encrypt_new_store
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.read_transaction import StoreReadTransaction
from kvp2p.store.tables.layout import META, ROWS, TABLE_NAMES, WritableTables
from kvp2p.store.tables.store_format import begin_upgrade, format_in
from kvp2p.store.tables.upgrade_steps import added_tables, known_tables
from scripts.programs.cluster.bit_flips import Flip, flip_random_bit
from tests.simulator.exemptions import Exemption

_MAP_BYTES: Final = 1 << 30
_MEMORY: Final = Path("/dev/shm")  # noqa: S108  syncs take no time there
_TABLES: Final = (*TABLE_NAMES, *[ROWS] * 4)  # rows take most of a real file


def encrypt_with_a_new_key(store: LmdbStore) -> None:
    """Encrypt an empty store, with a master key beside it."""
    file = store.directory.parent / "master.key"
    file.touch(mode=0o600)
    file.write_text("5e" * 32, encoding="ascii")
    encrypt_new_store(store, read_master_key(f"file:{file.name}", file.parent))


class DamagedFile:
    """A real store with the same tables as `intact`. `alarm` gets each wrong answer."""

    def __init__(
        self, intact: StoreReadTransaction, alarm: Callable[[str], None], *, is_encrypted: bool
    ) -> None:
        directory = Path(
            tempfile.mkdtemp(prefix="kvp2p-", dir=_MEMORY if _MEMORY.is_dir() else None)
        )
        self.store = LmdbStore.create(
            directory / "store", intact.identity, bootstrapped=True, map_bytes=_MAP_BYTES
        )
        self.remove = weakref.finalize(self, _remove, self.store)
        self.flips: list[Flip] = []
        self.before_salvage: Callable[[], None] = lambda: None
        self._alarm = alarm
        self._is_scrubbed = False
        if is_encrypted:
            encrypt_with_a_new_key(self.store)
        self._format = format_in(intact.tables).version
        with self.store.write() as writer:
            begin_upgrade(writer.tables, self._format)
        with self.store.begin(write=True) as transaction:
            tables = self.store.tables(transaction)
            for name in known_tables(self._format):
                tables.put_many(name, list(intact.tables.scan(name)))
        clear_damage_flag(self.store.directory)

    def flip_some_bits(self, random: Random, tables: Sequence[str] = ()) -> Iterator[Flip]:
        """Flip one bit or several, in these tables or in any, and yield each."""
        tables = tables or (*_TABLES, *added_tables(self._format))
        for _ in range(random.choice((1, 1, 2, 4, 12))):
            self.flips.append(flip_random_bit(self.store.directory, random, tables))
            yield self.flips[-1]

    def scrub(self) -> None:
        """Run `kvp2p scrub`, unless the file is gone. The node salvages it soon in any case."""
        if self.remove.alive:
            with suppress(StoreBeyondRepair, StoreFormatError):  # both name the damage
                found = scrub(self.store.directory, on_found=lambda _: None).damaged
                assert found or not any(self.store.damaged_records()), "a scrub finds all damage"
            self._is_scrubbed = True  # writes may have replaced all damaged records

    @property
    def is_reported(self) -> bool:
        """Whether the node must restart."""
        return self._is_scrubbed or bool(damaged_transaction(self.store.directory))

    def is_salvage_due(self) -> bool:
        """Return whether a node that starts now salvages the store, or fails to."""
        try:
            return self.is_reported or needs_salvage(self.store)
        except StoreBeyondRepair:
            return True

    def salvaged(
        self, intact: StoreReadTransaction, disk: DiskId
    ) -> dict[str, dict[bytes, bytes]] | None:
        """Salvage the store, and return its tables. Return None if it is beyond repair."""
        self.before_salvage()
        try:
            self._compare(intact)
            salvage(self.store, disk)
        except StoreBeyondRepair:
            Exemption.OWN_STATE_DAMAGED.applies()
            return None
        self._compare(intact)
        with self.store.read() as txn:
            present = known_tables(format_in(txn.tables).version)
            tables = {
                name: dict(txn.tables.scan(name) if name in present else ())
                for name in known_tables()
            }
        tables[META].pop(RING_NAME, None)
        return tables

    def _compare(self, intact: StoreReadTransaction) -> None:
        with self.store.read() as txn:
            for namespace, key, row in intact.all_rows():
                with suppress(StoreCorrupt):
                    found = txn.row(namespace, key)
                    if found != row and not is_namespace_deleted(intact, namespace):
                        self._alarm(f"reads the damaged row of {key[:24]!r} without an error")


def _remove(store: LmdbStore) -> None:
    store.close()
    shutil.rmtree(store.directory.parent)


class BothTables:
    """Reads the tables of the file. Writes go to those in memory too."""

    def __init__(self, file: WritableTables, memory: WritableTables) -> None:
        self._both = (file, memory)
        self.get = file.get
        self.get_many = file.get_many
        self.scan = file.scan
        self.last_before = file.last_before
        self.count = file.count

    def put(self, table: str, key: bytes, value: bytes) -> None:
        for tables in self._both:
            tables.put(table, key, value)

    def put_many(self, table: str, items: Sequence[tuple[bytes, bytes]]) -> None:
        for tables in self._both:
            tables.put_many(table, items)

    def delete(self, table: str, key: bytes) -> None:
        for tables in self._both:
            tables.delete(table, key)

    def add_table(self, table: str) -> None:
        for tables in self._both:
            tables.add_table(table)

    def delete_many(self, table: str, keys: Iterable[bytes]) -> None:
        for key in keys:
            self.delete(table, key)
