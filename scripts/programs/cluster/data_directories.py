"""Makes the data directories of nodes: of a new cluster, of one more node, or after a lost disk.

Keeps true: after a failure, no new directory is left, and every old directory is in its place
again. The code of a node's own checkout makes its directory.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from scripts.programs.cluster.node_status import http_request
from scripts.programs.cluster.own_code import perform
from scripts.programs.cluster.ports import PORTS_PER_NODE, choose_ports, ports_from
from scripts.programs.cluster.proxy_process import ensure_proxy
from scripts.programs.cluster.state_file import (
    HOST,
    STATE_FILE,
    STATE_LOCK_FILE,
    CannotError,
    Node,
    State,
    UsageError,
    changing,
    read_state,
    write_state,
)

# This program chooses these settings for each node. The fields of `Node` have the values.
_OWN_SETTINGS = {
    "data_port": "data_port",
    "mesh_port": "mesh_port",
    "advertise_mesh_port": "proxy_port",
    "mesh.dial_from": "address",
}


def make_cluster(
    directory: Path,
    count: int,
    gateways: int,
    base_port: int | None,
    *,
    has_faults: bool,
    settings: Mapping[str, object] | None = None,
    checkout: str | None = None,
) -> State:
    """Make the data directory of the first node of a new cluster. Nothing is started.

    Return the state with all nodes. The others get their directories when they join.
    """
    found = [path.name for path in directory.iterdir() if path.name != STATE_LOCK_FILE]
    if found:
        raise CannotError(
            f"{directory} has {', '.join(sorted(found)[:5])}, but no {STATE_FILE}; "
            "name a new directory"
        )
    given = settings or {}
    chosen = [name for name in given if name in {*_OWN_SETTINGS, "host", "advertise", "join"}]
    if chosen:
        raise UsageError(f"{chosen[0]} cannot be set: this program chooses it for each node")
    node_ports = PORTS_PER_NODE + has_faults
    ports = (
        choose_ports(node_ports * count)
        if base_port is None
        else ports_from(base_port, node_ports * count)
    )
    nodes = [
        _new_node(directory, f"n{index + 1}", ports[node_ports * index :][:node_ports], given)
        for index in range(count)
    ]
    nodes = [node._replace(checkout=checkout) for node in nodes]
    state = State("", "", "", gateways, nodes, has_faults, settings=dict(given))
    created = perform(nodes[0], "create_cluster", settings=settings_of(nodes[0], state))
    return state._replace(
        cluster_id=created["cluster_id"],
        account_id=created["account_id"],
        admin_token=created["admin_token"],
    )


def join(node: Node, member: Node, state: State) -> None:
    """Make the data directory of a new node, which joins through a running member."""
    perform(node, "join", join_token=_join_token(member, state), settings=settings_of(node, state))


def _administer(member: Node, state: State, method: str, path: str, **fields: object) -> Any:
    body = json.dumps(fields).encode()
    answer = http_request(member, f"/admin/v1/{path}", state.admin_token, method, body)
    if answer is None or answer[0] not in (200, 201):
        reason = "no answer" if answer is None else answer[1].decode("utf-8", "replace")
        raise CannotError(f"{member.name} has refused {method} {path}: {reason}")
    return json.loads(answer[1])


def _join_token(member: Node, state: State, **terms: object) -> str:
    return str(_administer(member, state, "POST", "join-tokens", **terms)["join_token"])


def join_edge(
    directory: Path,
    namespaces: Sequence[str],
    site: str | None,
    *,
    is_writable: bool = False,
    checkout: str | None = None,
) -> str:
    """Make the data directory of a new edge, add it to the state file, and return its name.

    The namespaces become those of its whole site. Without a site, it gets one with its own name.
    """
    ensure_proxy(directory)
    with changing(directory):
        state = read_state(directory)
        # Never use a name twice: an attempt that seems to fail may have taken it.
        number = state.edges_max + 1
        member, site = _running_node(state), f"e{number}" if site is None else site
        rights = {"name": site, "write" if is_writable else "read": namespaces}
        _administer(member, state, "POST", "sites", sites=[rights])
        token = _join_token(member, state, site=site)
        write_state(directory, state._replace(edges_max=number))
    edge = _new_node(directory, f"e{number}", _more_ports(state), state.settings or {})
    edge = edge._replace(checkout=checkout)
    perform(edge, "join", join_token=token, settings=settings_of(edge, state))
    with changing(directory):
        state = read_state(directory)
        write_state(directory, state._replace(edges=(*state.edges, edge)))
    return edge.name


def _more_ports(state: State) -> list[int]:
    # The ports of stopped nodes are free, but those nodes need them again.
    taken = {port for node in state.all_nodes for port in node.ports}
    return choose_ports(PORTS_PER_NODE + state.has_faults, taken=taken)


def add_member(directory: Path, checkout: str | None = None) -> str:
    """Make the data directory of one more node, and add the node to the state file.

    Return the name of the node.
    """
    ensure_proxy(directory)
    with changing(directory):
        state = read_state(directory)
        member = _running_node(state)
        number = 1 + max(state.removed_max, *(node.number for node in state.nodes))
        node = _new_node(directory, f"n{number}", _more_ports(state), state.settings or {})
        node = node._replace(checkout=checkout)
        join(node, member, state)
        state.nodes.append(node)
        write_state(directory, state)
    return node.name


def empty_member(directory: Path, name: str) -> None:
    """Replace the data directory of a stopped node by a new one, as after the loss of its disk.

    The node keeps its name, ports and log file, and joins as a new member through a node that runs.
    """
    state = read_state(directory)
    node = state.node(name)
    other = _running_node(state)
    with _replacing(node):
        join(node, other, state)


def restore_member(directory: Path, name: str, backup: Path, *, leads_alone: bool = False) -> None:
    """Replace the data directory of a stopped node by a backup. The node keeps its log file."""
    node = read_state(directory).node(name)
    with _replacing(node):
        perform(node, "restore", backup=str(backup), leads_alone=leads_alone)


def _running_node(state: State) -> Node:
    """Return a node through which a new one can join."""
    for node in state.nodes:
        if node.is_alive() and not node.is_stopped():
            return node
    raise CannotError("no node runs; start one, because a new node joins through it")


@contextmanager
def _replacing(node: Node) -> Iterator[None]:
    """Move the data directory of a node aside, while the block makes a new one.

    Afterwards delete the old directory, except for the log file. If the block fails, put the old
    directory back, and raise CannotError.
    """
    if node.is_alive():
        raise CannotError(f"{node.name} runs; stop it first")
    old = node.directory.with_name(f"{node.name}.lost")
    node.directory.rename(old)
    try:
        yield
    except CannotError:
        old.rename(node.directory)
        raise
    (old / node.log.name).rename(node.log)
    shutil.rmtree(old)


def _new_node(
    directory: Path, name: str, ports: Sequence[int], settings: Mapping[str, object]
) -> Node:
    data_port, mesh_port, *more = ports
    is_https = settings.get("http.plain_http") == "never"
    node = Node(name, str(directory / name), data_port, mesh_port, is_https=is_https)
    if not more:
        return node
    # The fault proxy recognises each node by the address that it dials from. On Linux every address
    # of 127.0.0.0/8 belongs to this machine.
    address = f"127.{int(node.is_edge)}.{1 + node.number // 250}.{1 + node.number % 250}"
    return node._replace(proxy_port=more[0], address=address, clock_offset_ms=0)


def settings_of(node: Node, state: State) -> dict[str, object]:
    """Return the settings of a node for its kvp2p.toml. None leaves a setting out."""
    own = {name: getattr(node, field) for name, field in _OWN_SETTINGS.items()}
    return {"host": HOST, "gateways": state.gateways, **(state.settings or {}), **own}
