"""Sites on real processes: `kvp2p site import`, write-only namespaces, and a replaced till."""

import json
import os
from pathlib import Path
from string import ascii_letters
from subprocess import CompletedProcess

import pytest

from kvp2p import Client, Replica
from kvp2p.client import KeyDelete, KeyPut, RequestFailed
from kvp2p.core.errors import RequestError
from kvp2p.testing.ports import choose_ports
from scripts.programs.cluster.node import Node
from tests.system.cluster.rig import kvp2p_at, stored
from tests.system.edges.rig import EdgeCluster
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long]


@pytest.fixture(scope="module")
def till(cluster: EdgeCluster) -> Node:
    """An edge whose site has only a write-only namespace."""
    cluster.admin.put("secrets", "paris/1", "theirs")
    cluster.admin.set_site("berlin", write_only=["secrets"])
    return cluster.join_edge("till", site="berlin")


def run_import(cluster: EdgeCluster, file: Path, *options: str) -> CompletedProcess[str]:
    return cluster.member.command("site", "import", str(file), *options)


def test_till_writes_to_a_namespace_that_it_does_not_hold(cluster: EdgeCluster, till: Node) -> None:
    token = cluster.member.new_token("write", namespaces=["secrets"], prefixes=["berlin/"])
    large = os.urandom(600_000)
    with Client(till.url, token) as client:
        wait_until(
            lambda: till.with_token(token).ask("PUT", "/v1/secrets/berlin/0", b"").status < 300
        )
        assert client.namespace_id("secrets") == cluster.secrets
        assert not client.put(cluster.secrets, "berlin/large", large).is_visible
        client.put_many("secrets", [KeyPut("berlin/1", "a", expires_in_s=600)])
        client.write("secrets", [KeyPut("berlin/2", "b"), KeyDelete("berlin/0")])
        with pytest.raises(RequestFailed, match="only for keys that begin with"):
            client.delete("secrets", "paris/1")
    assert cluster.admin.get("secrets", "berlin/large") == large
    names = [key.name for key in cluster.admin.list("secrets")]
    assert names == ["berlin/1", "berlin/2", "berlin/large", "paris/1"]
    rest = f"/client/v4/accounts/{cluster.state.account_id}/storage/kv/namespaces/{cluster.secrets}"
    assert till.ask("PUT", f"{rest}/values/rest", b"c").status == 200
    assert till.ask("PUT", f"{rest}/bulk", b'[{"key": "bulk", "value": "d"}]').status == 200
    assert till.ask("GET", f"{rest}/values/rest").status == 421
    assert b"theirs" not in (till.directory / "store/data.mdb").read_bytes()


def test_no_request_reveals_a_key_of_a_write_only_namespace(till: Node) -> None:
    increment = json.dumps([{"op": "increment", "key": "paris/1"}]).encode()
    for key in ("paris/1", "missing"):
        reads = (f"/{key}", f"/{key}?history", f"?key={key}", "", "?watch", "?deleted")
        answers = [
            *(till.ask("GET", f"/v1/secrets{read}") for read in reads),
            till.ask("PUT", f"/v1/secrets/{key}", b"", If_None_Match="*"),
            till.ask("DELETE", f"/v1/secrets/{key}", If_Match="*"),
            till.ask("POST", "/v1/secrets", increment),
        ]
        assert {(answer.status, b"write-only" in answer.body) for answer in answers} == {
            (421, True)
        }
    assert till.ask("GET", "/v1").document == {"namespaces": []}
    assert "may write, but does not hold" in till.command("status").stderr
    with Replica(till.directory) as replica, pytest.raises(RequestError, match="does not hold"):
        replica.get("secrets", "paris/1")


