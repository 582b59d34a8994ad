"""`LocalCluster`: real nodes on this machine, and the faults that a test can give them.

A mock cannot show how a program behaves when a leader dies or the network splits. So a test starts
real processes, and injects faults. Signals kill or pause a node, and a TCP proxy between the nodes
cuts or slows their links (`fault_proxy.py`). This module has the public names of `kvp2p.testing`,
and decides how each fault ends. `control.py` does the work.

Keeps true: the object knows only the directory, and all else is in the state file. So `kvp2p local`
controls a cluster from other processes.
"""

from __future__ import annotations

import os
import secrets
import signal
import tempfile
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal, Self

from kvp2p.core.errors import ConfigError
from kvp2p.core.limits import CLOCK_OFFSET_MS_MAX, MEMBERS_MAX
from kvp2p.testing.control import WAIT_SECONDS, ClusterControl, ClusterPlan, wait_while
from kvp2p.testing.node_processes import log_tail, signal_node, stop_nodes
from kvp2p.testing.node_requests import administer, status_of
from kvp2p.testing.state_file import (
    ClusterState,
    LinkRule,
    LocalClusterError,
    NodeRecord,
    changing,
    read_state,
)

if TYPE_CHECKING:
    from kvp2p.client.client import Client

__all__ = ["LocalCluster", "LocalClusterError", "LocalNamespace", "LocalNode"]

DELAY_MS_MAX: Final = 60_000
RATE_KBPS_MAX: Final = 10_000_000
# With these settings, nodes could reach each other past the fault proxy.
_OWN_SETTINGS: Final = (
    *("host", "data_port", "mesh_port", "join", "mesh.dial_from"),
    *("advertise", "advertise_data_port", "advertise_mesh_port"),
)
Fault = AbstractContextManager[object]

started_directories: set[Path] = set()  # by this process; the pytest plugin shows their logs


@dataclass(frozen=True)
class LocalNode:
    """A member (n1, n2, …) or an edge (e1, e2, …). A restart keeps its `url`.

    `directory` is its data directory, which `kvp2p.Replica` can read.
    """

    name: str
    url: str
    directory: Path

    @property
    def log(self) -> Path:
        """The file with all that the node has logged."""
        return self.directory / "log"


@dataclass(frozen=True)
class LocalNamespace:
    """What the fixture `kvp2p_namespace` returns: a namespace, its node, and an admin token."""

    title: str
    id: str
    url: str
    token: str


