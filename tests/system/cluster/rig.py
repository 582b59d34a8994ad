"""Runs clusters of real nodes for tests, and reads what their nodes report and store.

Commands of `scripts/cluster` run as functions in the test's process, because starting an
interpreter takes longer than most commands. `Cluster.run` starts the program itself.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, ParamSpec, TypeVar

import trio

from kvp2p.client import Namespace
from kvp2p.core.data.operations import Operation, Outcome
from kvp2p.core.data.row import ChunkId, row_chunks
from kvp2p.core.limits import WRITE_DEADLINE_MS
from kvp2p.runtime.ipc.messages import SubmitWrite
from kvp2p.server.supervisor.process_group import group_members
from kvp2p.store.reads.replica import Replica
from kvp2p.store.tables.history import chunked_row_in
from kvp2p.store.tables.layout import HISTORY
from scripts.programs.cluster.clock_fault import shift_clock
from scripts.programs.cluster.members import move_leader
from scripts.programs.cluster.node_socket import send_request
from scripts.programs.cluster.node_status import (
    are_equal,
    ask_status,
    describe_all,
    find_leader,
    http_request,
)
from scripts.programs.cluster.partition import WITHOUT_FAULTS, change_links, heal, partition
from scripts.programs.cluster.signals import signal_node, stop_cluster
from scripts.programs.cluster.start_nodes import restart_node, start_cluster, wait_for_leader
from scripts.programs.cluster.state_file import Node, State, read_state
from scripts.programs.cluster_clients import config_for
from scripts.programs.outcome_client import Acked, ClientConfig, OutcomeClient, open_client
from tests.node_logs import folder_for_nodes
from tests.simulator.observers.store_inspection import chunk_states
from tests.waiting import WAIT_S

Arguments = ParamSpec("Arguments")
Result = TypeVar("Result")

PROGRAM = (sys.executable, "-P", "-m", "scripts.programs.cluster.main")
SECONDS_MAX = 60  # most conditions hold within 2 s, but the machine may be busy
POLL_S = 0.05


class Stored(NamedTuple):
    """What the data file of a node holds.

    `keys` are the keys of one namespace that have a row. All other fields describe the whole store.
    `chunks` maps each chunk to whether its content is stored, unless only the history needs it.
    """

    keys: set[bytes]
    tombstones: int
    log_positions: int
    chunks: dict[ChunkId, bool]
    staged: int
    pending: int
    clock_offset_ms: int


class Cluster:
    """A cluster of `scripts/cluster` in a directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    # --- programs

    def run(
        self, command: str, *arguments: str, status: int = 0
    ) -> subprocess.CompletedProcess[str]:
        """Run a command of `scripts/cluster` as a program."""
        # This call waits until all processes have closed stdout. So the test fails if a node
        # inherits it.
        done = subprocess.run(
            [*PROGRAM, command, "--dir", str(self.directory), *arguments],
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )
        assert done.returncode == status, done.stderr
        return done

    def document(self, command: str, *arguments: str) -> dict[str, Any]:
        """Run a command as a program, and return the JSON document that it prints."""
        found: dict[str, Any] = json.loads(self.run(command, "--json", *arguments).stdout)
        return found

    def kvp2p(self, *arguments: str, node: str = "n1", status: int = 0) -> str:
        """Run the program `kvp2p` against a node, and return its stderr."""
        return self._run_kvp2p(arguments, node, status).stderr

    def printed_by(self, *arguments: str) -> str:
        """Run the program `kvp2p` against n1, and return its stdout."""
        return self._run_kvp2p(arguments, "n1", 0).stdout

    def _run_kvp2p(
        self, arguments: Sequence[str], node: str, status: int
    ) -> subprocess.CompletedProcess[str]:
        state = read_state(self.directory)
        asked = state.node(node)
        command = [sys.executable, "-c", "from kvp2p.cli.main import main; main()", *arguments]
        environment = {**os.environ, "KVP2P_URL": asked.data_url, "KVP2P_TOKEN": state.admin_token}
        if asked.is_https:
            environment["KVP2P_CA_FILE"] = asked.ca_file
        done = subprocess.run(
            command, capture_output=True, text=True, env=environment, timeout=60, check=False
        )
        assert done.returncode == status, done.stderr
        return done

    # --- commands as functions

    def choose_voters(self, *names: str) -> None:
        """Make these nodes the voters, and wait until they are."""
        state = self.state
        found = find_leader(state)
        assert found is not None
        leader, status = found
        ids = sorted(member["node_id"] for member in status["members"] if member["name"] in names)
        body = json.dumps({"voters": ids}).encode()
        path = "/admin/v1/settings"
        token = state.admin_token
        answer = http_request(leader, path, token, "PUT", body)
        assert answer is not None
        assert answer[0] == 200, answer
        deadline = time.monotonic() + SECONDS_MAX
        while (ask_status(state, leader) or {}).get("voters") != ids:
            assert time.monotonic() < deadline, f"{names} did not become the voters in time"
            time.sleep(POLL_S)

    def start(self) -> None:
        """Start the nodes that do not run."""
        if not all(node.is_alive() for node in self.state.all_nodes):
            start_cluster(self.directory)

    def kill(self, name: str, number: signal.Signals = signal.SIGKILL) -> None:
        signal_node(self.node(name), number)

    def restart(self, name: str) -> None:
        restart_node(self.directory, name)

    def let_lead(self, name: str) -> None:
        """Move the leadership to a node if another one leads."""
        wait_for_leader(self.state)
        found = find_leader(self.state)  # a deposed leader may still claim to lead
        if found is not None and found[0].name == name:
            return
        status = self.status_of(name)
        # After a fault, the leader can hand over only when it has a digest of the node again.
        deadline = time.monotonic() + SECONDS_MAX
        while not self._leader_has_heard(status["node_id"]):
            assert time.monotonic() < deadline, f"the leader has no link to {name}"
            time.sleep(POLL_S)
        move_leader(self.directory, name)

    def _leader_has_heard(self, node_id: str) -> bool:
        """Return whether a node leads, or has sent a digest over its link to the leader."""
        found = find_leader(self.state)
        if found is None:
            return False
        heard = [peer["node_id"] for peer in found[1]["peers"] if peer["state_hash"]]
        return node_id in (found[1]["node_id"], *heard)

    def shift_clock(self, name: str, offset_ms: int) -> None:
        shift_clock(self.directory, name, offset_ms)

    def partition(self, *groups: str) -> None:
        partition(self.directory, groups)

    def set_link(self, source: str, target: str, **faults: object) -> None:
        """Replace the faults of the link from one node to another."""
        changes = {**WITHOUT_FAULTS, **faults}
        change_links(self.directory, [(source, target)], changes, reset=False)

    def heal(self) -> None:
        heal(self.directory)

    # --- what nodes report and store

    @property
    def state(self) -> State:
        return read_state(self.directory)

    def nodes(self) -> dict[str, dict[str, Any]]:
        """Return the entries of `status` by node name."""
        document = describe_all(self.directory, self.state, fully=True)
        return {node["name"]: node for node in document["nodes"] + document["edges"]}

    def processes(self) -> dict[str, int]:
        """Return the number of living processes of each node."""
        return {
            node.name: 0 if node.pid is None else len(group_members(node.pid, node.directory))
            for node in self.state.all_nodes
        }

    def node(self, name: str) -> Node:
        """Return a node from the state file."""
        return self.state.node(name)

    def pids(self, name: str) -> dict[str, Any]:
        """Return the process ids that a node's supervisor has stored."""
        found: dict[str, Any] = json.loads((self.node(name).directory / "pids.json").read_text())
        return found

    def status_of(self, name: str) -> dict[str, Any]:
        """Return the status document of a node. Wait if its api process is still starting."""
        status = ask_status(self.state, self.node(name), WAIT_S)
        assert status is not None, f"{name} does not answer"
        return status

    def metric(self, name: str, sample: str) -> int:
        """Return one sample of a node's metrics. Wait if its api process is still starting."""
        answer = http_request(self.node(name), "/metrics", self.state.admin_token, seconds=WAIT_S)
        assert answer is not None, f"{name} does not answer"
        for line in answer[1].decode().splitlines():
            if line.startswith(f"{sample} "):
                return int(float(line.rpartition(" ")[2]))
        raise AssertionError(f"the metrics of {name} have no sample {sample}")

    def stored(self, name: str, namespace: str) -> Stored:
        """Read the data file of a node; the node may run or not."""
        with Replica(self.node(name).directory) as replica, replica.store.read() as txn:
            rows = (chunked_row_in(entry) for _, entry in txn.tables.scan(HISTORY))
            kept = Counter(chunk for row in rows if row for chunk in row_chunks(row))
            chunks = {
                chunk: content is not None
                for chunk, state, content in chunk_states(txn)
                if not 0 < state.references == kept[chunk] or txn.is_staged(chunk)
            }
            return Stored(
                keys=set(dict(txn.rows(replica.resolve(namespace)))),
                tombstones=txn.tombstones,
                log_positions=txn.log_positions,
                chunks=chunks,
                staged=len(list(txn.staged())),
                pending=len(list(txn.pending_rows())),
                clock_offset_ms=txn.clock_offset_ms,
            )

    def submit(self, name: str, *operations: Operation) -> Outcome:
        """Write through the local socket of a node, which also accepts system rows."""
        deadline_ns = time.monotonic_ns() + WRITE_DEADLINE_MS * 1_000_000
        return send_request(self.node(name), SubmitWrite(1, deadline_ns, operations))


