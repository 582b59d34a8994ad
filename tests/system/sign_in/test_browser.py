"""People sign in at a real provider in Chromium: in the console, and with `kvp2p login`."""

import itertools
import os
import re
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlencode, urlsplit

import pytest
from playwright.sync_api import Locator, Page, Route, expect

from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from scripts.programs.screenshots.browser import button, link, sign_in
from tests.console.conftest import browser, cluster, kv, namespace, node, page
from tests.console.person import accessibility_faults, confirm, dialog, fetch, row_with
from tests.programs import KVP2P, output_of, running_program
from tests.runtime.audit.logs import lines_of
from tests.system.cluster.rig import kvp2p_at
from tests.system.sign_in.provider import CLIENT_SECRET, CONFIDENTIAL, PUBLIC, Provider
from tests.waiting import WAIT_S, wait_until

__all__ = ["browser", "cluster", "kv", "namespace", "node", "page"]
pytestmark = pytest.mark.long
SCOPE = "openid email groups"
AddRule = Callable[..., str]
_numbers = itertools.count()


@pytest.fixture(scope="module")
def provider(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Provider]:
    running = Provider(tmp_path_factory.mktemp("provider"), f"{cluster.node('n1').url}/console/")
    running.start()
    yield running
    running.stop()


@pytest.fixture
def add_rule(node: Node, provider: Provider, namespace: str) -> AddRule:
    """Return a function that lets the group `ops` write the namespace, and returns the rule."""

    def add(**fields: Any) -> str:
        usual = {
            "name": f"staff{next(_numbers)}",
            "issuer": provider.url,
            "issuer_ca": provider.ca_file.read_text(),
            "client_id": PUBLIC,
            "scope": SCOPE,
            "claims": {"groups": "ops"},
            "permissions": ["read", "write"],
            "namespaces": [namespace],
        }
        return str(node.administer("POST", "trust", **usual | fields)["name"])

    return add


def begin(page: Page, node: Node, rule: str, path: str = "") -> None:
    page.goto(f"{node.url}/console/#/{path}")
    button(page, f"Sign in with {rule}").click()


def continue_as(page: Page, account: str) -> None:
    page.get_by_label("Account").fill(account)
    button(page, "Continue").click()


def enter(page: Page, node: Node, rule: str, path: str = "") -> Node:
    """Sign in as Ana, and return the node with her token."""
    begin(page, node, rule, path)
    continue_as(page, "ana")
    expect(page.get_by_role("banner")).to_contain_text(f"{rule}: ana@example.com")
    stored = page.evaluate("Object.values(sessionStorage)")
    return node.with_token(next(text for text in stored if text.startswith("kv_")))


def own_token(node: Node) -> dict[str, Any] | None:
    answer = node.ask("GET", "/admin/v1/self")
    return None if answer.status == 401 else dict(answer.document["token"])


def type_key(page: Page, key: str, value: str) -> None:
    button(page, "New key").click()
    page.get_by_label("Key", exact=True).fill(key)
    page.get_by_label("Value", exact=True).fill(value)


def problem(page: Page) -> Locator:
    return page.get_by_role("alert")


def audited_refusal(node: Node, rule: str) -> dict[str, Any]:
    def find() -> dict[str, Any] | None:
        lines = lines_of(node.directory / "audit.log")
        refusals = (line for line in lines if line["outcome"] == "refused" and "reason" in line)
        return next((line for line in refusals if line["subject"].split()[0] == rule), None)

    return wait_until(find)


def test_person_signs_in_writes_a_key_and_signs_out(
    page: Page, node: Node, namespace: str, add_rule: AddRule
) -> None:
    rule = add_rule()
    page.goto(node.url)
    expect(button(page, f"Sign in with {rule}")).to_be_visible()
    assert accessibility_faults(page) == []
    overloads = [{"code": "overloaded", "message": "busy", "applied": "no"}]

    def refuse_one_code(route: Route) -> None:
        if route.request.method == "POST" and overloads:
            route.fulfill(status=503, json={"error": overloads.pop()})
        else:
            route.continue_()

    page.route(f"{node.url}/sign-in/{rule}", refuse_one_code)
    ana = enter(page, node, rule, f"keys/{namespace}")
    assert not overloads
    assert page.url == f"{node.url}/console/#/keys/{namespace}"
    entries = page.context.new_cdp_session(page).send("Page.getNavigationHistory")["entries"]
    assert not [entry["url"] for entry in entries if "code=" in entry["url"]]
    type_key(page, "theme", "dark")
    confirm(page, "Save")
    assert fetch(node, namespace, "theme").text == "dark"

    page.reload()
    button(page, "Sign out").click()
    wait_until(lambda: own_token(ana) is None)
    assert page.evaluate("sessionStorage.length") == 0
    sign_in(page, node.url, node.token, "tokens")
    expect(row_with(page, rule)).to_contain_text(f"groups=opsread: {namespace}; write: ")


