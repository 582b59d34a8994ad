"""The store of a simulated disk on which bits flip.

What a damaged key does depends on LMDB's pages. So from the first flip until the salvage, the node
works on a real file, plain or encrypted. Its writes also go to the tables in memory, which have no
damage. Observers read those, and so know what the node should have answered.
"""

from __future__ import annotations

from typing import Final

from kvp2p.store.encryption.master_key import read_master_key
from kvp2p.store.encryption.whole_store import encrypt_new_store
from kvp2p.store.lmdb_store import LmdbStore

_MAP_BYTES: Final = 1 << 30


def encrypt_with_a_new_key(store: LmdbStore) -> None:
    """Encrypt an empty store, with a master key beside it."""
    file = store.directory.parent / "master.key"
    file.touch(mode=0o600)
    file.write_text("5e" * 32, encoding="ascii")
    encrypt_new_store(store, read_master_key(f"file:{file.name}", file.parent))
