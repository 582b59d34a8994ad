"""`kvp2p local`: runs a cluster on this machine, and gives it faults.

Decides: each command is the method of `kvp2p.testing.LocalCluster` with the same name. With --json,
it prints the cluster afterwards, so that a test in another language needs nothing else.
"""

from __future__ import annotations

import os
import shlex
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

from kvp2p.cli.options.files import path_only
from kvp2p.cli.parameters import Argument, Option
from kvp2p.cli.session import Json
from kvp2p.net.addresses import CONSOLE_PATH
from kvp2p.path_checks import exists
from kvp2p.tools.failures import usage
from kvp2p.tools.output import print_json, print_table, say
from kvp2p.tools.standard_streams import exiting_on_signals

if TYPE_CHECKING:
    from kvp2p.testing.cluster import LocalCluster

_NODE = "A node, such as n1 or e1, or `leader`."
Directory = Annotated[
    Path,
    Option(
        "--dir",
        "-d",
        parser=path_only,
        metavar="DIR",
        envvar="KVP2P_LOCAL_DIR",
        help="Directory of the cluster.",
    ),
]
Node = Annotated[str, Argument(help=_NODE)]
Nodes = Annotated[list[str], Argument(help=f"{_NODE} Repeatable.")]
Settings = Annotated[
    list[str] | None,
    Option("--set", metavar="NAME=VALUE", help="A setting of kvp2p.toml. Repeatable."),
]


def _right(text: str) -> Option:
    return Option(metavar="PATTERN", help=f"A namespace that {text}. Repeatable.")


def start(
    directory: Annotated[
        Path | None,
        Option(
            "--dir",
            "-d",
            parser=path_only,
            metavar="DIR",
            help="Keep the data here. [default: a temporary directory, until the cluster stops]",
        ),
    ] = None,
    members: Annotated[int, Option(help="Number of members, from 1 to 32.")] = 3,
    settings: Settings = None,
    base_port: Annotated[
        int | None, Option(help="Data port of n1. Each member takes two. [default: free ports]")
    ] = None,
    owner: Annotated[
        int | None,
        Option(metavar="PID", min=1, help="Stop when this process ends, even by SIGKILL."),
    ] = None,
    as_json: Json = False,
) -> None:
    """Start a cluster on 127.0.0.1. Return when it is ready.

    The nodes run on until `kvp2p local stop`, or until the process --owner ends.
    The output sets the variables for the other commands, wrangler and Cloudflare's SDKs.
    If DIR has a cluster, its nodes start again, and the options for a new one are ignored.

    Examples:
      eval "$(kvp2p local start)"
      kvp2p local start --members 1 --set audit.keys=writes --owner $$ --json
    """
    from kvp2p.testing.cluster import LocalCluster

    cluster = LocalCluster(
        members, settings=parse_settings(settings), directory=directory, base_port=base_port
    )
    with exiting_on_signals():
        cluster.start(owner=owner or 0)
    document = _described(cluster)
    if as_json:
        print_json(document)
        return
    for name, value in document["environment"].items():
        sys.stdout.write(f"export {name}={shlex.quote(value)}\n")
    say("\n".join(f"{node['name']}  {node['url']}  {node['state']}" for node in document["nodes"]))
    say(f"Console: {cluster.urls[0]}{CONSOLE_PATH}")
    earlier = Path(os.environ.get("KVP2P_LOCAL_DIR") or cluster.directory)
    if earlier != cluster.directory and exists(earlier):
        say(f"This is another cluster than the one in {earlier}, which may still run.")
    say(f"Stop it with: kvp2p local stop --dir {shlex.quote(str(cluster.directory))}")


def status(directory: Directory, as_json: Json = False) -> None:
    """Show the nodes of a local cluster, and their faults.

    `kvp2p status` shows what the members themselves know.

    Example:
      kvp2p local status
    """
    document = _described(_cluster_in(directory))
    if as_json:
        print_json(document)
        return
    rows = [
        (node["name"], node["url"], node["state"], ", ".join(node["faults"]) or "-", node["log"])
        for node in document["nodes"]
    ]
    print_table(("NAME", "URL", "STATE", "FAULTS", "LOG"), rows, folds="FAULTS")


