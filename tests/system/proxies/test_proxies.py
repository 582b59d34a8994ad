"""All clients work through nginx and haproxy, configured as kvp2p/docs/guides/run/proxies.md says.

The clients trust only the certificate of the proxy. So they cannot reach a node in another way.
"""

import itertools
import json
import os
import random
import re
import ssl
import threading
import time
import tomllib
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import httpx
import pytest
import trio
from playwright.sync_api import expect

from kvp2p import AsyncClient, Client
from kvp2p.client import OutcomeUnknown
from kvp2p.client.steps import large_s
from kvp2p.core import limits
from kvp2p.schema.response import Response
from kvp2p.testing.ports import choose_ports
from scripts.programs.certificates import write_certificate
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.pipelining import PipelineConfig, PipelinedConnection, PipelinedRequest
from scripts.programs.screenshots.browser import button, chromium, link, sign_in
from scripts.programs.third_party.installing import NPM, installed, node_folder, workerd_program
from tests.documents.pages import ROOT, code_blocks
from tests.programs import KVP2P, output_of
from tests.runtime.audit.logs import lines_of
from tests.system.cluster.rig import kvp2p_at, let_lead, running_cluster
from tests.system.conformance.running import running
from tests.system.proxies.programs import DOCUMENT, PROGRAMS, running_proxy
from tests.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.long

KEYS = ("a/b", "a%2Fb", "a//b", "/a", "a/", "a/../b", "../../../x", "./a", "a b+c?d#e;f", "é" * 256)
METADATA = "\x7f" * (limits.METADATA_BYTES_MAX - 2)  # each byte takes six in a header
# The programs that take seconds to start run with one proxy each.
ONLY_NGINX = pytest.mark.parametrize("site", ["nginx"], indirect=True)
ONLY_HAPROXY = pytest.mark.parametrize("site", ["haproxy"], indirect=True)
_numbers = itertools.count()


@dataclass(frozen=True)
class Site:
    """A running proxy, with the admin token of the cluster behind it."""

    name: str
    url: str
    ca_file: str
    token: str

    @contextmanager
    def http(self, address: str = "127.0.0.1", token: str = "") -> Iterator[httpx.Client]:
        """Open a client whose connections come from this address."""
        trust = ssl.create_default_context(cafile=self.ca_file)
        with httpx.Client(
            base_url=self.url,
            headers={"Authorization": f"Bearer {token or self.token}"},
            transport=httpx.HTTPTransport(verify=trust, local_address=address),
            timeout=WAIT_S,
        ) as client:
            yield client

    @property
    def environment(self) -> dict[str, str]:
        trusting = dict.fromkeys(("KVP2P_CA_FILE", "NODE_EXTRA_CA_CERTS"), self.ca_file)
        own = {"KVP2P_URL": self.url, "KVP2P_TOKEN": self.token, "no_proxy": "127.0.0.1"}
        return os.environ | trusting | own

    def run(self, *command: str | Path, **variables: str) -> str:
        return output_of(command, env=self.environment | variables, cwd=Path(self.ca_file).parent)

    def kvp2p(self, *arguments: str | Path) -> str:
        return self.run(*KVP2P, *arguments)


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    (text,) = code_blocks(DOCUMENT, "The address of the client", "toml")
    documented = tomllib.loads(text.replace("10.0.0.9", "127.0.0.1"))["http"]
    settings = {f"http.{name}": value for name, value in documented.items()}
    settings |= {"http.admin_addresses": ["127.0.0.1"], "audit.keys": "writes"}
    with running_cluster(2, settings=settings) as started:
        yield started


@pytest.fixture(scope="module", params=list(PROGRAMS))
def site(
    request: pytest.FixtureRequest, cluster: Cluster, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Site]:
    folder = tmp_path_factory.mktemp(request.param)
    ports = [node.data_port for node in cluster.members]
    with running_proxy(request.param, folder, ports, cluster.members[0].ca_file) as url:
        yield Site(request.param, url, str(folder / "proxy.crt"), cluster.token)


