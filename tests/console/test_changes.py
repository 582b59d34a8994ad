"""The recent changes of a namespace in Chromium: who, when, the difference, and undo."""

import re
import time
from collections.abc import Iterator

import pytest
from playwright.sync_api import Locator, Page, expect

from kvp2p import Client
from kvp2p.client import KeyDelete, KeyPut
from kvp2p.tools.reserved_keys import HEARTBEAT_KEY
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from scripts.programs.screenshots.browser import button, link, sign_in
from tests.console.person import accessibility_faults, confirm, dialog, fetch, finish_job, tab_to
from tests.system.cluster.rig import running_cluster
from tests.waiting import wait_until

pytestmark = pytest.mark.long

UNDO = "Undo this change"
HISTORY_BYTES = 2_000_000


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    settings = {"audit.keys": "writes", "store.history_bytes_max": HISTORY_BYTES}
    with running_cluster(1, settings=settings) as running:
        yield running


def rows(page: Page) -> Locator:
    return page.get_by_role("table", name="Recent changes").locator("tbody tr")


def show(page: Page, number: int) -> Locator:
    """Open a change. The newest has the number 0."""
    rows(page).nth(number).get_by_role("button").click()
    expect(dialog(page)).to_contain_text("Version")
    return dialog(page)


def values_in(kv: Client, namespace: str) -> dict[str, bytes | None]:
    return {key.name: key.value for key in kv.list(namespace, values=True, linearizable=True)}


