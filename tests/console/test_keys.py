"""A person looks at keys in Chromium, and changes them."""

import gzip
import json
import re
import time
from itertools import pairwise
from pathlib import Path
from random import Random
from urllib.parse import quote

import pytest
from playwright.sync_api import Page, Route, expect

from kvp2p import Client
from kvp2p.client.tokens.sign_in import jwt_form
from scripts.programs.cluster.node import Node
from scripts.programs.jwt_signer import JwtSigner
from scripts.programs.screenshots.browser import button, link, sign_in
from scripts.programs.screenshots.sample_data import HOSTILE, LOGO, USUAL, many_keys
from tests.console.person import (
    accessibility_faults,
    confirm,
    dialog,
    fetch,
    finish_job,
    row_with,
    shown_value,
)
from tests.system.cluster.rig import exchange, kvp2p_at
from tests.waiting import wait_until

pytestmark = pytest.mark.long

EXACT = '{"id":12345678901234567890}'  # JavaScript would round this number
METADATA = json.loads(EXACT)
HEADERS = {"content-type": "text/css", "content-encoding": "gzip", "cache-control": "max-age=999"}


def keys_of(kv: Client, namespace: str) -> list[str]:
    return [key.name for key in kv.list(namespace)]


def open_keys(page: Page, node: Node, namespace: str, key: str = "") -> None:
    sign_in(page, node.url, node.token, f"keys/{namespace}?key={quote(key, safe='')}")


def test_new_user_creates_a_namespace_and_a_key_and_deletes_both(page: Page, node: Node) -> None:
    sign_in(page, node.url, node.token)
    button(page, "Create namespace").click()
    page.get_by_label("Title").fill("my shop/ü?")
    confirm(page, "Create")
    expect(page.get_by_text("This namespace has no keys")).to_be_visible()
    button(page, "New key").click()
    page.get_by_label("Key", exact=True).fill("flags/new")
    page.get_by_label("Value", exact=True).fill('{"on": tru')
    expect(page.get_by_text("Not valid JSON")).to_be_visible()
    page.get_by_label("Value", exact=True).fill(EXACT)
    button(page, "Format JSON").click()
    page.get_by_label("Metadata").fill("{by")
    button(page, "Save").click()
    expect(dialog(page).get_by_role("alert")).to_contain_text("metadata is not valid JSON")
    page.get_by_label("Metadata").fill('{"by": "Zoë"}')
    page.get_by_label("Expires", exact=True).select_option("in")
    confirm(page, "Save")
    expect(shown_value(page)).to_contain_text("12345678901234567890")
    stored = fetch(node, "my shop/ü?", "flags/new")
    assert stored.text == '{\n  "id": 12345678901234567890\n}'
    assert json.loads(stored.headers["KV-Metadata"]) == {"by": "Zoë"}
    assert 3_000 < int(stored.headers["KV-Expires-At"]) - time.time() <= 3_601

    button(page, "Delete").click()
    confirm(page, "Delete")
    expect(page.get_by_text("This key does not exist")).to_be_visible()
    link(page, "Namespaces").click()
    button(page, "Delete my shop/ü?").click()
    page.get_by_label("Type the title").fill("my shop")
    button(dialog(page), "Delete").click()
    expect(dialog(page).get_by_role("alert")).to_contain_text("Nothing was deleted")
    page.get_by_label("Type the title").fill("my shop/ü?")
    confirm(page, "Delete")
    expect(link(page, "my shop/ü?")).to_have_count(0)
    assert fetch(node, "my shop/ü?", "flags/new").json()["error"]["code"] == "namespace_not_found"


def test_admin_undeletes_a_namespace_under_another_title_and_deletes_it_forever(
    page: Page, node: Node, kv: Client
) -> None:
    def delete(action: str, title: str) -> None:
        button(page, f"{action} {title}").click()
        page.get_by_label("Type the title").fill(title)
        confirm(page, action)

    kv.create_namespace("mistake")
    kv.put("mistake", "k", "kept")
    sign_in(page, node.url, node.token)
    delete("Delete", "mistake")
    expect(page.get_by_role("table", name="Deleted namespaces")).to_contain_text("mistake")
    kv.create_namespace("mistake")
    button(page, "Undelete mistake").click()
    button(dialog(page), "Undelete").click()
    expect(dialog(page).get_by_role("alert")).to_contain_text("has this title")
    page.get_by_label("Title", exact=True).fill("rescued")
    confirm(page, "Undelete")
    expect(link(page, "rescued")).to_be_visible()
    assert kv.get("rescued", "k") == b"kept"

    delete("Delete", "rescued")
    delete("Delete forever", "rescued")
    expect(page.get_by_role("cell", name="rescued")).to_have_count(0)


