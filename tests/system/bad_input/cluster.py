"""The cluster that gets the bad input: two nodes with short timeouts, and tokens of every kind.

`n1` leads. `n2` also dials a URL where no node listens. Tests can listen there, as a stranger
could. A separate process, the *witness*, runs honest clients (`honest_client.py`).

The cluster has admitted more members, and the tests open links in their names (`certificates.py`).
"""

import json
import os
import subprocess
import sys
import time
from bisect import bisect
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from operator import itemgetter
from pathlib import Path
from typing import Any

import trio

from kvp2p.core.data.admission import Credentials, join_token_key
from kvp2p.core.data.operations import CreateNamespace, Delete, Ending, Operation, Put
from kvp2p.core.data.system_rows import (
    Permission,
    Token,
    account_key,
    encode_account,
    encode_removed,
    encode_token,
    hash_token,
    removed_key,
    token_key,
)
from kvp2p.core.ids import SYSTEM_NAMESPACE, AccountId, ClusterId, EpochId, NamespaceId, NodeId
from kvp2p.core.limits import TTL_SECONDS_MIN
from kvp2p.core.state.system_state import occasion_for_new_signing_key
from kvp2p.net.join_messages import SECRET_BYTES, Welcome
from kvp2p.runtime.config import CONFIG_FILE, edit_settings, load_config
from kvp2p.store.reads.listing import encode_cursor
from kvp2p.store.reads.replica import Replica
from kvp2p.testing.ports import choose_ports
from scripts.programs.cluster.cluster import Cluster as RealCluster
from scripts.programs.cluster.node import Node
from scripts.programs.load_generator import percentile
from tests.system.bad_input.certificates import AdmittedNodes
from tests.system.bad_input.honest_client import CLIENTS
from tests.system.bad_input.rows import Large, Message
from tests.system.cluster.rig import in_thread
from tests.waiting import until, wait_until

ROOT = Path(__file__).resolve().parents[3]
WORDS, OTHERS, HONEST = NamespaceId(b"w" * 16), NamespaceId(b"o" * 16), NamespaceId(b"h" * 16)
FOREIGN_ACCOUNT = AccountId(b"f" * 16)
WINDOW_S_MIN = 1.5  # enough for 60 requests of the witness

HEAD_TIMEOUT_S = 1.5
BODY_TIMEOUT_S = 2.0
IDLE_TIMEOUT_S = 5.0
HANDSHAKE_TIMEOUT_S, LINK_TIMEOUT_S = 2.0, 3.0
# A join token that expires at once.
EXPIRING_SECRET = b"e" * SECRET_BYTES
EXPIRING_KEY = join_token_key(EXPIRING_SECRET)
SETTINGS = {
    "log_format": "json",
    "http.head_timeout_ms": int(HEAD_TIMEOUT_S * 1_000),
    "http.download_bytes_per_second_min": 2_000_000,
    "http.body_timeout_ms": int(BODY_TIMEOUT_S * 1_000),
    "http.idle_timeout_ms": int(IDLE_TIMEOUT_S * 1_000),
    "mesh.handshake_timeout_ms": round(HANDSHAKE_TIMEOUT_S * 1_000),
    "mesh.link_timeout_ms": round(LINK_TIMEOUT_S * 1_000),
    "mesh.ping_interval_ms": 500,
    "mesh.backoff_ms_max": 200,
}

# 99 of 100 honest requests must be faster than this. It is ten times the latency that was measured
# on two cores with other work.
P99_MS_MAX = 2_500.0


@dataclass(frozen=True, slots=True)
class NodeState:
    """The totals, keys and epoch of a store, without the totals and keys of the witness's
    namespace.
    """

    totals: dict[NamespaceId, Any]
    keys: tuple[tuple[NamespaceId, bytes], ...]
    epoch: EpochId


@dataclass(frozen=True, slots=True)
class Figures:
    """What the witness saw within a window of time.

    A latency excludes the time for which processes of the nodes waited for a processor meanwhile.
    `grown_kib` maps each process to the greatest growth of its memory since the start of the
    window.
    """

    latencies_ms: tuple[float, ...]
    wrong: tuple[str, ...]
    grown_kib: dict[str, int]

    @property
    def p99_ms(self) -> float:
        """99 of 100 requests took at most this long."""
        return percentile(sorted(self.latencies_ms), 99)


