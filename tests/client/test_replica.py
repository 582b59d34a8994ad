"""`kvp2p.Replica` returns what `kvp2p.Client` returns."""

from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from itertools import islice
from pathlib import Path

import pytest

from kvp2p import Client, Replica
from kvp2p.client import ConfigError, KeyDelete, KeyPut, RequestError
from scripts.programs.cluster.cluster import Cluster

pytestmark = pytest.mark.slow


@pytest.fixture
def directory(cluster: Cluster) -> Path:
    return cluster.node("n1").directory


@pytest.fixture
def replica(directory: Path, admin: Client, space: str) -> Iterator[Replica]:
    """Return a reader of the node that `admin` asks, with three keys in `space`."""
    headers = {"content-type": "text/plain"}
    admin.put(space, "a/é", "1", metadata={"by": [1]}, headers=headers, expires_in_s=600)
    admin.put_many(space, {"a/plain": b"\xff", "b": b""})
    with Replica(directory) as opened:
        yield opened


def test_reads_equal_those_of_a_client(replica: Replica, admin: Client, space: str) -> None:
    for key in ("a/é", "a/plain", "b", "missing"):
        assert replica.get(space, key) == admin.get(space, key)
        assert replica.find(space, key) == admin.get_many(space, [key]).get(key)
    assert list(replica.list(space, "a/")) == list(admin.list(space, "a/"))
    assert replica.list_page(space, delimiter="/") == admin.list_page(space, delimiter="/")
    first = replica.list_page(space, limit=2)
    assert first == admin.list_page(space, limit=2)
    assert [key.name for key in replica.list_page(space, cursor=first.cursor).keys] == ["b"]
    assert admin.find_namespace(space) in replica.namespaces()


def test_list_continues_after_a_page(
    replica: Replica, space: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvp2p.replica.LIST_KEYS_MAX", 2)
    assert [key.name for key in replica.list(space)] == ["a/plain", "a/é", "b"]


def test_watch_equals_that_of_a_client(replica: Replica, admin: Client, space: str) -> None:
    local = replica.watch(space)
    with closing(admin.watch(space, values=True)) as remote:
        expected, found = list(islice(remote, 4)), list(islice(local, 4))
        admin.write(space, [KeyDelete("b"), KeyPut("c", "2")])
        expected += islice(remote, 2)
        found += islice(local, 2)
    # A position has the time at which it was made.
    assert [replace(change, position=None) for change in found] == [
        replace(change, position=None) for change in expected
    ]
    ready, within_write, last = found[3:]
    assert within_write.position == ready.position
    assert next(replica.watch(space, after=within_write.position)).key == "b"
    assert next(replica.watch(space, after=last.position)).event == "ready"


def test_account_chooses_the_titles(directory: Path, space: str) -> None:
    with Replica(directory, account="0" * 32) as other, pytest.raises(RequestError) as raised:
        other.get(space, "b")
    assert raised.value.code == "namespace_not_found"
    with pytest.raises(ConfigError, match="kvp2p account list"):
        Replica(directory, account="shop")
