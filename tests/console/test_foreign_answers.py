"""The console believes only the answers of a node, and keeps its token from a refusing one."""

from urllib.parse import urlsplit

import pytest
from playwright.sync_api import Page, Route, expect

from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node

pytestmark = pytest.mark.long

_CHANGE = """async (secret) => {
  const { admin, signInBy } = await import("./session.js");
  await signInBy("rule", { access_token: secret, expires_in: 600 });
  return admin("POST", "accounts", { body: { name: "shop" } }).catch((error) => error.applied);
}"""


def test_answer_of_a_proxy_leaves_a_change_unknown(
    page: Page, cluster: Cluster, node: Node
) -> None:
    error = {"error": {"code": "not_found", "message": "no route"}}
    answers = [
        {"status": 401, "body": "<html>"},
        {"status": 404, "json": error},
        {"status": 404, "content_type": "application/json", "body": "<html>"},
        {"status": 303, "headers": {"Location": "/healthz"}},
    ]
    page.route("**/admin/v1/accounts", lambda route: route.fulfill(**answers.pop()))
    page.goto(f"{node.url}/console/")
    for left in reversed(range(len(answers))):
        assert (page.evaluate(_CHANGE, cluster.token), len(answers)) == ("unknown", left)


def test_token_does_not_cross_plain_http_to_a_node_that_refuses_it(
    page: Page, cluster: Cluster, node: Node
) -> None:
    tokens: list[str] = []

    def forward(route: Route) -> None:
        path = urlsplit(route.request.url).path
        tokens.extend(filter(None, [route.request.headers.get("authorization")]))
        if path.startswith("/console/") or path == "/kvp2p.js":  # as from the browser's cache
            route.fulfill(response=route.fetch(url=node.url + path))
        else:
            error = {"code": "https_required", "message": "use https", "applied": "no"}
            route.fulfill(status=403, json={"error": error})

    page.route("http://kv.example/**", forward)
    page.goto("http://kv.example/console/")
    page.get_by_label("Token").fill(cluster.token)
    page.get_by_role("button", name="Sign in").click()
    expect(page.get_by_role("alert")).to_contain_text("Use https")
    assert tokens == []
    page.unroute_all(behavior="ignoreErrors")