class LocalCluster:
    """A cluster on 127.0.0.1. As a context manager, it starts and stops.

    A method that takes a node also takes its name. Each method blocks until it has had its effect,
    and raises LocalClusterError if that fails, or ConfigError for an invalid argument.

    A *fault* begins when its method is called. It ends with the `with` block of the result, or
    else with `heal`. Blocks may be nested: each restores what was before it. Faults of links are
    between nodes, so programs reach each node as before.
    """

    def __init__(
        self,
        members: int = 3,
        *,
        settings: Mapping[str, object] | None = None,
        directory: str | os.PathLike[str] | None = None,
        base_port: int | None = None,
    ) -> None:
        """Describe a cluster. Nothing starts yet.

        members    1 to 32. Three can elect another leader
        settings   of kvp2p.toml, for all nodes, such as {"audit.keys": "writes"}
        directory  keeps the data after the stop. If it has a cluster, that one starts again, and
                   the other arguments are ignored. Default: a temporary one
        base_port  the data port of n1; each member takes two ports. Default: free ports
        """
        _require_range("members", members, 1, MEMBERS_MAX)
        temporary = Path(tempfile.gettempdir(), f"kvp2p-{secrets.token_hex(6)}")
        self.directory: Path = Path(directory or temporary).resolve()
        self._plan = ClusterPlan(members, _checked(settings), base_port, is_temporary=not directory)
        self._control = ClusterControl(self.directory)
        self._clients = ExitStack()
        self._heals = 0  # how often all faults were ended

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        """Stop the cluster. An exception gets the end of each node's log as a note."""
        if isinstance(error, Exception):
            with suppress(LocalClusterError):
                for node in self._state.nodes.values():
                    error.add_note(f"--- the log of {node.name} ends with\n{log_tail(node.log)}")
        self.stop()

    # --- what a program needs

    @property
    def members(self) -> Sequence[LocalNode]:
        state = self._state
        return [
            self._node_in(state, name) for name, node in state.nodes.items() if not node.is_edge
        ]

    @property
    def edges(self) -> Sequence[LocalNode]:
        state = self._state
        return [self._node_in(state, name) for name, node in state.nodes.items() if node.is_edge]

    def node(self, name: str) -> LocalNode:
        return self._node_in(self._state, name)

    @property
    def urls(self) -> list[str]:
        """The data ports of all members."""
        return [member.url for member in self.members]

    @property
    def token(self) -> str:
        """An admin token."""
        return self._state.token

    @property
    def environment(self) -> dict[str, str]:
        """The variables that point kvp2p's clients, wrangler and Cloudflare's SDKs to a member: the
        first one that runs.
        """
        state = self._state
        members = [node for node in state.nodes.values() if not node.is_edge]
        first = next((node for node in members if node.can_answer()), members[0])
        # wrangler reads the first variable, and the SDKs the second. Without it, an SDK would send
        # the token to Cloudflare.
        rest = ("CLOUDFLARE_API_BASE_URL", "CLOUDFLARE_BASE_URL")
        trust = ("KVP2P_CA_FILE", "NODE_EXTRA_CA_CERTS", "SSL_CERT_FILE") if first.is_https else ()
        return {
            "KVP2P_URL": first.url,
            "KVP2P_TOKEN": state.token,
            "KVP2P_LOCAL_DIR": str(self.directory),
            **dict.fromkeys(rest, f"{first.url}/client/v4"),
            "CLOUDFLARE_ACCOUNT_ID": state.account_id,
            "CLOUDFLARE_API_TOKEN": state.token,
            **dict.fromkeys(trust, first.ca_file),
        }

    def client(self, *nodes: LocalNode | str, **options: Any) -> Client:
        """Return a client of these nodes, or of all members. It is closed when the cluster stops.

        `options` are those of `kvp2p.Client`. The default token is `token`.
        """
        from kvp2p.client.client import Client

        records = [self._record(node) for node in nodes or self.members]
        trusted = "".join(Path(node.ca_file).read_text() for node in records if node.is_https)
        options = {"token": self.token, "ca_file": trusted, **options}
        return self._clients.enter_context(Client([node.url for node in records], **options))

    def leader(self, *, timeout_s: float = WAIT_SECONDS) -> LocalNode:
        """Wait until a member leads, and a majority has confirmed that. Return this member."""
        return self.node(self._control.leader(timeout_s))

    def wait_until_current(self, *nodes: LocalNode | str, timeout_s: float = WAIT_SECONDS) -> None:
        """Wait until nodes have sent their queued writes, and show all acknowledged writes.

        Without `nodes`, wait for all that are not killed, paused, or cut off from the leader.
        """
        deadline = time.monotonic() + timeout_s
        state, leader = self._state, self._record(self.leader(timeout_s=timeout_s))
        token = state.token
        records = [self._record(node) for node in nodes] or [
            node
            for node in state.nodes.values()
            if node.can_answer() and not state.is_cut(leader.name, node.name)
        ]

        def queued() -> str:
            for node in (node for node in records if node.is_edge):
                if not (status := status_of(node, token)):
                    return f"{node.name} does not answer"
                if waiting := (status.get("outbox") or {}).get("waiting"):
                    return f"{node.name} has {waiting} queued writes"
            return ""

        wait_while(queued, deadline - time.monotonic())
        leader = self._record(self.leader(timeout_s=deadline - time.monotonic()))
        position = administer(leader, token, "GET", "status")["position"]

        def behind() -> str:
            for node in records:
                if not (status := status_of(node, token)):
                    return f"{node.name} does not answer"
                if status["position"] < position or status["pending_values"]:
                    return f"{node.name} lacks writes"
            return ""

        wait_while(behind, deadline - time.monotonic())

    # --- starting and stopping

    def start(self, *, owner: int | None = None) -> None:
        """Start all nodes that do not run. Return when they are ready, and one leads.

        The cluster stops when the process with the id `owner` ends, even by SIGKILL. The default
        is this process. With 0, it runs until `stop`, or until an earlier owner ends.
        """
        self._control.start(self._plan, os.getpid() if owner is None else owner)
        started_directories.add(self.directory)

    def stop(self) -> None:
        """Stop all nodes, and end all faults. Delete the directory if it is temporary."""
        started_directories.discard(self.directory)
        self._heals += 1
        self._clients.close()
        self._control.stop()

    def add_member(self, *, settings: Mapping[str, object] | None = None) -> LocalNode:
        """Add a member, and return it when it has all data. `settings` are its own."""
        return self._run_new(self._control.join(_checked(settings)))

    def add_edge(
        self,
        *,
        read: Iterable[str] = (),
        write: Iterable[str] = (),
        write_only: Iterable[str] = (),
        queue: Iterable[str] = (),
        site: str | None = None,
        settings: Mapping[str, object] | None = None,
    ) -> LocalNode:
        """Add an edge, and return it when it has its namespaces. `settings` are its own.

        The four rights are those of `Client.set_site`, and are added to those of the site. By
        default, the edge gets a new site with its own name.
        """
        given = {"read": read, "write": write, "write_only": write_only, "queue": queue}
        if any(isinstance(patterns, str) for patterns in given.values()):
            raise ConfigError("each right must be a list of namespaces, not a string")
        rights = {name: listed for name, patterns in given.items() if (listed := list(patterns))}
        if not rights and site is None:
            raise ConfigError("an edge needs namespaces to read or write, or an existing site")
        return self._run_new(self._control.join(_checked(settings), rights=rights, site=site))

    def restart(self, node: LocalNode | str) -> None:
        """Stop a node cleanly if it runs, and start it. Return when it is ready."""
        stop_nodes([record := self._record(node)])
        self._control.run(record.name)

    # --- faults

    def kill(self, node: LocalNode | str) -> Fault:
        """Kill all processes of a node, as a crash would. It starts again when the fault ends."""
        record = self._record(node)
        was_dead = not record.supervisor.is_alive()
        signal_node(record, signal.SIGKILL)
        return self._until(lambda: self._control.run(record.name), is_nested=was_dead)

    def pause(self, node: LocalNode | str) -> Fault:
        """Freeze all processes of a node. It accepts connections, and answers nothing."""
        record = self._record(node)
        was_paused = record.supervisor.is_paused()
        signal_node(record, signal.SIGSTOP)
        return self._until(lambda: self._control.resume(record.name), is_nested=was_paused)

    def partition(
        self, *nodes: LocalNode | str, direction: Literal["both", "in", "out"] = "both"
    ) -> Fault:
        """Cut these nodes off from all others, also from those that are added later.

        With "in", only the bytes to them are held back; with "out", only the bytes from them.
        """
        if direction not in ("both", "in", "out"):
            raise ConfigError(f"direction is {direction!r}; it must be 'both', 'in' or 'out'")
        return self._disturb(nodes, {"cut": True}, direction)

    def delay(self, *nodes: LocalNode | str, ms: int) -> Fault:
        """Delay each byte between these nodes and all others. A round trip takes twice `ms`."""
        _require_range("ms", ms, 1, DELAY_MS_MAX)
        return self._disturb(nodes, {"delay_ms": ms})

    def throttle(self, *nodes: LocalNode | str, kbps: int) -> Fault:
        """Limit each link between these nodes and another to `kbps` kbit/s in each direction."""
        _require_range("kbps", kbps, 1, RATE_KBPS_MAX)
        return self._disturb(nodes, {"rate_kbps": kbps})

    def shift_clock(self, node: LocalNode | str, *, seconds: float) -> Fault:
        """Set a node's clock ahead of this machine's, or behind it, also after a restart."""
        _require_range("seconds", seconds, -CLOCK_OFFSET_MS_MAX / 1e3, CLOCK_OFFSET_MS_MAX / 1e3)
        record = self._record(node)
        self._control.set_clock_offset(record.name, round(1_000 * seconds))
        before_ms = record.clock_offset_ms or 0
        return self._until(lambda: self._control.set_clock_offset(record.name, before_ms))

    def fill_disk(self, node: LocalNode | str) -> Fault:
        """Let the store of a node grow no further, also after a restart."""
        record = self._record(node)
        was_full = record.file_bytes_max is not None
        self._control.limit_disk(record.name, 0)
        return self._until(lambda: self._control.limit_disk(record.name, None), is_nested=was_full)

    def heal(self) -> None:
        """End all faults, and start the nodes that do not run. Return when all are ready."""
        self._heals += 1
        with changing(self.directory) as state:
            state.rules.clear()
        for node in state.nodes.values():
            if node.file_bytes_max is not None:
                self._control.limit_disk(node.name, None)
            if node.clock_offset_ms:
                self._control.set_clock_offset(node.name, 0)
            self._control.resume(node.name)
        self._control.run(*state.nodes)

    def _until(self, mend: Callable[[], None], *, is_nested: bool = False) -> Fault:
        """Return a context manager that ends a fault, unless `heal` or `stop` has ended it.

        A fault `is_nested` if the node had it already. Then the outer block ends it.
        """
        fault, heals = ExitStack(), self._heals
        if not is_nested:
            fault.callback(lambda: mend() if heals == self._heals else None)
        return fault

    def _disturb(
        self, nodes: Iterable[LocalNode | str], faults: dict[str, Any], direction: str = "both"
    ) -> Fault:
        names = tuple(self._record(node).name for node in nodes)
        if not 0 < len(set(names)) < len(self._state.nodes):
            raise ConfigError(
                "name some of the nodes, but not all: this fault is between them and the other "
                "nodes. To make a node unreachable for your program, kill or pause it"
            )
        rules = [] if direction == "in" else [LinkRule(names, (), faults)]
        rules += [] if direction == "out" else [LinkRule((), names, faults)]
        self._control.change_rules(added=rules)
        return self._until(lambda: self._control.change_rules(removed=rules))

    @property
    def _state(self) -> ClusterState:
        return read_state(self.directory)

    def _node_in(self, state: ClusterState, name: str) -> LocalNode:
        record = state.node(name)
        return LocalNode(name, record.url, record.directory)

    def _record(self, node: LocalNode | str) -> NodeRecord:
        if not isinstance(node, LocalNode | str):
            raise ConfigError(f"{node!r} is not a node; pass each node as an argument of its own")
        if isinstance(node, LocalNode) and node.directory.parent != self.directory:
            raise ConfigError(f"the node {node.name} belongs to another cluster")
        return self._state.node(node if isinstance(node, str) else node.name)

    def _run_new(self, name: str) -> LocalNode:
        self._control.run(name)
        return self.node(name)


def _checked(settings: Mapping[str, object] | None) -> dict[str, object]:
    """Return settings whose tables are replaced by names with dots. Raises ConfigError."""
    flat: dict[str, object] = {}
    for name, value in (settings or {}).items():
        inner = value if isinstance(value, Mapping) else {"": value}
        flat |= {f"{name}.{key}".rstrip("."): item for key, item in inner.items()}
    if own := [name for name in flat if name in _OWN_SETTINGS]:
        raise ConfigError(f"{own[0]} cannot be set: a local cluster chooses it for each node")
    return flat


def _require_range(name: str, value: float, lowest: float, highest: float) -> None:
    if not lowest <= value <= highest:
        raise ConfigError(f"{name} is {value}; it must be from {lowest:.0f} to {highest:.0f}")
