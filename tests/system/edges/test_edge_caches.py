"""Edges as caches, with real processes and a bucket in a directory."""

from collections.abc import Iterator
from functools import partial
from pathlib import Path
from random import Random
from typing import NamedTuple

import pytest

from kvp2p import Replica
from kvp2p.core.ids import NamespaceId
from kvp2p.core.limits import CHUNK_BYTES
from kvp2p.runtime.config import CONFIG_FILE
from kvp2p.server.offline.backup import make_backup
from kvp2p.server.offline.data_directory import create_cluster
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.reads.cached_values import ValueCipher
from scripts.programs.cluster.node import Node
from tests.programs import SUPERVISOR, run_program
from tests.system.cluster.rig import exchange, free_ports, kvp2p_at
from tests.system.disks.nodes import new_key
from tests.system.edges.rig import EdgeCluster, edge_cluster
from tests.waiting import wait_until

pytestmark = pytest.mark.long
CACHE_BYTES = 2_000_000


class Site(NamedTuple):
    """`menu` is in the bucket. `menu-local` is not, and only `first` has it in its store."""

    cluster: EdgeCluster
    first: Node
    second: Node
    bucket: Path


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    bucket = tmp_path_factory.mktemp("bucket")
    with edge_cluster() as cluster:
        cluster.admin.admin("PUT", "/bucket", {"url": bucket.as_uri()})
        cluster.admin.admin("PUT", f"/namespaces/{cluster.menu}/storage", {"storage": "bucket"})
        cluster.admin.create_namespace("menu-local")
        settings: dict[str, object] = {"host": "127.0.0.1", "store.cache_bytes_max": CACHE_BYTES}
        first = cluster.join_edge("e1", settings, site="shop", is_writable=True)
        wait_until(lambda: cluster.admin.admin("GET", "/edges")["edges"][0]["url"])
        settings["store.cached_namespaces"] = ["*-local"]
        second = cluster.join_edge("e2", settings, site="shop")
        wait_until(lambda: second.status()["neighbours"] == ["e1"])
        yield Site(cluster, first, second, bucket)


def put(site: Site, path: str, size: int, through: Node | None = None) -> bytes:
    """Write a value, and wait until both edges show its row."""
    value = Random(f"{path} {size}").randbytes(size)
    version = (through or site.cluster.member).ask("PUT", f"/v1/{path}", value).document["version"]
    heads = [partial(exchange, edge, "HEAD", f"/v1/{path}") for edge in (site.first, site.second)]
    wait_until(lambda: all(head().headers.get("KV-Version") == version for head in heads))
    return value


def get(node: Node, path: str) -> tuple[bytes, str | None]:
    answer = exchange(node, "GET", f"/v1/{path}")
    assert answer.status_code == 200, answer.text
    return answer.content, answer.headers.get("CF-Cache-Status")


def test_value_that_an_edge_writes_is_an_object_and_misses_once(site: Site) -> None:
    objects = set(site.bucket.rglob("objects/*/*"))
    value = put(site, "menu/written", 600_000, site.first)
    assert len(set(site.bucket.rglob("objects/*/*")) - objects) == 1
    assert get(site.second, "menu/written") == (value, "MISS")
    assert get(site.second, "menu/written") == (value, "HIT")
    assert site.second.metric("kvp2p_cache_bytes") >= 600_000


def test_value_larger_than_the_cache_reaches_a_replica(site: Site) -> None:
    value = put(site, "menu/huge", 2 * CACHE_BYTES)
    with Replica(site.second.directory) as replica:
        assert replica.get("menu", "huge") == value
    assert site.second.metric("kvp2p_cache_bytes") <= CACHE_BYTES


def test_changed_key_is_fetched_again_before_a_client_asks(site: Site) -> None:
    put(site, "menu/changed", 20_000)
    get(site.second, "menu/changed")
    fetched = site.second.metric("kvp2p_cache_fetched_bytes_total")
    value = put(site, "menu/changed", 30_000)
    wait_until(lambda: site.second.metric("kvp2p_cache_fetched_bytes_total") == fetched + 30_000)
    assert get(site.second, "menu/changed") == (value, "HIT")


def test_export_from_the_backup_of_an_edge_refuses_a_cached_value(
    site: Site, tmp_path: Path
) -> None:
    put(site, "menu/exported", 20_000)
    make_backup(site.first.directory, tmp_path / "backup")
    done = kvp2p_at(site.first, "export", "menu", "--from-backup", tmp_path / "backup", status=3)
    assert "Use the backup of a member" in done.stderr


