"""A client reads its own writes at a node that lags, and other namespaces do not wait for them."""

import json
from collections.abc import Callable

import pytest

from kvp2p import Client
from kvp2p.client import KeyPut, Unavailable
from kvp2p.client.own_writes import NAMES_MAX, OwnWrites
from scripts.programs.cluster.cluster import Cluster
from tests.client.cluster_steps import leader_then_stale_node
from tests.client.conftest import Connect
from tests.system.edges.rig import edge_cluster

WRITES: dict[str, Callable[[Client, str], object]] = {
    "put": lambda client, name: client.put(name, "k", "new"),
    "large put": lambda client, name: client.put(name, "k", bytes(300_000)),
    "delete": lambda client, name: client.delete(name, "k"),
    "atomic write": lambda client, name: client.write(name, [KeyPut("k", "new")]),
    "increment": lambda client, name: client.increment(name, "count"),
    "batch": lambda client, name: client.put_many(name, {"k": "new"}),
}


def rename(cluster: Cluster, namespace: str, title: str) -> None:
    path = f"/client/v4/accounts/{cluster.state.account_id}/storage/kv/namespaces/{namespace}"
    assert cluster.node("n1").ask("PUT", path, json.dumps({"title": title}).encode()).status == 200


def assert_waits(client: Client, *names: str) -> None:
    for name in names:
        with pytest.raises(Unavailable):
            client.get(name, "k")


@pytest.mark.slow
def test_only_reads_of_the_written_namespace_wait_by_title_and_by_id(
    cluster: Cluster, connect: Connect, admin: Client, space: str
) -> None:
    admin.put(space, "price", "7")
    prices = admin.namespace_id(space)
    written = [admin.create_namespace(f"{space} ü%/{kind}") for kind in WRITES]
    with leader_then_stale_node(cluster) as (urls, lose_leader):
        client = connect(urls, retry_s=0)
        for number, (write, namespace) in enumerate(zip(WRITES.values(), written, strict=True)):
            write(client, namespace.title if number % 2 else namespace.id)
        lose_leader()
        assert client.get(space, "price") == client.get(prices, "price") == b"7"
        assert space in [namespace.title for namespace in client.namespaces()]
        for number, namespace in enumerate(written):
            assert_waits(client, namespace.id if number % 2 else namespace.title)
        assert_waits(client, written[0].id.upper())


@pytest.mark.long
def test_reads_wait_after_a_swap_and_for_a_new_namespace(
    cluster: Cluster, admin: Client, space: str
) -> None:
    old, new = admin.namespace_id(space), admin.create_namespace(f"{space}-next").id
    with (
        leader_then_stale_node(cluster) as (urls, lose_leader),
        Client(urls, retry_s=0) as writer,
        Client(urls, retry_s=0) as creator,
    ):
        writer.put(new, "k", "before the swap")
        rename(cluster, old, f"{space}-old")
        rename(cluster, new, space)
        writer.put(new, "k", "after the swap")
        creator.create_namespace(f"{space}-third")
        lose_leader()
        assert_waits(writer, space, new, f"{space}-next")
        assert writer.get(old, "k") is None
        assert_waits(creator, f"{space}-third")
        with pytest.raises(Unavailable):
            creator.namespaces()


@pytest.mark.exhaustive
def test_till_reads_prices_after_a_sale_and_a_broken_line() -> None:
    with edge_cluster({"http.min_version_wait_ms": 300}) as cluster:
        cluster.admin.put("menu", "soup", "7")
        cluster.admin.set_site("till", read=["menu"], write_only=["secrets"])
        edge = cluster.join_edge("till")
        with edge.client() as client:
            client.put("secrets", "sale", "1")
            client.put_many("secrets", {"sales": "2"})
            assert client._nodes._written.version_for("menu") == b""
            assert cluster.member.stop() == 0
            assert client.get("menu", "soup") == b"7"


def test_names_beyond_the_limit_still_wait_for_their_writes() -> None:
    own = OwnWrites()
    versions = {f"n{number}": b"%05d" % number for number in range(NAMES_MAX + 10)}
    for name, version in versions.items():
        own.note(version, name.encode(), is_last=True)
    assert all(own.version_for(name) >= version for name, version in versions.items())
    assert (len(own._by_name), own.version_for("other")) == (NAMES_MAX, b"00009")


def test_write_after_a_recovery_replaces_the_higher_versions_of_all_namespaces() -> None:
    own = OwnWrites()
    for version, name in ((b"1", b"kept"), (b"8", b"lost"), (b"3", b"next")):
        own.note(version, name, is_last=True)
    assert [own.version_for(name) for name in ("kept", "lost", "next")] == [b"1", b"3", b"3"]
    assert (own.forget(b"3"), own.forget(b"3")) == (True, False)
    assert [own.version_for(name) for name in ("kept", "lost", "next")] == [b"1", b"", b""]