@pytest.fixture
def kv(site: Site) -> Iterator[Client]:
    url = site.url + "/"
    with Client(url, site.token, ca_file=site.ca_file, timeout_s=WAIT_S, retry_s=WAIT_S) as client:
        yield client


@pytest.fixture
def space(kv: Client) -> str:
    """The id of a new namespace."""
    return kv.create_namespace(f"space{next(_numbers)}").id


def test_keys_arrive_unchanged(site: Site, kv: Client, space: str) -> None:
    for key in KEYS:
        kv.put(space, key, key)
    assert {key.name for key in kv.list(space)} == set(KEYS)
    assert [kv.get(space, key) for key in KEYS] == [key.encode() for key in KEYS]
    with site.http() as http:  # other clients do not escape slashes
        for key in ("a//b", "a/../b", "../../../x"):
            target = {"target": f"/kv/v1/{space}/{key}".encode()}
            assert http.get("", extensions=target).text == key


@pytest.mark.exhaustive
@pytest.mark.deadline_s(300)
@ONLY_NGINX
def test_slow_visitor_is_not_cut_off_after_a_minute(site: Site, kv: Client, space: str) -> None:
    value = os.urandom(limits.VALUE_BYTES_MAX)
    kv.put(space, "video", value)
    received = bytearray()
    with site.http() as http, http.stream("GET", f"/v1/{space}/video") as response:
        began = time.monotonic()
        for part in response.iter_raw():
            received += part
            due_s = min(len(received) / 5_000, 80)  # 5 kB/s for 80 s, and then at full speed
            time.sleep(max(0.0, began + due_s - time.monotonic()))
    assert received == value


@pytest.mark.parametrize("key", ["a\0b", "../../../../x"], ids=["nul", "above-the-root"])
def test_only_nginx_refuses_the_keys_that_the_document_names(
    site: Site, kv: Client, space: str, key: str
) -> None:
    if site.name == "nginx":
        with pytest.raises(OutcomeUnknown, match="answered 400"):
            kv.put(space, key, "v")
    else:
        kv.put(space, key, "v")
        assert [listed.name for listed in kv.list(space)] == [key]