def set_cached(edge: Node, old: str, new: str) -> None:
    assert edge.stop() == 0
    settings = edge.directory / CONFIG_FILE
    settings.write_text(settings.read_text().replace(old, new))
    edge.start()


def test_setting_moves_the_values_of_a_local_namespace_both_ways(site: Site) -> None:
    edge = site.second
    path = "menu-local/k"
    value = put(site, path, 300_000)
    cached = [(value, "HIT"), (value, "MISS")]  # a neighbour may have asked for it
    assert get(site.first, path) == (value, None)
    assert get(edge, path) in cached
    set_cached(edge, "*-local", "nothing")
    wait_until(lambda: get(edge, path) == (value, None))
    set_cached(edge, "nothing", "*-local")
    wait_until(lambda: get(edge, path) in cached)
    kvp2p_at(edge, "scrub", "--dir", edge.directory)


def test_site_without_a_member_serves_what_any_cache_has_and_never_answers_404(site: Site) -> None:
    value = put(site, "menu/read", 100_000)
    put(site, "menu/unread", 100_000)
    get(site.first, "menu/read")
    assert site.cluster.member.stop() == 0
    try:
        assert site.first.stop() == 0
        site.first.start()
        assert get(site.first, "menu/read") == (value, "HIT")
        wait_until(lambda: site.second.ask("GET", "/v1/menu/read").body == value)
        answer = exchange(site.second, "GET", "/v1/menu/unread")
        assert (answer.status_code, "Retry-After" in answer.headers) == (503, True)
        assert "no neighbour has it, and no member is reached" in answer.text
    finally:
        site.cluster.member.start()
    wait_until(lambda: site.second.ask("GET", "/v1/menu/unread").status == 200)


def test_thief_of_an_encrypted_edge_cannot_decrypt_its_cache(tmp_path: Path) -> None:
    """The thief knows the row of the value, and derives the key as a plain edge does."""
    value = Random(1).randbytes(CHUNK_BYTES + 1)
    key_file = new_key(tmp_path / "master.key")

    def stolen(edge: Node) -> list[bytes | None]:
        with LmdbStore.open(edge.directory / "store", readonly=True) as store, store.read() as txn:
            row = txn.row(NamespaceId(bytes.fromhex(cluster.menu)), b"picture")
        assert row is not None
        cipher = ValueCipher.of(row, secret=b"")
        files = (edge.directory / "cache").iterdir()
        return [cipher.decrypt(0, file.read_bytes()[: CHUNK_BYTES + 16]) for file in files]

    with edge_cluster() as cluster:
        cluster.admin.put("menu", "picture", value)
        edge = cluster.join_edge("till", {"store.cached_namespaces": ["menu"]})
        assert get(edge, "menu/picture") == (value, "MISS")
        wait_until(lambda: stolen(edge) == [value[:CHUNK_BYTES]])
        assert edge.stop() == 0
        encrypt = ("encrypt", "--dir", str(edge.directory), "--master-key", f"file:{key_file}")
        assert edge.command(*encrypt).returncode == 0
        assert stolen(edge) == []
        edge.start()
        assert get(edge, "menu/picture") == (value, "MISS")
        wait_until(lambda: get(edge, "menu/picture") == (value, "HIT"))
        assert stolen(edge) == [None]

        # New keys reach the running edge, and a program that has opened its store before.
        (old_file,) = (edge.directory / "cache").iterdir()
        with Replica(edge.directory) as replica:
            assert replica.get("menu", "picture") == value
            assert edge.command(*encrypt).returncode == 0
            wait_until(lambda: not old_file.exists())
            assert replica.get("menu", "picture") == value
        wait_until(lambda: get(edge, "menu/picture") == (value, "HIT"))
        assert stolen(edge) == [None]
        assert edge.stop() == 0
        with Replica(edge.directory) as replica:
            assert replica.get("menu", "picture") == value


def test_member_refuses_to_start_with_cached_namespaces(tmp_path: Path) -> None:
    create_cluster(tmp_path / "n1", "n1", {**free_ports(), "store.cached_namespaces": ["*"]})
    done = run_program([*SUPERVISOR, tmp_path / "n1"])
    assert done.returncode != 0
    assert "cached_namespaces is only for edges" in done.stdout + done.stderr
