"""Measures GETs of large values against nginx, and a crowd of downloads whose clients stall.

wrk sends the GETs, because a client in Python would be slower than nginx.
"""

import os
import random
import re
import shutil
import socket
import statistics
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from kvp2p.server.offline.encrypt_node import encrypt_node
from kvp2p.server.supervisor.startup_checks import raise_open_files_limit
from kvp2p.testing.ports import choose_ports
from kvp2p.testing.state_file import HOST
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.peers import servers
from scripts.programs.bench.results import CannotMeasure, Figure, Row, Spread, at_least, at_most
from scripts.programs.certificates import write_certificate
from scripts.programs.cluster.cluster import Cluster, master_key
from scripts.programs.cluster.node import Node
from scripts.programs.process_usage import anonymous_mb, cpu_seconds

CONNECTIONS: Final = 32
NAMESPACE: Final = "site"
PREFIX: Final = "files/"
# By the size of a value: the least ratio to nginx. The first size needs no chunks.
GOALS: Final = {20_000: None, 40_000: 0.5, 300_000: 0.9, 5_000_000: 0.9}
STALLED_VALUE_BYTES: Final = 5_000_000
_NGINX: Final = """
daemon off;
master_process off;
pid nginx.pid;
error_log stderr;
events {{}}
http {{
    access_log off;
    keepalive_requests 1000000;
    client_body_temp_path temp; proxy_temp_path temp; fastcgi_temp_path temp;
    uwsgi_temp_path temp; scgi_temp_path temp;
    root .;
    server {{ listen {host}:{plain}; }}
    server {{ listen {host}:{sendfile}; sendfile on; tcp_nopush on; }}
    server {{
        listen {host}:{tls} ssl;
        ssl_protocols TLSv1.3;
        ssl_certificate nginx.pem;
        ssl_certificate_key nginx.pem;
    }}
}}
"""
_WRK: Final = """
request = function()
    wrk.headers["X-Request-Id"] = math.random(1e9)
    return wrk.format("GET", wrk.path .. math.random(0, {keys} - 1))
end
"""


class _Server(NamedTuple):
    """`beside` names the server with which this one is compared."""

    name: str
    url: str
    process: int
    token: str = "none"
    beside: str = "nginx"