@contextmanager
def running_cluster(
    nodes: int = 3, *, has_faults: bool = False, settings: dict[str, object] | None = None
) -> Iterator[Cluster]:
    """Run a cluster whose nodes have one gateway each."""
    with folder_for_nodes() as folder:
        cluster = Cluster(folder / "c")
        try:
            start_cluster(
                cluster.directory, nodes, gateways=1, has_faults=has_faults, settings=settings
            )
            yield cluster
        finally:
            stop_cluster(cluster.directory)
            assert set(cluster.processes().values()) == {0}


def mend(cluster: Cluster) -> None:
    """Start all nodes, remove all faults of links and clocks, and let n1 lead."""
    cluster.start()
    cluster.heal()
    for node in cluster.state.nodes:
        if node.clock_offset_ms:
            cluster.shift_clock(node.name, 0)
    trio.run(until_equal, cluster)  # until all links are back, an election may replace n1
    cluster.let_lead("n1")


@asynccontextmanager
async def clients_of(
    cluster: Cluster, namespace: str, config: ClientConfig | None = None
) -> AsyncIterator[dict[str, OutcomeClient]]:
    """Open a client for each node, and create a namespace that every node has."""
    state = cluster.state
    wanted = config or ClientConfig()
    async with AsyncExitStack() as stack:
        opened = {
            node.name: await stack.enter_async_context(
                open_client(
                    node.data_url,
                    state.admin_token,
                    config=config_for(node, wanted),
                )
            )
            for node in state.nodes
        }
        assert isinstance(await opened["n1"].create_namespace(namespace), Namespace)
        await until_equal(cluster)
        yield opened


