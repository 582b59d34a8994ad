"""Other origins in Chromium: the pages that `cors_origins` names, and stored documents."""

import re
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from playwright.sync_api import Page, expect

from kvp2p import Client
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from tests.system.cluster.rig import running_cluster

pytestmark = pytest.mark.long

WITH_EVENT_SOURCE = """({dataUrl, namespace, token}) => {
  const events = new EventSource(
    `${dataUrl}/v1/${namespace}?watch&values&prefix=flags/&token=${token}`);
  events.addEventListener("put", ({data}) => document.body.append(JSON.parse(data).value + " "));
  events.onerror = () => document.body.append("refused ");
}"""
WITH_MODULE = """async ({dataUrl, namespace, token}) => {
  const { Client } = await import(`${dataUrl}/kvp2p.js`);
  const onBreak = () => document.body.append("refused ");
  const events = new Client({url: dataUrl, token})
    .watch(namespace, {prefix: "flags/", values: true, onBreak});
  (async () => {
    for await (const {type, value} of events) if (type === "put") document.body.append(value + " ");
  })();
}"""


class EmptyPage(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.send_header("Content-Type", "text/html")
        self.end_headers()
        self.wfile.write(b"<!doctype html><title>Shop</title><body>")


@pytest.fixture(scope="module")
def site_port() -> Iterator[int]:
    with ThreadingHTTPServer(("127.0.0.1", 0), EmptyPage) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        yield server.server_port
        server.shutdown()
        thread.join()


@pytest.fixture(scope="module")
def cluster(site_port: int) -> Iterator[Cluster]:
    origins = [f"http://localhost:{site_port}"]
    with running_cluster(1, settings={"http.cors_origins": origins}) as running:
        yield running


@pytest.mark.exhaustive
@pytest.mark.parametrize("program", [WITH_EVENT_SOURCE, WITH_MODULE], ids=["plain", "module"])
def test_watches_over_the_rate_of_their_token_all_begin_in_the_end(
    page: Page, node: Node, kv: Client, namespace: str, site_port: int, program: str
) -> None:
    kv.put(namespace, "flags/sale", "on")
    parent = node.with_token(node.new_token("read", requests_per_second=1))
    token = parent.ask("POST", f"/v1/{namespace}?url_token").document["token"]
    page.goto(f"http://localhost:{site_port}")
    for _ in range(3):  # a browser opens only six connections to a port
        page.evaluate(program, {"dataUrl": node.url, "namespace": namespace, "token": token})
    expect(page.locator("body")).to_have_text(re.compile(r"(on .*){3}"))


@pytest.mark.parametrize("program", [WITH_EVENT_SOURCE, WITH_MODULE], ids=["plain", "module"])
def test_only_a_named_origin_can_watch_with_a_url_token(
    page: Page, node: Node, kv: Client, namespace: str, site_port: int, program: str
) -> None:
    kv.put(namespace, "flags/sale", "off")
    token = kv.url_token(namespace, prefix="flags/").token
    given = {"dataUrl": node.url, "namespace": namespace}
    body = page.locator("body")
    page.goto(f"http://localhost:{site_port}")
    page.evaluate(program, {**given, "token": token})
    expect(body).to_have_text("off")
    kv.put(namespace, "flags/sale", "on")
    expect(body).to_have_text("off on")

    page.goto(f"http://127.0.0.1:{site_port}")
    page.evaluate(program, {**given, "token": token})
    expect(body).to_contain_text("refused")
    expect(body).not_to_contain_text("on")


def test_mirror_works_in_a_browser_with_a_url_token(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    token = kv.url_token(namespace, prefix="flags/").token
    page.goto(f"{node.url}/console/")
    expect(page.get_by_label("Token")).to_be_visible()
    start = """async ([token, namespace]) => {
        const { Client } = await import(`${origin}/kvp2p.js`);
        const mirror = await new Client({ url: origin, token }).mirror(namespace, "flags/");
        mirror.onChange(() => (document.title = mirror.get("flags/large").bytes.length));
    }"""
    page.evaluate(start, [token, namespace])
    kv.put(namespace, "flags/large", bytes(40_000))
    expect(page).to_have_title("40000")


def test_stored_documents_run_no_script_and_lack_the_origin_of_the_console(
    page: Page, kv: Client, namespace: str
) -> None:
    script = "<script>document.documentElement.id = 'ran'</script>"
    svg = f'<svg xmlns="http://www.w3.org/2000/svg">{script}</svg>'
    url = f"{kv.url}/v1/{namespace}/a?token={kv.url_token(namespace).token}"
    for kind in ("text/html", "image/svg+xml", "text/xml", "video/mp4;a=b, text/html"):
        kv.put(namespace, "a", svg, headers={"content-type": kind})
        page.goto(url)
        state = "[!!document.querySelector('script'), document.documentElement.id, self.origin]"
        assert page.evaluate(state) == [True, "", "null"], kind
