"""Creates, starts and stops the nodes of a local cluster, and stores their faults.

Decides: the order of a start, and the names, ports and addresses of nodes.
Keeps true: the fault proxy knows a node before that node starts. A start that fails leaves none of
its nodes running, and nothing of a new cluster. An error about a node shows the end of its log.
"""

import shutil
import signal
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvp2p.core.errors import ConfigError
from kvp2p.path_checks import exists
from kvp2p.testing.node_processes import (
    exit_status,
    launch,
    limit_files,
    log_tail,
    reap,
    require_data,
    signal_node,
    stop_nodes,
)
from kvp2p.testing.node_requests import administer, find_leader, is_ready, request, set_clock
from kvp2p.testing.ports import choose_ports, ports_from
from kvp2p.testing.state_file import (
    HOST,
    STATE_FILE,
    STATE_LOCK_FILE,
    ClusterState,
    KnownProcess,
    LinkRule,
    LocalClusterError,
    NodeRecord,
    changing,
    locked,
    read_state,
    require_own,
    write_state,
)
from kvp2p.testing.watchdog_client import end_watchdog, ensure_watchdog, update_proxy

WAIT_SECONDS: Final = 60.0  # most waits take under 3 s, but the machine may be busy
_POLL_SECONDS: Final = 0.02
_RIGHTS: Final = ("read", "write", "write_only", "queue")


class ClusterPlan(NamedTuple):
    """What a start creates if the directory has no cluster. See `ClusterState`."""

    members: int
    settings: Mapping[str, object]
    base_port: int | None
    is_temporary: bool
    has_faults: bool = True


