"""A real edge meets a neighbour that claims a loopback address, and a new signing key."""

import socket

import pytest

from kvp2p.runtime.config import CONFIG_FILE
from tests.system.edges.rig import edge_cluster
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long]


def test_edge_dials_no_claimed_loopback_address_and_follows_a_new_key() -> None:
    with edge_cluster() as cluster:
        admin = cluster.admin
        liar = cluster.join_edge("liar", site="shop")
        wait_until(lambda: admin.edges().edges[0].url)
        assert liar.stop() == 0
        till = cluster.join_edge("till", site="shop")
        assert till.stop() == 0
        settings = till.directory / CONFIG_FILE
        settings.write_text('advertise = "192.0.2.1"\n' + settings.read_text())
        with socket.create_server(("127.0.0.1", liar.record.mesh_port)) as service:
            till.start()
            wait_until(lambda: "neighbour_not_dialled" in till.log.read_text())
            service.setblocking(False)
            with pytest.raises(BlockingIOError):
                service.accept()

        admin.admin("POST", "/authority/rotate")
        wait_until(
            lambda: "snapshot_finished" in till.log.read_text().partition("signing_key_changed")[2]
        )
        wait_until(lambda: admin.edges().edges[1].state == "current")
        assert [edge.signing_key for edge in admin.edges().edges] == ["old", "present"]
