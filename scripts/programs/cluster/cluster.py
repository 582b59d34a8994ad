"""`Cluster`: a `LocalCluster` with what only our own tests and benchmarks need.

That is other commits, direct links, faults of single links, and the work of an operator.
Keeps true: after a failure, each old data directory is in its place again.
"""

import json
import secrets
import shutil
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from kvp2p.core.errors import ConfigError
from kvp2p.runtime.config import CONFIG_FILE, load_config
from kvp2p.runtime.own_address import with_address
from kvp2p.testing import LocalCluster, LocalNode
from kvp2p.testing.control import WAIT_SECONDS, ClusterControl, wait_while
from kvp2p.testing.node_processes import launch
from kvp2p.testing.node_requests import find_leader
from kvp2p.testing.state_file import ClusterState, LinkRule, NodeRecord, changing
from kvp2p.testing.watchdog_client import update_proxy
from scripts.programs.cluster.node import Node, checkout_for, run_kvp2p, set_checkout
from scripts.programs.cluster.own_code import perform
from scripts.programs.failures import CannotError
from scripts.programs.other_commits import python_of

WITHOUT_FAULTS = {"cut": False, "stall": False, "delay_ms": 0, "rate_kbps": 0}
Pair = tuple[str, str]  # a directed link: bytes from the first node to the second


class _CheckoutControl(ClusterControl):
    """Lets each node run the code of its own checkout. New nodes get `checkout`."""

    checkout: Path | None = None

    def create(
        self, node: NodeRecord, join_token: str | None, settings: Mapping[str, object]
    ) -> tuple[str, str, str]:
        if self.checkout is not None:
            set_checkout(node.directory, self.checkout)
        place = checkout_for(node.directory), node.directory
        if join_token is not None:
            perform(*place, "join", join_token=join_token, settings=settings)
            return "", "", ""
        created = perform(*place, "create_cluster", settings=settings)
        return created["cluster_id"], created["account_id"], created["admin_token"]

    def launch(self, node: NodeRecord) -> None:
        launch(node, python_of(checkout_for(node.directory)))

    def set_clock(self, node: NodeRecord, offset_ms: int) -> None:
        perform(checkout_for(node.directory), node.directory, "set_clock", offset_ms=offset_ms)