@dataclass
class Window:
    """A window of time. It gets its `figures` when it is over."""

    began: float
    figures: Figures | None = None


@dataclass
class Cluster:
    """The running cluster.

    `nodes` are the node ids that the tests may use, and
    `removed` is one that was removed from the cluster later. `credentials` are the secrets of the
    real nodes.
    """

    real: RealCluster
    trap_port: int
    words: dict[str, bytes]
    nodes: AdmittedNodes
    removed: NodeId
    credentials: dict[str, Credentials]
    node_ids: dict[str, NodeId]
    record: Path
    replicas: dict[str, Replica]
    pids: dict[str, int] = field(default_factory=dict)

    def node(self, name: str) -> Node:
        return self.real.node(name)

    # --- messages

    def spell(self, message: bytes) -> bytes:
        """Replace the variables of a message, such as `$admin`, with values of this cluster."""
        for name in sorted(self.words, key=len, reverse=True):
            message = message.replace(b"$" + name.encode(), self.words[name])
        return message

    def parts(self, message: Message) -> Iterator[bytes]:
        """Yield the bytes of a message in parts, because a long body would take much memory."""
        if not isinstance(message, Large):
            yield self.spell(message)
            return
        yield self.spell(message.head)
        left = message.filler
        while left > 0:
            size = min(message.chunk or 1 << 20, left)
            body = b"x" * size
            yield b"%x\r\n%b\r\n" % (size, body) if message.chunk else body
            left -= size
        yield message.tail

    # --- the state of the nodes

    def look(self, name: str) -> NodeState:
        """Read a node's store."""
        with self.replicas[name].view() as view:
            txn = view.transaction
            totals = {
                namespace: totals for namespace, totals in txn.all_totals() if namespace != HONEST
            }
            keys = tuple(
                (namespace, key) for namespace, key, _ in txn.all_rows() if namespace != HONEST
            )
            return NodeState(totals, keys, txn.epoch.id)

    def row(self, name: str, namespace: NamespaceId, key: bytes) -> bytes | None:
        """Return the stored row of a key."""
        with self.replicas[name].view() as view:
            return view.stored_row(namespace, key)

    def look_everywhere(self) -> dict[str, NodeState]:
        return {name: self.look(name) for name in self.replicas}

    def equal_hashes(self) -> bool:
        """Return whether all nodes have the same position and state hash."""
        seen = set()
        for replica in self.replicas.values():
            with replica.view() as view:
                seen.add((view.transaction.position, view.transaction.state_hash))
        return len(seen) == 1

    def statuses(self) -> dict[str, dict[str, Any]]:
        """Return the status document of every node."""
        return {node.name: node.quick_status() for node in self.real.members}

    def log_lines(self, name: str, since: int = 0) -> list[str]:
        """Return the events that a node has logged after a file position, each as the text `event
        reason`.
        """
        with self.node(name).log.open("rb") as log:
            log.seek(since)
            lines = log.read().decode("utf-8", "replace").splitlines()
        events = [json.loads(line) for line in lines if line.startswith("{")]
        return [f"{event['event']} {event.get('reason', '')}".strip() for event in events]

    def log_end(self, name: str) -> int:
        """Return the file position at the end of a node's log."""
        return self.node(name).log.stat().st_size

    # --- the witness

    @contextmanager
    def watched(self) -> Iterator[Window]:
        """Yield a window. After the `with` block, it has the figures for the time of the block."""
        window = Window(time.monotonic())
        yield window
        window.figures = self.figures(window.began, time.monotonic())

    def figures(self, since: float, until: float) -> Figures:
        """Return what the witness saw between two times of CLOCK_MONOTONIC. Wait until the witness
        has recorded all of it.

        A window that is shorter than WINDOW_S_MIN is extended. A request counts if any part of it
        lies within the window.
        """
        until = max(until, since + WINDOW_S_MIN)

        def complete_record() -> list[Any] | None:
            rows = list(map(json.loads, self.record.read_text(encoding="utf-8").splitlines()))
            later = {row[4] for row in rows if row[0] != "memory" and row[1] > until}
            return rows if later == set(range(CLIENTS)) else None

        rows = wait_until(complete_record)
        asked = [row for row in rows if row[0] != "memory"]
        samples = [row for row in rows if row[0] == "memory"]
        memory = [row[2] for row in samples if since <= row[1] <= until]
        within = [row for row in asked if row[1] <= until and row[1] + row[2] / 1_000 >= since]
        return Figures(
            latencies_ms=tuple(row[2] - _queued_ms(samples, row[1], row[2]) for row in within),
            wrong=tuple(f"{row[0]}: {row[3]}" for row in within if row[3]),
            grown_kib={
                name: max(sample[name] for sample in memory) - memory[0][name] for name in self.pids
            },
        )

    def ended(self) -> list[str]:
        """Return the names of the processes that have ended since the cluster started, even if the
        supervisor has replaced them by new ones.
        """
        present = _processes(self)
        return [name for name, process_id in self.pids.items() if present.get(name) != process_id]

    def assert_unharmed(self, figures: Figures, *, grown_mib_max: float) -> None:
        """Assert that honest clients got correct responses in time, and no process grew much."""
        assert len(figures.latencies_ms) >= 10, "the witness sent too few requests"
        assert figures.wrong == (), figures.wrong
        assert self.ended() == [], self.ended()
        assert figures.p99_ms <= P99_MS_MAX, figures.p99_ms
        grown = {name: kib / 1024 for name, kib in figures.grown_kib.items()}
        assert max(grown.values()) <= grown_mib_max, grown