@pytest.mark.exhaustive
def test_tree_and_open_key_follow_the_writes_of_others(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    kv.put_many(namespace, USUAL)
    open_keys(page, node, namespace)
    button(page, "flags/").click()
    link(page, "dark-mode").click()
    expect(shown_value(page)).to_have_text("true")
    expect(page.get_by_text("live", exact=True)).to_be_visible()
    kv.put(namespace, "flags/dark-mode", "false")
    kv.put(namespace, "flags/beta", "new")
    kv.delete(namespace, "theme")
    expect(shown_value(page)).to_have_text("false")
    expect(link(page, "beta")).to_be_visible()
    expect(link(page, "theme")).to_have_count(0)
    page.reload()
    expect(link(page, "dark-mode")).to_have_attribute("aria-current", "true")
    page.go_back()
    expect(page.get_by_text("No key is open")).to_be_visible()


def test_edit_does_not_overwrite_a_newer_write_unless_the_person_says_so(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    kv.put(namespace, "theme", "one\r\ntwo", metadata=METADATA, expires_in_s=7_200)
    expires_at = fetch(node, namespace, "theme").headers["KV-Expires-At"]
    open_keys(page, node, namespace, "theme")
    button(page, "Edit").click()
    dialog(page).get_by_role("textbox", name="Value", exact=True).fill("one\nmine")
    page.keyboard.press("Escape")
    expect(dialog(page)).to_contain_text("Escape again to discard")
    for theirs in ("theirs", "newest"):  # the second comes after the person has agreed
        kv.put(namespace, "theme", theirs)
        button(page, "Save").click()
        expect(dialog(page).get_by_role("group", name="Value")).to_have_text(theirs)
        expect(dialog(page).get_by_role("alert")).to_contain_text("changed while you edited")
        assert fetch(node, namespace, "theme").text == theirs
        page.get_by_label("Overwrite it with mine").check()
    confirm(page, "Save")
    stored = fetch(node, namespace, "theme")
    assert stored.text == "one\r\nmine"
    assert (stored.headers["KV-Metadata"], stored.headers["KV-Expires-At"]) == (EXACT, expires_at)

    button(page, "New key").click()
    page.get_by_label("Key", exact=True).fill("theme")
    button(page, "Save").click()
    expect(dialog(page).get_by_role("alert")).to_contain_text("exists already")


def test_second_try_after_a_lost_answer_does_not_say_that_nothing_was_written(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    def lose_answer(route: Route) -> None:
        route.fetch()
        route.abort()

    kv.put(namespace, "theme", "dark")
    open_keys(page, node, namespace, "theme")
    button(page, "Edit").click()
    dialog(page).get_by_role("textbox", name="Value", exact=True).fill("mine")
    page.route("**/theme", lose_answer)
    button(page, "Save").click()
    expect(dialog(page)).to_contain_text("may or may not have been applied")
    page.unroute_all(behavior="wait")
    button(page, "Save").click()
    expect(dialog(page).get_by_role("alert")).to_contain_text("perhaps by your earlier try")
    expect(dialog(page).get_by_role("group", name="Value")).to_have_text("mine")


def test_leaving_the_page_asks_before_it_discards_an_edit(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    kv.put(namespace, "large", "x" * 40_000)
    open_keys(page, node, namespace, "large")
    button(page, "Edit").click()
    draft = dialog(page).get_by_role("textbox", name="Value", exact=True)
    draft.fill("mine")
    address = page.url
    with page.expect_event("dialog") as asked:
        page.once("dialog", lambda question: question.dismiss())
        page.evaluate("location.hash = '#/cluster'")
    assert asked.value.message == "Discard your changes?"
    expect(page).to_have_url(address)
    expect(draft).to_have_value("mine")


def test_keys_that_differ_invisibly_look_different(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    for key in ("a\nb", "a\\nb", "a ", "a"):
        kv.put(namespace, key, "1")
    open_keys(page, node, namespace)
    for text in (r"a\nb", r"a\\nb", r"a\u0020", "a"):
        expect(link(page, text)).to_have_count(1)


def test_invalid_file_is_rejected_before_any_key_is_imported(
    page: Page, node: Node, kv: Client, namespace: str, tmp_path: Path
) -> None:
    open_keys(page, node, namespace)
    button(page, "Import").click()
    good = {"key": "good", "value": "1"}
    for entry, encoding, message in (
        ({"key": "café", "value": "1"}, "latin-1", "not UTF-8"),
        ({"key": "port", "flags": 0, "value": "ODA4MA=="}, "utf-8", "unknown field flags"),
        ({"key": "k", "value": "", "headers": {"etag": "1"}}, "utf-8", "headers may have only"),
        ({"key": "é" * 300, "value": "1"}, "utf-8", "the key is 600 bytes"),
        ({"key": "k", "value": "1", "metadata": "m" * 1_023}, "utf-8", "metadata is 1025 bytes"),
    ):
        file = tmp_path / f"{message}.json"
        file.write_text(json.dumps([good, entry], ensure_ascii=False), encoding=encoding)
        page.get_by_label("JSON file").set_input_files(file)
        button(dialog(page), "Import").click()
        expect(dialog(page).get_by_role("alert")).to_contain_text(message)
    assert kv.get(namespace, "good") is None


def test_history_restores_a_deleted_value_with_its_metadata(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    kv.put(namespace, "theme", "first", metadata=METADATA)
    for number in range(11):
        kv.put(namespace, "theme", f"later {number}")
    kv.delete(namespace, "theme")
    open_keys(page, node, namespace, "theme")
    button(page, "Show older versions").click()
    row_with(page, "5 bytes").get_by_role("button").click()
    expect(dialog(page)).to_contain_text("first")
    confirm(page, "Restore this version")
    expect(shown_value(page)).to_have_text("first")
    assert fetch(node, namespace, "theme").headers["KV-Metadata"] == EXACT


def test_history_names_who_had_signed_in_and_says_unknown_for_others(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    signer = JwtSigner()
    rule = {"name": "jobs", "issuer": signer.issuer, "audience": "kv", "claims": {"sub": "job"}}
    kv.admin("POST", "/trust", rule | {"keys": signer.key_set, "permissions": ["write"]})
    form = jwt_form(signer.sign("kv"))
    token = exchange(node, "POST", "/sign-in/jobs", data=form).json()["access_token"]
    kv.put(namespace, "theme", "first")
    open_keys(page, node, namespace, "theme")
    expect(row_with(page, "5 bytes")).to_contain_text("unknown")
    node.with_token(token).ask("PUT", f"/v1/{namespace}/theme", b"second")
    kv.admin("DELETE", "/trust/jobs")
    expect(row_with(page, "6 bytes")).to_contain_text("job (jobs)")


@pytest.mark.exhaustive
def test_values_are_shown_as_image_or_hex_and_files_go_in_and_out_unchanged(
    page: Page, node: Node, kv: Client, namespace: str, tmp_path: Path
) -> None:
    kv.put(namespace, "logo", LOGO)
    open_keys(page, node, namespace, "logo")
    expect(page.get_by_text("image/svg+xml, 240 × 120")).to_be_visible()
    page.get_by_role("radio", name="Hex").check()
    expect(shown_value(page)).to_contain_text("0000  3c 73 76 67")
    assert page.evaluate("window.hacked") is None
    large = bytes(range(256)) * 8_192
    (tmp_path / "large").write_bytes(large)
    button(page, "Edit").click()
    page.get_by_label("Value from a file").set_input_files(tmp_path / "large")
    confirm(page, "Save")
    expect(page.get_by_text("These are the first 16 KiB")).to_be_visible()
    button(page, "Edit").click()
    page.get_by_label("Metadata").fill("1")
    confirm(page, "Save")
    with page.expect_download() as download:
        button(page, "Download").click()
    assert download.value.path().read_bytes() == kv.get(namespace, "logo") == large


def test_hostile_keys_and_values_are_only_text(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    kv.put_many(namespace, HOSTILE)
    sign_in(page, node.url, node.token, f"keys/{namespace}?view=list")
    links = page.get_by_role("region", name="Keys").get_by_role("link")
    expect(links).to_have_count(len(HOSTILE))
    for index, key in enumerate(sorted(HOSTILE)):
        links.nth(index).click()
        version = fetch(node, namespace, key).headers["KV-Version"]
        name = key.replace("\n", r"\n").replace("\0", r"\u0000").replace("\u202e", r"\u202e")
        expect(page.get_by_role("heading", level=2)).to_have_text(name)
        expect(page.get_by_text(version)).to_be_visible()
        if HOSTILE[key]:
            page.get_by_role("radio", name="Text").check()
            expect(shown_value(page)).to_have_text(str(HOSTILE[key]))
    assert page.evaluate("window.hacked") is None
    link(page, "broken.json").click()
    page.get_by_role("radio", name="JSON").check()
    expect(page.get_by_text("This is not valid JSON")).to_be_visible()


@pytest.mark.exhaustive
def test_many_keys_are_loaded_only_as_far_as_they_are_shown(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    kv.put_many(namespace, many_keys(10_000))
    cursors: list[str] = []
    page.on(
        "request", lambda request: cursors.append(request.url) if "cursor=" in request.url else None
    )
    open_keys(page, node, namespace)
    expect(page.get_by_text("10,000 keys")).to_be_visible()
    links = page.get_by_role("region", name="Keys").get_by_role("link")
    button(page, "sessions/").click()
    expect(links).to_have_count(100)
    button(page, "Show more").click()
    expect(links).to_have_count(200)
    assert cursors == []
    page.get_by_role("radio", name="List").check()
    page.get_by_role("searchbox").fill("users/00049/9")
    expect(links).to_have_text([f"users/00049/9{digit}" for digit in range(10)])


@pytest.mark.exhaustive
def test_selected_keys_are_copied_expired_and_deleted(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    kv.put_many(namespace, {f"old/{number:03}": "x" for number in range(300)})
    kv.put_many(namespace, {"a/1": "one", "a/b/2": "taken", "keep": "", "z": ""})
    kv.put(namespace, "a/2", "two", metadata=METADATA)
    open_keys(page, node, namespace)
    page.get_by_label("Select a/", exact=True).check()
    button(page, "Copy").click()
    page.get_by_label("New prefix").fill("a/b/")
    finish_job(page, "Copy", "2 of 3 keys copied, 1 skipped.")
    copies = [fetch(node, namespace, f"a/b/{key}").text for key in ("1", "2", "b/2")]
    assert copies == ["one", "taken", "taken"]

    page.get_by_label("Select a/", exact=True).check()
    button(page, "Expire").click()
    page.get_by_label("Unit of time").select_option("days")
    finish_job(page, "Change", "5 of 5 keys changed.")
    changed = fetch(node, namespace, "a/2")
    assert (changed.text, changed.headers["KV-Metadata"]) == ("two", EXACT)
    assert int(changed.headers["KV-Expires-At"]) - time.time() > 80_000

    for name in ("a/", "old/", "z"):
        page.get_by_label(f"Select {name}", exact=True).check()
    button(page, "Delete").click()
    expect(dialog(page)).to_contain_text("all keys that begin with old/")
    expect(dialog(page).get_by_role("heading")).to_have_text("Delete 306 keys?")
    kv.put(namespace, "old/not-counted", "")
    finish_job(page, "Delete", "306 of 306 keys deleted.")
    assert keys_of(kv, namespace) == ["keep", "old/not-counted"]


def test_write_without_an_answer_is_repeated_with_its_key_and_reported_as_unknown(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    kv.put(namespace, "theme", "dark")
    keys: list[str] = []

    def lose_posts(route: Route) -> None:
        if route.request.method != "POST":
            return route.continue_()
        keys.append(route.request.headers["kv-idempotency-key"])
        return route.abort()

    page.route(f"{node.url}/v1/*", lose_posts)
    open_keys(page, node, namespace)
    page.get_by_label("Select all").check()
    button(page, "Delete").click()
    finish_job(page, "Delete", "0 of 1 key deleted, 1 unknown.")
    assert len(keys) > len(set(keys)) == 1


@pytest.mark.exhaustive
def test_stop_waits_for_the_writes_on_their_way_and_sends_no_more(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    kv.put_many(namespace, {f"key{number}": "" for number in range(20)})
    held: list[Route] = []

    def hold_writes(route: Route) -> None:
        if route.request.method == "PUT":
            held.append(route)
        else:
            route.continue_()

    page.route(f"{node.url}/v1/*/copy*", hold_writes)
    open_keys(page, node, namespace)
    page.get_by_label("Select all").check()
    button(page, "Copy").click()
    page.get_by_label("New prefix").fill("copy-")
    button(dialog(page), "Copy").click()
    deadline = time.monotonic() + 60
    while len(held) < 4:
        assert time.monotonic() < deadline, "the console does not send four writes at a time"
        page.wait_for_timeout(20)
    button(page, "Stop").click()
    for route in held:
        route.continue_()
    finish_job(page, None, "4 of 20 keys copied, 16 not sent.")
    mark, *keys = keys_of(kv, namespace)
    assert (mark.startswith(".kvp2p/import/in/copy-key."), len(keys)) == (True, 24)


@pytest.mark.exhaustive
def test_console_and_command_line_read_each_others_files(
    page: Page, node: Node, kv: Client, namespace: str, tmp_path: Path
) -> None:
    kv.put_many(namespace, {**USUAL, **HOSTILE, "mark": "\ufeffbyte order"})
    kv.put(namespace, "large", bytes(range(256)) * 1_000, metadata=METADATA, expires_in_s=7_200)
    kv.put(namespace, "small", "", metadata=METADATA, expires_in_s=7_200)
    kv.put(namespace, "usual", "", metadata={"by": ["Zoë", 1.5]}, expires_in_s=7_200)
    for size in (1, 100_000):
        packed = gzip.compress(Random(1).randbytes(size))
        kv.put(namespace, str(size), packed, headers=HEADERS)
    exported = kvp2p_at(node, "export", namespace).stdout
    count = len(json.loads(exported))
    kv.create_namespace("imported")
    open_keys(page, node, "imported")
    file = tmp_path / "dump.json"
    file.write_text('[{"key": "fine", "value": ""}, {"key": "a", "value": "%", "base64": true}]')
    button(page, "Import").click()
    page.get_by_label("JSON file").set_input_files(file)
    button(dialog(page), "Import").click()
    expect(dialog(page).get_by_role("alert")).to_have_text(
        "Entry 1, key a: value is not valid base64."
    )
    assert keys_of(kv, "imported") == []
    file = tmp_path / "good.json"
    file.write_text(exported, encoding="utf-8")
    page.get_by_label("JSON file").set_input_files(file)
    finish_job(page, "Import", f"{count} of {count} keys written.")
    with page.expect_download() as download:
        button(page, "Export all").click()
    finish_job(page, None, "The file is imported.json.")
    assert json.loads(download.value.path().read_bytes()) == json.loads(exported)


def test_undo_shows_the_differences_and_leaves_a_key_alone_that_changes_meanwhile(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    kv.put(namespace, "deleted", "back", metadata=METADATA)
    for key in ("changed", "contested"):
        kv.put(namespace, key, "good")
    before = fetch(node, namespace, "contested").headers["KV-Version"]
    kv.delete(namespace, "deleted")
    for key in ("changed", "contested", "created"):
        kv.put(namespace, key, "wrong")
    open_keys(page, node, namespace)
    button(page, "Undo").click()
    button(page, "Preview").click()
    expect(dialog(page)).to_contain_text("0 keys changed, 0 deleted, 3 created")
    confirm(page, "Cancel")
    button(page, "Undo").click()
    page.get_by_label("Or go back to a version").fill("f" * 40)
    button(page, "Preview").click()
    expect(dialog(page)).to_contain_text("lacks this version")
    page.get_by_label("Or go back to a version").fill(before)
    button(page, "Preview").click()
    expect(dialog(page)).to_contain_text("2 keys changed, 1 deleted, 1 created")
    expect(row_with(page, "contested").last).to_contain_text('"wrong""good"')
    kv.put(namespace, "contested", "newer")
    finish_job(page, "Undo", "contested has changed meanwhile, and was left alone")
    assert [fetch(node, namespace, key).text for key in ("changed", "contested")] == [
        "good",
        "newer",
    ]
    assert fetch(node, namespace, "deleted").headers["KV-Metadata"] == EXACT
    assert kv.get(namespace, "created") is None


def test_undo_removes_only_the_marks_of_imports_that_it_undoes(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    before = kv.put(namespace, ".kvp2p/import/earlier", json.dumps("é/"))
    kv.put(namespace, ".kvp2p/import/undone", json.dumps("é/x"))
    kv.put(namespace, ".kvp2p/import/wider", json.dumps(""))
    kv.put_many(namespace, {".kvp2p/rollout": "{}", "é/x": "wrong"})
    open_keys(page, node, namespace)
    for prefix, report, left in (
        ("é/", "1 of 1 key undone", ["import/earlier", "import/wider", "rollout"]),
        ("", "until you delete .kvp2p/import/earlier", ["import/earlier", "rollout"]),
    ):
        button(page, "Undo").click()
        page.get_by_label("Or go back to a version").fill(before)
        dialog(page).get_by_label("Only keys that begin with").fill(prefix)
        button(page, "Preview").click()
        expect(dialog(page)).to_contain_text("This undoes 1 unfinished change")
        finish_job(page, "Undo", report)
        assert [key.name.removeprefix(".kvp2p/") for key in kv.list(namespace)] == left


@pytest.mark.exhaustive
def test_undo_makes_room_within_a_quota_before_it_writes_larger_values(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    kv.put(namespace, "grows", "large" * 50_000)
    kv.put(namespace, "shrinks", "small")
    before = fetch(node, namespace, "shrinks").headers["KV-Version"]
    kv.put(namespace, "grows", "small")
    kv.put(namespace, "shrinks", "large" * 50_000)
    open_keys(page, node, namespace)
    button(page, "Undo").click()
    page.get_by_label("Or go back to a version").fill(before)
    button(page, "Preview").click()
    expect(dialog(page)).to_contain_text("2 keys changed")
    events = []  # each request twice: when it is sent, and when it is answered
    page.on("request", lambda request: events.append((request.method, request.url)))
    page.on("response", lambda response: events.append((response.request.method, response.url)))
    finish_job(page, "Undo", "To undo this undo")
    keys = [url.rpartition("/")[2] for method, url in events if method == "PUT"][2:]  # the mark
    assert keys == ["shrinks", "shrinks", "grows", "grows"]


@pytest.mark.exhaustive
def test_undo_offers_the_replaced_values_as_a_file_unless_the_history_has_them(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    kv.put(namespace, "created", "precious")
    open_keys(page, node, namespace)
    button(page, "Undo").click()
    button(page, "Preview").click()
    expect(dialog(page)).to_contain_text("1 created")
    page.route(re.compile(r"[?&]at="), lambda route: route.fulfill(status=410))
    with page.expect_download() as download:
        finish_job(page, "Undo", "The history may lack the replaced values")
    saved = json.loads(download.value.path().read_bytes())
    assert saved == [{"key": "created", "value": "precious"}]


@pytest.mark.exhaustive
def test_namespace_in_a_bucket_shows_its_storage_its_cache_and_an_unavailable_value(
    page: Page, node: Node, kv: Client, namespace: str, tmp_path: Path
) -> None:
    bucket, file = tmp_path / "values", tmp_path / "keys.json"
    node.administer("PUT", "bucket", url=bucket.as_uri())
    path = f"namespaces/{kv.namespace_id(namespace)}/storage"
    node.administer("PUT", path, storage="bucket", threshold_bytes=1_024)
    wait_until(lambda: not node.administer("GET", "bucket")["bucket"]["namespaces"][0]["is_moving"])
    file.write_text(json.dumps([{"key": key, "value": key * 2_000} for key in "ab"]))
    open_keys(page, node, namespace)
    button(page, "Import").click()
    page.get_by_label("JSON file").set_input_files(file)
    finish_job(page, "Import", "2 of 2 keys written.")
    statuses = [fetch(node, namespace, "a").headers["CF-Cache-Status"] for _ in range(2)]
    assert statuses == ["MISS", "HIT"]

    link(page, "Cluster").click()
    expect(page.get_by_text(bucket.as_uri(), exact=True)).to_be_visible()
    expect(page.get_by_role("table", name="Caches")).to_contain_text("50 %")
    assert accessibility_faults(page) == []
    link(page, "Keys").click()
    expect(row_with(page, namespace)).to_contain_text("bucket above 1.0 KiB")

    bucket.rename(tmp_path / "away")
    page.goto(f"{page.url}/{namespace}?key=b")
    expect(page.get_by_text("The value is unavailable")).to_be_visible()
    (tmp_path / "away").rename(bucket)
    # The page may have loaded the value by itself, and then has no such button.
    button(page, "Try again").evaluate_all("buttons => buttons.forEach((button) => button.click())")
    expect(shown_value(page)).to_have_text("b" * 2_000)


@pytest.mark.exhaustive
def test_invalid_json_replaces_valid_json_only_after_the_person_agrees(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    kv.put(namespace, "flag", "true")
    open_keys(page, node, namespace, "flag")
    button(page, "Edit").click()
    draft = dialog(page).get_by_role("textbox", name="Value", exact=True)
    for text in ("{", "fals"):  # the agreement to the first does not hold for the second
        draft.fill(text)
        button(page, "Save").click()
        page.get_by_label("Replace valid JSON with invalid JSON").check()
        assert kv.get(namespace, "flag") == b"true"
    confirm(page, "Save")
    expect(shown_value(page)).to_have_text("fals")
    button(page, "Edit").click()
    draft.fill("any text")
    confirm(page, "Save")


@pytest.mark.exhaustive
def test_history_shows_what_a_version_changed_and_what_its_restore_would_change(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    same = {f"same{number}": 0 for number in range(20)}
    kv.put(namespace, "k", json.dumps({"a": 1, **same, "z": 1}))
    kv.put(namespace, "k", json.dumps({"a": 2, **same, "z": "<b>"}), metadata=7)
    kv.put(namespace, "k", json.dumps({"a": 3, **same, "z": "<b>"}), metadata=7)
    open_keys(page, node, namespace, "k")
    page.get_by_role("button", name="Show the version").nth(1).click()
    expect(page.get_by_role("deletion")).to_have_text(['"a": 1,', '"z": 1'])
    expect(page.get_by_role("insertion")).to_have_text(['"a": 2,', '"z": "<b>"', "metadata: 7"])
    expect(page.get_by_role("group", name="Changes", exact=True)).not_to_contain_text("same10")
    assert accessibility_faults(page) == []
    page.get_by_label("What a restore changes").check()
    expect(page.get_by_role("deletion")).to_have_text(['"a": 3,'])

    random = Random(1)
    sizes = [*(random.randrange(8) for _ in range(100)), 2_100, 2_100]  # the last need no table
    pairs = list(pairwise("".join(random.choices("abc", k=size)) for size in sizes))
    program = """async (pairs) => {
        const { diff } = await import(new URL("keys/diff.js", location));
        const without = (lines, tag) =>
            lines.map((line) => (line[0] === tag ? "" : line[1])).join("");
        const diffs = pairs.map(([from, to]) => diff([...from], [...to]));
        return diffs.map((lines) => [without(lines, "ins"), without(lines, "del")]);
    }"""
    assert list(map(tuple, page.evaluate(program, pairs))) == pairs


@pytest.mark.exhaustive
def test_search_finds_text_within_the_keys_that_the_token_may_read(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    keys = ("pos/dark-mode", "pos/light", "secret/dark", "web/isDark")
    kv.put_many(namespace, dict.fromkeys(keys, ""))
    token = node.new_token("read", "write", name="tills", prefixes=["pos/", "web/"])
    sign_in(page, node.url, token, f"keys/{namespace}")
    links = page.get_by_role("region", name="Keys").get_by_role("link")
    expect(links).to_have_count(3)
    page.get_by_role("searchbox").fill("dark")
    expect(links).to_have_text(["pos/dark-mode", "web/isDark"])
    kv.put(namespace, "pos/darker", "")
    expect(page.get_by_text("Found 3 in 4 keys.")).to_be_visible()
    page.get_by_label("Select all").check()
    button(page, "Delete").click()
    finish_job(page, "Delete", "3 of 3 keys deleted.")
    assert keys_of(kv, namespace) == ["pos/light", "secret/dark"]
    kv.delete(namespace, "secret/dark")
    page.get_by_role("radio", name="Deleted").check()
    expect(page.get_by_text("Found 3 in 3 deleted keys.")).to_be_visible()


@pytest.mark.exhaustive
def test_search_shows_its_progress_stops_at_its_bound_and_goes_on_when_asked(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    kv.put_many(namespace, {f"key{number:02}": "" for number in range(55)})
    # Each page has one key instead of 1000, and the second page waits for `goOn`.
    page.add_init_script("""
        const [send, gate] = [fetch, new Promise((resolve) => (window.goOn = resolve))];
        window.fetch = async (url, init) => {
          if (url.includes("cursor=")) await gate;
          return send(url.replace("limit=1000", "limit=1"), init);
        };
    """)
    sign_in(page, node.url, node.token, f"keys/{namespace}?prefix=54")
    expect(page.get_by_text("Searched 1 key …")).to_be_visible()
    expect(page.get_by_role("progressbar")).to_have_attribute("value", "1")
    page.evaluate("goOn()")
    expect(page.get_by_text("Searched only the first 50 keys.")).to_be_visible()
    button(page, "Search further").click()
    expect(link(page, "key54")).to_be_visible()


@pytest.mark.exhaustive
def test_deleted_keys_are_listed_and_restored_but_never_over_a_new_value(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    for key in ("a", "b", "b2", "c"):
        kv.put(namespace, key, f"old {key}", metadata=METADATA)
        kv.delete(namespace, key)
    sign_in(page, node.url, node.token, f"keys/{namespace}?view=deleted")
    link(page, "a").click()
    button(page, "Restore its last value").click()
    finish_job(page, "Restore", "1 of 1 key restored.")
    expect(shown_value(page)).to_have_text("old a")
    expect(link(page, "a")).to_have_count(0)
    page.get_by_label("Select all").check()
    assert accessibility_faults(page) == []

    def write_first(route: Route) -> None:
        kv.put(namespace, "b", "new")
        route.continue_()

    page.route(re.compile(r"/b\?.*version="), write_first)
    button(page, "Restore").click()
    finish_job(page, "Restore", "2 of 3 keys restored, 1 skipped.")
    expect(page.get_by_text("No deleted keys")).to_be_visible()
    assert [fetch(node, namespace, key).text for key in ("b", "b2")] == ["new", "old b2"]
    assert fetch(node, namespace, "c").headers["KV-Metadata"] == EXACT


@pytest.mark.exhaustive
def test_each_action_keeps_the_headers_and_the_compressed_bytes_of_a_value(
    page: Page, node: Node, kv: Client, namespace: str, tmp_path: Path
) -> None:
    def require(key: str, value: bytes, headers: dict[str, str]) -> str:
        found = kv.find(namespace, key)
        assert found
        assert (found.value, found.headers) == (value, headers)
        return found.version

    packed = gzip.compress(b"p {}")
    kv.put(namespace, "k", packed, headers=HEADERS)
    kv.delete(namespace, "k")
    open_keys(page, node, namespace, "k")
    button(page, "Restore its last value").click()
    finish_job(page, "Restore", "1 of 1 key restored.")
    expect(page.get_by_text("max-age=999")).to_be_visible()
    button(page, "Edit").click()
    confirm(page, "Save")
    page.get_by_label("Select k", exact=True).check()
    button(page, "Expire").click()
    finish_job(page, "Change", "1 of 1 key changed.")
    before = require("k", packed, HEADERS)

    expect(page.get_by_text(before)).to_be_visible()
    button(page, "Edit").click()
    (tmp_path / "logo.svg").write_text(LOGO)
    page.get_by_label("Value from a file").set_input_files(tmp_path / "logo.svg")
    confirm(page, "Save")
    require("k", LOGO.encode(), {"content-type": "image/svg+xml", "cache-control": "max-age=999"})
    button(page, "Undo").click()
    page.get_by_label("Or go back to a version").fill(before)
    button(page, "Preview").click()
    finish_job(page, "Undo", "1 of 1 key undone.")
    page.get_by_label("Select k", exact=True).check()
    button(page, "Copy").click()
    page.get_by_label("New prefix").fill("copy-")
    finish_job(page, "Copy", "1 of 1 key copied.")
    require("copy-k", packed, HEADERS)

    page.get_by_label("Select k", exact=True).check()
    button(page, "Expire").click()
    page.get_by_label("Unit of time").select_option("seconds")
    finish_job(page, "Change", "1 of 1 key changed.")
    expect(page.get_by_text("This key does not exist")).to_be_visible()


@pytest.mark.exhaustive
def test_list_shows_the_start_of_each_value_and_follows_it(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    for key, value in {"a": '{\n  "on": 1\n}', "b": "€" * 99, "c": "\0", "d": "x" * 40_960}.items():
        kv.put(namespace, key, value)
    open_keys(page, node, namespace)
    rows = page.get_by_role("region", name="Keys").get_by_role("listitem")
    expect(rows).to_have_text(['a{ "on": 1 }', f"b{'€' * 26}…", "c1 byte", "d40 KiB"])
    kv.put(namespace, "a", "<b>")
    expect(rows.first).to_have_text("a<b>")