def measure(effort: Effort) -> Figure:
    nginx, wrk = _program("nginx"), _program("wrk")
    total_bytes = effort.pick(5_000_000, 50_000_000)
    stalled = effort.pick(100, 1_000)
    keys = {size: total_bytes // size for size in GOALS}
    with Cluster(1) as plain, Cluster(1) as encrypted:
        encrypt_node(encrypted.leader().directory, master_key(encrypted.directory))
        nodes = plain.leader(), encrypted.leader()
        effort.show("downloads: storing the values")
        folder = plain.directory / "nginx"
        _store_values(nodes, folder, keys)
        with _running_nginx(nginx, folder) as theirs:
            compared = [*theirs, *_servers_of(*nodes)]
            rows = [
                row
                for size in GOALS
                for row in _rate_rows(effort, wrk, compared, size, keys[size], folder)
            ]
        rows.append(_stalled_row(effort, nodes[0], stalled))
    method = (
        f"one gateway against one worker of nginx {servers.version_of(nginx, '-v')}, in turn, for "
        f"{_seconds(effort)} s each. wrk reads random values of {total_bytes // 1_000_000} MB "
        f"on {CONNECTIONS} connections, with a request id and a token for one prefix. All are in "
        "the page cache. `to nginx` is the rate, divided by that of nginx in the same repetition, "
        "with TLS for TLS. `server µs` is processor time for each GET. `stalled`: clients of one "
        f"token ask for {STALLED_VALUE_BYTES // 1_000_000} MB each, and read nothing. Meanwhile "
        "the same token reads values of 300 kB, and such values are replaced. The growth of the "
        "file counts from when the history is full."
    )
    return Figure("downloads", method, effort.repetitions, tuple(rows))


def _program(name: str) -> str:
    path = shutil.which(name, path=f"{os.environ['PATH']}:/usr/sbin")
    if path is None:
        raise CannotMeasure(f"{name} is not installed; Debian has a package of this name")
    return path


def _seconds(effort: Effort) -> int:
    return max(1, int(effort.seconds / 2))  # wrk takes only whole seconds


def _key(size: int, number: int | str) -> str:
    return f"{PREFIX}{size}-{number}"


def _store_values(nodes: Sequence[Node], folder: Path, keys: dict[int, int]) -> None:
    files = folder / "v1" / NAMESPACE
    (files / PREFIX).mkdir(parents=True)
    for size, count in keys.items():
        for number in range(count):
            (files / _key(size, number)).write_bytes(os.urandom(size))
    for node in nodes:
        with node.client() as client:
            client.create_namespace(NAMESPACE)
        if (done := node.command("import", NAMESPACE, files)).returncode:
            raise CannotMeasure(f"the import failed: {done.stderr[-600:]}")


@contextmanager
def _running_nginx(program: str, folder: Path) -> Iterator[list[_Server]]:
    plain, sendfile, tls = choose_ports(3)
    write_certificate(folder / "nginx.pem")
    config = _NGINX.format(host=HOST, plain=plain, sendfile=sendfile, tls=tls)
    (folder / "nginx.conf").write_text(config)
    run = (program, "-e", "stderr", "-p", str(folder), "-c", "nginx.conf")
    with servers.running(run, tls) as process:
        yield [
            _Server("nginx", f"http://{HOST}:{plain}", process),
            _Server("nginx, sendfile", f"http://{HOST}:{sendfile}", process),
            _Server("nginx, TLS", f"https://{HOST}:{tls}", process, beside="nginx, TLS"),
        ]


def _reader_at(name: str, node: Node) -> _Server:
    (gateway,) = node.pids()["gateways"]
    return _Server(name, node.url, gateway, node.new_token("read", prefixes=[PREFIX]))


def _servers_of(plain: Node, encrypted: Node) -> list[_Server]:
    ours = [_reader_at("kvp2p", plain), _reader_at("kvp2p, encrypted", encrypted)]
    return ours + [
        server._replace(
            name=f"{server.name}, TLS",
            url=server.url.replace("http:", "https:"),
            beside="nginx, TLS",
        )
        for server in ours
    ]


def _rate_rows(
    effort: Effort, wrk: str, compared: Sequence[_Server], size: int, keys: int, folder: Path
) -> Iterator[Row]:
    script = folder / "requests.lua"
    script.write_text(_WRK.format(keys=keys))
    runs = []
    for number in range(effort.repetitions):
        effort.show(f"downloads of {size} B: repetition {number + 1} of {effort.repetitions}")
        runs.append(
            {server.name: _run_wrk(effort, wrk, script, server, size) for server in compared}
        )
    for server in compared:
        cells = {
            "per_s": Spread.of([run[server.name][0] for run in runs]),
            "server_us": Spread.of([run[server.name][1] for run in runs]),
            "to_nginx": Spread.of([run[server.name][0] / run[server.beside][0] for run in runs]),
        }
        goal = GOALS[size] if server.name == "kvp2p" else None
        budgets = (at_least(goal, "to_nginx"),) if goal else ()
        yield Row(f"{size // 1_000} kB, {server.name}", cells, budgets)


def _run_wrk(
    effort: Effort, wrk: str, script: Path, server: _Server, size: int
) -> tuple[float, float]:
    """Return the GETs per second, and the server's processor time for each, in µs."""
    run = (
        *(wrk, "--threads", "1", "--connections", str(CONNECTIONS), "--timeout", "30"),
        *("--duration", str(_seconds(effort)), "--script", str(script)),
        *("--header", f"Authorization: Bearer {server.token}"),
        f"{server.url}/v1/{NAMESPACE}/{_key(size, '')}",
    )
    began = cpu_seconds([server.process])
    report = subprocess.run(run, capture_output=True, text=True, check=False).stdout
    used = cpu_seconds([server.process]) - began
    found = re.search(r"(\d+) requests in .*Requests/sec: +([\d.]+)", report, re.DOTALL)
    if found is None or not int(found[1]) or "Non-2xx" in report or "Socket errors" in report:
        raise CannotMeasure(f"not all GETs at {server.name} succeeded: {report}")
    return float(found[2]), used * 1e6 / int(found[1])


def _stalled_row(effort: Effort, node: Node, count: int) -> Row:
    raise_open_files_limit()
    reader = _reader_at("kvp2p", node)
    replaced_bytes = effort.pick(3_000_000, 90_000_000)  # more than the history keeps
    runs = []
    for number in range(effort.repetitions):
        effort.show(f"stalled downloads: repetition {number + 1} of {effort.repetitions}")
        _replace_values(node, replaced_bytes)
        alone_ms = _picture_ms(node, reader.token)
        memory_mb = anonymous_mb(reader.process)
        file_bytes = node.data_file.stat().st_size
        with _stalled(node, reader.token, count) as refused:
            beside_ms = _picture_ms(node, reader.token)
            _replace_values(node, replaced_bytes)
            runs.append(
                {
                    "refused": float(refused),
                    "get_to_alone": beside_ms / alone_ms,
                    "more_memory_mb": anonymous_mb(reader.process) - memory_mb,
                    "written_mb": replaced_bytes / 1e6,
                    "more_file_mb": (node.data_file.stat().st_size - file_bytes) / 1e6,
                }
            )
    cells = {column: Spread.of([run[column] for run in runs]) for column in runs[0]}
    return Row(f"{count} stalled", cells, (at_most(0, "refused"),))


@contextmanager
def _stalled(node: Node, token: str, count: int) -> Iterator[int]:
    """Begin downloads that read only their status. Yield how many of them were refused."""
    request = (
        f"GET /v1/{NAMESPACE}/{_key(STALLED_VALUE_BYTES, 0)} HTTP/1.1\r\n"
        f"Host: a\r\nAuthorization: Bearer {token}\r\n\r\n"
    )
    refused = 0
    with ExitStack() as stack:
        for _ in range(count):
            client = stack.enter_context(socket.create_connection((HOST, node.data_port), 30))
            client.sendall(request.encode())
            refused += client.recv(12, socket.MSG_WAITALL) != b"HTTP/1.1 200"
        yield refused


def _picture_ms(node: Node, token: str) -> float:
    times = []
    with node.with_token(token).client() as client:
        for _ in range(200):
            began = time.perf_counter()
            client.get(NAMESPACE, _key(300_000, random.randrange(10)))
            times.append(time.perf_counter() - began)
    return statistics.median(times) * 1_000


def _replace_values(node: Node, total_bytes: int) -> None:
    """Write values of 300 kB, at 10 MB/s."""
    began = time.monotonic()
    with node.client() as client:
        for number in range(total_bytes // 300_000):
            time.sleep(max(0.0, began + number * 0.03 - time.monotonic()))
            client.put(NAMESPACE, _key(300_000, random.randrange(10)), os.urandom(300_000))
