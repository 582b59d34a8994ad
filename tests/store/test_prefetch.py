"""What a reader asks of the disk when the store is not in the page cache."""

import os
import random
import resource
import sys
from itertools import count
from os import posix_fadvise
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvp2p.core.data.operations import CreateNamespace, Put
from kvp2p.core.data.row import chunk_id
from kvp2p.core.ids import AccountId, NamespaceId
from kvp2p.core.limits import CHUNK_BYTES
from kvp2p.core.state.store_port import Identity
from kvp2p.store import prefetch
from kvp2p.store.encryption.whole_store import encrypt_new_store
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.reads.replica import Replica
from kvp2p.store.tables.layout import CHUNKS, CONTENT_MARK
from tests.store.batches import write
from tests.store.encryption.encrypted_stores import make_master

SPACE = NamespaceId(b"s" * 16)
_random = random.Random(1)
CHUNK, LAST_CHUNK = _random.randbytes(CHUNK_BYTES), _random.randbytes(40_000)
VALUES = {key: _random.randbytes(30_000) for key in (b"a", b"b", b"c", b"k" * 512)}


def make_store(directory: Path, identity: Identity, *, is_encrypted: bool = False) -> Path:
    with LmdbStore.create(directory / "store", identity, bootstrapped=True) as store:
        if is_encrypted:
            encrypt_new_store(store, make_master(directory))
        write(store, CreateNamespace(SPACE, AccountId(b"a" * 16), "things"))
        write(store, *(Put(SPACE, key, value) for key, value in VALUES.items()))
        write(store, Put(SPACE, b"small", b"value"))
        with store.write() as writer:
            for content in (CHUNK, LAST_CHUNK):
                writer.tables.put(CHUNKS, chunk_id(content) + CONTENT_MARK, content)
    return directory / "store"


@pytest.fixture
def path(tmp_path: Path, identity: Identity) -> Path:
    return make_store(tmp_path, identity)


@pytest.fixture
def advised(monkeypatch: pytest.MonkeyPatch) -> bytearray:
    """The bytes of all prefetches. A prefetch waits for them, so that no later fault does."""
    seen = bytearray()

    def advise(descriptor: int, offset: int, length: int, advice: int) -> None:
        assert advice == os.POSIX_FADV_WILLNEED
        seen.extend(os.pread(descriptor, length, offset))

    monkeypatch.setattr(os, "posix_fadvise", advise)
    return seen


def has_readahead(path: Path) -> bool:
    after = Path("/proc/self/smaps").read_text().partition(f"{path / 'data.mdb'}\n")[2]
    flags = after.partition("VmFlags:")[2].splitlines()[0]
    return "rr" not in flags.split()


def test_only_a_replica_has_no_readahead(path: Path) -> None:
    with Replica(path):
        assert not has_readahead(path)
    with Replica(path, readahead=True):
        assert has_readahead(path)
    with LmdbStore.open(path, readonly=True):
        assert has_readahead(path)


def test_replica_does_not_take_the_readahead_from_a_scan_in_its_process(path: Path) -> None:
    with LmdbStore.open(path), Replica(path) as replica:
        assert has_readahead(path)
        assert replica.store.environment.prefetcher is None


def test_python_without_ctypes_keeps_the_readahead(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "ctypes", None)
    with Replica(path) as replica:
        assert has_readahead(path)
        assert replica.get("things", "a") == VALUES[b"a"]


@pytest.mark.parametrize("views", [False, True], ids=["bytes", "views"])
@pytest.mark.parametrize("is_encrypted", [False, True], ids=["plain", "encrypted"])
def test_cold_chunks_are_not_read_page_by_page(
    tmp_path: Path, identity: Identity, advised: bytearray, views: bool, is_encrypted: bool
) -> None:
    path = make_store(tmp_path, identity, is_encrypted=is_encrypted)
    with (path / "data.mdb").open("rb") as file:
        posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    with Replica(path) as replica, replica.store.read(views=views) as reader:
        before = resource.getrusage(resource.RUSAGE_THREAD).ru_majflt
        for content in (LAST_CHUNK, CHUNK):
            advised.clear()
            assert reader.chunk(chunk_id(content)) == content
            assert len(content) < len(advised) < 2.1 * len(content)
            assert is_encrypted or content in advised
        assert resource.getrusage(resource.RUSAGE_THREAD).ru_majflt - before < 32, "of 75 pages"


def test_chunk_is_prefetched_once_in_a_second(
    path: Path, advised: bytearray, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Replica(path) as replica, replica.store.read() as reader:
        for now, is_prefetched in ((5.0, True), (5.9, False), (6.1, True)):
            monkeypatch.setattr(prefetch, "monotonic", Mock(return_value=now))
            advised.clear()
            assert reader.chunk(chunk_id(CHUNK)) == CHUNK
            assert (CHUNK in advised) == is_prefetched


def test_neighbour_of_a_missing_chunk_is_prefetched(path: Path, advised: bytearray) -> None:
    with Replica(path) as replica, replica.store.read() as reader:
        assert reader.chunk_state(chunk_id(CHUNK)) is None
    assert CHUNK in advised


def test_large_rows_are_prefetched_only_for_a_while_after_a_fault(
    path: Path, advised: bytearray, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prefetch, "_major_faults", faults := Mock(return_value=0))
    with Replica(path) as replica:
        for key, value in VALUES.items():
            assert replica.get("things", key) == value
        assert not advised
        faults.return_value = 1
        for key, value in VALUES.items():
            assert replica.get("things", key) == value
            assert (value in advised) == (key != b"a"), "the first one shows the fault"
        advised.clear()
        assert replica.get("things", "aa") is None
        assert VALUES[b"a"] in advised, "a miss checks its neighbours"
        assert VALUES[b"b"] in advised
        for _ in range(prefetch.PREFETCHED_LOOKUPS):
            replica.get("things", "small")
        advised.clear()
        assert replica.get("things", "b") == VALUES[b"b"]
        assert not advised


def test_cold_list_prefetches_the_large_row_after_a_large_row(
    path: Path, advised: bytearray, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prefetch, "_major_faults", count().__next__)
    with Replica(path) as replica:
        assert [key.key for key in replica.list("things").keys] == [*VALUES, b"small"]
    assert VALUES[b"b"] in advised
    assert VALUES[b"c"] in advised


def test_read_succeeds_if_its_prefetch_fails(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "posix_fadvise", advise := Mock(side_effect=OSError))
    with Replica(path) as replica, replica.store.read() as reader:
        assert reader.chunk(chunk_id(CHUNK)) == CHUNK
    assert advise.called
