"""A restored cluster runs within reach of the original, and of its edges."""

from functools import partial
from itertools import islice
from pathlib import Path

import pytest

from kvp2p import Client
from kvp2p.core.errors import ConfigError
from kvp2p.server.offline.data_directory import create_member
from kvp2p.testing.ports import choose_ports
from scripts.programs.cluster.node import Node
from tests.system.edges.rig import edge_cluster
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long]


def member_names(node: Node) -> list[str]:
    return sorted(member["name"] for member in node.status()["members"])


def has_restored_data(edge: Node) -> bool:
    return edge.ask("GET", "/v1/menu/soup").body == b"restored"


@pytest.mark.exhaustive
def test_restored_node_at_the_address_of_a_lost_member_stays_apart(tmp_path: Path) -> None:
    with edge_cluster() as cluster:
        original = cluster.member
        lost = cluster.add_member()
        cluster.admin.put("menu", "soup", "old")
        join_token = lost.administer("POST", "join-tokens")["join_token"]  # it has its address
        epoch = cluster.admin.edges().epoch
        restored = cluster.restore_copy("r1", lost.record.mesh_port)
        assert lost.stop() == 0
        restored.start()
        wait_until(lambda: "not_admitted" in original.log.read_text())
        with pytest.raises(ConfigError, match="Create a new token on a member"):
            create_member(tmp_path / "late", "late", join_token)

        old_ca = str(original.directory / "ca.pem")
        https = restored.url.replace("http:", "https:")
        with Client(https, cluster.limited_token, ca_file=old_ca) as client:
            client.put("menu", "soup", "restored")
        new = cluster.join_member("n2", restored)
        assert new.ask("GET", "/v1/menu/soup").body == b"restored"
        assert member_names(restored) == ["n2", "r1"]

        cluster.admin.put("menu", "bread", "new")
        assert original.ask("GET", "/v1/menu/soup").body == b"old"
        assert (member_names(original), cluster.admin.edges().epoch) == (["n1", "n2"], epoch)
        assert "other_epoch" not in original.log.read_text() + restored.log.read_text()
        assert restored.ask("GET", "/v1/menu/bread").status == 404


def test_edges_follow_a_restored_cluster_only_after_their_adoption() -> None:
    with edge_cluster() as cluster:
        (port,) = choose_ports(1)
        cluster.admin.put("menu", "soup", "old")
        relay = cluster.join_edge("relay", {"join": [f"wss://127.0.0.1:{port}"]}, site="shop")
        till = cluster.join_edge("till", site="shop")  # it will need a tunnel through the relay
        restored = cluster.restore_copy("r1", port)
        lost = cluster.admin.put("menu", "later", "only the edges will have this")
        restored.start()
        with till.client() as reader, restored.client() as admin:
            admin.put("menu", "soup", "restored")
            new = cluster.join_edge("new", admin=admin)
            assert new.ask("GET", "/v1/menu/soup").body == b"restored"
            assert "Waiting for adoption: 2 edges" in restored.command("status").stderr
            assert "use --yes" in restored.command("edge", "adopt").stderr
            wait_until(lambda: till.ask("GET", "/v1/menu/later").status == 200)
            watch = reader.watch("menu")
            assert [event.key for event in islice(watch, 3)] == ["later", "soup", ""]

            assert cluster.member.stop() == 0
            wait_until(lambda: "`kvp2p edge adopt`" in str(relay.status()))
            for edge in (relay, till):
                assert edge.ask("GET", "/readyz").status == 200
                assert edge.ask("GET", "/v1/menu/soup").body == b"old"

            assert "Adopted 2 edges" in restored.command("edge", "adopt", "--yes").stderr
            for edge in (relay, till):
                wait_until(partial(has_restored_data, edge))
                assert edge.ask("GET", "/v1/menu/later").status == 404
            for node in (restored, till):
                assert node.ask("GET", "/v1/menu/soup", KV_Min_Version=lost).code == "version_lost"
            changes = [(event.event, event.key) for event in islice(watch, 3)]
            assert changes == [("reset", ""), ("put", "soup"), ("ready", "")]
        assert "`kvp2p edge adopt`" in relay.log.read_text()
