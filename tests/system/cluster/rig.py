"""Adds to the `Cluster` of the scripts what tests ask of it: its stores, and ways to wait."""

import json
import subprocess
import sys
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import httpx
import trio

from kvp2p.client import Namespace
from kvp2p.core.data.row import ChunkId, row_chunks
from kvp2p.runtime.config import CONFIG_FILE, edit_settings
from kvp2p.server.supervisor.process_group import group_members
from kvp2p.store.reads.replica import Replica
from kvp2p.store.tables.history import chunked_row_in
from kvp2p.store.tables.layout import HISTORY
from kvp2p.testing.node_processes import exit_status
from kvp2p.testing.ports import choose_ports
from scripts.programs.cluster.cluster import Cluster, are_equal
from scripts.programs.cluster.node import Node
from scripts.programs.cluster_clients import open_clients
from scripts.programs.outcome_client import Acked, ClientConfig, OutcomeClient
from tests.client.rig import CuttingProxy
from tests.node_logs import folder_for_nodes
from tests.programs import run_program
from tests.simulator.observers.store_inspection import chunk_states
from tests.waiting import WAIT_S, wait_until

PROGRAM = (sys.executable, "-P", "-m", "scripts.programs.cluster.main")
SECONDS_MAX = 60  # most conditions hold within 2 s, but the machine may be busy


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


def stored(node: Node, namespace: str) -> Stored:
    """Read the data file of a node, which may run or not."""
    with Replica(node.directory) as replica, replica.store.read() as txn:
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


@contextmanager
def running_cluster(members: int = 3, **options: Any) -> Iterator[Cluster]:
    """Run a `Cluster` whose logs are kept after a failure."""
    with folder_for_nodes() as folder:
        with Cluster(members, directory=folder / "c", **options) as cluster:
            yield cluster
            running = [node for node in cluster.nodes if node.is_alive()]  # tests end the others
        assert_clean_stops(cluster, running)


def assert_clean_stops(cluster: Cluster, nodes: Iterable[Node]) -> None:
    """Check that a stopped cluster has left no process, and that `nodes` have exited with 0."""
    assert not any(map(process_count, cluster.nodes))
    statuses = {node.name: exit_status(node.record.supervisor) for node in nodes}
    assert set(statuses.values()) <= {0, None}, statuses  # None: this process has not started it


def process_count(node: Node) -> int:
    """Return the number of living processes of a node."""
    pid = node.record.supervisor.pid
    return pid and len(group_members(pid, node.directory))


def free_ports() -> dict[str, object]:
    """Return the settings for the ports of a new node."""
    return dict(zip(("data_port", "mesh_port"), choose_ports(2), strict=True))


def http_client(node: Node, path: str = "", **options: Any) -> httpx.Client:
    """Return a client for paths below `path`. Unlike `Node.ask`, it streams and returns headers."""
    return httpx.Client(
        base_url=node.url + path,
        headers={"Authorization": f"Bearer {node.token}"},
        timeout=WAIT_S,
        trust_env=False,
        verify=False,  # noqa: S501  no TLS, and loading the authorities is slow
        **options,
    )


def exchange(node: Node, method: str, path: str, **options: Any) -> httpx.Response:
    """Send one request with a new `http_client`."""
    with http_client(node) as http:
        return http.request(method, path, **options)


def script(
    cluster: Cluster, command: str, *arguments: str, status: int = 0
) -> subprocess.CompletedProcess[str]:
    """Run a command of `scripts/cluster`. It times out if a node inherits its stdout."""
    done = run_program([*PROGRAM, command, "--dir", cluster.directory, *arguments])
    assert done.returncode == status, done.stderr
    return done


def script_json(cluster: Cluster, command: str, *arguments: str) -> Any:
    return json.loads(script(cluster, command, "--json", *arguments).stdout)


def kvp2p_at(node: Node, *arguments: object, status: int = 0) -> subprocess.CompletedProcess[str]:
    """Run the program `kvp2p` against a node, and check its exit status."""
    done = node.command(*arguments)
    assert done.returncode == status, done.stderr
    return done


def choose_voters(cluster: Cluster, *names: str) -> None:
    """Make these members the voters, and wait until they are."""
    leader = cluster.leader()
    members = leader.status()["members"]
    ids = sorted(member["node_id"] for member in members if member["name"] in names)
    leader.administer("PUT", "settings", voters=ids)
    wait_until(lambda: leader.status().get("voters") == ids)


def let_lead(cluster: Cluster, name: str) -> None:
    """Move the leadership to a member if another one leads."""
    if cluster.leader().name == name:
        return
    node_id = cluster.node(name).status()["node_id"]

    def is_heard() -> bool:
        """After a fault, the leader can hand over only when it has a digest of the node again."""
        status = cluster.leader().status()
        heard = [peer["node_id"] for peer in status["peers"] if peer["state_hash"]]
        return node_id in (status["node_id"], *heard)

    wait_until(is_heard)
    cluster.move_leader(name)


@contextmanager
def data_port_without_faults(cluster: Cluster, name: str) -> Iterator[None]:
    """Restart a member with a data port that the others also reach while its links are cut."""
    node = cluster.node(name)

    def advertise(url: str) -> None:
        edit_settings(node.directory / CONFIG_FILE, {"advertise_data_port": urlsplit(url).port})
        cluster.restart(node)
        wait_until(lambda: all(url in str(peer.status().get("members")) for peer in cluster.nodes))

    with CuttingProxy(node.url, b"never sent") as bypass:
        advertise(bypass.url)
        yield
    advertise(node.url)


def mend(cluster: Cluster) -> None:
    """End all faults, and let n1 lead."""
    cluster.heal()
    trio.run(until_equal, cluster)  # until all links are back, an election may replace n1
    let_lead(cluster, "n1")


@asynccontextmanager
async def clients_of(
    cluster: Cluster, namespace: str, config: ClientConfig | None = None
) -> AsyncIterator[dict[str, OutcomeClient]]:
    """Open a client for each member, and create a namespace that every member has."""
    async with AsyncExitStack() as stack:
        opened = await open_clients(stack, cluster.members, config or ClientConfig())
        assert isinstance(await opened["n1"].create_namespace(namespace), Namespace)
        await until_equal(cluster)
        yield opened


async def in_thread[**Arguments, Result](
    function: Callable[Arguments, Result], *arguments: Arguments.args, **named: Arguments.kwargs
) -> Result:
    """Call a blocking function while the tasks of the test continue."""
    return await trio.to_thread.run_sync(partial(function, *arguments, **named))


async def until(condition: Callable[[], object]) -> None:
    """Wait until a blocking condition holds."""
    await in_thread(wait_until, condition)


async def until_equal(cluster: Cluster) -> list[dict[str, Any]]:
    """Wait until all nodes are linked to each other and have equal data; return their status."""
    statuses: list[dict[str, Any]] = []

    def is_so() -> bool:
        statuses[:] = [member.quick_status() for member in cluster.members]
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


def document(cluster: Cluster, name: str, path: str) -> dict[str, Any]:
    """Return the response of a node with its HTTP status as `code`, or {} without a response."""
    with suppress(OSError):
        answer = cluster.node(name).ask("GET", path)
        return {**answer.document, "code": answer.status}
    return {}


def remarks(cluster: Cluster, name: str) -> str:
    """Return the sentences that the console of a node shows."""
    found = document(cluster, name, "/admin/v1/cluster").get("remarks", ())
    return "\n".join(problem["text"] for problem in found)
