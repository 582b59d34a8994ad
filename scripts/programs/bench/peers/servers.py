"""Starts the servers that kvp2p is compared with, if they are installed.

All listen on loopback ports, and keep their data in a directory that is removed at the end.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from scripts.programs import ROOT
from scripts.programs.bench.fill_keys import fill
from scripts.programs.bench.measured_cluster import cluster
from scripts.programs.bench.peers.load_client import LoadClient
from scripts.programs.bench.peers.protocols import VALUE, nats_create_bucket
from scripts.programs.bench.results import CannotMeasure
from scripts.programs.cluster.ports import choose_ports

HOST = "127.0.0.1"
START_SECONDS_MAX = 20.0
# What has happened to a write before its client gets the response. NATS syncs every 2 minutes.
# Miniflare syncs its table of keys, but not the file with the value.
ON_DISK, ON_MOST_DISKS, NOT_SYNCED = "on disk", "on disk at a majority", "not synced"
# Where `npm install miniflare` and the tests of this project install Miniflare.
MODULES = (ROOT / "node_modules", ROOT / ".clients" / "npm" / "node_modules")


@dataclass(frozen=True, slots=True)
class Server:
    """A running server.

    `syncs` is ON_DISK, ON_MOST_DISKS or NOT_SYNCED. `protocol` is the name of a function of
    `protocols.py`, and `options` are its arguments.
    """

    name: str
    syncs: str
    port: int
    processes: Sequence[int]
    protocol: str
    options: Mapping[str, Any]


@contextmanager
def kvp2p(nodes: int = 1) -> Iterator[Server]:
    """Run nodes with one gateway each. The clients use the leader."""
    with cluster(nodes) as running:
        leader = running.leader
        namespace = fill(leader.data_url, running.token, 1, VALUE)
        port = int(leader.data_url.rpartition(":")[2])
        options = {
            "host": f"{HOST}:{port}",
            "path": f"/v1/{namespace}/",
            "token": running.token,
        }
        syncs = ON_DISK if nodes == 1 else ON_MOST_DISKS
        processes = [one for node in running.nodes for one in node.processes]
        yield Server("kvp2p", syncs, port, processes, "http", options)


@contextmanager
def redis(directory: Path) -> Iterator[Server]:
    """Run Redis with an append-only file that is synced for each write."""
    (port,) = choose_ports(1)
    settings = ("--save", "", "--appendonly", "yes", "--appendfsync", "always")
    run = ("redis-server", "--port", str(port), "--bind", HOST, "--dir", str(directory), *settings)
    with _running(run, port) as process:
        yield Server(f"Redis {_version('redis-server')}", ON_DISK, port, [process], "redis", {})


@contextmanager
def etcd(directory: Path, members: int = 1) -> Iterator[Server]:
    """Run members of etcd. The clients use the leader."""
    ports = choose_ports(2 * members)
    names = [f"m{number}" for number in range(members)]
    peers = [f"http://{HOST}:{port}" for port in ports[members:]]
    together = ",".join(f"{name}={url}" for name, url in zip(names, peers, strict=True))
    with ExitStack() as stack:
        processes = []
        for name, port, peer in zip(names, ports, peers, strict=False):
            url = f"http://{HOST}:{port}"
            options = {
                "name": name,
                "data-dir": str(directory / name),
                "listen-client-urls": url,
                "advertise-client-urls": url,
                "listen-peer-urls": peer,
                "initial-advertise-peer-urls": peer,
                "initial-cluster": together,
                "log-level": "error",
            }
            run = ("etcd", *(f"--{option}={value}" for option, value in options.items()))
            processes.append(stack.enter_context(_starting(run)))
        for port in ports[:members]:
            _wait_for(port)
        name = f"etcd {_version('etcd')}"
        syncs = ON_DISK if members == 1 else ON_MOST_DISKS
        port = ports[_etcd_leader(ports[:members])]
        yield Server(name, syncs, port, processes, "etcd", {"host": f"{HOST}:{port}"})


def _etcd_leader(ports: Sequence[int]) -> int:
    """Return the index of the member that leads."""
    deadline = time.monotonic() + START_SECONDS_MAX
    while time.monotonic() < deadline:
        for index, port in enumerate(ports):
            run = ["curl", "-s", f"http://{HOST}:{port}/metrics"]
            metrics = subprocess.run(run, capture_output=True, text=True, check=False).stdout
            if "\netcd_server_is_leader 1\n" in metrics:
                return index
        time.sleep(0.1)
    raise CannotMeasure("no member of etcd leads")


@contextmanager
def nats(directory: Path) -> Iterator[Server]:
    """Run NATS with a key-value bucket on disk."""
    (port,) = choose_ports(1)
    run = ("nats-server", "-a", HOST, "-p", str(port), "-js", "-sd", str(directory))
    with _running(run, port) as process:
        with closing(LoadClient(port, nats_create_bucket(), 1)) as client:
            client.run(START_SECONDS_MAX, 1)
        yield Server(f"NATS {_version('nats-server')}", NOT_SYNCED, port, [process], "nats", {})


@contextmanager
def miniflare(directory: Path) -> Iterator[Server]:
    """Run a Worker in Miniflare that reads and writes Miniflare's own KV."""
    modules = next(one for one in MODULES if (one / "miniflare").exists())
    (port,) = choose_ports(1)
    program = Path(__file__).with_name("miniflare_server.cjs")
    run = ("node", str(program), str(modules), str(port), str(directory))
    with _running(run, port) as process:
        children = Path(f"/proc/{process}/task/{process}/children").read_text().split()
        package = json.loads((modules / "miniflare" / "package.json").read_text())
        options = {"host": f"{HOST}:{port}", "path": "/", "token": "none"}
        name = f"Miniflare {package['version']}"
        processes = [process, *map(int, children)]
        yield Server(name, NOT_SYNCED, port, processes, "http", options)