def _queued_ms(samples: list[Any], due: float, latency_ms: float) -> float:
    """Return for how long the nodes waited for a processor between the samples around a request."""
    before = max(0, bisect(samples, due, key=itemgetter(1)) - 1)
    after = min(len(samples) - 1, bisect(samples, due + latency_ms / 1_000, key=itemgetter(1)))
    return float(samples[after][3] - samples[before][3])


def _tokens(account: AccountId) -> tuple[dict[str, bytes], list[Operation]]:
    """Return the texts of new tokens of every kind, and the writes that create them."""
    read, write, admin = ({Permission.READ}, {Permission.WRITE}, {Permission.ADMIN})
    every = {Permission.READ, Permission.WRITE, Permission.ADMIN}
    now = int(time.time())
    kinds: dict[str, tuple[set[Permission], AccountId, frozenset[NamespaceId] | None, int]] = {
        "reader": (read, account, None, 0),
        "writer": (write, account, None, 0),
        "restricted": (every, account, frozenset({OTHERS}), 0),
        "foreign": (every, FOREIGN_ACCOUNT, None, 0),
        "expired": (admin, account, None, now - 1),
        "revoked": (admin, account, None, 0),
    }
    words: dict[str, bytes] = {}
    operations: list[Operation] = []
    for name, (permissions, owner, namespaces, expires_at) in kinds.items():
        text = f"kv_{name}_{os.urandom(8).hex()}"
        digest = hash_token(text)
        token = Token(
            digest,
            digest.hex()[:16],
            name,
            owner,
            frozenset(permissions),
            namespaces,
            expires_at,
            now * 1_000,
        )
        words[name] = text.encode()
        operations.append(Put(SYSTEM_NAMESPACE, *encode_token(token)))
    return words, operations


async def write(cluster: Cluster, *writes: Iterable[Operation]) -> None:
    """Write through the socket of the leader, as its api process does."""
    for operations in writes:
        outcome = await in_thread(cluster.node("n1").submit, *operations)
        assert outcome.ending is Ending.ACKED, outcome
    # After a removal, the leader replaces the signing key. No later test may see that as a change.
    await until(lambda: not _is_signing_key_due(cluster))


def _is_signing_key_due(cluster: Cluster) -> bool:
    with cluster.replicas["n1"].view() as view:
        return occasion_for_new_signing_key(view.transaction) is not None