def test_longest_url_and_largest_metadata_fit(site: Site, kv: Client) -> None:
    title = f"{next(_numbers)}".ljust(limits.NAMESPACE_TITLE_CHARS_MAX, "🤓")
    key = "é" * (limits.KEY_BYTES_MAX // 2)
    space = kv.create_namespace(title).id
    kv.put(title, key, "v" * 100, metadata=METADATA)
    found = kv.find(title, key)
    assert found is not None
    assert found.metadata == METADATA
    with site.http() as http:
        tag = http.get(f"/v1/{space}/{key}").headers["etag"]
        assert http.put(f"/v1/{space}/{key}", headers={"If-Match": tag}).status_code == 200
        longest = "/v1/x/".ljust(limits.HTTP_URL_BYTES_MAX, "k")
        assert "error" in http.get(longest).json(), "the node answers, not the proxy"


@pytest.mark.parametrize("path", ["", "/", "/console"], ids=["empty", "slash", "console"])
def test_redirects_stay_under_the_path(site: Site, path: str) -> None:
    with site.http() as http:
        page = http.get(site.url + path, follow_redirects=True)
    assert (page.status_code, str(page.url)) == (200, f"{site.url}/console/")


def test_openapi_document_leads_to_the_path(site: Site) -> None:
    with site.http() as http:
        answer = http.get(f"{site.url}/openapi.json")
    assert [answer.url.join(server["url"]) for server in answer.json()["servers"]] == [
        f"{site.url}/"
    ]


def test_watch_with_a_url_token_gets_each_event_at_once(site: Site, kv: Client, space: str) -> None:
    token = kv.url_token(space, "flags/").token
    with site.http() as http:
        del http.headers["Authorization"]
        with http.stream("GET", f"/v1/{space}?watch&prefix=flags/&token={token}") as stream:
            # A proxy that buffers would wait for many heartbeats, and the client would time out.
            events = (line for line in stream.iter_lines() if line.startswith("event:"))
            assert "event: ready" in events
            kv.put(space, "flags/a", "on")
            assert "event: put" in events
        assert http.get(f"/v1/{space}/flags/a?token={token}").text == "on"


async def test_async_client_watches_and_pipelined_connection_stays_open(
    site: Site, space: str
) -> None:
    async with AsyncClient(site.url, site.token, ca_file=site.ca_file) as client:
        await client.put(space, "k", "v")
        events = client.watch(space, values=True)
        assert b"v" in [(await anext(events)).value for _ in range(2)]
        await events.aclose()
    config = PipelineConfig(ca_file=site.ca_file, connect_timeout_ms=int(WAIT_S * 1_000))
    async with trio.open_nursery() as nursery:
        connection = await PipelinedConnection.open(nursery, site.url, site.token, config=config)
        # By default, nginx closes a connection after 1 000 requests.
        gets = [PipelinedRequest(b"GET", f"/v1/{space}/k".encode())] * 1_100
        results = await connection.request_many(gets)
        connection.close()
    assert {result.body if isinstance(result, Response) else result for result in results} == {b"v"}


@pytest.mark.parametrize("name", PROGRAMS)
def test_documented_timeouts_exceed_the_longest_wait_of_a_node(name: str) -> None:
    (text,) = code_blocks(DOCUMENT, name, name)
    minutes = re.findall(r"(?:proxy_(?:read|send)_timeout|timeout (?:client|server)) (\d+)m", text)
    assert len(minutes) == 2
    longest_s = max(limits.KEY_WAIT_SECONDS_MAX, large_s(limits.BULK_BODY_BYTES_MAX))
    assert 60 * min(map(int, minutes)) > longest_s


def test_address_of_the_client_counts_and_cannot_be_forged(
    site: Site, cluster: Cluster, kv: Client, space: str
) -> None:
    token = cluster.node("n1").new_token("read", "write", name=space, addresses=["127.0.0.7"])
    cluster.wait_until_current()
    forgeries: list[dict[str, str]] = [
        {},
        {"X-Forwarded-For": "127.0.0.7"},
        {"X-Forwarded-For": "127.0.0.7", "Connection": "X-Forwarded-For"},
        {"Forwarded": "for=127.0.0.7", "X-Real-IP": "127.0.0.7", "KV-Client-Address": "127.0.0.7"},
    ]
    with (
        site.http("127.0.0.7", token) as office,
        site.http("127.0.0.8", token) as thief,
        site.http("127.0.0.8") as stranger,
    ):
        assert office.put(f"/v1/{space}/k", content=b"v").status_code == 200
        for headers in forgeries:
            assert office.get(f"/v1/{space}/k").text == "v"
            for refused in (
                thief.get(f"/v1/{space}/k", headers=headers),
                thief.get("/client/v4/user/tokens/verify", headers=headers),
                stranger.get("/admin/v1/tokens", headers=headers),
            ):
                assert refused.status_code == 403
                assert "127.0.0.8" in refused.text
    logs = [node.directory / "audit.log" for node in cluster.members]
    put = wait_until(
        lambda: [
            line["address"]
            for log in logs
            for line in lines_of(log)
            if (line.get("token_name"), line["operation"]) == (space, "key.put")
        ]
    )
    assert put == ["127.0.0.7"]


class LosingNode(BaseHTTPRequestHandler):
    """A node that dies before it answers a write."""

    protocol_version = "HTTP/1.1"
    server: Any

    def do_OPTIONS(self) -> None:
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()

    do_GET = do_HEAD = do_OPTIONS  # noqa: N815  http.server names them

    def do_DELETE(self) -> None:
        self.server.writes.append(self.path)
        self.close_connection = True


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Any]:
    """A LosingNode, with the certificate `node.crt`."""
    write_certificate(tmp_path / "node.pem")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "node.pem")
    server: Any = ThreadingHTTPServer(("127.0.0.1", 0), LosingNode)
    server.socket = context.wrap_socket(server.socket, server_side=True)
    server.writes = []
    threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
    yield server
    server.shutdown()
    server.server_close()


