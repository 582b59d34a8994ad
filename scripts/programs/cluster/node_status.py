"""Reads the status of nodes, and makes the document that `start`, `status` and `add` print.

Keeps true: a node that hangs delays the document, but the document still describes the other nodes.
For the node that hangs, `ready` and `leader` are false, and the fields that only it knows are null.
"""

from __future__ import annotations

import json
import socket
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from kvp2p.net.addresses import CONSOLE_PATH
from scripts.programs.cluster.state_file import HOST, Node, State, read_state

# How long to wait for the next byte of an answer. A node that is starting accepts connections some
# time before it can answer them. The answer to a write takes up to 5 s.
HTTP_SECONDS = 6.0
# The api process of a new node answers after its imports. On a busy machine, these took 7.5 s.
FIRST_STATUS_SECONDS = 30.0
POLL_SECONDS = 0.02
STATUS_FIELDS = ("lag_ms", "state_hash", "position", "pending_values")
EDGE_FIELDS = ("site", "upstream")


def http_request(
    node: Node,
    path: str,
    token: str = "",
    method: str = "GET",
    body: bytes = b"",
    *,
    seconds: float = HTTP_SECONDS,
) -> tuple[int, bytes] | None:
    """Send a request to a node. Return its status and body, or None if it does not respond.

    This function does not use the HTTP client of the standard library, because importing that
    client takes longer than a request.
    """
    authorization = f"Authorization: Bearer {token}\r\n" if token else ""
    request = (
        f"{method} {path} HTTP/1.1\r\nHost: {HOST}:{node.data_port}\r\n{authorization}"
        f"Content-Length: {len(body)}\r\nConnection: close\r\n\r\n"
    )
    try:
        with _connect(node, seconds) as connection:
            connection.sendall(request.encode("ascii") + body)
            answer = b"".join(iter(lambda: connection.recv(65_536), b""))
    except OSError:
        return None
    head, _, content = answer.partition(b"\r\n\r\n")
    words = head.split(b" ", 2)
    return (int(words[1]), content) if len(words) == 3 and words[1].isdigit() else None


def _connect(node: Node, seconds: float) -> socket.socket:
    plain = socket.create_connection((HOST, node.data_port), timeout=seconds)
    if not node.is_https:
        return plain
    import ssl

    with plain:  # after `wrap_socket`, this closes nothing
        context = ssl.create_default_context(cafile=node.ca_file)
        return context.wrap_socket(plain, server_hostname=HOST)


def is_ready(node: Node) -> bool:
    """Return whether a node answers that it is ready."""
    answer = http_request(node, "/readyz")
    return answer is not None and answer[0] == 200


def ask_status(state: State, node: Node, seconds: float = HTTP_SECONDS) -> dict[str, Any] | None:
    """Return the status document of a node, or None when it does not answer."""
    answer = http_request(node, "/admin/v1/status", state.admin_token, seconds=seconds)
    if answer is None or answer[0] != 200:
        return None
    try:
        document = json.loads(answer[1])
    except ValueError:
        return None
    return document if isinstance(document, dict) else None


def find_leader(state: State) -> tuple[Node, dict[str, Any]] | None:
    """Return the node that leads and its status document, or None.

    A deposed leader may not know yet that another node leads. So the greatest term decides.
    """
    leaders = [
        (node, status)
        for node in state.nodes
        if node.is_alive()
        and not node.is_stopped()
        and (status := ask_status(state, node) or {}).get("leader")
    ]
    return max(leaders, key=lambda leader: leader[1]["term"], default=None)


def are_equal(statuses: Sequence[Mapping[str, Any]]) -> bool:
    """Return whether nodes are ready, lack no chunks of large values, and have the same data."""
    return bool(statuses) and all(
        status.get("ready") is True
        and not status["pending_values"]
        and (status["state_hash"], status["position"])
        == (statuses[0]["state_hash"], statuses[0]["position"])
        for status in statuses
    )


def wait_until_equal(directory: Path, seconds: float) -> float | None:
    """Wait until all running nodes are equal (see `are_equal`). Return how many seconds that took,
    or None when they are not equal in time.
    """
    began = time.monotonic()
    state = read_state(directory)
    while time.monotonic() < began + seconds:
        statuses = [ask_status(state, node) or {} for node in state.nodes if node.is_alive()]
        if are_equal(statuses):
            return time.monotonic() - began
        time.sleep(POLL_SECONDS)
    return None


def read_pids(node: Node) -> dict[str, Any] | None:
    """Return the process ids that the supervisor of a running node has written to its data
    directory.
    """
    try:
        pids = json.loads((Path(node.data_dir) / "pids.json").read_text(encoding="ascii"))
    except (OSError, ValueError):
        return None
    return pids if isinstance(pids, dict) and pids.get("supervisor") == node.pid else None


