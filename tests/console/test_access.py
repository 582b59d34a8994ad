"""Who can use the console: tokens of each kind, a keyboard, a screen reader, a phone."""

import re
from pathlib import Path

import pytest
from playwright.sync_api import Error, Page, expect

from kvp2p import Client
from kvp2p.client.tokens.sign_in import jwt_form
from kvp2p.core.limits import LISTED_TOKENS_MAX
from kvp2p.server.offline.data_directory import create_edge
from scripts.programs.cluster.node import Node
from scripts.programs.jwt_signer import JwtSigner
from scripts.programs.screenshots.browser import button, link, sign_in
from scripts.programs.screenshots.sample_data import USUAL
from tests.console.person import (
    accessibility_faults,
    confirm,
    dialog,
    row_with,
    shown_value,
    tab_to,
)
from tests.system.cluster.rig import exchange

pytestmark = pytest.mark.long


def test_token_is_kept_only_in_the_tab_until_the_person_signs_out(page: Page, node: Node) -> None:
    page.goto(node.url)
    page.get_by_label("Token").fill("kv_wrong")
    button(page, "Sign in").click()
    expect(page.get_by_role("alert")).to_have_text("Unknown or revoked token.")
    sign_in(page, node.url, node.token)
    page.reload()
    expect(page.get_by_role("heading", name="Namespaces")).to_be_visible()
    assert page.context.storage_state() == {"cookies": [], "origins": []}
    assert node.token not in page.url
    button(page, "Sign out").click()
    expect(page.get_by_label("Token")).to_be_focused()
    assert page.evaluate("sessionStorage.length") == 0
    with pytest.raises(Error, match="TrustedHTML"):
        page.evaluate("document.body.innerHTML = '<b>markup</b>'")