async def in_thread(
    function: Callable[Arguments, Result], *arguments: Arguments.args, **named: Arguments.kwargs
) -> Result:
    """Call a blocking function while the tasks of the test continue."""
    return await trio.to_thread.run_sync(partial(function, *arguments, **named))


async def until(condition: Callable[[], object]) -> None:
    """Wait until a blocking condition holds."""
    with trio.fail_after(SECONDS_MAX):
        while not await in_thread(condition):  # noqa: ASYNC110  nodes do not announce it
            await trio.sleep(POLL_S)


async def until_equal(cluster: Cluster) -> list[dict[str, Any]]:
    """Wait until all nodes are linked to each other and have equal data; return their status."""
    statuses: list[dict[str, Any]] = []

    def is_so() -> bool:
        state = cluster.state
        # A node that is starting may not answer yet.
        statuses[:] = [ask_status(state, node) or {} for node in state.nodes]
        # Nodes also become equal through a third node.
        return are_equal(statuses) and all(
            len(status["peers"]) == len(statuses) - 1 for status in statuses
        )

    await until(is_so)
    return statuses


async def value_of(client: OutcomeClient, namespace: str, key: str) -> bytes | None:
    found = await client.get(namespace, key)
    return None if found is None else found.value


async def until_acked(client: OutcomeClient, namespace: str, key: str, value: bytes) -> str:
    """Repeat a write until it is acknowledged, and return its version."""
    with trio.fail_after(SECONDS_MAX):
        while True:
            outcome = await client.put(namespace, key, value)
            if isinstance(outcome, Acked):
                return outcome.version
            await trio.sleep(0.05)