class Cluster(LocalCluster):
    """Without `has_faults`, links are direct, and the clock of a running node cannot be shifted.

    The nodes that this object creates run the code in `checkout`. Several objects may have the same
    directory. `control` has the single steps, such as a join without a start.
    """

    def __init__(
        self,
        members: int = 3,
        *,
        has_faults: bool = False,
        checkout: Path | None = None,
        **options: Any,
    ) -> None:
        super().__init__(members, **options)
        self._plan = self._plan._replace(has_faults=has_faults)
        self._control = self.control = _CheckoutControl(self.directory)
        self.control.checkout = checkout

    def _node_in(self, state: ClusterState, name: str) -> Node:
        record = state.node(name)
        return Node(name, record.url, record.directory, state.token)

    if TYPE_CHECKING:  # they all return the results of `_node_in`

        def node(self, name: str) -> Node: ...
        @property
        def members(self) -> list[Node]: ...
        @property
        def edges(self) -> list[Node]: ...
        def leader(self, *, timeout_s: float = ...) -> Node: ...
        def add_member(self, **options: Any) -> Node: ...
        def add_edge(self, **options: Any) -> Node: ...

    @property
    def nodes(self) -> list[Node]:
        """The members and the edges."""
        return [*self.members, *self.edges]

    @property
    def state(self) -> ClusterState:
        return self._state

    def followers(self) -> list[Node]:
        """Wait until a member leads, and return the other members."""
        leader = self.leader()
        return [member for member in self.members if member != leader]

    def find_leader(self) -> tuple[Node, dict[str, Any]] | None:
        """Return the member that claims to lead in the greatest term, with its status."""
        found = find_leader(self.state)
        return found and (self.node(found[0]), found[1])

    def wait_until_equal(self, timeout_s: float = WAIT_SECONDS) -> float:
        """Wait until the running members `are_equal`. Return the seconds. Raises CannotError."""
        began = time.monotonic()

        def obstacle() -> str:
            running = [member.quick_status() for member in self.members if member.is_alive()]
            return "" if are_equal(running) else "the members differ"

        wait_while(obstacle, timeout_s)
        return time.monotonic() - began

    def command(self, *arguments: object) -> subprocess.CompletedProcess[str]:
        """Run the `kvp2p` of this checkout against the running members."""
        state = self.state
        members = [node for node in state.nodes.values() if not node.is_edge]
        members = [node for node in members if node.supervisor.is_alive()] or members
        own = {"KVP2P_URL": ",".join(node.url for node in members), "TMPDIR": str(self.directory)}
        return run_kvp2p(
            None, arguments, {**self._node_in(state, members[0].name).environment, **own}
        )

    def run_json(self, *arguments: object) -> Any:
        """Run a `command`, and return its JSON. Raises CannotError."""
        as_json = () if arguments[0] == "export" else ("--json",)  # an export is always JSON
        done = self.command(*arguments, *as_json)
        if done.returncode:
            raise CannotError(f"`kvp2p {arguments[0]}` has failed: {done.stderr.strip()}")
        return json.loads(done.stdout)

    # --- single links

    def change_links(
        self, pairs: Sequence[Pair], *, reset: bool = False, **faults: object
    ) -> list[dict[str, Any]]:
        """Change some `faults` of links. With `reset`, also reset their connections.

        Return those of the links that have faults now, as the watchdog describes them.
        """
        with changing(self.directory) as state:
            self.control.require_faults(state)
            for source, target in pairs:
                if state.node(source) is state.node(target):
                    raise ConfigError(f"a link leads to another node, not from {source} to itself")
                sides = (source,), (target,)
                for name, value in faults.items():
                    state.rules = [
                        rule
                        for rule in state.rules
                        if (rule.sources, rule.targets, *rule.faults) != (*sides, name)
                    ]
                    # Keep the rules few: the proxy checks each of them for each link.
                    if value or any(
                        name in rule.faults and rule.covers(source, target) for rule in state.rules
                    ):
                        state.rules.append(LinkRule(*sides, {name: value}))
        found = update_proxy(self.directory, pairs if reset else ())
        return [link for link in found if (link["from"], link["to"]) in pairs]

    def set_link(self, source: str, target: str, **faults: Any) -> None:
        """Replace all faults of one link."""
        self.change_links([(source, target)], reset=False, **{**WITHOUT_FAULTS, **faults})

    def mend_links(self) -> None:
        """End the faults of all links. Unlike `heal`, this starts no node and waits for none."""
        self.control.change_rules(removed=self.state.rules)

    # --- the work of an operator

    def move_leader(self, successor: str) -> None:
        """Let the leader hand over to another member. Raises CannotError."""
        found, status = self.find_leader(), self.node(successor).quick_status()
        if found is None or not status:
            raise CannotError("no node leads" if found is None else f"{successor} does not answer")
        found[0].administer("POST", "leader/move", node_id=status["node_id"])

    def remove(self, node: LocalNode | str) -> None:
        """Stop a node, remove it from the cluster, and delete its data."""
        removed = self.node(self._record(node).name)
        removed.stop()
        self.expel(removed.name)
        with changing(self.directory) as state:
            del state.nodes[removed.name]
        shutil.rmtree(removed.directory, ignore_errors=True)  # the data may be lost already

    def expel(self, name: str) -> None:
        """Let the other members remove a stopped node. They may have to elect a leader first."""
        is_edge = self.node(name).is_edge

        def obstacle() -> str:
            if (found := self.find_leader()) is None:
                return f"{name} cannot be removed: no other node leads"
            leader, status = found
            ids = [member["node_id"] for member in status["members"] if member["name"] == name]
            paths = [f"edges/{name}"] if is_edge else [f"members/{node_id}" for node_id in ids]
            done = {204, 404} if is_edge else {204}  # `kvp2p edge remove` may have removed it
            try:
                answers = [leader.ask("DELETE", f"/admin/v1/{path}", timeout_s=6) for path in paths]
            except OSError as error:
                return f"{name} cannot be removed: {error}"
            refused = [answer for answer in answers if answer.status not in done]
            return f"{name} cannot be removed: {leader.name} answers {refused}" if refused else ""

        wait_while(obstacle, WAIT_SECONDS)

    def join_again(self, name: str) -> None:
        """Give a stopped member a new data directory, as after the loss of its disk."""
        record = self.state.node(name)
        join_token = self.control.join_token()
        with self._replacing(name):
            self.control.create(record, join_token, self.control.settings_of(record))

    def restore(self, name: str, backup: Path, *, leads_alone: bool = False) -> None:
        """Replace the data directory of a stopped member by a backup."""
        with self._replacing(name) as node:
            options = {"backup": str(backup), "leads_alone": leads_alone}
            perform(node.checkout, node.directory, "restore", **options)

    def adopt(self, name: str, *, is_edge: bool = False) -> Node:
        """Add a node whose data directory the caller has put into `directory`. It does not run."""
        config = load_config(self.directory / name / CONFIG_FILE)
        ports = (config.data_port, config.mesh_port)
        record = self.control.new_record(ports, is_edge=is_edge, name=name)
        record.is_https = config.http.plain_http == "never"
        record.host = with_address(config).host
        with changing(self.directory) as state:
            state.nodes[name] = record
        return self.node(name)

    @contextmanager
    def _replacing(self, name: str) -> Iterator[Node]:
        """Move a data directory aside while the block makes a new one. The log file stays."""
        node = self.node(name)
        if node.is_alive():
            raise CannotError(f"{name} runs; stop it first")
        old = node.directory.rename(node.directory.with_name(f"{name}.lost"))
        try:
            yield node
        except CannotError:
            old.rename(node.directory)
            raise
        (old / node.log.name).rename(node.log)
        shutil.rmtree(old)


def master_key(folder: Path) -> str:
    """Return the setting `master_key` for a key in `folder`. Create the key if needed."""
    file = folder / "master.key"
    if not file.exists():
        file.touch(mode=0o600)
        file.write_text(secrets.token_hex(32))
    return f"file:{file}"


def are_equal(statuses: Sequence[Mapping[str, Any]]) -> bool:
    """Return whether nodes are ready, lack no chunks of large values, and have the same data."""
    return bool(statuses) and all(
        status.get("ready") is True
        and not status["pending_values"]
        and (status["state_hash"], status["position"])
        == (statuses[0]["state_hash"], statuses[0]["position"])
        for status in statuses
    )
