"""An edge without a network, with a wrong clock, with a full disk, and behind another edge."""

import json
import os
import ssl
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvp2p import Replica
from kvp2p.client import ConfigError, RequestFailed
from kvp2p.server.offline.backup import make_backup
from kvp2p.server.offline.encrypt_node import encrypt_node
from kvp2p.server.offline.restore_backup import restore_backup
from scripts.programs.cluster.node import Node
from scripts.programs.process_usage import proportional_anonymous_mb
from tests.system.disks.nodes import RESERVE_BYTES, damage_of, new_key, overwrite
from tests.system.edges.rig import DAY_MS, EdgeCluster, edge_cluster
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long]


@pytest.fixture(scope="module")
def cluster() -> Iterator[EdgeCluster]:
    with edge_cluster() as running:
        running.admin.put("menu", "early", "before the edge", expires_in_s=3_600)
        yield running


def lag_header(edge: Node, path: str = "/healthz") -> int:
    with urllib.request.urlopen(f"{edge.url}{path}", timeout=20) as answer:  # noqa: S310
        return int(answer.headers.get("KV-Lag", 0))


def test_encrypted_edge_restarts_without_a_network_and_reports_its_lag(tmp_path: Path) -> None:
    key = new_key(tmp_path / "master.key")
    with edge_cluster() as cluster:
        cluster.admin.put("menu", "tea", "a value that the disk must not show")
        cluster.admin.put("menu", "offer", "for an hour", expires_in_s=3_600)
        edge = cluster.join_edge("till", {"replication.first_contact_ms": 100}, is_writable=True)
        encrypt_node(edge.directory, f"file:{key}")
        assert edge.status()["encryption"]["is_encrypted"]
        assert cluster.member.stop() == 0
        assert edge.stop() == 0
        encrypt_node(edge.directory)  # the running edge had the value in its memory
        assert b"must not show" not in edge.data_file.read_bytes()

        edge.launch(("kvp2p", "serve", "--dir"))
        edge.wait_until_ready()
        assert edge.ask("GET", "/v1/menu/tea").body == b"a value that the disk must not show"
        assert edge.ask("GET", "/readyz?for=writes").status == 503
        pids = edge.pids()
        assert (pids["api"], pids["publisher"]) == (None, None), "no request has needed them"
        running = (pids["supervisor"], pids["node"], *pids["gateways"])
        assert sum(map(proportional_anonymous_mb, running)) <= 78  # the goal is 70
        assert edge.stop() == 0
        cluster.shift_clock(edge, seconds=20 * 86_400)
        edge.start()
        assert 20 * DAY_MS <= edge.status()["lag_ms"] < 20 * DAY_MS + 600_000
        wait_until(lambda: lag_header(edge) >= 20 * 86_400)
        assert lag_header(edge, "/console/") >= 20 * 86_400, "also from the api process"
        assert edge.ask("PUT", "/v1/menu/tea", b"x").code == "no_leader"
        shown = edge.command("status")
        assert (shown.returncode, "reaches no member" in shown.stderr) == (1, True)
        assert "dial_failed" in edge.log.read_text()
        assert edge.ask("GET", "/v1/menu/offer").status == 200

        cluster.shift_clock(cluster.member, seconds=20 * 86_400)
        cluster.member.start()
        wait_until(lambda: edge.status()["lag_ms"] == lag_header(edge) == 0)
        wait_until(lambda: edge.ask("GET", "/v1/menu/offer").status == 404)
        assert edge.ask("PUT", "/v1/menu/tea", b"x").status == 200


@pytest.mark.exhaustive
def test_till_that_was_off_catches_up_after_its_shop_has_restarted_offline(tmp_path: Path) -> None:
    key = new_key(tmp_path / "master.key")
    photo = os.urandom(400_000)
    with edge_cluster() as cluster:
        first, late = (cluster.join_edge(name, site="berlin") for name in ("till-1", "till-2"))
        encrypt_node(first.directory, f"file:{key}")
        wait_until(lambda: late.status()["neighbours"] == ["till-1"])
        assert late.stop() == 0
        cluster.admin.put("menu", "photo", photo)
        cluster.admin.put("menu", "tea", "a price that the disk must not show")
        wait_until(lambda: first.ask("GET", "/v1/menu/photo").body == photo)
        wait_until(lambda: first.ask("GET", "/v1/menu/tea").status == 200)
        assert first.stop() == 0
        assert cluster.member.stop() == 0
        assert b"must not show" not in first.data_file.read_bytes()
        first.start()
        late.start()
        wait_until(lambda: late.ask("GET", "/v1/menu/tea").status == 200)
        wait_until(lambda: late.ask("GET", "/v1/menu/photo").body == photo)


