"""An operator looks after three nodes in Chromium."""

import re
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from kvp2p.version import CLUSTER_VERSIONS, __version__
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from scripts.programs.screenshots.browser import button, link, sign_in
from tests.console.person import accessibility_faults, confirm, dialog, row_with
from tests.shared_cluster import SharedCluster
from tests.system.cluster.rig import kvp2p_at, let_lead, running_cluster
from tests.waiting import wait_until

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def shared() -> Iterator[SharedCluster[Cluster]]:
    """Three nodes that answer only HTTPS, as on several machines."""
    settings: dict[str, object] = {"http.plain_http": "never"}
    with closing(SharedCluster(lambda: running_cluster(3, settings=settings))) as shared:
        yield shared


@pytest.fixture
def cluster(shared: SharedCluster[Cluster]) -> Cluster:
    return shared.get()


@pytest.mark.exhaustive
def test_plots_add_up_the_intervals_of_all_nodes(page: Page, node: Node) -> None:
    """tests/http/api/test_console_routes.py checks that the intervals of a node are right."""
    end = int(time.time()) // 10 * 10
    interval = {"end": end, "reads": [90, 10, 0], "writes": [0, 0, 0]}
    document = {"now": end + 5, "interval_s": 10, "bounds_s": [0.001, 0.011]}
    page.route(
        "**/traffic?*", lambda route: route.fulfill(json={**document, "intervals": [interval]})
    )
    sign_in(page, node.url, node.token, "cluster")
    reads, latency = (
        page.get_by_role("slider", name=name) for name in ("Reads per", "Read latency")
    )
    expect(reads).to_have_attribute("aria-valuetext", re.compile(r": 30$"))
    expect(latency).to_have_attribute("aria-valuetext", re.compile(r"median 556 µs, p99 10 ms$"))
    page.get_by_label("Node of the plots").select_option(label="n2")
    expect(reads).to_have_attribute("aria-valuetext", re.compile(r": 10$"))
    reads.press("ArrowLeft")
    expect(reads).to_have_attribute("aria-valuetext", re.compile(r"nothing measured$"))


def test_cluster_page_shows_the_release_and_the_cluster_version(page: Page, node: Node) -> None:
    """The same remark has the next step of an upgrade: see tests/schema/status/test_releases.py."""
    sign_in(page, node.url, node.token, "cluster")
    expect(page.get_by_label("Remarks")).to_contain_text(
        f"The release is {__version__}, and the cluster version is {CLUSTER_VERSIONS.newest}."
    )


def test_operator_moves_the_leadership_and_changes_settings(
    page: Page, node: Node, cluster: Cluster
) -> None:
    let_lead(cluster, "n1")
    sign_in(page, node.url, node.token, "members")
    for name in ("n2", "n3"):  # n1 sends the second command on to n2
        button(page, f"Make leader {name}").click()
        confirm(page, "Move")
        expect(row_with(page, name).get_by_text("leader", exact=True)).to_be_visible()
        assert cluster.node(name).status()["leader"]
    button(page, "Change settings").click()
    page.get_by_label("Replace after").fill("600")
    page.get_by_role("radio", name=re.compile(r"^all")).check()
    confirm(page, "Save")
    expect(page.get_by_text("gone for 600 s")).to_be_visible()
    settings = {"acknowledge": "all", "voters": 3, "replace_after_s": 600}
    settings["keep_deleted_s"] = 604_800
    assert settings.items() <= node.administer("GET", "settings").items()
    node.administer("PUT", "settings", acknowledge="majority")
    button(page, "Journal").click()
    expect(dialog(page)).to_contain_text("No journal has rows.")


