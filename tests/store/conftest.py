"""Fixtures for tests of the store: an LMDB store and a memory store, and a function for rows."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from kvp2p.core.data.row import Kind, encode_row
from kvp2p.core.ids import FIRST_EPOCH, AccountId, ClusterId, NodeId, Stamp, make_version
from kvp2p.core.state.store_port import Identity
from kvp2p.store.lmdb_store import LmdbStore
from tests.simulator.world.memory_store import MemoryStore

Store = LmdbStore | MemoryStore
MakeRow = Callable[..., bytes]


@pytest.fixture
def identity() -> Identity:
    """The identity of a store."""
    return Identity(ClusterId(b"c" * 16), AccountId(b"a" * 16), NodeId(b"n" * 16), "n1")


@pytest.fixture(params=["lmdb", "memory"])
def store(request: pytest.FixtureRequest, tmp_path: Path, identity: Identity) -> Iterator[Store]:
    """An empty store. Each test with this fixture runs on both kinds of stores."""
    made: Store
    if request.param == "lmdb":
        made = LmdbStore.create(tmp_path / "store", identity, bootstrapped=True)
    else:
        made = MemoryStore(identity)
    yield made
    made.close()


@pytest.fixture(scope="session")
def make_row() -> MakeRow:
    """A function that makes the row of a value, or without a value a tombstone."""

    def make(
        value: bytes | None, *, metadata: bytes | None = None, expires_at: int = 0, stamp: int = 1
    ) -> bytes:
        version = make_version(1, Stamp(stamp), FIRST_EPOCH)
        if value is None:
            return encode_row(Kind.TOMBSTONE, b"", None, 0, version)
        return encode_row(Kind.VALUE, value, metadata, expires_at, version)

    return make
