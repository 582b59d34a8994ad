"""Measures `kvp2p worker serve` with its defaults and a limited token, against a plain workerd."""

import os
import random
import socket
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path

from kvp2p.testing.ports import choose_ports
from kvp2p.tools.workers.release import MODULES, WorkerModule, WorkerRelease, write_manifest
from kvp2p.tools.workers.workerd_config import COMPATIBILITY_DATE
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.results import CannotMeasure, Figure, Row, Spread, at_least, at_most
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from scripts.programs.third_party.installing import NPM, installed, workerd_program

KEYS = 10_000
RATIO_MIN = 0.7
DEPLOY_MS_MAX = 2_000
_WAIT_S = 60
# GET /N reads N random keys, one after the other.
_WORKER = """export default {
  async fetch(request, env) {
    for (let left = Number(new URL(request.url).pathname.slice(1)); left > 0; left--) {
      const key = `key/${Math.floor(Math.random() * KEYS)}`;
      if (!(await env.KV.get(key))) throw new Error(`${key} has no value`);
    }
    return new Response("RELEASE");
  },
};
""".replace("KEYS", str(KEYS))


def measure(effort: Effort) -> Figure:
    workerd = workerd_program(installed(NPM) / "node_modules")
    with Cluster(3) as running, running.leader().client() as kv, ExitStack() as stack:
        for title in ("app", "data"):
            kv.create_namespace(title)
        kv.put_many("data", {f"key/{at}": random.randbytes(100).hex() for at in range(KEYS)})
        token = running.leader().new_token("read", namespaces=["app", "data"])
        release = running.directory / "release"
        _deploy(running.leader(), release, "0")
        running.wait_until_equal()
        nodes = [node.with_token(token) for node in running.members]
        urls = [node.url for node in nodes]
        plain = stack.enter_context(_plain(nodes[0], workerd, release / MODULES / "worker.js"))
        machines = [
            stack.enter_context(_serving(node, workerd, urls[at:] + urls[:at]))
            for at, node in enumerate(nodes)
        ]
        stopped = f"http://127.0.0.1:{choose_ports(1)[0]}"
        with _serving(nodes[0], workerd, [stopped, *urls]) as failed_over:
            rows = [
                _compare("get, 1 client", effort, plain, machines[0], 1, 100, RATIO_MIN),
                _compare("get, 16 clients", effort, plain, machines[0], 16, 100, RATIO_MIN),
                _compare("get, 16 clients, own node stopped", effort, plain, failed_over, 16, 100),
                _compare("request with one get, 1 client", effort, plain, machines[0], 1, 1),
            ]
        effort.show("workers: deployments")
        numbers = range(1, effort.pick(2, 20) + 1)
        times = [_deploy_ms(running.leader(), release, str(at), machines) for at in numbers]
        budget = at_most(DEPLOY_MS_MAX, "total_ms")
        rows.append(
            Row("import to new code on 3 machines", {"total_ms": Spread.of(times)}, (budget,))
        )
    method = (
        f"three nodes, each with a `kvp2p worker serve`. The Worker reads random keys of {KEYS}, "
        "with values of 200 B, 100 in a row for each request unless the line says one. plain: the "
        "same Worker in the same workerd, with the configuration of `kvp2p dev --print-config`. "
        "The two take turns. total: from the start of the process `kvp2p import` until each "
        "machine answers with the new code."
    )
    return Figure("workers", method, effort.repetitions, tuple(rows))


def _deploy(node: Node, folder: Path, name: str) -> None:
    (folder / MODULES).mkdir(parents=True, exist_ok=True)
    (folder / MODULES / "worker.js").write_text(_WORKER.replace("RELEASE", name))
    release = WorkerRelease(
        compatibility_date=COMPATIBILITY_DATE,
        compatibility_flags=["nodejs_compat"],
        modules=[WorkerModule("worker.js", "esModule")],
        bindings={},
    )
    write_manifest(release, folder)
    if (done := node.command("import", "app", folder, "--replace", "--yes")).returncode:
        raise CannotMeasure(f"the import has failed: {done.stderr}")


def _deploy_ms(node: Node, folder: Path, name: str, ports: list[int]) -> float:
    began = time.monotonic()
    _deploy(node, folder, name)
    for port in ports:
        _wait_for_release(port, name)
    return (time.monotonic() - began) * 1_000


def _wait_for_release(port: int, name: str) -> None:
    deadline = time.monotonic() + _WAIT_S
    while time.monotonic() < deadline:
        with suppress(ConnectionError), closing(HTTPConnection("127.0.0.1", port)) as connection:
            connection.request("GET", "/1")
            if connection.getresponse().read() == name.encode():
                return
        time.sleep(0.01)
    raise CannotMeasure(f"the release {name} does not run after {_WAIT_S} s")


@contextmanager
def _serving(node: Node, workerd: str, urls: list[str]) -> Iterator[int]:
    (port,) = choose_ports(1)
    place = (
        "--listen",
        f"127.0.0.1:{port}",
        "--state-dir",
        node.directory.parent / f"serve-{port}",
    )
    options = ("--bind", "KV=data", "--workerd", workerd, "--url", ",".join(urls))
    with node.running("worker", "serve", "app", *place, *options):
        _wait_for_release(port, "0")
        yield port


@contextmanager
def _plain(node: Node, workerd: str, module: Path) -> Iterator[int]:
    (port,) = choose_ports(1)
    options = ("--bind", "KV=data", "--port", port, "--compatibility-flag", "nodejs_compat")
    printed = node.command("dev", module, "--print-config", *options).stdout
    config = node.directory.parent / "plain.capnp"
    config.write_text(
        printed.replace(os.path.relpath(module), os.path.relpath(module, config.parent))
    )
    with subprocess.Popen([workerd, "serve", config], stderr=subprocess.DEVNULL) as process:
        try:
            _wait_for_release(port, "0")
            yield port
        finally:
            process.kill()


def _compare(
    what: str,
    effort: Effort,
    plain: int,
    served: int,
    clients: int,
    gets: int,
    ratio_min: float = 0,
) -> Row:
    effort.show(f"workers: {what}")
    runs = [
        [_gets_per_s(port, clients, gets, effort.seconds) for port in (plain, served)]
        for _ in range(effort.repetitions)
    ]
    cells = {
        "plain_per_s": Spread.of([plain_per_s for plain_per_s, _ in runs]),
        "serve_per_s": Spread.of([serve_per_s for _, serve_per_s in runs]),
        "ratio": Spread.of([serve_per_s / plain_per_s for plain_per_s, serve_per_s in runs]),
    }
    return Row(what, cells, (at_least(ratio_min, "ratio"),) if ratio_min else ())


def _gets_per_s(port: int, clients: int, gets: int, seconds: float) -> float:
    began = time.monotonic()

    def count_gets(_client: int) -> int:
        count = 0
        with socket.create_connection(("127.0.0.1", port)) as connection:
            while time.monotonic() < began + seconds:
                connection.sendall(b"GET /%d HTTP/1.1\r\nHost: bench\r\n\r\n" % gets)
                response = b""
                while not response.endswith(b"\r\n\r\n0"):  # the name of the release
                    response += (part := connection.recv(4_096))
                    if not part or not response.startswith(b"HTTP/1.1 200"):
                        raise CannotMeasure(f"the Worker has answered {response[:200]!r}")
                count += gets
        return count

    with ThreadPoolExecutor(clients) as threads:
        return sum(threads.map(count_gets, range(clients))) / (time.monotonic() - began)
