"""Starts the servers that kvp2p is compared with, and writes `keys` keys to each.

All listen on loopback ports, and keep their data in a directory that is removed at the end.
"""

import json
import math
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from itertools import cycle, repeat
from pathlib import Path
from typing import Final, NamedTuple

from kvp2p.testing.control import wait_while
from kvp2p.testing.node_main import PROXY_HOST
from kvp2p.testing.ports import choose_ports
from scripts.programs.bench.peers import delaying_proxy, protocols
from scripts.programs.bench.peers.load_client import Load
from scripts.programs.bench.peers.namespaces import Namespace, ask
from scripts.programs.bench.peers.protocols import Conversation
from scripts.programs.bench.peers.templates import random_numbers
from scripts.programs.bench.results import CannotMeasure
from scripts.programs.third_party.installing import (
    NPM,
    REDIS,
    STORES,
    installed,
    node_folder,
    workerd_program,
)

HOST = "127.0.0.1"
START_SECONDS_MAX = 20.0
GETS_PER_REQUEST = 50  # of a Worker
MINIFLARE_KEYS_MAX = 1_000  # it stores only some hundred keys a second
_FROM_CONDA: Final = {"etcd": STORES, "redis-server": REDIS}
_WORKER: Final = Path(__file__).with_name("worker.js")
_WORKERD_CONFIG: Final = """using Workerd = import "/workerd/workerd.capnp";
const config :Workerd.Config = (
  services = [
    (name = "main", worker = (
      modules = [(name = "worker.js", esModule = embed "worker.js")],
      compatibilityDate = "2025-05-01",
      bindings = [(name = "KV", kvNamespace = "kv")],
    )),
    (name = "kv", external = (address = "{host}", http = (injectRequestHeaders = [
      (name = "Authorization", value = "Bearer {token}"),
      (name = "X-KV-Namespace", value = "{namespace}"),
    ]))),
  ],
  sockets = [(name = "http", address = "127.0.0.1:{port}", http = (), service = "main")],
);
"""


class Server(NamedTuple):
    """A running server, and one of its protocols. `short_name` has no version.

    In a cluster, `port` is that of the leader, and `follower_ports` has the others.
    """

    short_name: str
    name: str
    port: int
    processes: Sequence[int]
    protocol: Callable[[str, Iterator[int]], Conversation]
    follower_ports: Sequence[int] = ()

    def load(self, kind: str, keys: int) -> Load:
        """Return requests for random keys."""
        return Load(self.port, self.processes, self.protocol(kind, random_numbers(keys)))

    def filled(self, keys: int) -> Server:
        """Write all keys, and return the server."""
        puts = self.protocol("PUT", cycle(range(keys)))
        Load(self.port, (), puts).measure(128, math.inf, keys)
        return self


def is_available(program: str) -> bool:
    """Return whether a program is installed, or `path_of` can install it."""
    return bool(shutil.which(program) or (program in _FROM_CONDA and shutil.which("micromamba")))


def path_of(program: str) -> str:
    """Return the program on PATH, or else install its pinned version. Raises CannotMeasure."""
    if not is_available(program):
        raise CannotMeasure(f"this needs {program}, or micromamba to install it")
    return shutil.which(program) or str(
        installed(_FROM_CONDA[program]) / "environment/bin" / program
    )


@contextmanager
def redis(directory: Path, keys: int) -> Iterator[list[Server]]:
    """Run Redis with an append-only file that is synced for each write."""
    program = path_of("redis-server")
    (port,) = choose_ports(1)
    settings = ("--save", "", "--appendonly", "yes", "--appendfsync", "always")
    run = (program, "--port", str(port), "--bind", HOST, "--dir", str(directory), *settings)
    with running(run, port) as process:
        name = f"Redis {version_of(program)}"
        yield [Server("Redis", name, port, [process], protocols.redis).filled(keys)]


