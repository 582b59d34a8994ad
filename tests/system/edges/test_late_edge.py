"""A real edge of 0.2.1, whose member has gone on to this release."""

import pytest

from scripts.programs.cluster.node import Node, set_checkout
from scripts.programs.other_commits import checkout_of
from tests.node_logs import folder_for_nodes
from tests.system.edges.rig import EdgeCluster
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.exhaustive, pytest.mark.deadline_s(600)]
SALE = b'[{"op": "increment", "key": "sold"}]'
ADVICE = "upgrade kvp2p on edge-late"


def upgrade(node: Node) -> None:
    assert node.stop() == 0
    set_checkout(node.directory, None)
    node.start()


def test_late_edge_is_told_to_upgrade_serves_reads_and_delivers_its_outbox_later() -> None:
    old = checkout_of("0.2.1")
    with folder_for_nodes() as folder, EdgeCluster(1, directory=folder, checkout=old) as cluster:
        member = cluster.member
        cluster.admin.put("menu", "price", "4")
        cluster.admin.set_site("shop", queue=["menu"])
        till = cluster.join_edge("edge-late", site="shop", checkout=old)
        upgrade(member)
        for _ in range(3):
            assert till.ask("POST", "/v1/menu", SALE, Prefer="respond-async").status == 202
        wait_until(lambda: ADVICE in till.ask("GET", "/admin/v1/status").body.decode())
        wait_until(lambda: ADVICE in member.log.read_text())
        wait_until(lambda: ADVICE in member.command("edge", "list", "--json").stdout)
        assert till.stop() == 0
        till.start()
        assert till.ask("GET", "/v1/menu/price").body == b"4"
        assert member.ask("GET", "/v1/menu/sold").status == 404

        upgrade(till)
        wait_until(lambda: till.ask("GET", "/v1/menu/sold").body == b"3")
        assert member.ask("GET", "/v1/menu/sold").body == b"3"