@pytest.mark.parametrize(
    ("account", "claims", "subject", "reason"),
    [
        ("ben", {"groups": "ops"}, "ben@example.com", 'claim groups is ["sales"], which the rule'),
        (
            "eve",
            {"email": "ana@example.com"},
            "unverified:ana@example.com sub=eve",
            "claim email is not verified",
        ),
    ],
)
def test_person_who_does_not_match_the_rule_is_refused_with_the_reason(
    page: Page,
    node: Node,
    add_rule: AddRule,
    account: str,
    claims: dict[str, str],
    subject: str,
    reason: str,
) -> None:
    rule = add_rule(claims=claims)
    begin(page, node, rule)
    continue_as(page, account)
    expect(problem(page)).to_contain_text(f"You cannot sign in with {rule}: your {reason}")
    line = audited_refusal(node, rule)
    assert (line["operation"], line["subject"]) == ("token.sign_in", f"{rule} {subject}")
    assert reason in line["reason"]


def test_refusal_of_the_provider_is_shown(page: Page, node: Node, add_rule: AddRule) -> None:
    begin(page, node, add_rule(), "flags")
    button(page, "Cancel").click()
    expect(problem(page)).to_contain_text("signed you in: the person has cancelled (access_denied)")
    assert page.url == f"{node.url}/console/#/flags"


@pytest.mark.parametrize(
    ("forged", "reason"),
    [
        ({"state": "of an attacker"}, "belongs to no sign-in that you have begun"),
        ({"iss": "https://other.example"}, "it comes from 'https://other.example'"),
        ({"iss": ""}, "the field iss is missing"),
    ],
    ids=["state", "other-iss", "no-iss"],
)
def test_valid_code_in_a_forged_answer_is_refused(
    page: Page, node: Node, add_rule: AddRule, forged: dict[str, str], reason: str
) -> None:
    begin(page, node, add_rule())
    expect(page.get_by_label("Account")).to_be_visible()
    # These requests have the cookies of the browser, but the console does not see the answer.
    answer = page.request.post(page.url, form={"account": "ana"}).url
    query = dict(parse_qsl(urlsplit(answer).query))
    assert query.keys() == {"code", "state", "iss"}
    page.goto(f"{node.url}/console/?{urlencode(query | forged)}")
    expect(problem(page)).to_contain_text(reason)
    assert "code=" not in page.url


def test_confidential_client_needs_its_secret(
    page: Page, node: Node, provider: Provider, namespace: str, add_rule: AddRule, tmp_path: Path
) -> None:
    begin(page, node, add_rule(client_id=CONFIDENTIAL, client_secret="wrong"))
    continue_as(page, "ana")
    expect(problem(page)).to_contain_text("the issuer refuses the code: 'invalid_client")
    page.context.clear_cookies()
    (tmp_path / "secret").write_text(f"{CLIENT_SECRET}\n")
    kvp2p_at(
        node,
        *("trust", "add", "office", "--issuer", provider.url, "--issuer-ca-file", provider.ca_file),
        *("--client-id", CONFIDENTIAL, "--client-secret-file", tmp_path / "secret"),
        *("--claim", "email=ana@example.com", "--read", namespace),
    )
    page.reload()
    enter(page, node, "office")
    expect(link(page, namespace)).to_be_visible()


@pytest.mark.exhaustive
def test_tokens_work_while_the_issuer_is_down_and_its_new_key_needs_no_command(
    page: Page, node: Node, provider: Provider, namespace: str, add_rule: AddRule
) -> None:
    rule = add_rule(claims={"groups": "ops", "email": "ana@example.com"})
    ana = enter(page, node, rule, f"keys/{namespace}")
    provider.stop()
    try:
        page.reload()
        type_key(page, "issuer", "down")
        confirm(page, "Save")
    finally:
        provider.replace_key()
        provider.start()
    enter(page.context.new_page(), node, rule)
    assert fetch(ana, namespace, "issuer").text == "down"


