"""`kvp2p worker serve` restarts at a node that still has the release before its own."""

import pytest

from scripts.programs.cluster.cluster import Cluster
from tests.programs import is_listening
from tests.system.workers.rig import Site, release
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long]


def test_restart_at_a_lagging_edge_keeps_the_newer_release(site: Site, cluster: Cluster) -> None:
    edge = cluster.add_edge(read=[site.app, site.data], write_only=[site.health])
    with cluster.partition(edge):
        site.deploy(release("second"))
        machine = site.serve(urls=[cluster.leader().url], runs="second")
        machine.command.process.terminate()
        machine.command.process.wait()
        wait_until(lambda: not is_listening(machine.port))
        machine = site.serve(urls=[edge.url], runs="second")
        machine.command.wait_for("behind the state that this program has")
        assert machine.get("/name.txt") == (200, b"second")
        configurations = machine.state.glob("running/*/config.capnp")  # they have had the token
        assert {file.stat().st_mode & 0o777 for file in configurations} == {0o600}