def test_nginx_passes_a_read_to_the_next_node_if_one_has_stopped(
    server: Any, tmp_path: Path
) -> None:
    ports = [*choose_ports(1), server.server_port]
    with running_proxy("nginx", tmp_path, ports, f"{tmp_path}/node.crt") as url:
        site = Site("nginx", url, f"{tmp_path}/proxy.crt", "token")
        for number in range(1, 21):  # the address of a client chooses its first node
            with site.http(f"127.0.0.{number}") as client:
                assert client.get("/v1/space?watch").status_code == 200


def test_nginx_logs_no_token_of_a_failed_request(server: Any, tmp_path: Path, capfd: Any) -> None:
    with (
        running_proxy("nginx", tmp_path, choose_ports(2), f"{tmp_path}/node.crt") as url,
        Site("nginx", url, f"{tmp_path}/proxy.crt", "token").http() as client,
    ):
        for method in ("GET", "PUT", "GET"):
            assert client.request(method, "/v1/space/k?token=kvu_secret").status_code == 502
    assert "kvu_secret" not in capfd.readouterr().err + (tmp_path / "access.log").read_text()


@pytest.mark.parametrize("name", PROGRAMS)
def test_write_without_an_answer_is_not_sent_again(name: str, server: Any, tmp_path: Path) -> None:
    with (
        running_proxy(name, tmp_path, [server.server_port] * 2, f"{tmp_path}/node.crt") as url,
        Client(url, "token", ca_file=tmp_path / "proxy.crt", timeout_s=WAIT_S) as client,
        pytest.raises(OutcomeUnknown, match="answered 502"),
    ):
        client.delete("space", "k")
    assert server.writes == ["/v1/space/k"]


def test_each_node_answers_the_requests_that_name_it(kv: Client) -> None:
    for member in kv.members():
        answer = kv.admin("GET", f"/nodes/{member.node_id}/status")
        assert answer["node_id"] == member.node_id
        assert kv.admin("GET", f"/nodes/{member.node_id}/leader/journal/export")["rows"] == []
    assert kv.health().through_proxy


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", PROGRAMS)
def test_proxy_with_the_first_authority_works_after_rotations(name: str, tmp_path: Path) -> None:
    with running_cluster(1) as alone:
        node = alone.node("n1")
        first = tmp_path / "first-ca.pem"
        first.write_bytes(Path(node.ca_file).read_bytes())
        for _ in range(3):
            kvp2p_at(node, "cluster", "rotate-ca", "--yes")
        alone.restart(node)  # now the node surely has the longest chain
        with (
            running_proxy(name, tmp_path, [node.data_port] * 2, str(first)) as url,
            Client(url, ca_file=tmp_path / "proxy.crt", retry_s=WAIT_S) as client,
        ):
            assert client.health().name == "n1"


def test_proxies_prefer_a_current_member_and_use_a_lagging_one_if_none_is_left(
    tmp_path: Path,
) -> None:
    with running_cluster(3, has_faults=True) as cluster, ExitStack() as stack:
        let_lead(cluster, "n1")
        current, cut_off = cluster.node("n1"), cluster.node("n3")
        sites = []
        for name in PROGRAMS:
            (folder := tmp_path / name).mkdir()
            ports = [current.data_port, cut_off.data_port]
            url = stack.enter_context(running_proxy(name, folder, ports, current.ca_file))
            sites.append(Site(name, url, str(folder / "proxy.crt"), cluster.token))
        # The address of a client chooses its member.
        clients = [
            stack.enter_context(site.http(f"127.0.0.{number}"))
            for site in sites
            for number in range(1, 21)
        ]

        def statuses(method: str, key: str) -> set[int]:
            return {client.request(method, f"/v1/sessions/{key}").status_code for client in clients}

        def all_read(key: str, status: int) -> bool:
            try:
                return statuses("GET", key) == {status}
            except httpx.TransportError:  # haproxy ends the requests at a member that it leaves
                return False

        kv = stack.enter_context(current.client(retry_s=WAIT_S))
        kv.create_namespace("sessions")
        for key in ("ended", "stays"):
            kv.put("sessions", key, "ada")
        cluster.wait_until_current()
        # The last twenty clients are those of haproxy.
        there = next(
            client for client in clients[20:] if client.get("/healthz").json()["name"] == "n3"
        )
        watch = stack.enter_context(there.stream("GET", "/v1/sessions?watch"))
        cluster.partition("n3")
        kv.delete("sessions", "ended")
        wait_until(lambda: cut_off.ask("GET", "/readyz?for=current").status == 503)
        assert cut_off.ask("GET", "/v1/sessions/ended").status == 200
        with pytest.raises(httpx.RemoteProtocolError):
            watch.read()
        wait_until(lambda: all_read("ended", 404))
        assert statuses("PUT", "new") == {200}

        cluster.kill("n1")
        wait_until(lambda: all_read("stays", 200))


