"""A restored cluster runs within reach of the original, and of its edges."""

from pathlib import Path

import pytest

from kvp2p import Client
from kvp2p.core.errors import ConfigError
from kvp2p.server.supervisor.data_directory import create_member
from tests.system.edges.rig import Served, edge_cluster
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long]


def member_names(node: Served) -> list[str]:
    return sorted(one["name"] for one in node.status()["members"])


def test_restored_node_at_the_address_of_a_lost_member_stays_apart(tmp_path: Path) -> None:
    with edge_cluster(tmp_path) as cluster:
        original, lost = cluster.member, cluster.add_member("n2", cluster.member)
        cluster.admin.put("menu", "soup", "old")
        with lost.client() as lost_admin:  # the token names the address of this member
            join_token = lost_admin.admin("POST", "/join-tokens", {})["join_token"]
        epoch = cluster.admin.edges().epoch
        restored = cluster.restore("r1", lost.config.mesh_port)
        lost.stop()
        restored.start()
        restored.wait_until_ready()
        wait_until(lambda: "not_admitted" in original.log())
        with pytest.raises(ConfigError, match="Create a new token on a member"):
            create_member(tmp_path / "late", "late", join_token)

        old_ca = str(original.directory / "ca.pem")
        https = restored.url.replace("http:", "https:")
        with Client(https, cluster.token, ca_file=old_ca) as client:
            client.put("menu", "soup", "restored")
        new = cluster.add_member("n2", restored)
        assert new.ask("GET", "/v1/menu/soup").body == b"restored"
        assert member_names(restored) == ["n2", "r1"]

        cluster.admin.put("menu", "bread", "new")
        assert original.ask("GET", "/v1/menu/soup").body == b"old"
        assert (member_names(original), cluster.admin.edges().epoch) == (["n1", "n2"], epoch)
        assert "other_epoch" not in original.log() + restored.log()
        assert restored.ask("GET", "/v1/menu/bread").status == 404
