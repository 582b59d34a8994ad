"""The handshakes of a site do not block its thin uplink."""

from random import Random

import pytest

from kvp2p.core.data.operations import CreateNamespace, Put
from kvp2p.core.data.sites import Rights, SiteRow, site_creation
from kvp2p.core.ids import NamespaceId
from kvp2p.core.state.chunk_rows import shown_row
from tests.simulator.features.edges.hosts import EdgeHost
from tests.simulator.features.edges.mesh import Mesh
from tests.simulator.features.edges.thin_lines import RATES, ROUND_TRIP_MS
from tests.simulator.seeds import Seeds
from tests.simulator.world.cluster import Cluster, ClusterPlan
from tests.tiers import sample

MENU = NamespaceId(b"m" * 16)
RATE = min(RATES)
VALUE = Random(0).randbytes(270_000)


def start_site(edges: int) -> Mesh:
    seeds = Seeds(0)
    cluster = Cluster(seeds, ClusterPlan(nodes=3))
    mesh = Mesh(cluster, seeds, EdgeHost)
    mesh.around.is_traced = False
    cluster.start()
    cluster.run_for(3)
    mesh.create_signing_key()
    cluster.commit(CreateNamespace(MENU, cluster.account, "menu"))
    cluster.commit(site_creation("shop", SiteRow(Rights(write=("menu",)))))
    cluster.commit(*(mesh.join(f"till-{number}", "shop") for number in range(edges)))
    cluster.run_for(1)
    for edge in mesh.edges:
        edge.start()
    cluster.run_for(20)
    return mesh


def has_value(edge: EdgeHost) -> bool:
    with edge.store.read() as txn:
        return shown_row(txn, MENU, b"large") is not None


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize(
    "fault", sample(["traffic before", "traffic meanwhile", "power cut"], in_ci=["power cut"])
)
def test_value_reaches_eight_edges_at_about_the_rate_of_their_line(fault: str) -> None:
    mesh = start_site(8)
    cluster, uplink = mesh.cluster, mesh.network.uplink("shop")
    uplink.throttle(RATE, ROUND_TRIP_MS)
    cluster.run_for(20)

    def carry_other_traffic() -> None:
        uplink.down.carry(4 * RATE, cluster.schedule.now_ns)

    if fault == "traffic before":
        carry_other_traffic()
        cluster.run_for(4)
    elif fault == "power cut":
        for edge in mesh.edges:
            edge.crash(mesh.edges, is_silent=True)
        for edge in mesh.edges:
            edge.start()
    cluster.commit(Put(MENU, b"large", VALUE, is_chunked=True))
    cluster.run_for(2)
    if fault == "traffic meanwhile":
        carry_other_traffic()
    within_s = 1.5 * len(VALUE) / RATE
    cluster.reach("all edges have the value", within_s, lambda: all(map(has_value, mesh.edges)))