def test_import_shows_and_writes_only_the_difference(
    cluster: EdgeCluster, till: Node, tmp_path: Path
) -> None:
    file = tmp_path / "sites.toml"
    shops = "".join(f'[sites.s{n}]\nread = ["menu"]\nwrite = ["s{n}"]\n' for n in range(1_000))
    for text, message in (
        (f"{shops}[sites.last]\nreed = []", "unknown field `reed`"),
        (f"{shops}[sites.last]", "the site last is invalid: it has no pattern"),
        ("[site.berlin]", "one table for each site"),
        ("[sites", "not valid TOML"),
    ):
        file.write_text(text)
        assert message in run_import(cluster, file).stderr
    file.write_text(shops)
    assert "lacks berlin, where edges are" in run_import(cluster, file, "--prune").stderr
    assert "Would write 1000 sites" in run_import(cluster, file, "--dry-run").stderr
    assert [known.name for known in cluster.admin.sites()] == ["berlin"]
    assert "No namespace matches 's0', 's1'" in run_import(cluster, file).stderr
    assert len(cluster.admin.sites()) == 1_001

    fewer = shops.replace('write = ["s7"]', 'write_only = ["s7"]').partition("[sites.s999]")[0]
    file.write_text(f'{fewer}[sites.berlin]\nwrite_only = ["secrets"]')
    assert run_import(cluster, file, "--prune", "--yes").stdout.splitlines()[1:] == [
        "change\ts7\t+write-only s7, -write s7",
        "remove\ts999\t-read menu, -write s999",
    ]
    assert json.loads(run_import(cluster, file, "--prune", "--json").stdout)["changes"] == []
    assert till.log.read_text().count("upstream_changed") == 1


def test_import_that_fails_says_which_sites_it_has_written(
    cluster: EdgeCluster, tmp_path: Path
) -> None:
    too_long = str([f"{letter}{'🍵' * 511}" for letter in ascii_letters[:32]])  # for one request
    file = tmp_path / "sites.toml"
    file.write_text(f'[sites.a]\nread = ["menu"]\n[sites.b]\nread = {too_long}')
    done = run_import(cluster, file)
    assert (done.returncode, "The first 1 of 2 changes are written" in done.stderr) == (3, True)
    assert {known.name for known in cluster.admin.sites()} & {"a", "b"} == {"a"}
    cluster.admin.remove_site("a")  # another test counts the sites


def test_replaced_till_gets_the_large_values_from_its_neighbour(cluster: EdgeCluster) -> None:
    large, later = os.urandom(2_000_000), os.urandom(30_000)
    cluster.admin.put("menu", "large", large)
    old, _ = (cluster.join_edge(name, site="rome") for name in ("rome-1", "rome-2"))
    join_token = cluster.admin.admin("POST", "/join-tokens", {"site": "rome"})["join_token"]
    wait_until(lambda: sent_bytes(cluster.member) > len(large))  # for the first two tills
    before = sent_bytes(cluster.member)
    ports = "--data-port {} --mesh-port {}".format(*choose_ports(2)).split()
    place = ("--dir", cluster.directory / "new", "--name", "rome-1")
    kvp2p_at(old, "init", *place, "--join", join_token, "--replace", *ports)
    new = cluster.adopt("new", is_edge=True).with_token(old.token)
    new.start()
    wait_until(lambda: new.ask("GET", "/v1/menu/large").body == large)
    version = cluster.admin.put("menu", "later", later)
    wait_until(lambda: new.ask("GET", "/v1/menu/later", KV_Min_Version=version).status == 200)
    assert new.stop() == 0
    wait_until(lambda: sent_bytes(cluster.member) > before + len(later))
    assert sent_bytes(cluster.member) < before + len(large) // 10
    wait_until(lambda: b"replaced" in old.ask("GET", "/readyz").body)
    assert old.ask("GET", "/v1/menu/later").status == 503
    assert b"later" not in stored(old, "menu").keys
    for name in ("rome-1", "rome-2"):
        cluster.admin.remove_edge(name)
    cluster.admin.remove_site("rome")  # another test counts the sites


def sent_bytes(member: Node) -> int:
    """Return what a member has sent to edges. The publisher reports it only once a second."""
    return member.metric("kvp2p_publisher_sent_bytes_total")
