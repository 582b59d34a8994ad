"""Runs one member and some edges, each as `kvp2p serve` does."""

import json
import subprocess
import sys
import urllib.error
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from kvp2p import Client
from kvp2p.client import KeyPut, Queued
from kvp2p.runtime.config import CONFIG_FILE, load_config
from kvp2p.runtime.own_address import with_address
from kvp2p.server.offline.data_directory import create_cluster, create_edge, create_member
from scripts.programs.cluster.own_code import perform
from scripts.programs.cluster.ports import choose_ports
from scripts.programs.cluster.state_file import Node
from tests.system.disks.nodes import ROOT, Answer, request
from tests.waiting import WAIT_S, wait_until

DAY_MS = 86_400_000


class Served:
    """A node, and the token with which a test uses it."""

    def __init__(self, directory: Path, token: str, installation: Path = ROOT) -> None:
        self.directory = directory
        self.token = token
        self.config = with_address(load_config(directory / CONFIG_FILE))
        self.url = self.config.data_url
        self._installation = installation  # the node imports from this folder first
        self.program: tuple[str, ...] = ("kvp2p.server.supervisor",)  # a module, with arguments
        self._process: subprocess.Popen[bytes] | None = None

    def start(self, clock_offset_ms: int | None = None, *, by_command: bool = False) -> None:
        """Start the node, and wait until its gateway has heard from its node process."""
        command = [sys.executable, "-m", *self.program, str(self.directory)]
        if by_command:
            command[2:3] = ["kvp2p", "serve", "--dir"]
        if clock_offset_ms is not None:
            command += ["--clock-offset-ms", str(clock_offset_ms)]
        with (self.directory / "log").open("ab") as log:
            self._process = subprocess.Popen(
                command, stdout=log, stderr=log, cwd=self._installation
            )
        wait_until(self.answers)

    def answers(self) -> bool:
        assert self._process is not None
        assert self._process.poll() is None, self.log()
        with suppress(urllib.error.URLError, ConnectionError):
            return b"has not reached the node process" not in self.ask("GET", "/readyz").body
        return False

    def stop(self) -> None:
        process, self._process = self._process, None
        if process is not None:
            process.terminate()
            assert process.wait(WAIT_S) == 0, self.log()

    def wait_until_ready(self) -> None:
        wait_until(lambda: self.ask("GET", "/readyz").status == 200)

    def ask(self, method: str, path: str, body: bytes | None = None, **headers: str) -> Answer:
        return request(method, self.url + path, self.token, body, **headers)

    def client(self) -> Client:
        return Client(self.url, self.token)

    def status(self) -> dict[str, Any]:
        document: dict[str, Any] = self.ask("GET", "/admin/v1/status").document
        return document

    def command(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run the command line with the address and the token of this node."""
        return subprocess.run(
            [sys.executable, "-m", "kvp2p", *arguments],
            env={"KVP2P_URL": self.url, "KVP2P_TOKEN": self.token, "COLUMNS": "200"},
            capture_output=True,
            text=True,
            timeout=WAIT_S,
            check=False,
            cwd=ROOT,
        )

    def pids(self) -> dict[str, Any]:
        pids: dict[str, Any] = json.loads((self.directory / "pids.json").read_text())
        return pids

    def log(self) -> str:
        return (self.directory / "log").read_text()


class EdgeCluster:
    """A member with the namespaces `menu` and `secrets`. Edges hold those that match `menu*`.

    `token` may read and write all namespaces, but is no admin token.
    """

    def __init__(
        self,
        directory: Path,
        stack: ExitStack,
        settings: Mapping[str, object],
        installation: Path = ROOT,
    ) -> None:
        self._directory = directory
        self._installation = installation
        self._stack = stack
        created = create_cluster(directory / "n1", "n1", {**_ports(), "gateways": 1, **settings})
        self.account = created.account_id.hex()
        self.member = Served(created.directory, created.admin_token, installation)
        stack.callback(self.member.stop)
        self.member.start()
        self.admin = stack.enter_context(self.member.client())
        self.menu = self.admin.create_namespace("menu").id
        self.secrets = self.admin.create_namespace("secrets").id
        self.token = self.new_token("read", "write")

    def new_token(self, *permissions: str, **fields: object) -> str:
        wanted = {"name": "test", "permissions": permissions, **fields}
        return str(self.admin.admin("POST", "/tokens", wanted)["token"])

    def add_edge(
        self,
        name: str,
        settings: Mapping[str, object] | None = None,
        *,
        is_writable: bool = False,
        site: str | None = None,
        via: str | None = None,
        admin: Client | None = None,
        checkout: Path | None = None,
    ) -> Served:
        """Join and start an edge, and wait until it is ready. `admin` names another cluster.

        A new site gets the rights. Without `site`, it has the name of the edge. With `checkout`,
        the edge runs that code, and joins without a relay.
        """
        admin, site = admin or self.admin, site or name
        if all(known.name != site for known in admin.sites()):
            admin.set_site(site, **{"write" if is_writable else "read": ["menu*"]})
        join_token = admin.admin("POST", "/join-tokens", {"site": site})["join_token"]
        all_settings = {**_ports(), **(settings or {})}
        directory = self._directory / name
        if checkout is None:
            create_edge(directory, name, join_token, all_settings, via=via)
        else:
            node = Node(name, str(directory), data_port=0, mesh_port=0, checkout=str(checkout))
            perform(node, "join", join_token=join_token, settings=all_settings)
        edge = Served(directory, self.token, checkout or self._installation)
        self._stack.callback(edge.stop)
        edge.start()
        edge.wait_until_ready()
        return edge

    def add_member(self, name: str, through: Served) -> Served:
        """Join and start a member, and wait until it is ready."""
        with through.client() as admin:
            join_token = admin.admin("POST", "/join-tokens", {})["join_token"]
        directory = through.directory.with_name(f"{through.directory.name}-{name}")
        create_member(directory, name, join_token, {**_ports(), "gateways": 1})
        member = Served(directory, through.token)
        self._stack.callback(member.stop)
        member.start()
        member.wait_until_ready()
        return member

    def restore(self, name: str, mesh_port: int) -> Served:
        """Return a node that is restored from an archive of the present data. It does not run."""
        url = (self._directory / f"{name}-bucket").as_uri()
        key = f"file:{self._directory}/key"
        ports = ("--data-port", str(choose_ports(1)[0]), "--mesh-port", str(mesh_port))
        for command in (
            ("archive", "start", url, "--key", key),
            ("archive", "stop", "--yes"),
            ("restore", url, str(self._directory / name), "--key", key, *ports),
        ):
            done = self.member.command(*command)
            assert done.returncode == 0, done.stderr
        restored = Served(self._directory / name, self.member.token)
        self._stack.callback(restored.stop)
        return restored


def rejected_write(edge: Served, key: str, value: bytes = b"1") -> str:
    """Queue a put to `menu` that needs a missing key. Return its id when it is rejected."""
    with edge.client() as client:
        queued = client.queue("menu", [KeyPut(key, value, if_exists=True)])
        assert isinstance(queued, Queued)
        wait_until(lambda: client.queued_write(queued.id).state == "rejected")
    return queued.id


def _ports() -> dict[str, object]:
    return dict(zip(("data_port", "mesh_port"), choose_ports(2), strict=True))


@contextmanager
def edge_cluster(
    directory: Path, settings: Mapping[str, object] | None = None, installation: Path = ROOT
) -> Iterator[EdgeCluster]:
    with ExitStack() as stack:
        yield EdgeCluster(directory, stack, settings or {}, installation)
