"""`kvp2p wait` and --wait on real processes: two members, and two shops with one edge each."""

import json
import os
import signal
from pathlib import Path

import pytest
import trio

from kvp2p import AsyncClient, Client
from kvp2p.client import Arrival, NotArrived
from scripts.programs.cluster.node import Node
from tests.system.edges.rig import EdgeCluster
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long]


@pytest.fixture(scope="module")
def tills(cluster: EdgeCluster) -> list[Node]:
    return [
        cluster.join_edge(f"{site}-1", site=site, is_writable=True) for site in ("oslo", "rome")
    ]


@pytest.fixture(scope="module")
def office(cluster: EdgeCluster, tills: list[Node]) -> Node:
    """The member that feeds no edge, with a token that is only for the menu."""
    member = cluster.add_member()
    token = cluster.member.new_token("read", "write", namespaces=["menu"])
    cluster.admin.wait("menu")
    return member.with_token(token)


def test_each_edge_shows_the_change_when_the_command_has_ended(
    office: Node, tills: list[Node], tmp_path: Path
) -> None:
    def shown(key: str) -> list[bytes | None]:
        answers = [till.ask("GET", f"/v1/menu/{key}") for till in tills]
        return [answer.body if answer.status == 200 else None for answer in answers]

    video = os.urandom(2_000_000)
    (tmp_path / "video").write_bytes(video)
    done = office.command("put", "menu", "video", "--file", str(tmp_path / "video"), "--wait")
    assert (done.returncode, done.stderr) == (0, "Arrived at 2 of 2 members and 2 of 2 edges.\n")
    assert shown("video") == [video] * 2
    (tmp_path / "prices.json").write_text('[{"key": "tea", "value": "2"}]')
    done = office.command("import", "menu", str(tmp_path / "prices.json"), "--wait", "--json")
    assert (json.loads(done.stdout)["arrival"]["complete"], shown("tea")) == (True, [b"2"] * 2)
    assert office.command("delete", "menu", "tea", "--wait").returncode == 0
    assert shown("tea") == [None] * 2


def test_wait_that_cannot_work_is_refused_before_the_write(
    cluster: EdgeCluster, office: Node, tills: list[Node]
) -> None:
    at_till = tills[0].command("put", "menu", "k", "v", "--wait")
    assert (at_till.returncode, "Nothing was written" in at_till.stderr) == (3, True)
    misspelt = office.command("put", "menu", "k", "v", "--wait", "--site", "olso")
    assert (misspelt.returncode > 0, "no site that matches" in misspelt.stderr) == (True, True)
    assert cluster.admin.get("menu", "k", linearizable=True) is None
    with Client([tills[0].url, office.url], office.token) as client:
        assert client.wait("menu", client.put("menu", "k", "v")).complete
        assert client.url == tills[0].url


def test_shop_that_hangs_is_named_and_is_not_listed_as_current(
    cluster: EdgeCluster, office: Node, tills: list[Node]
) -> None:
    os.kill(rome := tills[1].pids()["node"], signal.SIGSTOP)
    try:
        done = office.command("put", "menu", "milk", "1.09", "--wait", "--timeout", "1")
        version = done.stdout.strip()
        assert (done.returncode, "the change is stored, but" in done.stderr) == (1, True)
        assert "rome-1 (site rome): it has not confirmed the write yet. Last contact" in done.stderr
        assert office.command("wait", "menu", version, "--site", "os*").returncode == 0
        assert [edge.state == "current" for edge in cluster.admin.edges().edges] == [True, False]
        with office.client() as client, pytest.raises(NotArrived, match="such as rome-1"):
            client.wait("menu", version, timeout_s=0)
    finally:
        os.kill(rome, signal.SIGCONT)

    async def wait() -> Arrival:
        async with AsyncClient(office.url, office.token) as client:
            return await client.wait("menu", version)

    assert trio.run(wait).version == version
    assert tills[1].ask("GET", "/v1/menu/milk").body == b"1.09"


def test_member_that_is_down_is_named(cluster: EdgeCluster, office: Node) -> None:
    assert office.stop() == 0
    try:
        done = cluster.member.command("wait", "menu", "--timeout", "0", "--json")
    finally:
        office.start()
        wait_until(lambda: office.ask("GET", "/readyz?for=writes").status == 200)
    missing = json.loads(done.stdout)["missing"][0]
    assert (done.returncode, missing["name"], missing["reason"]) == (1, "n2", "no_answer")