def describe(state: State, node: Node, *, fully: bool) -> dict[str, Any]:
    """Return what `start`, `status` and `add` print about a node. `fully` adds the fields that only
    `status` prints. Without it, the node may be new, and gets more time for its answer.
    """
    is_alive = node.is_alive()
    can_answer = is_alive and not node.is_stopped()
    seconds = HTTP_SECONDS if fully else FIRST_STATUS_SECONDS
    status = (ask_status(state, node, seconds) if can_answer else None) or {}
    document: dict[str, Any] = {
        "name": node.name,
        "pid": node.pid if is_alive else None,
        "data_url": node.data_url,
        "api_url": node.data_url,
        "mesh_url": node.mesh_url,
        "data_dir": node.data_dir,
        "leader": status.get("leader") is True,
    }
    if node.is_edge:
        document |= {name: status.get(name) for name in EDGE_FIELDS}
    if node.checkout is not None:
        document["checkout"] = node.checkout
    if node.is_https:
        document["ca_file"] = node.ca_file
    if fully:
        document |= {"alive": is_alive, "ready": can_answer and is_ready(node)}
        document |= {name: status.get(name) for name in STATUS_FIELDS}
        document["pids"] = read_pids(node) if can_answer else None
        if node.clock_offset_ms is not None:
            document["clock_offset_ms"] = node.clock_offset_ms
    return document


def describe_all(directory: Path, state: State, *, fully: bool) -> dict[str, Any]:
    """Return what `start` and `status` print. All nodes are asked at the same time."""
    from concurrent.futures import ThreadPoolExecutor

    with ThreadPoolExecutor(max_workers=16) as pool:
        found = list(pool.map(lambda node: describe(state, node, fully=fully), state.all_nodes))
    document: dict[str, Any] = {
        "cluster_id": state.cluster_id,
        "account_id": state.account_id,
        "admin_token": state.admin_token,
        "nodes": found[: len(state.nodes)],
        "edges": found[len(state.nodes) :],
    }
    if state.has_faults:
        document |= _describe_faults(directory, state)
    return document


def _describe_faults(directory: Path, state: State) -> dict[str, Any]:
    """Return the fields of the document that describe the fault proxy and the faults of links. They
    are null when the proxy does not run.
    """
    from scripts.programs.cluster.proxy_process import ask_proxy

    if not state.has_proxy():
        return {"proxy_pid": None, "faults": None}
    return {"proxy_pid": state.proxy_pid, "faults": ask_proxy(directory, {"do": "show"})}


def print_document(document: dict[str, Any], *, as_json: bool) -> None:
    """Print the document as JSON or as text."""
    if as_json:
        print(json.dumps(document, indent=1))
        return
    print(f"cluster {document['cluster_id']}  account {document['account_id']}")
    for node in document["nodes"] + document["edges"]:
        print_node(node, as_json=False)
    # After the loss of a node, clients go on with the first of the others.
    nodes = document["nodes"]
    first = next((node for node in nodes if node.get("ready", True)), nodes[0])
    print(f"console {first['data_url']}{CONSOLE_PATH}  (sign in with KVP2P_TOKEN)")
    if "ca_file" in first:
        # Node.js programs read the second variable, and Python programs the third.
        names = ("KVP2P_CA_FILE", "NODE_EXTRA_CA_CERTS", "SSL_CERT_FILE")
        print("export", *(f"{name}={first['ca_file']}" for name in names))
    print(f"export KVP2P_URL={first['data_url']} KVP2P_TOKEN={document['admin_token']}")
    # wrangler reads the first variable, and the SDKs the second. Without it, an SDK would send the
    # token to Cloudflare.
    rest_url = f"{first['data_url']}/client/v4"
    print(f"export CLOUDFLARE_API_BASE_URL={rest_url} CLOUDFLARE_BASE_URL={rest_url}")
    print(
        f"export CLOUDFLARE_ACCOUNT_ID={document['account_id']} CLOUDFLARE_API_TOKEN=$KVP2P_TOKEN"
    )
    if "faults" in document:
        from scripts.programs.cluster.partition import show_fault

        proxy = f"fault proxy {document['proxy_pid'] or 'does not run'}"
        for line in map(show_fault, document["faults"] or []):
            proxy += f"\n      {line}"
        print(proxy)


def print_node(node: dict[str, Any], *, as_json: bool) -> None:
    """Print what `describe` returned about a node, as JSON or as a line of text."""
    if as_json:
        print(json.dumps(node, indent=1))
        return
    role = "leads" if node["leader"] else "edge" if "site" in node else ""
    line = f"{node['name']:<5}pid {node['pid'] or '-':<8}  {node['data_url']}  {role:<5}"
    if "alive" in node:
        condition = "ready" if node["ready"] else "not ready" if node["alive"] else "not running"
        lag = "-" if node["lag_ms"] is None else f"{node['lag_ms']} ms"
        line += f"  {condition:<11}  lag {lag:<8}  hash {(node['state_hash'] or '-')[:12]}"
        if node["pending_values"]:
            line += f"  {node['pending_values']} large values incomplete"
        if node.get("clock_offset_ms"):
            line += f"  clock {node['clock_offset_ms']:+} ms"
    line += "".join(f"  {name} {node[name]}" for name in EDGE_FIELDS if node.get(name))
    if "checkout" in node:
        line += f"  runs {Path(node['checkout']).name}"
    print(line.rstrip())
