"""What `scripts/cluster` prints about a cluster, a node or a link.

Keeps true: a node that hangs delays the document, but the document still describes the other nodes.
For the node that hangs, `ready` and `leader` are false, and the fields that only it knows are null.
"""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from kvp2p.net.addresses import CONSOLE_PATH
from kvp2p.testing.watchdog_client import update_proxy
from kvp2p.tools.output import print_json
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node

STATUS_FIELDS = ("lag_ms", "state_hash", "position", "pending_values")
EDGE_FIELDS = ("site", "upstream")


def describe(node: Node, *, fully: bool) -> dict[str, Any]:
    """Describe a node. Without `fully`, the node may be new, and gets more time to answer."""
    record = node.record
    is_alive = record.supervisor.is_alive()
    status = node.quick_status() if fully else node.status()
    document: dict[str, Any] = {
        "name": node.name,
        "pid": record.supervisor.pid if is_alive else None,
        "data_url": node.url,
        "api_url": node.url,
        "mesh_url": node.mesh_url,
        "data_dir": record.data_dir,
        "leader": status.get("leader") is True,
    }
    if record.is_edge:
        document |= {name: status.get(name) for name in EDGE_FIELDS}
    if node.checkout is not None:
        document["checkout"] = str(node.checkout)
    if node.is_https:
        document["ca_file"] = node.ca_file
    if fully:
        document |= {"alive": is_alive, "ready": node.is_ready()}
        document |= {name: status.get(name) for name in STATUS_FIELDS}
        document["pids"] = node.pids() if record.can_answer() else None
        if record.clock_offset_ms is not None:
            document["clock_offset_ms"] = record.clock_offset_ms
    return document


def describe_all(cluster: Cluster, *, fully: bool) -> dict[str, Any]:
    """Describe a cluster. All nodes are asked at the same time."""
    state, count = cluster.state, len(cluster.members)
    with ThreadPoolExecutor(max_workers=16) as pool:
        found = list(pool.map(lambda node: describe(node, fully=fully), cluster.nodes))
    document: dict[str, Any] = {
        "cluster_id": state.cluster_id,
        "account_id": state.account_id,
        "admin_token": state.token,
        "nodes": found[:count],
        "edges": found[count:],
    }
    if state.has_faults:
        has_proxy = state.watchdog.is_alive()
        document["proxy_pid"] = state.watchdog.pid if has_proxy else None
        document["faults"] = update_proxy(cluster.directory) if has_proxy else None
    return document


def print_cluster(cluster: Cluster, *, fully: bool, as_json: bool) -> None:
    document, variables = describe_all(cluster, fully=fully), cluster.environment
    if as_json:
        print_json(document)
        return
    print(f"cluster {document['cluster_id']}  account {document['account_id']}")
    print(*map(node_line, document["nodes"] + document["edges"]), sep="\n")
    print(f"console {variables['KVP2P_URL']}{CONSOLE_PATH}  (sign in with KVP2P_TOKEN)")
    print("export", *(f"{name}={value}" for name, value in variables.items()))
    if "faults" in document:
        proxy = f"fault proxy {document['proxy_pid'] or 'does not run'}"
        print(proxy, *map(link_line, document["faults"] or []), sep="\n      ")


def node_line(node: dict[str, Any]) -> str:
    """Return the result of `describe` as a line of text."""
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
    return line.rstrip()


def link_line(link: dict[str, Any]) -> str:
    """Return a link with its faults as a line of text."""
    words = [word for word in ("cut", "stall") if link[word]]
    if link["delay_ms"]:
        words.append(f"delay {link['delay_ms']} ms")
    if link["rate_kbps"]:
        words.append(f"at most {link['rate_kbps']} kbit/s")
    return f"{link['from']} -> {link['to']}: {', '.join(words)}"
