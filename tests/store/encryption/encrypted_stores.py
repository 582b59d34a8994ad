"""Encrypts stores, and reads and changes their files."""

from collections.abc import Callable
from pathlib import Path
from random import Random

from kvp2p.store.encryption.master_key import MasterKey, read_master_key
from kvp2p.store.encryption.whole_store import DONE, EncryptionProgress, advance, begin, finish
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.tables.records import CHECKSUMS_BYTES, with_checksums


def make_master(directory: Path, name: str = "master.key") -> MasterKey:
    """Create a master key, and name it in the settings of a data directory."""
    path = directory / name
    path.touch(mode=0o600)
    path.write_text(Random(name).randbytes(32).hex())
    (directory / "kvp2p.toml").write_text(f'master_key = "file:{name}"\n')
    return read_master_key(f"file:{name}", directory)


def stored(store: LmdbStore, table: str) -> dict[bytes, bytes]:
    """Return a table as it is in the file, but without the checksums."""
    with store.environment.handle.begin(db=store.environment.tables[table]) as transaction:
        return {key: value[:-CHECKSUMS_BYTES] for key, value in transaction.cursor()}


def change_file(store: LmdbStore, table: str, key: bytes, value: bytes) -> None:
    """Change a value in the file, and its checksums too, as an attacker would."""
    with store.environment.handle.begin(write=True) as transaction:
        transaction.put(key, with_checksums(table, key, value), db=store.environment.tables[table])


def encrypt_all(
    store: LmdbStore, master: MasterKey, on_step: Callable[[], object] = lambda: None
) -> EncryptionProgress:
    progress = begin(store, [master])
    while progress.stage != DONE:
        on_step()
        progress = advance(store)
    finish(store)
    return progress
