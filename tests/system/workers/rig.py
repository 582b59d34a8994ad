"""Runs `kvp2p worker serve` as a process, with real workerd and the Worker of `application.js`."""

import json
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing, nullcontext, suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Any
from urllib.parse import quote

from kvp2p.testing.ports import choose_ports
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.third_party.installing import NPM, installed, workerd_program
from tests.system.delivery.rig import Files, Fleet, Running
from tests.waiting import WAIT_S, wait_until

_APPLICATION = Path(__file__).with_name("application.js").read_text()


class WorkerError(Exception):
    """A call in the Worker has thrown an error with this text."""


def release(name: str, files: Files | None = None, **manifest: object) -> dict[str, bytes]:
    """Return the files of a release. `files` and `manifest` add to them, or replace parts."""
    fields = {
        "format": 1,
        "compatibility_date": "2026-06-01",
        "compatibility_flags": [],
        "modules": [{"name": "main.js", "type": "esModule"}],
        "bindings": {"KV": {"type": "kv"}, "ASSETS": {"type": "assets"}},
        "assets": {},
    }
    return {
        "worker.json": json.dumps(fields | manifest).encode(),
        "modules/main.js": _APPLICATION.replace("RELEASE_NAME", name).encode(),
        "assets/name.txt": name.encode(),
        **(files or {}),
    }


def broken_release() -> dict[str, bytes]:
    return release("broken", {"modules/main.js": b"throw new Error('no start');"})


def path_of(*call: object) -> str:
    return f"/?call={quote(json.dumps(call))}"


class Machine:
    """One `kvp2p worker serve`."""

    def __init__(self, command: Running, port: int, state: Path) -> None:
        self.command = command
        self.port = port
        self.state = state

    def connection(self) -> closing[HTTPConnection]:
        return closing(HTTPConnection("127.0.0.1", self.port, timeout=2 * WAIT_S))

    def get(
        self,
        path: str,
        headers: Mapping[str, str] | None = None,
        connection: HTTPConnection | None = None,
    ) -> tuple[int, bytes]:
        with nullcontext(connection) if connection else self.connection() as used:
            used.request("GET", path, headers=dict(headers or {}))
            response = used.getresponse()
            return response.status, response.read()

    def call(self, *call: object, **options: Any) -> Any:
        """Run a function of the Worker, and return its result. `options` are those of `get`."""
        status, body = self.get(path_of(*call), **options)
        assert status == 200, (status, body, self.command.output)
        if "error" in (answer := json.loads(body)):
            raise WorkerError(answer["error"])
        return answer.get("result")

    def runs(self, name: str) -> bool:
        assert self.command.process.poll() is None, self.command.output
        with suppress(ConnectionError):
            status, body = self.get(path_of("name"))
            return status == 200 and json.loads(body)["release"] == name
        return False

    def wait_for(self, name: str) -> None:
        wait_until(lambda: self.runs(name))

    def workerd_ids(self, *, is_front: bool = False) -> list[int]:
        """Return the ids of the processes that run a release, or of the front."""
        lists = Path(f"/proc/{self.command.process.pid}/task").glob("*/children")
        found = []
        for children in lists:
            with suppress(OSError):  # the thread or the process has ended
                found += [
                    int(child)
                    for child in children.read_text().split()
                    if is_front == (Path(f"/proc/{child}/cwd").readlink().name == "front")
                ]
        return found


class Site(Fleet):
    """The machines of one test. `app` has the release "first", and `data` is their binding KV."""

    def __init__(self, cluster: Cluster, folder: Path, stack: ExitStack) -> None:
        self.urls = [member.url for member in cluster.members]
        super().__init__(",".join(self.urls), cluster.token, folder, stack)
        self.stack = stack
        self.workerd = workerd_program(installed(NPM) / "node_modules")
        self.app, self.data = self.namespace(release("first")), self.namespace({"key": b"value"})
        self.kv.wait(self.data)

    def deploy(self, files: Files) -> None:
        self.run("import", self.app, self.source(files), "--replace", "--yes")

    def serve(
        self,
        *options: object,
        name: str = "machine",
        urls: Sequence[str] = (),
        app: str = "",
        runs: str | None = "first",
    ) -> Machine:
        """Start a machine, and wait until it `runs` a release."""
        (port,) = choose_ports(1)
        command = self.start(
            *("worker", "serve", app or self.app, "--bind", f"KV={self.data}"),
            *("--listen", f"127.0.0.1:{port}", "--state-dir", name, "--workerd", self.workerd),
            *("--reports", self.health, "--name", name, "--url", ",".join(urls or self.urls)),
            *options,
        )
        machine = Machine(command, port, self.folder / name)
        if runs:
            command.wait_for("The release runs.")
            machine.wait_for(runs)
        return machine

    def refusal(self, name: str = "machine") -> str:
        """Wait until a machine reports a problem, and return it."""
        wait_until(lambda: self.kv.get(self.health, name))
        return wait_until(lambda: self.report(name).refused)