def test_read_only_token_sees_its_namespace_and_no_button_that_would_fail(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    kv.create_namespace("secret")
    kv.put(namespace, "theme", "gone before the token")
    kv.put(namespace, "theme", "old")
    token = node.new_token("read", name="web", namespaces=[namespace])
    kv.put(namespace, "theme", "new")
    sign_in(page, node.url, token, "tokens")
    expect(page.get_by_role("link")).to_have_text(["Keys", "Flags", "Rollouts", namespace])
    expect(page.get_by_role("button")).to_have_text(["Sign out"])
    link(page, namespace).click()
    page.get_by_label("Select theme").check()
    link(page, "theme").click()
    expect(page.get_by_role("button")).to_have_text(
        ["Sign out", "Export all", "Export", "Download", "Show", "Show"]
    )
    page.get_by_role("button", name="Show the version").last.click()
    expect(dialog(page).get_by_role("button")).to_have_text(["Close"])

    (web,) = (
        token["id"]
        for token in node.administer("GET", "tokens")["tokens"]
        if token["name"] == "web"
    )
    node.administer("DELETE", f"tokens/{web}")
    expect(page.get_by_role("heading", name="Sign in")).to_be_visible()
    expect(page.get_by_role("alert")).to_contain_text("revoked")


@pytest.mark.exhaustive
def test_token_has_buttons_only_in_the_namespace_that_it_may_write(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    kv.create_namespace("berlin")
    sign_in(page, node.url, node.token, "tokens")
    button(page, "Create token").click()
    page.get_by_label("Name", exact=True).fill("till")
    dialog(page).get_by_text("Rights in single namespaces").click()
    page.get_by_label("Read", exact=True).fill(namespace)
    page.get_by_label("Read and write").fill("berlin")
    button(dialog(page), "Create").click()
    secret = dialog(page).get_by_label("Token", exact=True).input_value()
    confirm(page, "Close")
    expect(row_with(page, "till")).to_contain_text("; write limited to berlin")
    other = page.context.new_page()
    sign_in(other, node.url, secret)
    for title, buttons in (("berlin", 1), (namespace, 0)):
        link(other, "Keys").click()
        link(other, title).click()
        expect(button(other, "Export all")).to_be_visible()
        expect(button(other, "Import")).to_have_count(buttons)


def test_token_that_cannot_read_can_still_write_a_key(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    sign_in(page, node.url, node.new_token("write", name="feed"))
    button(page, "New key").click()
    page.get_by_label("Namespace").fill(namespace)
    page.get_by_label("Key", exact=True).fill("price")
    page.get_by_label("Value", exact=True).fill("4.20")
    confirm(page, "Save")
    assert kv.get(namespace, "price") == b"4.20"


def test_admin_creates_an_account_and_a_token_and_revokes_it(page: Page, node: Node) -> None:
    sign_in(page, node.url, node.token, "accounts")
    button(page, "Create account").click()
    page.get_by_label("Name").fill("shop")
    confirm(page, "Create")
    button(page, "Quota shop").click()
    dialog(page).get_by_label("Bytes").fill("2048")
    dialog(page).get_by_label("Tokens").fill("")
    confirm(page, "Save")
    expect(row_with(page, "shop")).to_contain_text(re.compile(r"0 bytes of 2.0 KiB.*0 of 500"))
    link(page, "Tokens").click()
    expect(page.get_by_role("row", name=re.compile("^first admin token"))).to_contain_text(
        "last admin token"
    )
    button(page, "Create token").click()
    page.get_by_label("Name", exact=True).fill("ops")
    page.get_by_role("checkbox", name=re.compile(r"^admin")).check()
    page.get_by_label("Account").select_option(label="shop")
    page.get_by_label("Expires", exact=True).select_option("in")
    dialog(page).get_by_text("Limits").click()
    page.get_by_label("Requests per second").fill("500")
    page.get_by_label("Addresses").fill("nowhere")
    button(dialog(page), "Create").click()
    expect(dialog(page).get_by_role("alert")).to_contain_text("Invalid address range 'nowhere'")
    page.get_by_label("Addresses").fill("127.0.0.0/8, !127.0.0.9")
    button(dialog(page), "Create").click()
    secret = dialog(page).get_by_label("Token", exact=True).input_value()
    confirm(page, "Close")
    expect(row_with(page, "ops")).to_contain_text(
        re.compile(r"shop.*admin, read.*all.*\d\d:\d\d.*500 requests/s, 127.0.0.0/8, !127.0.0.9")
    )
    other = page.context.new_page()
    sign_in(other, node.url, secret)
    expect(other.get_by_text("This token sees no namespaces")).to_be_visible()
    expect(other.get_by_role("link")).to_have_text(["Keys", "Flags", "Rollouts"])
    button(page, "Revoke ops").click()
    confirm(page, "Revoke")
    expect(row_with(page, "ops")).to_have_count(0)
    assert node.with_token(secret).ask("GET", "/v1").status == 401


@pytest.mark.exhaustive
def test_token_for_prefixes_is_created_and_opens_its_keys(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    kv.put(namespace, "app/theme", "dark")
    sign_in(page, node.url, node.token, "tokens")
    button(page, "Create token").click()
    page.get_by_label("Name", exact=True).fill("app")
    page.get_by_label("Prefixes").fill("app/\nshared/\n")
    button(dialog(page), "Create").click()
    secret = dialog(page).get_by_label("Token", exact=True).input_value()
    confirm(page, "Close")
    expect(row_with(page, "app")).to_contain_text("app/, shared/")
    other = page.context.new_page()
    sign_in(other, node.url, secret)
    link(other, namespace).click()
    other.get_by_role("link", name="theme").click()
    expect(shown_value(other)).to_have_text("dark")


def test_revocation_names_the_children_and_takes_them_along(page: Page, node: Node) -> None:
    node.with_token(node.new_token("admin", name="deployer")).new_token("read", name="offspring")
    sign_in(page, node.url, node.token, "tokens")
    expect(row_with(page, "offspring")).to_contain_text("deployer")
    button(page, "Revoke deployer").click()
    expect(dialog(page)).to_contain_text("It has 1 descendant: offspring")
    button(dialog(page), "Revoke").click()  # the form is not sent without a choice
    expect(dialog(page).locator("input:invalid").first).to_be_focused()
    assert "deployer" in str(node.administer("GET", "tokens"))
    dialog(page).get_by_label("Revoke them too").check()
    confirm(page, "Revoke")
    expect(row_with(page, "offspring")).to_have_count(0)


def test_revocation_asks_about_a_child_that_is_newer_than_the_page(page: Page, node: Node) -> None:
    retired = node.with_token(node.new_token("admin", name="retired"))
    sign_in(page, node.url, node.token, "tokens")
    expect(button(page, "Revoke retired")).to_be_visible()
    retired.new_token("read", name="heir")
    button(page, "Revoke retired").click()
    dialog(page).get_by_label("Keep them").check()
    confirm(page, "Revoke")
    expect(row_with(page, "heir")).to_contain_text("(revoked)")


@pytest.mark.exhaustive
def test_revocation_says_that_a_person_keeps_other_tokens(page: Page, node: Node) -> None:
    signer = JwtSigner()
    trusted = {"issuer": signer.issuer, "keys": signer.key_set, "claims": {"sub": "job"}}
    node.administer("POST", "trust", name="ci", audience="kvp2p", permissions=["read"], **trusted)
    for _ in range(2):
        exchange(node, "POST", "/sign-in/ci", data=jwt_form(signer.sign("kvp2p")))
    sign_in(page, node.url, node.token, "tokens")
    button(page, "Revoke ci: job").first.click()
    expect(dialog(page)).to_contain_text("job keeps 1 other token.")
    node.administer("DELETE", "trust/ci")


@pytest.mark.exhaustive
def test_long_list_of_tokens_has_a_button_for_more(page: Page, node: Node) -> None:
    signer = JwtSigner()
    trusted = {"issuer": signer.issuer, "keys": signer.key_set, "claims": {"sub": "job"}}
    node.administer("POST", "trust", name="ci", audience="kvp2p", permissions=["read"], **trusted)
    form = jwt_form(signer.sign("kvp2p"))
    for _ in range(LISTED_TOKENS_MAX + 1):
        exchange(node, "POST", "/sign-in/ci", data=form)
    sign_in(page, node.url, node.token, "tokens")
    button(page, "Show more").click()
    expect(page.get_by_text("ci: job", exact=True)).to_have_count(LISTED_TOKENS_MAX + 1)
    expect(page.get_by_text("There are more tokens.")).to_have_count(0)
    node.administer("DELETE", "trust/ci")


def test_revocation_also_counts_tokens_from_a_rule_that_another_person_has_added(
    page: Page, node: Node
) -> None:
    signer = JwtSigner()
    trusted = {"issuer": signer.issuer, "keys": signer.key_set, "claims": {"team": "shop"}}
    trusted |= {"audience": "kvp2p"}

    def signed_in(subject: str, rule: str) -> Node:
        form = jwt_form(signer.sign("kvp2p", sub=subject, team="shop"))
        answer = exchange(node, "POST", f"/sign-in/{rule}", data=form)
        return node.with_token(answer.json()["access_token"])

    node.administer("POST", "trust", name="ops", permissions=["admin"], **trusted)
    ana = signed_in("ana", "ops")
    ana.administer("POST", "trust", name="guests", permissions=["read"], **trusted)
    for rule in ("ops", "guests"):
        signed_in("ben", rule)
    sign_in(page, node.url, node.token, "tokens")
    for name in ("ops: ben", "guests: ana as ben"):
        button(page, f"Revoke {name}").click()
        expect(dialog(page)).to_contain_text("ben keeps 1 other token.")
        button(page, "Cancel").click()
    node.administer("DELETE", "trust/ops")


def test_revocation_shows_the_edge_that_goes_on(page: Page, node: Node, tmp_path: Path) -> None:
    installer = node.with_token(node.new_token("admin", name="installer"))
    node.administer("PUT", "sites/shop", read=["*"])
    created = installer.administer("POST", "join-tokens", site="shop")
    create_edge(tmp_path / "edge", "planted", created["join_token"])
    sign_in(page, node.url, node.token, "tokens")
    button(page, "Revoke installer").click()
    dialog(page).get_by_role("button", name="Revoke").click()
    expect(row_with(page, "planted")).to_contain_text("kvp2p edge remove planted")
    assert node.ask("DELETE", "/admin/v1/edges/planted").status == 204


@pytest.mark.exhaustive
def test_unreachable_node_is_reported_until_it_answers(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    kv.put(namespace, "theme", "dark")
    url = node.url.replace("http:", "https:")
    page.route(f"{url}/v1/**", lambda route: route.abort())
    sign_in(page, url, node.token, f"keys/{namespace}")
    problem = page.get_by_role("alert").filter(has_text="does not answer")
    expect(problem).to_be_visible()
    page.unroute(f"{url}/v1/**")
    expect(link(page, "theme")).to_be_visible()
    expect(problem).to_have_count(0)


@pytest.mark.exhaustive
def test_keyboard_alone_finds_and_edits_a_key(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    kv.put_many(namespace, USUAL)
    keyboard = page.keyboard
    page.goto(node.url)
    expect(page.get_by_label("Token")).to_be_focused()
    keyboard.type(f"{node.token}\n")
    tab_to(page, link(page, namespace))
    keyboard.press("Enter")
    expect(link(page, "theme")).to_be_visible()
    keyboard.type("/fl")
    expect(link(page, "theme")).to_have_count(0)
    tab_to(page, button(page, "flags/"))
    keyboard.press("ArrowRight")
    expect(link(page, "dark-mode")).to_be_visible()
    for key in ("ArrowDown", "ArrowDown", "Enter"):
        keyboard.press(key)
    expect(page.get_by_role("heading", name="flags/dark-mode")).to_be_focused()
    tab_to(page, button(page, "Edit"))
    keyboard.press("Enter")
    keyboard.press("Control+a")
    keyboard.type("false")
    keyboard.press("Control+Enter")
    expect(shown_value(page)).to_have_text("false")
    expect(button(page, "Edit")).to_be_focused()
    keyboard.press("Escape")
    expect(link(page, "dark-mode")).to_be_focused()


def test_phone_shows_the_keys_or_one_key_without_scrolling_sideways(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    kv.put(namespace, "W" * 512, "w" * 2_000)
    page.set_viewport_size({"width": 320, "height": 640})
    sign_in(page, node.url, node.token, f"keys/{namespace}")
    link(page, "W" * 512).click()
    expect(shown_value(page)).to_be_visible()
    expect(page.get_by_role("searchbox")).to_be_hidden()
    assert page.evaluate("document.documentElement.scrollWidth") == 320
    page.get_by_role("button", name="Back to the keys").click()
    expect(link(page, "W" * 512)).to_be_visible()
    assert page.evaluate("document.documentElement.scrollWidth") == 320


def test_axe_finds_no_fault_in_the_pages_and_their_dialogs(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    faults: list[str] = []

    def check(text: str) -> None:
        expect(page.get_by_text(text).first).to_be_visible()
        faults.extend(f"{text}: {fault}" for fault in accessibility_faults(page))

    def check_dialog(opener: str, text: str) -> None:
        button(page, opener).click()
        check(text)
        page.keyboard.press("Escape")

    kv.put(namespace, "flags/checkout", "old")
    kv.put_many(namespace, USUAL)
    page.goto(node.url)
    check("Sign in to kvp2p")
    sign_in(page, node.url, node.token)
    check(namespace)
    page.goto(f"{node.url}/console/#/keys/{namespace}?key=flags/checkout")
    page.get_by_label("Select theme").check()
    check("History")
    check_dialog("Edit", "Valid JSON")
    check_dialog("Copy", "New prefix")
    check_dialog("Export", "The file is")
    link(page, "Cluster").click()
    check("Reads and writes of keys")
    link(page, "Members").click()
    check("Fingerprint")
    check_dialog("Change settings", "Replace after")
    link(page, "Tokens").click()
    check("last admin token")
    check_dialog("Create token", "Rights in single namespaces")
    link(page, "Accounts").click()
    check("yours")
    check_dialog(f"Quota cluster of {node.administer('GET', 'status')['name']}", "An empty field")
    assert faults == []
    page.evaluate("document.querySelector('main').append(document.createElement('button'))")
    assert [fault.partition(":")[0] for fault in accessibility_faults(page)] == ["button-name"]
