"""`Replica.watch`, and the history of a store that an older version has created."""

from __future__ import annotations

import subprocess
import sys
import threading
from itertools import islice
from pathlib import Path

import lmdb
import pytest

from kvp2p import Replica
from kvp2p.core.data.operations import Delete, DeleteNamespace, Put
from kvp2p.errors import RequestError
from kvp2p.store.key_history import versions_of
from tests.gateway.rig import NAMESPACE, Writer, make_store, version_of

ROOT = Path(__file__).parents[2]
OVERWRITE = """
import sys
from tests.gateway.rig import MAP_BYTES, LmdbStore, Writer
writer = Writer(LmdbStore.open(sys.argv[1], map_bytes=MAP_BYTES))
writer.stamp = int(sys.argv[2])
writer.put(b"k", b"2")
"""


def test_replica_watch_blocks_until_the_next_change(tmp_path: Path) -> None:
    with make_store(tmp_path) as store, Replica(tmp_path) as replica:
        writer = Writer(store)
        writer.populate()
        version = writer.put(b"f/a", b"1", b"[1]", 2**40)
        changes = replica.watch("words", "f/")
        put, ready = islice(changes, 2)
        assert (put.event, put.key, put.value, put.metadata) == ("put", "f/a", b"1", b"[1]")
        assert (put.version, put.expires_at, ready.event) == (version_of(version), 2**40, "ready")
        both = (
            Put(NAMESPACE, b"f/b", b"2", is_atomic=True),
            Delete(NAMESPACE, b"f/a", is_atomic=True),
        )
        later = threading.Timer(0.05, writer.write, both)
        later.start()
        first, last = islice(changes, 2)
        later.join()
        assert (first.key, first.position, last.event) == ("f/b", None, "delete")
        writer.put_large(b"f/large", bytes(40_000))
        large = next(replica.watch("words", "f/", after=last.position))
        assert (large.key, large.value) == ("f/large", None)
        writer.write(DeleteNamespace(NAMESPACE))
        with pytest.raises(RequestError, match="there is no namespace"):
            next(changes)


@pytest.mark.slow
def test_store_without_the_table_of_the_history_is_read_and_gets_it_later(tmp_path: Path) -> None:
    with make_store(tmp_path) as store:
        writer = Writer(store)
        writer.populate()
        writer.put(b"k", b"1")
    with lmdb.open(str(tmp_path / "store"), max_dbs=16) as file, file.begin(write=True) as txn:
        txn.drop(file.open_db(b"history", txn=txn))

    def versions() -> int:
        replica.check()
        with replica.store.read() as reader:
            return len(list(versions_of(reader, (NAMESPACE, b"k"), 0)))

    with Replica(tmp_path) as replica:
        assert versions() == 1
        command = [sys.executable, "-c", OVERWRITE, str(tmp_path / "store"), str(writer.stamp)]
        subprocess.run(command, cwd=ROOT, check=True)
        assert versions() == 2
