"""Clients in Python and JavaScript keep running while titles are swapped, or data is restored."""

import shutil
from contextlib import AbstractContextManager
from pathlib import Path

import pytest

from kvp2p import Replica
from kvp2p.client import RequestFailed
from kvp2p.client.failover import Nodes
from kvp2p.server.offline.backup import make_backup
from kvp2p.server.offline.restore_backup import restore_backup
from scripts.programs.cluster.node import Node
from tests.client.cluster_steps import rename
from tests.client.rig import Evaluate, javascript, until_ready
from tests.system.edges.rig import edge_cluster
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long]


def with_mirror(node: Node) -> AbstractContextManager[Evaluate]:
    """Run a program in JavaScript that has `kv` and `mirror`."""
    return javascript([node.url], node.token, 'const mirror = await kv.mirror("menu");')


def test_mirrors_and_watches_at_an_edge_follow_a_swap() -> None:
    with edge_cluster() as cluster:
        cluster.admin.put("menu", "soup", "old")
        cluster.admin.put("secrets", "salad", "new")
        edge = cluster.join_edge("till", is_writable=True)
        with (
            edge.client() as client,
            client.mirror("menu") as mirror,
            with_mirror(edge) as js,
            Replica(edge.directory) as replica,
        ):
            watch, local = client.watch("menu"), replica.watch("menu")
            assert [change.key for change in until_ready(watch)] == ["soup"]
            assert [next(local).event for _ in range(2)] == ["put", "ready"]
            assert js("mirror.get('soup')") == "old"
            rename(cluster, cluster.menu, "spare")
            wait_until(lambda: edge.ask("GET", "/v1/menu/soup").status == 421)
            rename(cluster, cluster.secrets, "menu")
            assert next(local).event == next(watch).event == "reset"
            assert next(change.key for change in local if change.key) == "salad"
            assert next(change.key for change in watch if change.key) == "salad"
            wait_until(lambda: dict(mirror.items()) == {"salad": b"new"})
            wait_until(lambda: js("[...mirror.snapshot().keys()]") == ["salad"])
            client.put("menu", "bread", "fresh")
            assert cluster.admin.get(cluster.secrets, "bread") == b"fresh"


@pytest.mark.exhaustive
def test_clients_go_on_after_each_restore_of_one_backup(tmp_path: Path) -> None:
    """The second restore drops a whole epoch, which the restored node has never heard of."""
    with edge_cluster({"http.min_version_wait_ms": 300}) as cluster:
        member, client = cluster.member, cluster.admin
        client.put("menu", "soup", "good")
        make_backup(member.directory, tmp_path / "backup")
        with client.mirror("menu") as mirror, with_mirror(member) as js:

            def mirrored() -> tuple[object, object]:
                return mirror["soup"], js("mirror.get('soup')")

            for _ in range(2):
                js("kv.put('menu', 'soup', 'mistake')")
                lost = client.put("menu", "soup", "mistake")
                wait_until(lambda: mirrored() == (b"mistake", "mistake"))
                assert member.stop() == 0
                shutil.rmtree(member.directory)
                restore_backup(tmp_path / "backup", member.directory, leads_alone=True)
                member.start()
                wait_until(lambda: member.ask("GET", "/readyz?for=writes").status == 200)
                assert client.get("menu", "soup") == b"good"
                assert js("kv.get('menu', 'soup')") == "good"
                with pytest.raises(RequestFailed, match="will never reach this node"):
                    client.find("menu", "soup", min_version=lost)
                assert js(f"kv.get('menu', 'soup', {{minVersion: '{lost}'}})") == "version_lost"
                wait_until(lambda: mirrored() == (b"good", "good"))


@pytest.mark.exhaustive
def test_planted_client_that_insists_on_its_lost_write_is_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    read = Nodes.read

    def insist(
        nodes: Nodes, namespace: str, target: str, min_version: str | None, **options: bool
    ) -> object:
        version = min_version or nodes._written.newest.decode()
        return read(nodes, namespace, target, version, **options)

    monkeypatch.setattr(Nodes, "read", insist)
    with pytest.raises(RequestFailed, match="will never reach this node"):
        test_clients_go_on_after_each_restore_of_one_backup(tmp_path)