@pytest.mark.parametrize("days", [365, -365])
def test_edge_whose_clock_is_a_year_off_goes_by_the_clock_of_the_cluster(
    cluster: EdgeCluster, days: int
) -> None:
    edge = cluster.join_edge(f"till{days}", is_writable=True, clock_offset_ms=days * DAY_MS)
    assert edge.ask("GET", "/v1/menu/early").status == 200, "it has not expired"
    assert edge.ask("PUT", "/v1/menu/clock", b"x", KV_Expires_In="60").status == 200
    assert edge.ask("GET", "/v1/menu/clock").status == 200
    wait_until(lambda: edge.status()["lag_ms"] == 0)
    assert any("Check the time service" in problem for problem in edge.status()["problems"])
    trusted = ssl.create_default_context(cafile=edge.directory / "ca.pem")

    def answers_https() -> bool:
        try:
            url = f"{edge.url.replace('http', 'https')}/healthz"
            with urllib.request.urlopen(url, timeout=20, context=trusted):  # noqa: S310
                return True
        except OSError:
            return False

    wait_until(answers_https)
    assert edge.stop() == 0


def test_edge_with_a_full_disk_answers_reads_and_catches_up_by_itself(cluster: EdgeCluster) -> None:
    edge = cluster.join_edge("full")
    node = edge.pids()["node"]
    cluster.control.limit_disk(edge.name, RESERVE_BYTES + 200_000)
    values = {f"full/{n}": os.urandom(200_000 if n % 4 == 3 else 30_000) for n in range(24)}
    for key, value in values.items():
        cluster.admin.put("menu", key, value)
    wait_until(lambda: b"disk is full" in edge.ask("GET", "/readyz").body)
    assert edge.ask("GET", "/v1/menu/early").body == b"before the edge"
    assert "free some disk space" in edge.log.read_text()

    cluster.control.limit_disk(edge.name, None)
    edge.wait_until_ready()
    for key, value in values.items():
        wait_until(lambda: edge.ask("GET", f"/v1/menu/{key}").body == value)  # noqa: B023
    assert edge.pids()["node"] == node
    assert damage_of(edge) == []
    assert edge.stop() == 0


def test_scrub_of_an_edge_repairs_the_damage_that_it_finds(cluster: EdgeCluster) -> None:
    values = {"scrub/small": b"a small value", "scrub/large": os.urandom(100_000)}
    for key, value in values.items():
        cluster.admin.put("menu", key, value)
    edge = cluster.join_edge("damaged")
    wait_until(lambda: edge.ask("GET", "/v1/menu/scrub/large").status == 200)
    for value in values.values():
        overwrite(edge, value[:12], b"??")
    scrub = edge.command("scrub", "--dir", edge.directory, "--json")
    report = json.loads(scrub.stdout)
    assert {damage["what"] for damage in report["damage"]} >= {"row", "record"}
    assert report["repair"]["is_repaired"], report
    assert {key: edge.ask("GET", f"/v1/menu/{key}").body for key in values} == values
    assert edge.stop() == 0


def test_edge_that_reaches_only_another_edge_joins_reads_and_writes(cluster: EdgeCluster) -> None:
    # From ::1, the edge cannot dial the member at 127.0.0.1.
    relay = cluster.join_edge("relay", {"host": "::1"})
    via = f"[::1]:{relay.record.mesh_port}"
    settings = {"mesh.dial_from": "::1"}
    hidden = cluster.join_edge("hidden", settings, is_writable=True, via=via)
    assert hidden.ask("GET", "/v1/menu/early").body == b"before the edge"
    assert hidden.ask("PUT", "/v1/menu/tunnelled", b"x").status == 200
    assert cluster.admin.get("menu", "tunnelled") == b"x"
    assert b"\nkvp2p_edge_tunnels 0.0" not in relay.ask("GET", "/metrics").body
    assert relay.stop() == 0
    wait_until(lambda: hidden.status()["upstream"] is None)
    assert hidden.stop() == 0


def test_edge_follows_changes_of_its_namespaces_and_returns_from_a_backup(
    cluster: EdgeCluster, tmp_path: Path
) -> None:
    edge = cluster.join_edge("changing")
    make_backup(edge.directory, tmp_path / "backup")
    cluster.admin.put("secrets", "key", "now shared")
    with edge.client() as client:
        watch = client.watch(cluster.menu, skip_existing=True)
        assert next(watch).event == "ready"
        cluster.admin.set_site("changing", read=["secrets"])
        with pytest.raises(RequestFailed, match="does not hold"):
            list(watch)

    def has_secrets(node: Node) -> bool:
        answer = node.ask("GET", "/v1/secrets/key")
        assert answer.status != 404
        return answer.body == b"now shared"

    wait_until(lambda: has_secrets(edge))
    with Replica(edge.directory) as replica:
        assert [namespace.title for namespace in replica.namespaces()] == ["secrets"]
    assert damage_of(edge) == []
    assert edge.stop() == 0

    with pytest.raises(ConfigError, match="backup of an edge"):
        restore_backup(tmp_path / "backup", tmp_path / "restored", leads_alone=True)
    restore_backup(tmp_path / "backup", cluster.directory / "restored")
    restored = cluster.adopt("restored", is_edge=True).with_token(edge.token)
    restored.start()
    wait_until(lambda: has_secrets(restored))
    assert restored.stop() == 0