class ClusterControl:
    """The cluster in a directory. Its methods raise LocalClusterError or ConfigError.

    Only `create`, `launch` and `set_clock` depend on the release of a node. `scripts/cluster`
    overrides them to run other commits.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    @property
    def state(self) -> ClusterState:
        return read_state(self.directory)

    # --- the whole cluster

    def start(self, plan: ClusterPlan, owner: int) -> None:
        """Start all nodes that do not run. See `LocalCluster.start`."""
        process = KnownProcess.of(owner) if owner else None
        if process and not process.is_alive():
            raise ConfigError(f"the owner must be a running process, and {owner} is not")
        had_directory = exists(self.directory)
        is_new = self._claim_directory(plan)
        with changing(self.directory) as state:
            if process or not (state.owner and state.owner.is_alive()):
                state.owner = process
        stopped = [node for node in state.nodes.values() if not node.supervisor.is_alive()]
        try:
            for node in stopped:
                require_data(node)  # before any of them starts
            ensure_watchdog(self.directory)
            if is_new:
                self._create_members(plan)
            self.run(*self.state.nodes)
            self.wait_for_leader(spare_voters=int(is_new and plan.members >= 3))
        except BaseException:
            self._undo_start([node.name for node in stopped], is_new=is_new)
            if had_directory:
                self.directory.mkdir(0o700, exist_ok=True)
            raise

    def stop(self) -> None:
        """Stop all processes, and end all faults. Delete a temporary directory."""
        if not exists(self.directory / STATE_FILE):
            return
        with changing(self.directory) as state:
            state.rules.clear()
            for node in state.nodes.values():
                node.file_bytes_max, node.clock_offset_ms = None, 0 if state.has_faults else None
        for node in state.nodes.values() if state.is_temporary else ():
            signal_node(node, signal.SIGKILL)  # a drain would take 2 s, for data that is deleted
        stop_nodes(list(state.nodes.values()))
        end_watchdog(state.watchdog)
        reap()
        if state.is_temporary:
            shutil.rmtree(self.directory, ignore_errors=True)

    def _claim_directory(self, plan: ClusterPlan) -> bool:
        """Create the directory and its state file, unless it has one. Return whether it is new."""
        try:
            self.directory.mkdir(0o700, parents=True, exist_ok=True)
            require_own(self.directory)
            found = sorted({path.name for path in self.directory.iterdir()} - {STATE_LOCK_FILE})
            if found and STATE_FILE not in found:
                raise LocalClusterError(
                    f"{self.directory} has {', '.join(found[:5])}, but no cluster; "
                    "name a new directory"
                )
            with locked(self.directory):
                if exists(self.directory / STATE_FILE):
                    return False
                state = ClusterState(
                    settings={"gateways": 1, **plan.settings},
                    has_faults=plan.has_faults,
                    is_temporary=plan.is_temporary,
                )
                write_state(self.directory, state)
        except OSError as error:
            raise LocalClusterError(f"{self.directory} cannot be made: {error.strerror}") from error
        return True

    def _create_members(self, plan: ClusterPlan) -> None:
        count = 2 * plan.members
        ports = choose_ports(count) if plan.base_port is None else ports_from(plan.base_port, count)
        first = self.new_record(ports[:2])
        created = self.create(first, None, self.settings_of(first))
        with changing(self.directory) as state:
            state.cluster_id, state.account_id, state.token = created
            state.nodes[first.name] = first
        self.run(first.name)
        for at in range(2, count, 2):
            self.join({}, ports=ports[at : at + 2])

    def _undo_start(self, launched: Sequence[str], *, is_new: bool) -> None:
        state = self.state
        for node in state.nodes.values():
            if is_new or node.name in launched:
                signal_node(node, signal.SIGKILL)
        if not any(node.supervisor.is_alive() for node in state.nodes.values()):
            end_watchdog(state.watchdog)
        if is_new:
            shutil.rmtree(self.directory, ignore_errors=True)  # it was empty before

    # --- new nodes

    def join(
        self,
        settings: Mapping[str, object],
        *,
        rights: Mapping[str, Sequence[str]] | None = None,
        site: str | None = None,
        ports: Sequence[int] = (),
    ) -> str:
        """Create a member, or with `rights` an edge, but do not start it. Return its name."""
        node = self.new_record(ports, is_edge=rights is not None)
        site = (site or node.name) if node.is_edge else None
        if rights:
            sites = self._administer("GET", "sites")["sites"]
            known: Any = next((found for found in sites if found["name"] == site), {})
            merged = {name: [*known.get(name, ()), *rights.get(name, ())] for name in _RIGHTS}
            wanted = {name: sorted(set(patterns)) for name, patterns in merged.items() if patterns}
            self._administer("POST", "sites", sites=[{"name": site, **wanted}])
        self.create(node, self.join_token(site), self.settings_of(node, settings))
        with changing(self.directory) as state:
            state.nodes[node.name] = node
        return node.name

    def join_token(self, site: str | None = None) -> str:
        """Return a new join token for a member, or for an edge of a site."""
        terms = {} if site is None else {"site": site}
        return str(self._administer("POST", "join-tokens", **terms)["join_token"])

    def _administer(self, method: str, path: str, **fields: object) -> Any:
        state = self.state
        return administer(state.node(self.leader()), state.token, method, path, **fields)

    def new_record(
        self, ports: Sequence[int] = (), *, is_edge: bool = False, name: str = ""
    ) -> NodeRecord:
        """Reserve a number and two ports for a node that is not in the state file yet."""
        letter = "e" if is_edge else "n"
        with changing(self.directory) as state:
            # Never use a number twice: an attempt that seems to fail may have taken its name.
            number = state.last_numbers[letter] = state.last_numbers.get(letter, 0) + 1
        # The ports of stopped nodes are free, but those nodes need them again.
        taken = [port for node in state.nodes.values() for port in (node.data_port, node.mesh_port)]
        data_port, mesh_port = ports or choose_ports(2, taken=taken)
        name = name or f"{letter}{number}"
        return NodeRecord(
            name=name,
            is_edge=is_edge,
            data_dir=str(self.directory / name),
            data_port=data_port,
            mesh_port=mesh_port,
            address=f"127.{int(is_edge)}.{1 + number // 250}.{1 + number % 250}",
            clock_offset_ms=0 if state.has_faults else None,
        )

    def settings_of(
        self, node: NodeRecord, own: Mapping[str, object] | None = None
    ) -> dict[str, object]:
        """Return the settings of a new node, and note in its record whether it needs HTTPS."""
        place = {"host": HOST, "data_port": node.data_port, "mesh_port": node.mesh_port}
        settings = {**self.state.settings, **place, **(own or {})}
        node.is_https = settings.get("http.plain_http") == "never"
        return settings

    # --- running and waiting

    def run(self, *names: str, timeout_s: float = WAIT_SECONDS) -> None:
        """Start nodes unless they run, and wait until they are ready."""
        self.prepare_links()
        for name in names:
            self.launch(self.state.node(name))
        self.wait_until_ready(*names, timeout_s=timeout_s)

    def prepare_links(self) -> None:
        """Let the fault proxy know all nodes. A single node need not wait for its start."""
        state = self.state
        if state.has_faults and len(state.nodes) > 1:
            update_proxy(self.directory)
        else:
            ensure_watchdog(self.directory)

    def wait_until_ready(self, *names: str, timeout_s: float = WAIT_SECONDS) -> None:
        waiting = list(map(self.state.node, names))

        def said(node: NodeRecord) -> str:
            return f"its log says\n{log_tail(node.log, node.log_from) or 'nothing'}"

        def obstacle() -> str:
            for node in waiting:
                if not node.supervisor.is_alive():
                    status = exit_status(node.supervisor)
                    how = "has ended" if status is None else f"ended with status {status}"
                    raise LocalClusterError(f"{node.name} {how}; {said(node)}")
            waiting[:] = [node for node in waiting if not is_ready(node)]
            if waiting and waiting[0].supervisor.is_paused():
                return f"{waiting[0].name} is paused"
            return f"{waiting[0].name} is not ready; {said(waiting[0])}" if waiting else ""

        wait_while(obstacle, timeout_s)

    def wait_for_leader(self, *, spare_voters: int = 0) -> None:
        """Wait until a member takes writes, and would still do so without `spare_voters`."""

        def obstacle() -> str:
            name, status = find_leader(self.state) or ("", {})
            if not status.get("takes_writes"):
                return "no member leads"
            return "" if status["spare_voters"] >= spare_voters else f"{name} has too few voters"

        wait_while(obstacle, WAIT_SECONDS)

    def leader(self, timeout_s: float = WAIT_SECONDS) -> str:
        """Wait until a majority confirms that a member leads, and return its name."""
        began, name = time.monotonic(), ""

        def obstacle() -> str:
            nonlocal name
            state = self.state
            name, _ = find_leader(state) or ("", {})
            # A leader that was just cut off does not answer. One on a slow line needs more time.
            patience_s = 0.25 + (time.monotonic() - began) / 2
            if name and _has_majority(state.node(name), state.token, patience_s):
                return ""
            return "no member leads with a majority"

        wait_while(obstacle, timeout_s)
        return name

    # --- faults that the state file keeps

    def change_rules(
        self, added: Sequence[LinkRule] = (), removed: Sequence[LinkRule] = ()
    ) -> None:
        """Change the faults of links. They hold when this returns."""
        with changing(self.directory) as state:
            self.require_faults(state)
            for rule in removed:
                with suppress(ValueError):  # `kvp2p local heal` has removed it already
                    state.rules.remove(rule)
            state.rules += added
        update_proxy(self.directory)

    def require_faults(self, state: ClusterState) -> None:
        if not state.has_faults:
            raise ConfigError(
                f"the cluster in {self.directory} has no faults of links or clocks, because "
                "`scripts/cluster start` has made it without --faults"
            )

    def set_clock_offset(self, name: str, offset_ms: int) -> None:
        """Shift the clock of a node: now, or when it is resumed or started.

        A node process that its supervisor restarts gets the offset of that supervisor's start.
        """
        with changing(self.directory) as state:
            node = state.node(name)
            if node.supervisor.is_alive() and node.clock_offset_ms is None:
                self.require_faults(state)
            node.is_clock_pending = node.supervisor.is_paused()
            if node.can_answer():
                self.set_clock(node, offset_ms)
            node.clock_offset_ms = offset_ms

    def resume(self, name: str) -> None:
        """Let a paused node continue."""
        signal_node(node := self.state.node(name), signal.SIGCONT)
        if node.is_clock_pending:
            self.set_clock_offset(name, node.clock_offset_ms or 0)

    def limit_disk(self, name: str, more_bytes: int | None) -> None:
        """Let the store of a node grow by at most `more_bytes`. None removes the limit."""
        from kvp2p.runtime.config import STORE_DIRECTORY
        from kvp2p.store.file_locks import DATA_FILE

        with changing(self.directory) as state:
            node = state.node(name)
            size = (node.directory / STORE_DIRECTORY / DATA_FILE).stat().st_size
            node.file_bytes_max = None if more_bytes is None else size + more_bytes
            limit_files(node)

    # --- what needs the code of the node's release

    def create(
        self, node: NodeRecord, join_token: str | None, settings: Mapping[str, object]
    ) -> tuple[str, str, str]:
        return create_directory(node.directory, join_token, settings)

    def launch(self, node: NodeRecord) -> None:
        launch(node, sys.executable)

    def set_clock(self, node: NodeRecord, offset_ms: int) -> None:
        set_clock(node.directory, offset_ms)


def create_directory(
    directory: Path, join_token: str | None, settings: Mapping[str, object]
) -> tuple[str, str, str]:
    """Do what `kvp2p init` does. Return the ids of cluster and account, and any admin token."""
    from kvp2p.net.joining import parse_join_token
    from kvp2p.server.offline.data_directory import create_cluster, create_edge, create_member

    if join_token is None:
        created = create_cluster(directory, directory.name, settings)
    else:
        join = create_edge if parse_join_token(join_token).is_for_edges else create_member
        with ThreadPoolExecutor() as threads:  # the caller may be inside `trio.run` already
            created = threads.submit(join, directory, directory.name, join_token, settings).result()
    return created.cluster_id.hex(), created.account_id.hex(), created.admin_token


def wait_while(obstacle: Callable[[], str], timeout_s: float) -> None:
    """Wait until `obstacle` returns "". Raises LocalClusterError with its last text."""
    began = time.monotonic()
    while reason := obstacle():
        if (waited_s := time.monotonic() - began) > timeout_s:
            raise LocalClusterError(f"after {waited_s:.0f} s, {reason}")
        time.sleep(_POLL_SECONDS)


def _has_majority(leader: NodeRecord, token: str, timeout_s: float) -> bool:
    linearizable = {"KV-Consistency": "linearizable"}
    with suppress(OSError):
        response = request(leader, token, "GET", "/v1", headers=linearizable, timeout_s=timeout_s)
        return response.status == 200
    return False