def stop(directory: Directory) -> None:
    """Stop a local cluster. Its data stays only if `start` had --dir.

    Example:
      kvp2p local stop
    """
    _cluster_in(directory).stop()
    say(f"Stopped; {directory} has the data." if exists(directory) else "Stopped and deleted.")


def add_member(directory: Directory, settings: Settings = None, as_json: Json = False) -> None:
    """Add a member, and return when it has all data.

    With --json, the field `added` describes it.

    Example:
      kvp2p local add-member
    """
    cluster = _cluster_in(directory)
    added = cluster.add_member(settings=parse_settings(settings))
    _report_added(cluster, as_json, added.name)


def add_edge(
    directory: Directory,
    read: Annotated[list[str] | None, _right("it holds")] = None,
    write: Annotated[list[str] | None, _right("it holds, and may write")] = None,
    write_only: Annotated[list[str] | None, _right("it may write, but does not hold")] = None,
    queue: Annotated[list[str] | None, _right("it may also write while it is cut off")] = None,
    site: Annotated[
        str | None, Option(help="Its site, which also gets these rights. [default: its own name]")
    ] = None,
    settings: Settings = None,
    as_json: Json = False,
) -> None:
    """Add an edge, and return when it has its namespaces.

    With --json, the field `added` describes it.

    Examples:
      kvp2p local add-edge --read prices --queue sales --site berlin
      kvp2p local add-edge --site berlin
    """
    cluster = _cluster_in(directory)
    added = cluster.add_edge(
        read=read or (),
        write=write or (),
        write_only=write_only or (),
        queue=queue or (),
        site=site,
        settings=parse_settings(settings),
    )
    _report_added(cluster, as_json, added.name)


def wait_until_current(
    directory: Directory,
    nodes: Annotated[
        list[str] | None, Argument(help="Nodes to wait for. [default: all that reach the leader]")
    ] = None,
    timeout: Annotated[int, Option(min=0, help="Seconds to wait.")] = 60,
    as_json: Json = False,
) -> None:
    """Wait until nodes show all writes. Edges must also have sent their queued ones.

    Example:
      kvp2p local heal && kvp2p local wait-until-current
    """
    cluster = _cluster_in(directory)
    cluster.wait_until_current(*(_name(cluster, node) for node in nodes or ()), timeout_s=timeout)
    _report(cluster, as_json, "The nodes are current.")


def restart(node: Node, directory: Directory, as_json: Json = False) -> None:
    """Stop a node cleanly if it runs, and start it.

    Example:
      kvp2p local restart n1
    """
    cluster = _cluster_in(directory)
    cluster.restart(name := _name(cluster, node))
    _report(cluster, as_json, f"{name} is ready.")


def kill(node: Node, directory: Directory, as_json: Json = False) -> None:
    """Kill a node, as a crash would. `restart` or `heal` starts it.

    Example:
      kvp2p local kill leader
    """
    cluster = _cluster_in(directory)
    cluster.kill(name := _name(cluster, node))
    _report(cluster, as_json, f"{name} is killed.")


def pause(node: Node, directory: Directory, as_json: Json = False) -> None:
    """Freeze a node until `heal`. It accepts connections, and answers nothing.

    Example:
      kvp2p local pause n1
    """
    cluster = _cluster_in(directory)
    cluster.pause(name := _name(cluster, node))
    _report(cluster, as_json, f"{name} is paused.")


def partition(
    nodes: Nodes,
    directory: Directory,
    direction: Annotated[
        Literal["both", "in", "out"], Option(help="Hold back only the bytes to them, or from them.")
    ] = "both",
    as_json: Json = False,
) -> None:
    """Cut some nodes off from all others until `heal`.

    They still reach each other, and programs still reach each node.

    Examples:
      kvp2p local partition e1 e2
      kvp2p local partition leader --direction in
    """
    cluster = _cluster_in(directory)
    names = [_name(cluster, node) for node in nodes]
    cluster.partition(*names, direction=direction)
    _report(cluster, as_json, f"Cut off: {', '.join(names)}.")


def delay(
    nodes: Nodes,
    directory: Directory,
    ms: Annotated[int, Option(help="The delay in each direction, in milliseconds.")],
    as_json: Json = False,
) -> None:
    """Delay the links of some nodes to all others. `heal` ends this.

    Example:
      kvp2p local delay e1 --ms 150
    """
    cluster = _cluster_in(directory)
    names = [_name(cluster, node) for node in nodes]
    cluster.delay(*names, ms=ms)
    _report(cluster, as_json, f"Delayed by {ms} ms in each direction: {', '.join(names)}.")