STARTERS: Final[Mapping[str, Callable[[Path], AbstractContextManager[Server]]]] = {
    "redis": redis,
    "etcd": etcd,
    "nats": nats,
    "miniflare": miniflare,
}


def installed() -> dict[str, Callable[[Path], AbstractContextManager[Server]]]:
    """Return the functions that start the servers of this machine, by name."""
    programs = {"redis": ["redis-server"], "etcd": ["etcd", "curl"], "nats": ["nats-server"]}
    has_miniflare = any((one / "miniflare").exists() for one in MODULES)
    return {
        name: start
        for name, start in STARTERS.items()
        if all(map(shutil.which, programs.get(name, ["node"])))
        and (name != "miniflare" or has_miniflare)
    }


def _version(program: str) -> str:
    run = subprocess.run([program, "--version"], capture_output=True, text=True, check=True)
    found = re.search(r"\d+\.\d+(\.\d+)?", run.stdout + run.stderr)
    return found[0] if found else "of unknown version"


@contextmanager
def _running(run: Sequence[str], port: int) -> Iterator[int]:
    """Run a program until the block ends. Yield its process id when it listens on `port`."""
    with _starting(run) as process:
        _wait_for(port)
        yield process


@contextmanager
def _starting(run: Sequence[str]) -> Iterator[int]:
    nothing = subprocess.DEVNULL
    process = subprocess.Popen(
        run, stdin=nothing, stdout=nothing, stderr=nothing, env=_env(), start_new_session=True
    )
    try:
        yield process.pid
    finally:
        os.killpg(process.pid, signal.SIGKILL)  # Miniflare has started workerd
        process.wait()


def _env() -> dict[str, str]:
    """Return the environment without settings of etcd, which would replace the options here."""
    return {name: value for name, value in os.environ.items() if not name.startswith("ETCD_")}


def _wait_for(port: int) -> None:
    deadline = time.monotonic() + START_SECONDS_MAX
    while time.monotonic() < deadline:
        try:
            socket.create_connection((HOST, port), 1).close()
        except OSError:
            time.sleep(0.05)
        else:
            return
    raise CannotMeasure(f"no server listens on port {port}")