@contextmanager
def etcd(directory: Path, keys: int, members: int = 1, delay_ms: int = 0) -> Iterator[list[Server]]:
    """Run members of etcd. The clients use the leader, through JSON and through gRPC.

    With `delay_ms`, each byte between members takes that long, in the fault proxy of kvp2p.
    """
    ports = choose_ports(2 * members)
    with _etcd_members(directory, ports, delay_ms) as (port, _):
        transactions = Load(port, (), protocols.etcd_transactions(cycle(range(keys))))
        transactions.measure(8, math.inf, keys // protocols.ETCD_TXN_PUTS)
        time.sleep(0.5)  # etcd commits its database every 0.1 s
    # After these transactions, etcd 3.4 reads more slowly until it is restarted.
    with _etcd_members(directory, ports, delay_ms) as (port, processes):
        name = f"etcd {version_of(path_of('etcd'))}"
        followers = [other for other in ports[:members] if other != port]
        yield [
            Server(f"etcd_{api}", f"{name}, {api}", port, processes, protocol, followers)
            for api, protocol in (("JSON", protocols.etcd_json), ("gRPC", protocols.etcd_grpc))
        ]


@contextmanager
def _etcd_members(
    directory: Path, ports: Sequence[int], delay_ms: int
) -> Iterator[tuple[int, list[int]]]:
    """Run a member for every two ports. Yield the port of the leader, and all processes."""
    members = len(ports) // 2
    names = [f"m{number}" for number in range(members)]
    peers = [f"http://{PROXY_HOST if delay_ms else HOST}:{port}" for port in ports[members:]]
    together = ",".join(f"{name}={url}" for name, url in zip(names, peers, strict=True))
    with ExitStack() as stack:
        if delay_ms:
            proxy = (sys.executable, "-P", "-m", delaying_proxy.__name__, str(delay_ms))
            stack.enter_context(_starting((*proxy, *map(str, ports[members:]))))
            _wait_for(ports[-1], PROXY_HOST)
        processes = []
        for name, port, peer in zip(names, ports, peers, strict=False):
            url = f"http://{HOST}:{port}"
            options = {
                "name": name,
                "data-dir": str(directory / name),
                "listen-client-urls": url,
                "advertise-client-urls": url,
                "listen-peer-urls": peer.replace(PROXY_HOST, HOST),
                "initial-advertise-peer-urls": peer,
                "initial-cluster": together,
                "log-level": "error",
            }
            run = (path_of("etcd"), *(f"--{option}={value}" for option, value in options.items()))
            processes.append(stack.enter_context(_starting(run)))
        for port in ports[:members]:
            _wait_for(port)
        yield ports[_etcd_leader(ports[:members])], processes


def _etcd_leader(ports: Sequence[int]) -> int:
    """Return the index of the member that leads."""
    deadline = time.monotonic() + START_SECONDS_MAX
    while time.monotonic() < deadline:
        for index, port in enumerate(ports):
            if b"\netcd_server_is_leader 1\n" in ask(f"{HOST}:{port}", "GET", "/metrics"):
                return index
        time.sleep(0.1)
    raise CannotMeasure("no member of etcd leads")


@contextmanager
def nats(directory: Path, keys: int) -> Iterator[list[Server]]:
    """Run NATS with a key-value bucket on disk, which it syncs every 2 minutes."""
    (port,) = choose_ports(1)
    run = ("nats-server", "-a", HOST, "-p", str(port), "-js", "-sd", str(directory))
    with running(run, port) as process:
        with Load(port, (), protocols.nats_create_bucket()).client(1) as client:
            client.run(START_SECONDS_MAX, 1)
        name = f"NATS {version_of('nats-server')} (does not sync)"
        yield [Server("NATS", name, port, [process], protocols.nats).filled(keys)]


# By their programs.
STARTERS: Final[dict[str, Callable[[Path, int], AbstractContextManager[list[Server]]]]] = {
    "etcd": etcd,
    "redis-server": redis,
    "nats-server": nats,
}


@contextmanager
def workers(directory: Path, namespace: Namespace, keys: int) -> Iterator[dict[str, Load]]:
    """Run `worker.js` in workerd with a namespace of kvp2p, and in Miniflare with its own KV.

    Both are the versions that the conformance tests pin. They are installed if they are missing.
    """
    modules = installed(NPM) / "node_modules"
    ours, theirs = choose_ports(2)
    shutil.copy(_WORKER, directory)
    config = directory / "config.capnp"
    config.write_text(_WORKERD_CONFIG.format(port=ours, **namespace.address._asdict()))
    program = _WORKER.with_name("miniflare_server.cjs")
    miniflare = (node_folder() / "node", program, modules, theirs, directory)
    with (
        running((workerd_program(modules), "serve", str(config)), ours) as workerd,
        running([*map(str, miniflare)], theirs) as node,
    ):
        few = min(keys, MINIFLARE_KEYS_MAX)
        ask(f"{HOST}:{theirs}", "PUT", f"/?keys={few}")
        children = Path(f"/proc/{node}/task/{node}/children").read_text().split()
        version = json.loads((modules / "miniflare" / "package.json").read_text())["version"]
        yield {
            "kvp2p": _worker_load(ours, [workerd, *namespace.processes], keys),
            f"Miniflare {version}": _worker_load(theirs, [node, *map(int, children)], few),
        }


def _worker_load(port: int, processes: Sequence[int], keys: int) -> Load:
    request = b"GET /?keys=%d&gets=%d HTTP/1.1\r\nHost: worker\r\n\r\n" % (keys, GETS_PER_REQUEST)
    return Load(port, processes, protocols.http(repeat(request)), GETS_PER_REQUEST)


def version_of(program: str, option: str = "--version") -> str:
    run = subprocess.run([program, option], capture_output=True, text=True, check=True)
    found = re.search(r"\d+\.\d+(\.\d+)?", run.stdout + run.stderr)
    return found[0] if found else "of unknown version"


@contextmanager
def running(run: Sequence[str], port: int) -> Iterator[int]:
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


def _wait_for(port: int, host: str = HOST) -> None:
    def obstacle() -> str:
        with socket.socket() as probe:
            return f"no server listens on port {port}" if probe.connect_ex((host, port)) else ""

    wait_while(obstacle, START_SECONDS_MAX)