def test_login_opens_the_browser_and_later_commands_use_its_token(
    page: Page, node: Node, namespace: str, add_rule: AddRule, tmp_path: Path
) -> None:
    rule = add_rule(client_id=CONFIDENTIAL, client_secret=CLIENT_SECRET)
    opener, address = tmp_path / "browser", tmp_path / "address"
    opener.write_text(f'#!/bin/sh\nprintf %s "$1" >{address}.new && mv {address}.new {address}\n')
    opener.chmod(0o700)
    env = {name: value for name, value in os.environ.items() if not name.startswith("KVP2P_")}
    env |= {"KVP2P_URL": node.url, "XDG_STATE_HOME": str(tmp_path), "BROWSER": str(opener)}
    piped: dict[str, Any] = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with running_program(
        [*KVP2P, "login", rule], is_ready=address.exists, env=env, **piped
    ) as login:
        page.goto(address.read_text())
        continue_as(page, "ana")
        expect(page.get_by_text("You can close this page")).to_be_visible()
        assert "Signed in as ana@example.com" in login.communicate(timeout=WAIT_S)[0]
    output_of([*KVP2P, "put", namespace, "theme", "dark"], env=env)
    assert fetch(node, namespace, "theme").text == "dark"
    ana = node.with_token(output_of([*KVP2P, "token", "print"], env=env).strip())
    assert own_token(ana) is not None
    output_of([*KVP2P, "logout"], env=env)
    assert own_token(ana) is None


@pytest.mark.exhaustive
def test_expired_sign_in_leads_to_the_sign_in_page(
    page: Page, node: Node, namespace: str, add_rule: AddRule
) -> None:
    begin(page, node, add_rule(lifetime_s=10), f"keys/{namespace}")
    continue_as(page, "ana")
    expect(page.locator("form.sign-in").get_by_role("alert")).to_contain_text("token has expired")
    assert page.url == f"{node.url}/console/#/keys/{namespace}"


@pytest.mark.exhaustive
def test_unsaved_edit_survives_the_end_of_the_token(
    page: Page, node: Node, namespace: str, add_rule: AddRule
) -> None:
    token = own_token(enter(page, node, add_rule(), f"keys/{namespace}"))
    assert token is not None
    type_key(page, "poem", "long work")
    page.clock.set_system_time(time.time() + 60)  # the console doubts a refusal of a new token
    node.administer("DELETE", f"tokens/{token['id']}")
    button(dialog(page), "Save").click()
    page.context.clear_cookies()  # so that the provider asks again
    with page.context.expect_page() as opened:
        button(dialog(page), "Sign in again").click()
    continue_as(opened.value, "ana")
    expect(dialog(page).get_by_role("status")).to_have_text("You are signed in again.")
    confirm(page, "Save")
    assert fetch(node, namespace, "poem").text == "long work"
    expect(link(page, "poem")).to_be_visible()
    expect(problem(page).filter(has_text="token")).to_have_count(0)


@pytest.mark.exhaustive
def test_edge_offers_no_sign_in_and_its_refusal_of_a_new_token_is_retried(
    page: Page, cluster: Cluster, node: Node, namespace: str, add_rule: AddRule
) -> None:
    rule = add_rule()
    edge = cluster.add_edge(read=["other-*"])
    page.goto(f"{edge.url}/console/")
    expect(page.get_by_text("open the console of a member")).to_be_visible()
    expect(page.get_by_role("button")).to_have_text(["Sign in"])

    # The edge never gets the token. So it answers as a lagging member does.
    refused: dict[str, int] = {}

    def balance(route: Route) -> None:
        path = route.request.url.removeprefix(node.url)
        if path in refused:
            route.continue_()
        else:
            response = route.fetch(url=edge.url + path)
            refused[path] = response.status
            route.fulfill(response=response)

    page.clock.set_fixed_time(time.time())  # the token stays new, however slow this machine is
    page.route(re.compile(r"/admin/v1/self|/v1/\w+/theme$"), balance)
    enter(page, node, rule, f"keys/{namespace}")
    type_key(page, "theme", "dark")
    confirm(page, "Save")
    assert {*refused.values()} == {401}
    assert {"self", "theme"} <= {path.rpartition("/")[2] for path in refused}
    assert fetch(node, namespace, "theme").text == "dark"
    page.unroute_all(behavior="ignoreErrors")


def test_plain_http_away_from_localhost_says_that_it_needs_https(
    page: Page, node: Node, add_rule: AddRule
) -> None:
    add_rule()

    def forward(route: Route) -> None:
        route.fulfill(response=route.fetch(url=node.url + urlsplit(route.request.url).path))

    page.route("http://kv.example/**", forward)
    page.goto("http://kv.example/console/")
    expect(page.get_by_text("open the console with https://")).to_be_visible()
    expect(page.get_by_role("button")).to_have_text(["Sign in"])
    page.unroute_all(behavior="ignoreErrors")