def throttle(
    nodes: Nodes,
    directory: Directory,
    kbps: Annotated[int, Option(help="The rate of each link and direction, in kbit/s.")],
    as_json: Json = False,
) -> None:
    """Limit the bandwidth between some nodes and all others. `heal` ends this.

    Example:
      kvp2p local throttle e1 --kbps 32
    """
    cluster = _cluster_in(directory)
    names = [_name(cluster, node) for node in nodes]
    cluster.throttle(*names, kbps=kbps)
    _report(cluster, as_json, f"Limited to {kbps} kbit/s: {', '.join(names)}.")


def shift_clock(
    node: Node,
    directory: Directory,
    seconds: Annotated[int, Option(help="How far it is ahead; negative if it is behind.")],
    as_json: Json = False,
) -> None:
    """Make the clock of a node wrong until `heal`.

    Example:
      kvp2p local shift-clock n2 --seconds -3600
    """
    cluster = _cluster_in(directory)
    cluster.shift_clock(name := _name(cluster, node), seconds=seconds)
    _report(cluster, as_json, f"The clock of {name} is off by {seconds:+} s.")


def fill_disk(node: Node, directory: Directory, as_json: Json = False) -> None:
    """Let the store of a node grow no further until `heal`.

    This needs no space on your disk.

    Example:
      kvp2p local fill-disk e1
    """
    cluster = _cluster_in(directory)
    cluster.fill_disk(name := _name(cluster, node))
    _report(cluster, as_json, f"The disk of {name} is full.")


def heal(directory: Directory, as_json: Json = False) -> None:
    """End all faults, and return when all nodes are ready.

    Example:
      kvp2p local heal
    """
    cluster = _cluster_in(directory)
    cluster.heal()
    _report(cluster, as_json, "All faults have ended.")


def _cluster_in(directory: Path) -> LocalCluster:
    """Return the cluster in a directory. Raises LocalClusterError if it has no cluster."""
    from kvp2p.testing.cluster import LocalCluster
    from kvp2p.testing.state_file import read_state

    cluster = LocalCluster(directory=directory)
    read_state(cluster.directory)
    return cluster


def _name(cluster: LocalCluster, node: str) -> str:
    return cluster.leader().name if node == "leader" else node


def parse_settings(settings: list[str] | None) -> dict[str, object]:
    """Parse each NAME=VALUE. A VALUE that is not valid TOML is read as a string."""
    import tomllib

    parsed: dict[str, object] = {}
    for name, _, value in (setting.partition("=") for setting in settings or ()):
        if not (name and value):
            usage("--set must be NAME=VALUE, for example audit.keys=writes")
        try:
            parsed[name.strip()] = tomllib.loads(f"value = {value}")["value"]
        except tomllib.TOMLDecodeError:
            parsed[name.strip()] = value.strip()
    return parsed


def _report(cluster: LocalCluster, as_json: bool, text: str) -> None:
    if as_json:
        print_json(_described(cluster))
    else:
        say(text)


def _report_added(cluster: LocalCluster, as_json: bool, name: str) -> None:
    document = _described(cluster)
    (added,) = (node for node in document["nodes"] if node["name"] == name)
    if as_json:
        print_json({**document, "added": added})
    else:
        say(f"{name} is ready at {added['url']}.")


def _described(cluster: LocalCluster) -> dict[str, Any]:
    from kvp2p.testing.node_requests import find_leader
    from kvp2p.testing.state_file import read_state

    state = read_state(cluster.directory)
    leader, _ = find_leader(state) or (None, None)
    nodes = []
    for node in state.nodes.values():
        role = "edge" if node.is_edge else "leader" if node.name == leader else "follower"
        absent = "paused" if node.supervisor.is_alive() else "stopped"
        nodes.append(
            {
                "name": node.name,
                "url": node.url,
                "state": role if node.can_answer() else absent,
                "faults": state.faults_of(node),
                "directory": node.data_dir,
                "log": str(node.log),
            }
        )
    return {
        "directory": str(cluster.directory),
        "urls": cluster.urls,
        "token": state.token,
        "environment": cluster.environment,
        "nodes": nodes,
    }
