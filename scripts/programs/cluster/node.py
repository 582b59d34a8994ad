"""`Node`: a `LocalNode` with what only our own tests and benchmarks need.

It reads the state file each time, so it stays valid when the node restarts.
"""

import json
import os
import signal
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Self

from kvp2p import Client
from kvp2p.core.data.operations import Operation, Outcome
from kvp2p.core.limits import WRITE_DEADLINE_MS
from kvp2p.runtime.ipc.messages import ReadinessReport, SubmitWrite
from kvp2p.testing import LocalNode, node_processes, node_requests
from kvp2p.testing.control import WAIT_SECONDS, ClusterControl
from kvp2p.testing.node_requests import ANSWER_SECONDS, NodeResponse
from kvp2p.testing.state_file import HOST, NodeRecord, read_state
from scripts.programs.other_commits import python_of


@dataclass(frozen=True)
class Node(LocalNode):
    """A node, and the token for requests to it."""

    token: str

    def with_token(self, token: str) -> Self:
        return replace(self, token=token)

    # --- its place

    @property
    def record(self) -> NodeRecord:
        return read_state(self.directory.parent).node(self.name)

    @property
    def is_edge(self) -> bool:
        return self.record.is_edge

    @property
    def data_port(self) -> int:
        return int(self.url.rpartition(":")[2])

    @property
    def mesh_port(self) -> int:
        return self.record.mesh_port

    @property
    def mesh_url(self) -> str:
        return f"wss://{HOST}:{self.mesh_port}"

    @property
    def ca_file(self) -> str:
        return str(self.directory / "ca.pem")

    @property
    def is_https(self) -> bool:
        return self.url.startswith("https:")

    @property
    def data_file(self) -> Path:
        return self.directory / "store" / "data.mdb"

    @property
    def checkout(self) -> Path | None:
        """The folder of the code that the node runs, or None for this checkout."""
        return checkout_for(self.directory)

    # --- its processes

    def is_alive(self) -> bool:
        """Return whether its supervisor exists. It may be paused. A removed node has none."""
        record = read_state(self.directory.parent).nodes.get(self.name)
        return record is not None and record.supervisor.is_alive()

    def pids(self) -> dict[str, Any]:
        """Return the ids of "supervisor", "node", "api", "gateways" and so on, or {}."""
        deadline = time.monotonic() + WAIT_SECONDS
        while (record := self.record).supervisor.is_alive() and time.monotonic() < deadline:
            with suppress(OSError):
                pids: dict[str, Any] = json.loads((self.directory / "pids.json").read_bytes())
                if pids["supervisor"] == record.supervisor.pid:
                    return pids
            time.sleep(0.01)  # a node can be ready before its supervisor has written the file
        return {}

    def launch(
        self,
        program: Sequence[str] = node_processes.SUPERVISOR,
        variables: Mapping[str, str] | None = None,
    ) -> None:
        """Start the node unless it runs, and do not wait. See `node_processes.launch`."""
        ClusterControl(self.directory.parent).prepare_links()
        node_processes.launch(self.record, python_of(self.checkout), program, variables)

    def wait_until_ready(self, timeout_s: float = WAIT_SECONDS) -> None:
        ClusterControl(self.directory.parent).wait_until_ready(self.name, timeout_s=timeout_s)

    def start(self, timeout_s: float = WAIT_SECONDS) -> None:
        """Start the node unless it runs, and wait until it is ready."""
        self.launch()
        self.wait_until_ready(timeout_s)

    def stop(self) -> int | None:
        """Stop the node cleanly. Return its exit status, if this process has started it."""
        node_processes.stop_nodes([record := self.record])
        return node_processes.exit_status(record.supervisor)

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to all its processes, and wait for the effect."""
        node_processes.signal_node(self.record, number)

    # --- requests

    def ask(
        self,
        method: str,
        path: str,
        body: bytes | None = None,
        *,
        timeout_s: float = WAIT_SECONDS,
        **headers: str,
    ) -> NodeResponse:
        """Send one request. Underscores in names of headers are hyphens. Raises OSError."""
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        return node_requests.request(
            self.record, self.token, method, path, body, headers=named, timeout_s=timeout_s
        )

    def administer(self, method: str, path: str, **fields: object) -> Any:
        """Send `fields` to a path below /admin/v1/, and return the JSON. Raises CannotError."""
        return node_requests.administer(self.record, self.token, method, path, **fields)

    def new_token(self, *permissions: str, name: str = "test", **fields: object) -> str:
        """Create a token, and return its secret. Raises CannotError."""
        made = self.administer("POST", "tokens", name=name, permissions=permissions, **fields)
        return str(made["token"])

    def is_ready(self) -> bool:
        return node_requests.is_ready(self.record)

    def status(self, timeout_s: float = WAIT_SECONDS) -> dict[str, Any]:
        """Return its status document, or {} if it does not answer."""
        return node_requests.status_of(self.record, self.token, timeout_s)

    def quick_status(self) -> dict[str, Any]:
        """Return `status`, but wait only briefly, because the node may hang."""
        return self.status(ANSWER_SECONDS)

    def metric(self, sample: str) -> int:
        """Return one sample of its metrics. Raises KeyError."""
        lines = self.ask("GET", "/metrics").body.decode().splitlines()
        return int(float(dict(line.rsplit(" ", 1) for line in lines if line[:1] != "#")[sample]))

    @property
    def environment(self) -> dict[str, str]:
        """The variables that point the command `kvp2p` to this node."""
        trust = {"KVP2P_CA_FILE": self.ca_file} if self.is_https else {}
        return {"KVP2P_URL": self.url, "KVP2P_TOKEN": self.token, **trust}

    def client(self, **options: Any) -> Client:
        """Return a client, which the caller closes."""
        return Client(self.url, self.token, ca_file=self.is_https * self.ca_file, **options)

    def command(self, *arguments: object, **variables: str) -> subprocess.CompletedProcess[str]:
        """Run the command `kvp2p` of its checkout against it."""
        return run_kvp2p(self.checkout, arguments, {**self.environment, **variables})

    @contextmanager
    def running(
        self, *arguments: object, output: int = subprocess.DEVNULL
    ) -> Iterator[subprocess.Popen[str]]:
        """Run a `command` until the block ends. stdout and stderr go to `output`."""
        with subprocess.Popen(
            [python_of(self.checkout), "-P", "-m", "kvp2p", *map(str, arguments)],
            env={**os.environ, **self.environment},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            text=True,
        ) as process:
            try:
                yield process
            finally:
                process.kill()

    def submit(self, *operations: Operation) -> Outcome:
        """Write through its unix socket, which also accepts system rows. Raises CannotError."""
        deadline_ns = time.monotonic_ns() + WRITE_DEADLINE_MS * 1_000_000
        return node_requests.outcome_of(self.directory, SubmitWrite(1, deadline_ns, operations))

    def leader_clock_ms(self, at_ns: int) -> int:
        """Return the leader's clock at a monotonic time, as this node estimates it to decide which
        values have expired. Raises CannotError.
        """
        return at_ns // 1_000_000 + next(
            answer.clock_ahead_ms
            for answer in node_requests.converse(self.directory)
            if isinstance(answer, ReadinessReport) and answer.clock_ahead_ms
        )


def run_kvp2p(
    checkout: Path | None, arguments: Sequence[object], variables: Mapping[str, str]
) -> subprocess.CompletedProcess[str]:
    """Run the command `kvp2p` of a checkout."""
    return subprocess.run(
        [python_of(checkout), "-P", "-m", "kvp2p", *map(str, arguments)],
        env={**os.environ, "COLUMNS": "200", **variables},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=600,
        check=False,
    )


def checkout_for(directory: Path) -> Path | None:
    """Return the checkout of a data directory. A link beside that directory names it."""
    link = directory.with_name(f"{directory.name}.checkout")
    return link.readlink() if link.is_symlink() else None


def set_checkout(directory: Path, checkout: Path | None) -> None:
    """Choose the code for the next starts of the node in a data directory."""
    link = directory.with_name(f"{directory.name}.checkout")
    link.unlink(missing_ok=True)
    if checkout is not None:
        link.symlink_to(checkout)
