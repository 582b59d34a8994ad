"""An operator lists, rewinds and removes a real edge."""

import shutil
from pathlib import Path

import pytest

from kvp2p.server.offline.backup import make_backup
from kvp2p.server.offline.restore_backup import restore_backup
from tests.system.edges.rig import edge_cluster
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long]


def test_edge_beyond_the_fork_is_named_until_it_is_rewound(tmp_path: Path) -> None:
    with edge_cluster() as cluster:
        member = cluster.member
        admin = cluster.admin
        edge = cluster.join_edge("till")
        wait_until(lambda: admin.edges().summary.states["current"] == 1)
        assert [(listed.upstream, listed.lag_ms) for listed in admin.edges().edges] == [("n1", 0)]
        make_backup(member.directory, tmp_path / "backup")
        lost = admin.put("menu", "lost", "only the edge will have this")
        wait_until(lambda: edge.ask("GET", "/v1/menu/lost").status == 200)
        assert member.stop() == 0
        shutil.rmtree(member.directory)
        restore_backup(tmp_path / "backup", member.directory, leads_alone=True)
        member.start()
        wait_until(lambda: admin.edges().summary.beyond_fork_names == ["till"])
        assert edge.ask("GET", "/v1/menu/lost").status == 200

        assert edge.stop() == 0  # or it would wait for up to 30 s until it asks again
        admin.rewind_edges(admin.edges().epoch)
        edge.start()
        wait_until(lambda: edge.ask("GET", "/v1/menu/lost").status == 404)
        assert edge.ask("GET", "/v1/menu/lost", KV_Min_Version=lost).code == "version_lost"
        wait_until(lambda: admin.edges().summary.states["current"] == 1)
        assert admin.edges().summary.beyond_fork == 0

        admin.remove_edge("till")
        wait_until(lambda: b"removed, replaced or forgotten" in edge.ask("GET", "/readyz").body)
        assert admin.edges().edges == []
