"""The pages of the edges in Chromium: three real members, and 10 000 edges in 500 sites."""

import re
from collections.abc import Callable, Iterator

import pytest
from playwright.sync_api import Locator, Page, expect

from kvp2p import Client
from kvp2p.core.data.outbox import OutboxReport
from kvp2p.core.edges.shown import Fetching
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from scripts.programs.screenshots.browser import button, link, sign_in
from scripts.programs.screenshots.sample_data import ATTACK
from scripts.programs.screenshots.sample_edges import SampleEdge, admit, report, sample_mesh
from tests.console.person import accessibility_faults, confirm, row_with
from tests.system.cluster.rig import running_cluster
from tests.waiting import wait_until

pytestmark = pytest.mark.long
EDGES = sample_mesh(("n1", "n2", "n3"), 500, 20)
# A page with 10 000 rows has over 100 000 elements, and a refresh of it takes seconds.
ELEMENTS_MAX = 3_000
ANSWER_BYTES_MAX = 150_000
AddEdges = Callable[[list[SampleEdge]], None]


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with running_cluster(3) as running:
        admit(running.node("n1"), EDGES)
        yield running


@pytest.fixture
def add_edges(cluster: Cluster, kv: Client) -> Iterator[AddEdges]:
    """Return a function that admits edges and lets them report. They are removed after the test."""
    admitted: list[SampleEdge] = []

    def admit_and_report(edges: list[SampleEdge]) -> None:
        admit(cluster.node("n1"), edges)
        admitted.extend(edges)
        report(cluster.members, edges)

    yield admit_and_report
    for edge in admitted:
        kv.remove_edge(edge.name)
    for site in {edge.site for edge in admitted}:
        kv.remove_site(site)


def item_of(within: Locator, page: Page, name: str) -> Locator:
    """Return the item of a tree that has this edge, with the edges that it feeds."""
    return within.get_by_role("listitem").filter(has=page.get_by_text(name, exact=True)).last


@pytest.mark.exhaustive
def test_mesh_of_ten_thousand_edges_is_drawn_and_searched_in_a_small_page(
    page: Page, node: Node, cluster: Cluster
) -> None:
    report(cluster.members, EDGES)
    wait_until(lambda: all(edge["release"] for edge in node.administer("GET", "edges")["edges"]))
    # On a busy machine, the first reports are too old by now.
    paris = [edge for edge in EDGES if edge.site == "paris-1"]
    report(cluster.members, [*EDGES[::20], *paris])
    with page.expect_response("**/admin/v1/edges?*") as answer:
        sign_in(page, node.url, node.token, "edges")
    expect(page.get_by_role("heading", name="10,000 edges in 500 sites")).to_be_visible()
    mesh = page.get_by_role("region", name="Members and their sites")
    expect(mesh.get_by_role("heading")).to_have_text(
        ["n1 163 sites", "n2 163 sites", "n3 161 sites", "No link to a member 13 sites"]
    )
    expect(mesh.get_by_role("link")).to_have_count(500)
    expect(mesh.get_by_role("link", name=re.compile(r"^paris-1 lag 9 min"))).to_be_visible()
    assert page.locator("*").count() < ELEMENTS_MAX
    assert len(answer.value.body()) < ANSWER_BYTES_MAX
    assert accessibility_faults(page) == []

    report(cluster.members, paris)
    page.get_by_role("searchbox").fill("PARIS-1-till-3")
    expect(page.get_by_role("row")).to_have_count(2)
    expect(row_with(page, "paris-1-till-3")).to_contain_text("It reports 'the disk is too full")
    link(page, "paris-1").click()
    tree = page.get_by_role("region", name="Tree of edges")
    branch = item_of(tree, page, "paris-1-till-3").locator("strong")
    expect(branch).to_have_text([f"paris-1-till-{number}" for number in (3, 6, 12, 13, 7, 14, 15)])
    expect(item_of(tree, page, "paris-1-till-20")).to_contain_text("lag ? seen 5 h ago")
    assert accessibility_faults(page) == []
    button(page, "Remove paris-1-till-3").click()
    confirm(page, "Remove")
    expect(tree.locator("ul strong")).to_have_count(19)
    expect(tree.get_by_text("paris-1-till-3", exact=True)).to_have_count(0)


