"""A shop with edges of 0.1.0, 0.2.0 and 0.2.1 sells while members of 0.2.1 are upgraded.

`scripts/chaos --upgrade-from` adds faults, but has only two releases at a time.
"""

import json
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from kvp2p.client import KeyIncrement, KeyPut
from kvp2p.version import CLUSTER_VERSIONS, __version__
from scripts.programs.cluster.node import Node, set_checkout
from scripts.programs.other_commits import checkout_of, has_history
from tests.node_logs import folder_for_nodes
from tests.system.cluster.rig import kvp2p_at
from tests.system.edges.rig import EdgeCluster
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.exhaustive, pytest.mark.deadline_s(900)]
WITHOUT_OUTBOX = "0.1.0"
RECEIPT = bytes(range(256)) * 400  # a new edge gets a write of this size back as an echo


def code_of(release: str) -> Path | None:
    """A copy without the history can only rehearse the steps, with its own code."""
    return checkout_of(release) if has_history() else None


class Business:
    """In each round, head office raises a price, each edge is read, and each till queues a sale."""

    def __init__(self, cluster: EdgeCluster, edges: Sequence[Node], tills: Sequence[Node]) -> None:
        self.cluster, self.edges, self.tills = cluster, edges, tills
        self.rounds = 0
        self.is_closing = threading.Event()

    def run(self) -> None:
        office = self.cluster.client(retry_s=60)
        with ExitStack() as stack:
            clients = {edge: stack.enter_context(edge.client(retry_s=0)) for edge in self.edges}
            shown = dict.fromkeys(self.edges, 0)
            while not self.is_closing.wait(0.05):
                office.put("menu", "price", str(self.rounds + 1))
                for edge, client in clients.items():
                    price = int(client.get("menu", "price") or b"")
                    assert price >= shown[edge], f"{edge.name} has gone back to an older price"
                    shown[edge] = price
                for till in self.tills:
                    clients[till].queue("sales", [KeyIncrement(f"shop/{till.name}")])
                self.rounds += 1


@contextmanager
def running(business: Business) -> Iterator[None]:
    with ThreadPoolExecutor(1) as pool:
        done = pool.submit(business.run)
        try:
            yield
        finally:
            business.is_closing.set()
            done.result()


def check_that_business_goes_on(business: Business) -> None:
    """Check that each edge gets a new price, and that a new sale of each till arrives."""
    office, target = business.cluster.client(), business.rounds + 5
    wait_until(lambda: business.rounds >= target)
    for edge in business.edges:
        wait_until(lambda: int(edge.ask("GET", "/v1/menu/price").body) >= target)  # noqa: B023
    for key in [f"shop/{till.name}" for till in business.tills]:
        wait_until(lambda: int(office.get("sales", key) or 0) >= target)  # noqa: B023


def upgrade(member: Node) -> None:
    """Take the steps of the guide."""
    assert member.stop() == 0
    set_checkout(member.directory, None)
    member.start()
    wait_until(lambda: member.command("status").returncode == 0)


@pytest.fixture
def cluster() -> Iterator[EdgeCluster]:
    with (
        folder_for_nodes() as folder,
        EdgeCluster(3, directory=folder, checkout=code_of("0.2.1")) as cluster,
    ):
        cluster.admin.create_namespace("sales")
        cluster.admin.put("menu", "price", "0")
        cluster.admin.set_site("shop", read=["menu"], queue=["sales"])
        yield cluster


def test_edges_of_three_releases_get_each_price_and_lose_no_sale_during_an_upgrade(
    cluster: EdgeCluster,
) -> None:
    edges = {
        release: cluster.join_edge(
            f"edge-{release.replace('.', '-')}", site="shop", checkout=code_of(release)
        )
        for release in ("0.1.0", "0.2.0", "0.2.1")
    }
    tills = [edge for release, edge in edges.items() if release != WITHOUT_OUTBOX]
    business = Business(cluster, [*edges.values()], tills)
    with running(business):
        for member in cluster.members:
            check_that_business_goes_on(business)
            upgrade(member)
        kvp2p_at(cluster.member, "cluster", "finalize", "--yes")
        assert cluster.leader().metric("kvp2p_node_cluster_version") == CLUSTER_VERSIONS.newest
        check_that_business_goes_on(business)

        # What cluster version 3 adds must not stop the older edges.
        kvp2p_at(cluster.member, "site", "grant", "shop", "--write-prefix", "sales={site}/", "-y")
        kvp2p_at(cluster.member, "namespace", "quota", "sales", "--keys", "100")
        edges[__version__] = new = cluster.join_edge("new", site="shop")
        sale = (KeyIncrement("shop/new"), KeyPut("shop/receipt", RECEIPT))
        with new.client() as till:
            for _ in range(2):
                till.queue("sales", sale, idempotency_key="sale-1")
        check_that_business_goes_on(business)

    totals = {f"shop/{till.name}": str(business.rounds).encode() for till in tills}
    totals |= {"shop/new": b"1", "shop/receipt": RECEIPT}
    office = cluster.client()
    wait_until(lambda: {key: office.get("sales", key) for key in totals} == totals)
    for namespace in ("menu", "sales"):
        kvp2p_at(cluster.member, "wait", namespace)
    for edge in edges.values():
        with edge.client() as client:
            assert client.get("menu", "price") == str(business.rounds).encode()
            assert {key: client.get("sales", key) for key in totals} == totals
    listed = json.loads(kvp2p_at(cluster.member, "edge", "list", "--json").stdout)["edges"]
    if has_history():
        assert {edge["release"] for edge in listed} == {*edges}
    kvp2p_at(cluster.member, "status")