@pytest.mark.exhaustive
def test_node_of_another_epoch_rejoins_and_shows_its_journal(page: Page, node: Node) -> None:
    """The epoch and the journal are invented. tests/cli has real ones."""
    document = node.administer("GET", "cluster")
    _, peer, left = document["members"]
    other = {"node_id": peer["node_id"], "has_leader": True, "would_lose_rows": True}
    left["status"] |= {"other_epochs": [other], "journal_rows": 1}
    page.route("**/admin/v1/cluster", lambda route: route.fulfill(json=document))
    sign_in(page, node.url, node.token, "members")
    button(page, "Rejoin n3").click()
    expect(dialog(page)).to_contain_text("It has writes that n2 lacks.")
    with page.expect_response(f"**/admin/v1/nodes/{left['node_id']}/leader/rejoin") as answer:
        confirm(page, "Rejoin")
    assert answer.value.status == 204

    row = {"time_ms": 1, "namespace": "s", "key": "k", "conflict": True, "note": "why"}
    step = node.administer("GET", f"nodes/{left['node_id']}/leader/journal") | {"rows": [row]}
    page.route("**/leader/journal", lambda route: route.fulfill(json=step))
    button(page, "Journal").click()
    expect(dialog(page)).to_contain_text("conflict; why")


@pytest.mark.exhaustive
def test_join_token_admits_a_machine_that_can_be_removed_again(
    page: Page, node: Node, cluster: Cluster, short_tmp_path: Path
) -> None:
    sign_in(page, node.url, node.token, "members")
    button(page, "Add a machine").click()
    button(page, "Create join token").click()
    command = page.get_by_label("Run this on the new machine").input_value()
    confirm(page, "Close")
    kvp2p_at(node, *command.replace("./node", str(short_tmp_path / "n4")).split()[1:])
    button(page, "Remove the unknown node").click()
    confirm(page, "Remove")
    expect(row_with(page, "the unknown node")).to_have_count(0)

    old = node.administer("GET", "authority")["fingerprint"]
    button(page, "Rotate").click()
    confirm(page, "Rotate")
    expect(page.get_by_text(old)).to_have_count(0)
    with page.expect_download() as download:
        button(page, "Download ca.pem").click()
    new = download.value.path().read_text()
    # A member replaces its ca.pem, and its gateway takes the new certificate within a second.
    members = cluster.members
    wait_until(lambda: all(Path(member.ca_file).read_text() == new for member in members))
    wait_until(lambda: all(map(Node.is_ready, members)))
    assert new == node.administer("GET", "authority")["certificate"]


@pytest.mark.exhaustive
def test_lost_nodes_are_explained_as_by_kvp2p_status_and_can_be_replaced(
    page: Page, node: Node, shared: SharedCluster[Cluster]
) -> None:
    cluster = shared.use_up()
    let_lead(cluster, "n3")
    sign_in(page, node.url, node.token, "cluster")
    expect(page.get_by_role("heading", name="All members are ready")).to_be_visible()
    expect(row_with(page, "n3")).to_contain_text(re.compile(r"leader.*yes.*2/2.*iB free"))
    problems = page.get_by_role("list", name="Needs attention")
    expect(problems).to_have_count(0)
    cluster.kill("n2")
    expect(problems).to_contain_text("no link to n2, and writes stop if another one is lost.")
    cluster.kill("n3")
    expect(problems).to_contain_text("No member can lead, because too few voters can vote")
    expect(page.get_by_role("heading", name="No node accepts writes")).to_be_visible()
    shown = page.get_by_role("region", name="State").get_by_role("listitem")
    deadline = time.monotonic() + 60
    while True:  # the sentences change for some seconds after the loss
        *printed, last = kvp2p_at(node, "status", status=6).stderr.replace("`", "").splitlines()
        if sorted(shown.all_inner_texts()) == sorted(printed):
            break
        assert time.monotonic() < deadline, (shown.all_inner_texts(), printed)
    assert last == f"The console is at {node.url}/console/"
    assert accessibility_faults(page) == []

    link(page, "Members").click()
    button(page, "Force to lead n1").click()
    expect(dialog(page)).to_contain_text("Writes that only n3 has may be lost.")
    confirm(page, "Force to lead")
    for name in ("n2", "n3"):
        button(page, f"Remove {name}").click()
        confirm(page, "Remove")
        expect(row_with(page, name)).to_have_count(0)
    link(page, "Cluster").click()
    expect(page.get_by_text("The only member answers.")).to_be_visible()
    cluster.kill("n1")
    expect(page.get_by_role("alert").first).to_contain_text("does not answer")
    expect(page.get_by_text("No answer, so the state is unknown")).to_be_visible()
