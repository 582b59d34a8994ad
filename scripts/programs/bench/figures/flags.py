"""Measures evaluations of a flag against GETs, and how soon a change reaches a page in Chromium.

The flag and the page are those of `scripts/examples/flags`.
"""

import json
import os
import shutil
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from itertools import cycle
from random import Random

from scripts.programs import ROOT
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.peers import protocols, templates
from scripts.programs.bench.peers.load_client import cells_of
from scripts.programs.bench.peers.namespaces import Namespace, ask, status_of
from scripts.programs.bench.results import (
    CannotMeasure,
    Figure,
    Row,
    Spread,
    at_least,
    at_most,
    quantiles_ms,
)
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.third_party.installing import OPENFEATURE_NPM, has_node, installed

EXAMPLE = ROOT / "scripts/examples/flags"
KEYS, CONNECTIONS = 10_000, 32
TO_GET_MIN, CHANGE_MS_MAX = 0.3, 100  # the goals
# As openfeature-provider-ofrep 0.3.0 sends it in a program with tracing.
_EVALUATION = (
    "POST /flags/features/ofrep/v1/evaluate/flags/new-checkout HTTP/1.1\r\nHost: %s\r\n"
    "User-Agent: python-requests/2.34.2\r\nAccept-Encoding: gzip, deflate\r\nAccept: */*\r\n"
    "Connection: keep-alive\r\nAuthorization: Bearer %s\r\nContent-Length: %d\r\n"
    "Content-Type: application/json\r\ntraceparent: 00-%s-%s-01\r\n\r\n%s"
)
_AWAIT_CHANGE = """() => { window.changed = new Promise((resolve) => {
  new MutationObserver((_, self) => { resolve(Date.now()); self.disconnect(); })
    .observe(document.querySelector("h1"), {childList: true});
  setTimeout(resolve, 10000);
}); }"""


class _QuietFiles(SimpleHTTPRequestHandler):
    def log_message(self, *_: object) -> None:
        pass


@contextmanager
def example_page() -> Iterator[str]:
    """Build the page of the example, serve it, and yield its origin."""
    if not has_node():
        raise CannotMeasure("the page is built with Node.js and npm; install them")
    modules = installed(OPENFEATURE_NPM) / "node_modules"
    with tempfile.TemporaryDirectory() as folder:
        shutil.copy(EXAMPLE / "index.html", folder)
        options = ("--bundle", f"--outfile={folder}/bundle.js", "--log-level=error")
        subprocess.run(
            [modules / ".bin/esbuild", EXAMPLE / "page.js", *options],
            env={**os.environ, "NODE_PATH": str(modules)},
            check=True,
        )
        with ThreadingHTTPServer(("127.0.0.1", 0), partial(_QuietFiles, directory=folder)) as site:
            threading.Thread(target=site.serve_forever).start()
            try:
                yield f"http://127.0.0.1:{site.server_port}"
            finally:
                site.shutdown()


def measure(effort: Effort) -> Figure:
    changes = effort.pick(20, 100)
    with example_page() as origin, Cluster(1, settings={"http.cors_origins": [origin]}) as running:
        plain, flags = (
            Namespace.create(status_of(running), title) for title in ("plain", "features")
        )
        plain.fill(KEYS)
        host, _, namespace, token = flags.address
        ask(host, "PUT", f"/admin/v1/namespaces/{namespace}/flags", b'{"has_flags":true}', token)
        _put(host, token, (EXAMPLE / "new-checkout.json").read_bytes())
        get = plain.load(templates.NATIVE_GET, KEYS)
        evaluation = get._replace(conversation=protocols.http(cycle(_evaluations(host, token))))
        effort.show("flags: evaluations")
        pairs = [
            [load.measure(CONNECTIONS, effort.seconds) for load in (get, evaluation)]
            for _ in range(effort.repetitions)
        ]
        effort.show("flags: changes")
        times_ms = list(_change_times_ms(origin, host, token, changes * effort.repetitions))
    gets, evaluations = map(cells_of, zip(*pairs, strict=True))
    evaluations["to_get"] = Spread.of(
        [flag_run.per_s / get_run.per_s for get_run, flag_run in pairs]
    )
    runs = [times_ms[at : at + changes] for at in range(0, len(times_ms), changes)]
    rows = (
        Row("GET", gets),
        Row("evaluation", evaluations, (at_least(TO_GET_MIN, "to_get"),)),
        Row("a change reaches the page", quantiles_ms(runs), (at_most(CHANGE_MS_MAX, "p99_ms"),)),
    )
    method = (
        f"one node, one gateway, {CONNECTIONS} connections. GETs of random keys. Each request has "
        "its own traceparent. "
        "Evaluations of a flag with a condition and a split, with random contexts, in the bytes "
        f"of the provider for Python. {changes} changes: from the sending of the write until a "
        "page of another origin shows it, with the 50 ms that the web provider itself waits."
    )
    return Figure("flags", method, effort.repetitions, rows)


def _put(host: str, token: str, flag: bytes) -> None:
    ask(host, "PUT", "/v1/features/new-checkout", flag, token)


def _evaluations(host: str, token: str) -> list[bytes]:
    random = Random(1)
    requests = []
    for _ in range(50_000):
        user = random.randbytes(random.randint(4, 16)).hex()
        context = {"targetingKey": user, "email": f"{user}@mail.example", "plan": "free"}
        body = json.dumps({"context": context})
        trace = random.randbytes(16).hex(), random.randbytes(8).hex()
        requests.append((_EVALUATION % (host, token, len(body), *trace, body)).encode())
    return requests


def _change_times_ms(origin: str, host: str, token: str, changes: int) -> Iterator[float]:
    from scripts.programs.screenshots.browser import chromium

    _put(host, token, b"false")
    with chromium() as browser:
        page = browser.new_page()
        random = Random(1)
        page.goto(f"{origin}/#url=http://{host}&token={token}&user=ada")
        page.get_by_text("old checkout").wait_for()
        for number in range(changes):
            page.evaluate(_AWAIT_CHANGE)
            time.sleep(random.uniform(0.1, 0.12))  # not in step with the gateway's polls
            sent_ms = time.time() * 1e3
            _put(host, token, b"false" if number % 2 else b"true")
            if (shown_ms := page.evaluate("changed")) is None:
                raise CannotMeasure("a change did not reach the page within 10 s")
            yield shown_ms - sent_ms
