"""The templates of `scripts/bench` have the bytes that Cloudflare's clients really send."""

import os
import re
import socketserver
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path
from urllib.request import urlopen

import pytest

from kvp2p.testing.ports import choose_ports
from scripts.programs.bench.peers import templates
from scripts.programs.bench.peers.templates import Address, Template
from scripts.programs.third_party.installing import NPM, installed, with_node
from tests.system.conformance.running import (
    Place,
    running_workerd,
    wrangler_variables,
    write_worker,
)

pytestmark = pytest.mark.long

SECONDS_MAX = 60
NUMBER = 17
ACCOUNT = "a" * 32
NAMESPACE = "b" * 32
TOKEN = "secret"
KEY = templates.KEY % NUMBER
VALUE = templates.VALUES[0].decode()
ANSWER = b'{"success":true,"errors":[],"messages":[],"result":{}}'
# These depend on the machine, on the day or on chance.
VARYING = re.compile(
    rb"(?<=-OS: ).+|(?<=-Arch: ).+|(?<=-Runtime-Version: ).+|(?<=api-version: )[\d-]{10}"
    rb"|(?<=undici-)\d{12}|(?<=boundary=)\w{32}|(?<=\n--)\w{32}"
)


class Recorder(socketserver.ThreadingTCPServer):
    """Keeps the bytes of each request, and reports success."""

    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Recording)
        self.requests: list[bytes] = []
        self.port = self.server_address[1]
        self.url = f"http://127.0.0.1:{self.port}/client/v4"

    def expect(self, *expected: Template) -> None:
        address = Address(f"127.0.0.1:{self.port}", ACCOUNT, NAMESPACE, TOKEN)
        made = [next(template.requests(address, iter([NUMBER]))) for template in expected]
        assert [VARYING.sub(b"*", request) for request in self.requests] == [
            VARYING.sub(b"*", request) for request in made
        ]


class Recording(socketserver.StreamRequestHandler):
    server: Recorder

    def handle(self) -> None:
        head = b""
        for line in self.rfile:
            head += line
            if line == b"\r\n":
                length = re.search(rb"(?i)content-length: (\d+)", head)
                self.server.requests.append(head + self.rfile.read(int(length[1]) if length else 0))
                self.wfile.write(
                    b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\n"
                    b"Content-Length: %d\r\n\r\n%b" % (len(ANSWER), ANSWER)
                )
                head = b""


@pytest.fixture
def recorder() -> Iterator[Recorder]:
    with Recorder() as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


def run(*command: str | Path, cwd: Path, **variables: str) -> None:
    credentials = {"CLOUDFLARE_API_TOKEN": TOKEN, "CLOUDFLARE_ACCOUNT_ID": ACCOUNT}
    environment = with_node({**os.environ, **credentials, **variables})
    subprocess.run(command, cwd=cwd, env=environment, timeout=SECONDS_MAX, check=True)


def test_workerd_sends_its_templates(recorder: Recorder, tmp_path: Path) -> None:
    write_worker(tmp_path)
    (tmp_path / "probe.js").write_text(
        "export default { async fetch(_, { KV }) {"
        f"await KV.get({KEY!r}); await KV.put({KEY!r}, {VALUE!r}); return new Response(); }} }};",
        encoding="utf-8",
    )
    places = {"KV": Place(recorder.port, NAMESPACE, TOKEN)}
    modules = installed(NPM) / "node_modules"
    with running_workerd(modules, tmp_path, choose_ports(1)[0], places) as url:
        urlopen(url, timeout=SECONDS_MAX).close()  # noqa: S310  the URL is http://127.0.0.1
    recorder.expect(templates.WORKER_GET, templates.WORKER_PUT)


def test_python_sdk_sends_its_templates(recorder: Recorder) -> None:
    program = f"""
from cloudflare import Cloudflare
values = Cloudflare(base_url={recorder.url!r}).kv.namespaces.values
at = dict(account_id={ACCOUNT!r}, namespace_id={NAMESPACE!r})
values.get({KEY!a}, **at)
values.update({KEY!a}, value=b{VALUE!r}, **at)
"""
    folder = installed("cloudflare-5")
    run(folder / "bin" / "python", "-c", program, cwd=folder)
    recorder.expect(templates.PYTHON_GET, templates.PYTHON_PUT)


def test_typescript_sdk_sends_its_templates(recorder: Recorder) -> None:
    program = f"""
import Cloudflare from "cloudflare";
const {{ values }} = new Cloudflare({{ baseURL: {recorder.url!r} }}).kv.namespaces;
const at = {{ account_id: {ACCOUNT!r}, namespace_id: {NAMESPACE!r} }};
await (await values.get({KEY!a}, at)).text();
await values.update({KEY!a}, {{ value: {VALUE!r}, ...at }});
"""
    run("node", "--input-type=module", "-e", program, cwd=installed(NPM))
    recorder.expect(templates.TYPESCRIPT_GET, templates.TYPESCRIPT_PUT)


def test_wrangler_sends_its_templates(recorder: Recorder, tmp_path: Path) -> None:
    program = installed(NPM) / "node_modules" / "wrangler" / "bin" / "wrangler.js"
    for words in (("get", KEY), ("put", KEY, VALUE)):
        run(
            *("node", str(program), "kv", "key", *words, "--namespace-id", NAMESPACE, "--remote"),
            cwd=tmp_path,
            CLOUDFLARE_API_BASE_URL=recorder.url,
            **wrangler_variables(tmp_path),
        )
    recorder.expect(templates.WRANGLER_GET, templates.WRANGLER_PUT)