def test_haproxy_keeps_ready_nodes_up(cluster: Cluster, tmp_path: Path, capfd: Any) -> None:
    node, (dead,) = cluster.node("n1"), choose_ports(1)
    printed = ""

    def has_checked_both() -> bool:  # it checks the servers in their order
        nonlocal printed
        printed += capfd.readouterr().err
        return "kvp2p/n2 is DOWN" in printed

    with running_proxy("haproxy", tmp_path, [node.data_port, dead], node.ca_file) as url:
        wait_until(has_checked_both)
        assert "Layer7 wrong status" not in printed
        with Client(url, ca_file=tmp_path / "proxy.crt", retry_s=WAIT_S) as client:
            assert client.health().name == "n1"


@pytest.mark.exhaustive
def test_largest_value_and_largest_bulk_body_pass(
    site: Site, cluster: Cluster, kv: Client, space: str
) -> None:
    value = random.Random(0).randbytes(limits.VALUE_BYTES_MAX)
    kv.put(space, "large", value)
    assert kv.get(space, "large") == value
    # Spaces fill the body, so that the nodes need not store 100 MiB.
    body = b'[{"key": "bulk", "value": "v"}]'.ljust(limits.BULK_BODY_BYTES_MAX)
    path = f"/client/v4/accounts/{cluster.state.account_id}/storage/kv/namespaces/{space}/bulk"
    with site.http() as http:
        answer = http.put(path, content=body, headers={"Content-Type": "application/json"})
    assert answer.status_code == 200, answer.text
    assert kv.get(space, "bulk") == b"v"


@ONLY_NGINX
def test_command_line_needs_only_the_proxy(
    site: Site, cluster: Cluster, space: str, tmp_path: Path
) -> None:
    entries = [{"key": key, "value": key} for key in sorted(KEYS)]
    (tmp_path / "in.json").write_text(json.dumps(entries))
    site.kvp2p("import", space, tmp_path / "in.json")
    exported = json.loads(site.kvp2p("export", space))
    assert [{"key": pair["key"], "value": pair["value"]} for pair in exported] == entries
    assert site.kvp2p("token", "url", space, "--watch").startswith(f"{site.url}/v1/{space}?watch")
    cluster.wait_until_current()
    members = json.loads(site.kvp2p("status", "--json"))["members"]
    assert [member["status"]["name"] for member in members] == ["n1", "n2"]
    follower = next(member["name"] for member in members if not member["status"]["leader"])
    site.kvp2p("leader", "move", follower)
    assert cluster.node(follower).status()["leader"]
    site.kvp2p("leader", "journal", follower)


JAVASCRIPT = """
const { Client } = await import(process.env.MODULE);
const { KVP2P_URL: url, KVP2P_TOKEN: token, SPACE: space, KEYS: keys } = process.env;
const kv = new Client({ url, token });
for (const key of JSON.parse(keys)) await kv.put(space, key, key);
for await (const event of kv.watch(space, { prefix: "a//", values: true })) {
  if (event.type !== "put") continue;
  console.log(event.value);
  break;
}
"""
SDK = """
import os, cloudflare
client = cloudflare.Cloudflare(base_url=os.environ["CLOUDFLARE_API_BASE_URL"], max_retries=0)
at = {"account_id": os.environ["CLOUDFLARE_ACCOUNT_ID"], "namespace_id": os.environ["SPACE"]}
client.kv.namespaces.values.update("by sdk//a", value=b"v", **at)
print(client.kv.namespaces.values.get("a//b", **at).text())
"""


