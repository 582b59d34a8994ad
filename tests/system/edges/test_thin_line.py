"""An edge behind a real connection of 32 kbit/s, with a round trip of 600 ms."""

import os

import pytest

from kvp2p.client import KeyPut
from scripts.programs.bench.edges.costs import PRICES
from scripts.programs.bench.edges.thin_line import (
    DELETE_BYTES_MAX,
    NAMESPACE,
    NIGHT_BYTES_MAX,
    OWN_WRITE_BYTES,
    SHORT_NIGHT,
    bytes_after_a_night,
    fill_with_prices,
    shop,
)
from scripts.programs.cluster.cluster import Cluster
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long]


@pytest.mark.exhaustive
def test_till_writes_and_reads_while_a_large_value_fills_its_line() -> None:
    receipts = os.urandom(24_000)  # they need longer than the usual deadline of a write
    with shop(edges=1) as site:
        (till,) = site.edges
        site.line.throttle(32)
        site.member.put(NAMESPACE, "video", os.urandom(400_000))
        till.put(NAMESPACE, "receipts", receipts)
        till.put(NAMESPACE, "sale", b"420")
        site.line.throttle(0, 0)
        assert site.member.get(NAMESPACE, "receipts") == receipts
        assert till.get(NAMESPACE, "sale") == b"420"


@pytest.mark.exhaustive
def test_edge_that_was_off_for_a_night_gets_little_more_than_the_changed_prices() -> None:
    with shop(1, SHORT_NIGHT) as site:
        keys = fill_with_prices(site, PRICES)
        assert 0 < bytes_after_a_night(site, keys, deleted=0) <= NIGHT_BYTES_MAX
        assert bytes_after_a_night(site, keys, deleted=3) <= NIGHT_BYTES_MAX + 3 * DELETE_BYTES_MAX


@pytest.mark.exhaustive
@pytest.mark.parametrize("edges", [1, 2])
def test_price_does_not_wait_behind_the_echo_of_a_queued_write(edges: int) -> None:
    report = os.urandom(OWN_WRITE_BYTES)
    with shop(edges) as site:
        site.line.throttle(32, up_kbps=2_000)
        before = site.line.bytes_to_site
        site.edges[-1].queue(NAMESPACE, [KeyPut("report", report)])
        wait_until(lambda: site.member.get(NAMESPACE, "report"))
        site.member.put(NAMESPACE, "price", b"1.09")
        wait_until(lambda: all(edge.get(NAMESPACE, "price") for edge in site.edges))
        assert site.line.bytes_to_site - before < OWN_WRITE_BYTES // 3
        assert all(edge.get(NAMESPACE, "report") == report for edge in site.edges)


def test_edge_says_that_it_copies_and_logs_its_rows() -> None:
    with Cluster(1, has_faults=True) as cluster, cluster.leader().client() as admin:
        admin.create_namespace("menu")
        admin.put_many("menu", {f"{key:04d}": os.urandom(2_000) for key in range(2_000)})
        edge = cluster.node(cluster.control.join({}, rights={"read": ["menu"]}))
        cluster.set_link("n1", edge.name, rate_kbps=256)
        cluster.control.launch(edge.record)
        wait_until(
            lambda: "a copy is under way" in cluster.command("status", "--url", edge.url).stderr
        )
        wait_until(lambda: b"a copy is under way" in edge.ask("GET", "/readyz").body)
        cluster.mend_links()
        cluster.control.wait_until_ready(edge.name)
        finished = edge.log.read_text().partition("snapshot_started")[2]
        assert "stored_rows=2000" in finished.partition("snapshot_finished")[2]