def test_person_sees_who_has_changed_what_and_undoes_it_by_keyboard(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    headers = {"content-type": "application/json"}
    kv.put(namespace, "limits", '{"users": 5, "days": 7}', metadata=2**60 + 1, headers=headers)
    sign_in(page, node.url, node.token, f"keys/{namespace}")
    tab_to(page, link(page, "Recent changes"))
    page.keyboard.press("Enter")
    expect(rows(page)).to_contain_text(["created"])
    with Client(node.url, node.new_token("write", name="deploy")) as deploy:
        deploy.put(namespace, "limits", '{"users": 500, "days": 7}')
    expect(rows(page)).to_contain_text(["changed", "created"])
    expect(rows(page).first).to_contain_text("deploy")
    expect(rows(page).first).to_contain_text("ago")
    assert accessibility_faults(page) == []

    tab_to(page, rows(page).first.get_by_role("button"))
    page.keyboard.press("Enter")
    changes = dialog(page).get_by_role("group", name="Changes", exact=True)
    expect(changes.locator("del")).to_have_text(['  "users": 5,'])
    expect(changes.locator("ins")).to_have_text(['  "users": 500,'])
    assert accessibility_faults(page) == []
    tab_to(page, button(page, UNDO))
    page.keyboard.press("Enter")
    expect(rows(page)).to_have_count(3)
    back = fetch(node, namespace, "limits")
    assert back.text == '{"users": 5, "days": 7}'
    assert back.headers["KV-Metadata"] == str(2**60 + 1)
    assert back.headers["Content-Type"] == "application/json"


def test_atomic_write_is_one_change_and_is_undone_by_one(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    before = {"binary": b"\xff\x00", "deleted": b"1"}
    kv.write(namespace, [KeyPut(key, value) for key, value in before.items()])
    kv.write(namespace, [KeyPut("binary", b"\xfe"), KeyDelete("deleted"), KeyPut("new", b"<b>")])
    sign_in(page, node.url, node.token, f"changes/{namespace}")
    expect(rows(page)).to_contain_text(["in one atomic write"] * 2)
    expect(show(page, 0)).to_contain_text("The values differ (2 bytes and 1 byte)")
    expect(dialog(page).locator("ins")).to_have_text(["<b>"])
    confirm(page, UNDO)
    expect(rows(page)).to_have_count(3)
    assert values_in(kv, namespace) == before
    assert len({key.version for key in kv.list(namespace)}) == 1


@pytest.mark.parametrize("keys", [["a"], ["a", "b"]])
def test_undo_never_replaces_a_later_change_unseen(
    page: Page, node: Node, kv: Client, namespace: str, keys: list[str]
) -> None:
    for value in ("first", "second"):
        kv.write(namespace, [KeyPut(key, value) for key in keys])
    sign_in(page, node.url, node.token, f"changes/{namespace}")
    show(page, 0)
    kv.put(namespace, "a", "third")
    button(page, UNDO).click()
    expect(dialog(page)).to_contain_text("nothing was undone")
    later = dict.fromkeys(keys, b"second") | {"a": b"third"}
    assert values_in(kv, namespace) == later
    confirm(page, "Cancel")

    expect(rows(page)).to_have_count(3)
    expect(show(page, 1)).to_contain_text("changed again")
    expect(dialog(page).locator("del")).to_contain_text(["first", "third"])
    assert accessibility_faults(page) == []
    button(page, UNDO).click()
    consent = page.get_by_label("Also replace the later change")
    expect(consent).to_be_focused()
    assert values_in(kv, namespace) == later
    consent.check()
    confirm(page, UNDO)
    assert values_in(kv, namespace) == dict.fromkeys(keys, b"first")


def test_large_values_return_without_a_diff(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    before = {"a": b"a" * 300_000, "b": b"b" * 100_000}
    kv.put_many(namespace, before)
    kv.write(namespace, [KeyDelete("a"), KeyPut("b", b"")])
    sign_in(page, node.url, node.token, f"changes/{namespace}")
    expect(show(page, 0)).to_contain_text("The value has 293 KiB")
    expect(dialog(page)).to_contain_text("too large for one atomic write")
    finish_job(page, UNDO, "2 of 2 keys undone")
    assert values_in(kv, namespace) == before


def test_undo_brings_back_no_expired_value(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    expires_at = int(time.time()) + 5
    kv.write(namespace, [KeyPut("k", "secret", expires_at=expires_at)])
    kv.put(namespace, "k", "lasting")
    wait_until(lambda: time.time() > expires_at)
    sign_in(page, node.url, node.token, f"changes/{namespace}")
    expect(show(page, 0)).to_contain_text("A value has expired")
    expect(dialog(page)).to_contain_text("The undo deletes k")
    confirm(page, UNDO)
    assert values_in(kv, namespace) == {}


def test_change_beyond_the_history_says_so_and_has_no_undo(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    quiet = kv.create_namespace(f"{namespace}-quiet").title
    for value in ("old", "new"):
        kv.put(quiet, "k", value)
    for value in ("x" * HISTORY_BYTES, "kept"):
        kv.put(namespace, "k", value)
    sign_in(page, node.url, node.token, f"changes/{namespace}")
    expect(rows(page)).to_contain_text(["written"])
    expect(page.get_by_text("Earlier changes may be missing")).to_be_visible()
    expect(show(page, 0)).to_contain_text("cannot be undone")
    expect(dialog(page)).to_contain_text("kept")
    expect(button(page, UNDO)).to_have_count(0)
    page.keyboard.press("Escape")
    page.get_by_role("link", name="Keys", exact=True).first.click()
    for title, since in ((namespace, re.compile(r"\d{4}-\d\d-\d\d \d")), (quiet, "its creation")):
        row = page.get_by_role("row").filter(has=page.get_by_role("link", name=title, exact=True))
        expect(row).to_contain_text(since)


def test_limited_tokens_see_and_undo_only_what_they_may(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    kv.write(namespace, [KeyPut("a/1", "1"), KeyPut("secret", "1")])
    kv.put(namespace, "b/1", "1")
    writable = {namespace: ["a/"]}
    token = node.new_token("read", "write", prefixes=["a/", "b/"], write_prefixes=writable)
    sign_in(page, node.url, token, f"changes/{namespace}")
    expect(rows(page)).to_contain_text(["a/1"])
    expect(show(page, 0)).to_contain_text("keys outside the prefix. They stay")
    assert "secret" not in page.content()
    confirm(page, UNDO)
    assert set(values_in(kv, namespace)) == {"secret", "b/1"}
    page.get_by_label("Only keys that begin with").fill("b/")
    expect(rows(page)).to_contain_text(["b/1"])
    expect(button(show(page, 0), UNDO)).to_have_count(0)
    confirm(page, "Close")

    button(page, "Sign out").click()
    sign_in(page, node.url, node.new_token("read"), f"changes/{namespace}")
    expect(rows(page)).to_have_count(3)
    expect(page.get_by_role("columnheader", name="By")).to_have_count(0)
    expect(button(show(page, 0), UNDO)).to_have_count(0)


def test_flag_that_is_no_longer_valid_does_not_return(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    for value in ("not a flag", "false", "true"):
        kv.put(namespace, "dark", value)
    node.administer("PUT", f"namespaces/{kv.namespace_id(namespace)}/flags", has_flags=True)
    sign_in(page, node.url, node.token, f"changes/{namespace}")
    show(page, 0)
    confirm(page, UNDO)
    expect(rows(page)).to_have_count(4)
    show(page, 2).get_by_label("Also replace").check()
    button(page, UNDO).click()
    expect(dialog(page).get_by_role("alert").last).to_contain_text("flag")
    assert values_in(kv, namespace) == {"dark": b"false"}


@pytest.mark.exhaustive
def test_large_namespace_shows_more_on_request_and_hides_reserved_keys(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    kv.put_many(namespace, {f"key/{number}": "" for number in range(6_000)})
    kv.write(namespace, [KeyPut(".kvp2p/rollout", "{}"), KeyPut("file", "new")])
    kv.put(namespace, ".kvp2p/rollout", "{ }")
    sign_in(page, node.url, node.token, f"changes/{namespace}")
    expect(rows(page)).to_have_count(25)
    expect(rows(page).first).to_contain_text("by a rollout")
    button(page, "Show older changes").click()
    expect(rows(page)).to_have_count(75)
    expect(show(page, 0)).to_contain_text("A rollout holds this namespace")
    confirm(page, UNDO)
    assert (kv.get(namespace, "file"), kv.get(namespace, ".kvp2p/rollout")) == (None, b"{ }")


@pytest.mark.exhaustive
def test_change_is_found_behind_the_heartbeats_of_a_long_bake(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    kv.put(namespace, "till.json", "{}")
    for number in range(3_000):  # those of eight hours
        kv.put(namespace, HEARTBEAT_KEY, str(number))
    sign_in(page, node.url, node.token, f"changes/{namespace}")
    expect(page.get_by_role("main")).to_contain_text("till.json")


@pytest.mark.exhaustive
def test_search_for_a_rare_prefix_ends_and_does_not_claim_that_nothing_has_changed(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    kv.put(namespace, "rare", "")
    kv.put_many(namespace, {f"key/{number}": "" for number in range(40_000)})  # 312 a page
    sign_in(page, node.url, node.token, f"changes/{namespace}")
    page.get_by_label("Only keys that begin with").fill("rare")
    expect(page.get_by_text("Too many other keys were written lately")).to_be_visible()
    expect(page.get_by_text("No recent changes")).to_have_count(0)