def test_page_of_sites_says_why_one_is_behind_and_manages_its_join_tokens(
    page: Page, node: Node, add_edges: AddEdges
) -> None:
    slow = [SampleEdge("slow", "bergen", "n1", "n1", 9_000, fetching=Fetching(0, 1, 4_096, 1_024))]
    add_edges(slow)
    sign_in(page, node.url, node.token, "sites")
    row = row_with(page, "bergen")
    expect(row).to_contain_text(re.compile(r"1 behind.*1 large value: 1 KiB of 4 KiB.*menu-\*"))
    expect(row.get_by_role("progressbar")).to_have_js_property("position", 0.25)
    assert page.locator("*").count() < ELEMENTS_MAX
    page.get_by_role("searchbox").fill("berg")
    button(page, "Add edges to bergen").click()
    page.get_by_label("Machines").fill("7")
    button(page, "Create join token").click()
    expect(page.get_by_label("Run this on each")).to_have_value(re.compile("kvp2p init"))
    confirm(page, "Close")
    expect(row_with(page, "edges to bergen")).to_contain_text("0 of 7")
    assert accessibility_faults(page) == []
    row_with(page, "edges to bergen").get_by_role("button").click()
    confirm(page, "Revoke")
    expect(page.get_by_text("0 usable join tokens.")).to_be_visible()


@pytest.mark.exhaustive
def test_right_to_queue_and_outbox_are_shown_and_a_removal_warns(
    page: Page, node: Node, kv: Client, add_edges: AddEdges
) -> None:
    busy = [SampleEdge("busy", "riga", "n1", "n1", outbox=OutboxReport(3, 1, 300_000))]
    add_edges(busy)
    kv.set_site("riga", queue=["orders-1"])
    sign_in(page, node.url, node.token, "sites")
    page.get_by_role("searchbox").fill("riga")
    expect(row_with(page, "riga")).to_contain_text("orders-1")
    link(page, "riga").click()
    writes = "3 waiting for 5 min, 1 failed"
    expect(page.get_by_role("region", name="Tree of edges")).to_contain_text(writes)
    link(page, "Edges").first.click()
    expect(row_with(page, "busy")).to_contain_text(writes)
    button(page, "Remove busy").click()
    expect(page.get_by_role("dialog")).to_contain_text(f"reported queued writes: {writes}")


@pytest.mark.exhaustive
def test_silent_till_has_an_unknown_outbox_and_the_delete_of_its_namespace_warns(
    page: Page, node: Node, kv: Client, add_edges: AddEdges
) -> None:
    add_edges([SampleEdge("dead", "tartu", "n1", "n1", age_ms=3_600_000)])
    kv.create_namespace("receipts")
    kv.set_site("tartu", queue=["receipts"])
    sign_in(page, node.url, node.token, "edges")
    page.get_by_role("searchbox").fill("tartu")
    expect(row_with(page, "dead").locator("[data-title=Outbox]")).to_have_text("unknown")
    expect(page.get_by_role("columnheader", name="Arrived until")).to_be_visible()
    button(page, "Remove dead").click()
    expect(page.get_by_role("dialog")).to_contain_text("Its outbox is unknown")
    confirm(page, "Cancel")
    link(page, "Keys").first.click()
    button(page, "Delete receipts").click()
    expect(page.get_by_role("dialog")).to_contain_text("Edges of 1 site may queue writes here")


def test_edges_that_lie_are_drawn_once_and_their_texts_stay_texts(
    page: Page, node: Node, add_edges: AddEdges
) -> None:
    attack = f'<img src=x onerror="{ATTACK}">' + "W" * 900
    liars = [
        SampleEdge("a", "liars", "n1", "b", problem=attack),
        SampleEdge("b", "liars", "n1", "a"),
        SampleEdge("c", "liars", "n1", "c"),
        SampleEdge("n2", "liars", "n1", "n2"),
        SampleEdge("d", "liars", "n1", "__proto__"),
    ]
    add_edges(liars)
    page.set_viewport_size({"width": 320, "height": 640})
    sign_in(page, node.url, node.token, "edges/liars")
    expect(page.get_by_text(attack)).to_be_visible()
    expect(page.locator(".tree ul strong")).to_have_text(["n2", "d", "a", "b", "c"])
    assert page.evaluate("[document.documentElement.scrollWidth, window.hacked]") == [320, None]


def test_edge_with_an_unknown_signing_key_is_not_shown_as_current(
    page: Page, node: Node, add_edges: AddEdges
) -> None:
    deceived = [SampleEdge("deceived", "rome", "n1", "n1", key=(1, bytes(32)))]
    add_edges(deceived)
    sign_in(page, node.url, node.token, "edges")
    expect(page.get_by_text("An unknown signing key is reported by 1 edge.")).to_be_visible()
    expect(row_with(page, "deceived")).to_contain_text(re.compile(r"behind.*join again"))