@ONLY_NGINX
def test_javascript_client_wrangler_and_sdk_take_a_base_url(
    site: Site, cluster: Cluster, kv: Client, space: str, tmp_path: Path
) -> None:
    variables = {
        "SPACE": space,
        "KEYS": json.dumps(KEYS),
        "MODULE": str(ROOT / "kvp2p/client/js/kvp2p.js"),
        "CLOUDFLARE_API_BASE_URL": f"{site.url}/client/v4",
        "CLOUDFLARE_API_TOKEN": site.token,
        "CLOUDFLARE_ACCOUNT_ID": cluster.state.account_id,
        "SSL_CERT_FILE": site.ca_file,
        "WRANGLER_SEND_METRICS": "false",
        "WRANGLER_HIDE_BANNER": "true",
        "HOME": str(tmp_path),
        "XDG_CONFIG_HOME": str(tmp_path),
    }
    assert site.run("node", "--input-type=module", "-e", JAVASCRIPT, **variables) == "a//b\n"
    assert site.run(installed("cloudflare-5") / "bin/python", "-c", SDK, **variables) == "a//b\n"
    wrangler = installed(NPM) / "node_modules/wrangler/bin/wrangler.js"
    put = ("kv", "key", "put", "by wrangler/../a", "v", "--namespace-id", space, "--remote")
    site.run(node_folder() / "node", wrangler, *put, **variables)
    assert {key.name for key in kv.list(space)} == {*KEYS, "by sdk//a", "by wrangler/../a"}


WORKER = """export default {
  async fetch(request, { KV }) {
    await KV.put("a/../b c", "v", { metadata: { by: "é" } });
    const { value, metadata } = await KV.getWithMetadata("a/../b c");
    const names = (await KV.list()).keys.map(({ name }) => name);
    const bulk = [...(await KV.get(["a/../b c"])).values()];
    return Response.json([value, metadata, names, bulk, await KV.get("none")]);
  },
};"""


@ONLY_HAPROXY
def test_worker_of_kvp2p_dev_reaches_its_namespace(site: Site, space: str) -> None:
    folder, (port,) = Path(site.ca_file).parent, choose_ports(1)
    (folder / "worker.js").write_text(WORKER, encoding="utf-8")
    options = ("--bind", f"KV={space}", "--port", str(port), "--print-config")
    (folder / "config.capnp").write_text(site.kvp2p("dev", "worker.js", *options))
    workerd = workerd_program(installed(NPM) / "node_modules")
    with running([workerd, "serve", "config.capnp"], port, cwd=folder) as url:
        answer = httpx.get(url, timeout=WAIT_S, trust_env=False)
    assert answer.json() == ["v", {"by": "é"}, ["a/../b c"], ["v"], None]


@pytest.mark.exhaustive
def test_console_works_under_the_path(site: Site, kv: Client) -> None:
    title = f"space{next(_numbers)}"
    kv.create_namespace(title)
    kv.put(title, "first", "v", metadata=METADATA)
    with chromium() as browser, closing(browser.new_context(ignore_https_errors=True)) as context:
        page = context.new_page()
        asked: list[str] = []
        page.on("request", lambda request: asked.append(request.url))
        sign_in(page, site.url, site.token, f"keys/{title}")
        link(page, "first").click()
        kv.put(title, "second", "v")
        expect(link(page, "second")).to_be_visible()  # a watch has brought it
        with page.expect_response("**/admin/v1/nodes/*/traffic*") as traffic:
            link(page, "Cluster").click()
        assert traffic.value.ok
        expect(page.get_by_text("n2", exact=True).first).to_be_visible()
        page.goto(site.url)
        expect(button(page, "Sign out")).to_be_visible()
        keys = page.evaluate("Object.keys(sessionStorage)")
    assert [url for url in asked if not url.startswith(site.url)] == []
    assert keys == [f"kvp2p.token {site.url}"], "a cluster under another path does not get it"
