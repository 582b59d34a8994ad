"""Real members. One has joined with `--no-vote`, and no other member can dial it."""

import json
import os
from collections.abc import Iterator
from typing import Any

import pytest
import trio

from kvp2p.core.errors import ConfigError
from kvp2p.core.ids import NodeId
from kvp2p.core.limits import MEMBERS_MAX
from kvp2p.net.joining import _join, parse_join_token
from kvp2p.server.offline.data_directory import create_member
from kvp2p.testing.ports import choose_ports
from scripts.programs.cluster.cluster import Cluster
from tests.system.cluster.rig import choose_voters, in_thread, kvp2p_at, let_lead, running_cluster
from tests.waiting import WAIT_S, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.deadline_s(120)]


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with running_cluster() as cluster:
        yield cluster


def get(cluster: Cluster, node: str, path: str, method: str = "GET") -> dict[str, Any]:
    return dict(cluster.node(node).ask(method, f"/admin/v1/{path}").document)


def shop_in(document: dict[str, Any]) -> dict[str, Any]:
    return next((member for member in document.get("members", ()) if member["name"] == "shop"), {})


@pytest.fixture(scope="module")
def shop(cluster: Cluster) -> None:
    """Run a member that advertises ports at which nothing listens, as behind NAT."""
    data, mesh, closed_data, closed_mesh = choose_ports(4)
    settings = {
        "gateways": 1,
        "data_port": data,
        "mesh_port": mesh,
        "advertise_data_port": closed_data,
        "advertise_mesh_port": closed_mesh,
    }
    token = kvp2p_at(cluster.node("n1"), "join-token", "create", "--no-vote").stdout
    create_member(cluster.directory / "shop", "shop", token, settings)
    cluster.adopt("shop").start()
    wait_until(lambda: shop_in(found := get(cluster, "n1", "cluster")) and found["state"] == "well")


@pytest.mark.usefixtures("shop")
def test_status_and_console_show_a_member_that_nobody_can_dial(cluster: Cluster) -> None:
    row = shop_in(json.loads(kvp2p_at(cluster.node("n1"), "status", "--json").stdout))
    assert row["status"]["accounts"] == cluster.node("n1").status()["accounts"] != []
    assert row["status"]["store_bytes"] > 0
    assert "\tno-vote\tyes\t" in kvp2p_at(cluster.node("n1"), "status").stdout
    assert get(cluster, "n2", f"nodes/{row['node_id']}/traffic?after=0")["interval_s"] == 10


@pytest.mark.usefixtures("shop")
def test_member_without_a_vote_cannot_be_named_as_voter_or_leader(cluster: Cluster) -> None:
    for command in (("voters", "n1", "n2", "shop"), ("move", "shop")):
        assert (
            "shop has joined with --no-vote"
            in kvp2p_at(cluster.node("n1"), "leader", *command, status=3).stderr
        )


@pytest.mark.usefixtures("shop")
def test_hung_member_delays_the_status_only_for_a_moment(cluster: Cluster) -> None:
    let_lead(cluster, "n1")
    with cluster.pause("n3"):
        # The command itself gives up after some seconds, and then its exit code is 3.
        told = kvp2p_at(cluster.node("n1"), "status", status=1).stderr
    wait_until(lambda: get(cluster, "n1", "cluster").get("state") == "well")
    assert "1 of 4 members does not answer" in told
    assert "no answer over the links, nor from http" in told


@pytest.fixture
def places_freed(cluster: Cluster) -> Iterator[None]:
    """After the test, remove the members that have joined but never started."""
    yield
    admin = cluster.client("n1", retry_s=WAIT_S)
    for node_id in cluster.node("n1").status()["unseen_members"]:
        admin.admin("DELETE", f"/members/{node_id}")


@pytest.mark.usefixtures("places_freed")
async def test_last_places_are_filled_exactly_and_a_refused_token_stays_unused(
    cluster: Cluster,
) -> None:
    tokens = [get(cluster, "n1", "join-tokens", "POST")["join_token"] for _ in range(MEMBERS_MAX)]
    members = len(cluster.node("n1").status()["members"])
    refused = {}

    async def join(token: str) -> None:
        try:
            await _join(parse_join_token(token), NodeId(os.urandom(16)), b"public key")
        except ConfigError as error:
            refused[token] = str(error)

    async with trio.open_nursery() as nursery:
        for token in tokens:
            nursery.start_soon(join, token)
    assert len(refused) == members
    assert all("`kvp2p join-token create --site SITE`" in text for text in refused.values())
    unseen = cluster.node("n1").status()["unseen_members"][0]
    await in_thread(kvp2p_at, cluster.node("n1"), "member", "remove", unseen, "--yes")
    token, _ = refused.popitem()
    await join(token)
    assert token not in refused


@pytest.mark.exhaustive
def test_status_is_well_with_a_member_whose_only_link_leads_to_a_follower() -> None:
    with running_cluster(4, has_faults=True) as cluster:
        choose_voters(cluster, "n1", "n2", "n3")
        let_lead(cluster, "n1")
        for other in ("n1", "n3"):
            cluster.set_link("n4", other, cut=True)
            cluster.set_link(other, "n4", cut=True)

        def is_well_with_one_link() -> bool:
            found = get(cluster, "n1", "cluster")
            links = [member["cells"]["LINKS"] for member in found.get("members", ())]
            return links == ["2/3", "3/3", "2/3", "1/3"] and found["state"] == "well"

        wait_until(is_well_with_one_link)
        told = kvp2p_at(cluster.node("n1"), "status", status=0).stderr
    assert "n4 has no link to n1 and n3. The cluster does not need these links." in told
