"""`Replica.watch`."""

from __future__ import annotations

import threading
from itertools import islice
from pathlib import Path

import pytest

from kvp2p import Replica
from kvp2p.core.data.operations import Delete, DeleteNamespace, Put
from kvp2p.core.errors import RequestError
from tests.server.gateway.rig import NAMESPACE, Writer, make_store, version_of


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
