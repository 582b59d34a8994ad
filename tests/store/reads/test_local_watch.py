"""`Replica.watch`."""

import threading
from itertools import islice
from pathlib import Path

import pytest

from kvp2p.core.data.operations import Delete, DeleteNamespace, Put
from kvp2p.core.errors import RequestError
from kvp2p.store.reads.replica import Replica
from tests.http.gateway.rig import NAMESPACE, OTHER_NAMESPACE, Writer, make_store, version_of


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
        for value in (bytes(40_000), b"x" * 300_000):
            writer.put_large(b"f/large", value)
        large = islice(replica.watch("words", "f/", after=last.position), 2)
        assert [(change.event, change.value) for change in large] == [
            ("skipped", None),
            ("put", value),
        ]
        writer.write(DeleteNamespace(NAMESPACE))
        with pytest.raises(RequestError, match="there is no namespace"):
            next(changes)


def test_replica_watch_reads_one_large_value_at_a_time(tmp_path: Path) -> None:
    with make_store(tmp_path) as store, Replica(tmp_path) as replica:
        writer = Writer(store)
        writer.populate()
        for key in (b"a", b"b"):
            writer.put_large(key, key * 100_000)
        changes = replica.watch("words")
        assert next(changes).value == b"a" * 100_000
        writer.put(b"b", b"replaced before it was read")
        assert [change.value for change in islice(changes, 2)] == [
            b"replaced before it was read",
            None,
        ]


def test_replica_watch_follows_a_title_but_stays_with_an_id(tmp_path: Path) -> None:
    with make_store(tmp_path) as store, Replica(tmp_path) as replica:
        writer = Writer(store)
        writer.populate()
        by_title, by_id = replica.watch("words"), replica.watch(NAMESPACE.hex())
        assert next(by_title).event == next(by_id).event == "ready"
        writer.swap_titles()
        writer.write(Put(NAMESPACE, b"old", b""), Put(OTHER_NAMESPACE, b"new", b""))
        assert next(by_title).event == "reset"
        assert (next(by_title).key, next(by_id).key) == ("new", "old")
