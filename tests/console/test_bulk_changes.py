"""The console's changes of many keys are marked, and keep what the history cannot hold."""

import json
import re
from collections.abc import Iterator

import pytest
from playwright.sync_api import Page, Route, expect

from kvp2p import Client
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from scripts.programs.screenshots.browser import button, sign_in
from tests.console.person import dialog, finish_job
from tests.system.cluster.rig import kvp2p_at, running_cluster

pytestmark = pytest.mark.long

HISTORY_BYTES = 1_000_000


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with running_cluster(1, settings={"store.history_bytes_max": HISTORY_BYTES}) as running:
        yield running


def delete_prefix(page: Page, report: str) -> None:
    page.get_by_label("Select app/", exact=True).check()
    button(page, "Delete").click()
    finish_job(page, "Delete", report)


def test_half_done_delete_is_marked_until_it_is_repeated(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    kv.put_many(namespace, {f"app/{number:03}": "" for number in range(300)})

    def refuse_last_batch(route: Route) -> None:
        if "app/299" not in (route.request.post_data or ""):
            return route.continue_()
        error = {"code": "bad_request", "message": "no", "retryable": False, "applied": "no"}
        return route.fulfill(status=400, json={"error": error})

    page.route(re.compile("/v1/"), refuse_last_batch)
    token = node.new_token("read", "write", prefixes=["ap"])
    sign_in(page, node.url, token, f"keys/{namespace}")
    delete_prefix(page, "Sync waits until you repeat this")
    [mark] = kv.list(namespace, ".kvp2p/")
    assert (mark.name[:-16], mark.metadata) == (".kvp2p/import/in/app/.", {"incomplete": True})
    page.unroute_all()
    delete_prefix(page, "44 of 44 keys deleted.")
    assert list(kv.list(namespace)) == []


def test_delete_that_the_history_cannot_hold_first_saves_the_values(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    kv.put_many(namespace, values := {f"app/{name}": name * HISTORY_BYTES for name in "ab"})
    sign_in(page, node.url, node.token, f"keys/{namespace}")
    with page.expect_download() as download:
        delete_prefix(page, "The history cannot hold the old values")
    saved = json.loads(download.value.path().read_bytes())
    assert {entry["key"]: entry["value"] for entry in saved} == values
    assert list(kv.list(namespace)) == []


def test_export_has_the_large_value_of_its_moment(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    kv.put_many(namespace, values := {"large": "1" * 40_000, "small": "1"})

    def write_first(route: Route) -> None:
        kv.put_many(namespace, {"large": "2" * 40_000, "small": "2"})
        route.continue_()

    sign_in(page, node.url, node.token, f"keys/{namespace}")
    page.route(re.compile(r"/large\b"), write_first)
    with page.expect_download() as download:
        button(page, "Export all").click()
        finish_job(page, None, "2 of 2 keys read.")
    saved = json.loads(download.value.path().read_bytes())
    assert {entry["key"]: entry["value"] for entry in saved} == values
    assert kv.get(namespace, "small") == b"2"


def test_export_refuses_a_half_done_change(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    kv.put(namespace, "app/a", "1")
    kv.put(namespace, f".kvp2p/import/{'0' * 16}", '""', metadata={"incomplete": True})
    sign_in(page, node.url, node.token, f"keys/{namespace}")
    button(page, "Export all").click()
    expect(dialog(page)).to_contain_text("marks a change of these keys as incomplete")


def test_large_undo_makes_room_for_its_mark_in_a_full_quota(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    kv.put(namespace, "kept", "1")
    (before,) = kv.list(namespace)
    kv.put_many(namespace, {f"wrong/{number:03}": "" for number in range(300)})
    kvp2p_at(node, "namespace", "quota", namespace, "--keys", "301")
    sign_in(page, node.url, node.token, f"keys/{namespace}")
    button(page, "Undo").click()
    page.get_by_label("Or go back to a version").fill(before.version)
    button(page, "Preview").click()
    finish_job(page, "Undo", "To undo this undo")
    assert [key.name for key in kv.list(namespace)] == ["kept"]