def _fill(cluster: Cluster) -> None:
    """Create namespaces, keys and tokens, and wait until all nodes have them."""
    account = cluster.nodes.known.account
    words, tokens = _tokens(account)
    spaces: list[Operation] = [
        CreateNamespace(WORDS, account, "words"),
        CreateNamespace(OTHERS, account, "others"),
        CreateNamespace(HONEST, account, "honest"),
        Put(SYSTEM_NAMESPACE, account_key(FOREIGN_ACCOUNT), encode_account("foreign")),
    ]
    keys: list[Operation] = [
        Put(namespace, key, b"good")
        for namespace in (WORDS, OTHERS)
        for key in (b"good", b"more", b"victim")
    ]
    now = int(time.time())
    revoked = token_key(hash_token(words["revoked"].decode()))
    writes: list[Iterable[Operation]] = [
        spaces,
        [*keys, *tokens, Put(SYSTEM_NAMESPACE, EXPIRING_KEY, b"{}", expires_in=TTL_SECONDS_MIN)],
        # The tests need more ids than a cluster has members, and the leader admits them only
        # while they are removed.
        cluster.nodes.removals(),
        cluster.nodes.admissions(),
        [Delete(put.namespace, put.key) for put in cluster.nodes.removals()],
        [
            Delete(SYSTEM_NAMESPACE, revoked),
            Put(
                SYSTEM_NAMESPACE, removed_key(cluster.removed), encode_removed("gone", now * 1_000)
            ),
        ],
    ]
    trio.run(write, cluster, *writes)
    admin = cluster.real.token
    cluster.words = {
        **words,
        "admin": admin.encode(),
        "admin_id": hash_token(admin).hex()[:16].encode(),
        "cursor": encode_cursor(WORDS, b"good").encode(),
        "past": b"%d" % (now - 10),
        "later": b"%d" % (now + 86_400),
    }
    wait_until(cluster.equal_hashes)


def _processes(cluster: Cluster) -> dict[str, int]:
    """Return the process ids of all processes of all nodes."""
    found: dict[str, int] = {}
    for node in cluster.real.members:
        pids = node.pids()
        assert pids, f"{node.name} has not stored its process ids"
        found |= {f"{node.name} {role}": pids[role] for role in ("supervisor", "node", "api")}
        found |= {
            f"{node.name} gateway {number}": pid for number, pid in enumerate(pids["gateways"], 1)
        }
    return found


@contextmanager
def running_cluster(directory: Path) -> Iterator[Cluster]:
    """Run the cluster and its witness."""
    with RealCluster(1, settings=SETTINGS, directory=directory) as real, ExitStack() as stack:
        second = real.node(real.control.join({}))
        (trap_port,) = choose_ports(1)
        path = second.directory / CONFIG_FILE
        edit_settings(path, {"join": [*load_config(path).join, f"wss://127.0.0.1:{trap_port}"]})
        second.start()
        real.control.wait_for_leader()
        state = real.state
        replicas = {
            node.name: stack.enter_context(Replica(node.directory)) for node in real.members
        }
        ids, credentials = {}, {}
        for name, replica in replicas.items():
            with replica.view() as view:
                ids[name] = view.transaction.identity.node
                own = view.transaction.credentials
            assert own is not None, "a running node has credentials"
            credentials[name] = own
        first = credentials["n1"]
        nodes = AdmittedNodes(
            Welcome(
                ClusterId(bytes.fromhex(state.cluster_id)),
                AccountId(bytes.fromhex(state.account_id)),
                first.cluster_key,
                first.authority,
            )
        )
        cluster = Cluster(
            real=real,
            trap_port=trap_port,
            words={},
            nodes=nodes,
            removed=nodes.take(),
            credentials=credentials,
            node_ids=ids,
            record=directory / "witness",
            replicas=replicas,
        )
        _fill(cluster)
        cluster.pids = _processes(cluster)
        place = {
            "ports": [node.data_port for node in real.members],
            "token": real.token,
            "namespace": HONEST.hex(),
            "processes": cluster.pids,
            "record": str(cluster.record),
        }
        command = [sys.executable, "-m", "tests.system.bad_input.honest_client", json.dumps(place)]
        # The witness ends when its stdin is closed.
        stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, cwd=ROOT))
        yield cluster
