"""Run a cluster of real nodes on this machine, and inject faults.

Users have `kvp2p local`. This program also has direct links, other commits and object stores.

DIR is the directory of the cluster. Its file `cluster.json` describes the cluster and contains the
admin token, so only the owner can read it. Each node has a data directory `nX` in DIR, and writes
its output to `nX/log`. Nodes keep running after this program has ended. `add --edge` makes the
edges e1, e2, …. Commands accept these names like those of members.

`start --faults` makes a cluster in which all connections between nodes pass through one more
process, the fault proxy. In such a cluster `partition`, `heal` and `link` can cut, delay and reset
links, and `clock` can make the clock of a node wrong. None of this needs root privileges. The proxy
writes its log to `DIR/keeper.log`.

`start`, `add` and `restart` take `--commit`, to try an upgrade. The code of that commit then
creates and runs the node, until `restart --commit .` returns it to the working tree. COMMIT is a
commit, a release in scripts/releases.txt, or the folder of a checkout.

Exit status: 0 done; 1 failed, with the reason on stderr; 2 wrong usage.
"""

from __future__ import annotations

import argparse
import json
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from kvp2p.cli.standard_streams import run_program
from kvp2p.core.errors import ConfigError
from kvp2p.core.limits import CLOCK_OFFSET_MS_MAX
from kvp2p.net.addresses import CONSOLE_PATH
from kvp2p.testing.keeper_client import update_proxy
from kvp2p.testing.state_file import STATE_FILE, LinkRule
from scripts.programs.cluster.archive import start_archive
from scripts.programs.cluster.cluster import WITHOUT_FAULTS, Cluster
from scripts.programs.cluster.descriptions import describe, describe_all, link_line, node_line
from scripts.programs.cluster.node import set_checkout
from scripts.programs.failures import CannotError
from scripts.programs.other_commits import checkout_of

EFFECTS = {
    "KILL": "killed",
    "TERM": "stopped",
    "STOP": "is paused until it gets CONT",
    "CONT": "runs",
}


def _checkout(arguments: argparse.Namespace) -> Path | None:
    """Return the folder for --commit, or None for this checkout."""
    return None if arguments.commit in (None, ".") else checkout_of(arguments.commit)


def _print_cluster(cluster: Cluster, *, fully: bool, as_json: bool) -> None:
    document = describe_all(cluster, fully=fully)
    if as_json:
        print(json.dumps(document, indent=1))
        return
    print(f"cluster {document['cluster_id']}  account {document['account_id']}")
    print(*map(node_line, document["nodes"] + document["edges"]), sep="\n")
    variables = cluster.environment
    print(f"console {variables['KVP2P_URL']}{CONSOLE_PATH}  (sign in with KVP2P_TOKEN)")
    print("export", *(f"{name}={value}" for name, value in variables.items()))
    if "faults" in document:
        proxy = f"fault proxy {document['proxy_pid'] or 'does not run'}"
        print(proxy, *map(link_line, document["faults"] or []), sep="\n      ")


def start(cluster: Cluster, arguments: argparse.Namespace) -> None:
    if (cluster.directory / STATE_FILE).exists():
        if arguments.settings or arguments.commit:
            raise ConfigError(
                f"--set and --commit are only for a new cluster, and {cluster.directory} has one. "
                "To change a node, edit its kvp2p.toml, then `restart` the node with any --commit"
            )
        if arguments.faults:
            cluster.control.require_faults(cluster.state)
        if arguments.nodes not in (None, count := len(cluster.members)):
            print(f"cluster: it has {count} nodes; --nodes is ignored", file=sys.stderr)
    Cluster(
        arguments.nodes or 3,
        directory=cluster.directory,
        settings={"gateways": arguments.gateways, **dict(arguments.settings)},
        base_port=arguments.base_port,
        has_faults=arguments.faults,
        checkout=_checkout(arguments),
    ).start(owner=0)
    if arguments.archive is not None:
        start_archive(cluster, arguments.archive)
    if arguments.bucket is not None:
        cluster.run_json("bucket", "set", arguments.bucket)
    _print_cluster(cluster, fully=False, as_json=arguments.json)


def status(cluster: Cluster, arguments: argparse.Namespace) -> None:
    _print_cluster(cluster, fully=True, as_json=arguments.json)


def stop(cluster: Cluster, _: argparse.Namespace) -> None:
    running = [node.name for node in cluster.nodes if node.is_alive()]
    cluster.stop()
    print(f"{', '.join(running)} stopped, the data is kept" if running else "no node ran")


def kill(cluster: Cluster, arguments: argparse.Namespace) -> None:
    node = cluster.node(arguments.name)
    was_alive = node.is_alive()
    node.signal(signal.Signals[f"SIG{arguments.signal}"])
    print(f"{node.name} {EFFECTS[arguments.signal] if was_alive else 'did not run'}")


def restart(cluster: Cluster, arguments: argparse.Namespace) -> None:
    began, node = time.monotonic(), cluster.node(arguments.name)
    if arguments.commit is not None:
        set_checkout(node.directory, _checkout(arguments))
    cluster.restart(node)
    print(f"{node.name} is ready after {time.monotonic() - began:.2f} s")


def add(cluster: Cluster, arguments: argparse.Namespace) -> None:
    if arguments.edge and not arguments.namespace:
        raise ConfigError("an edge needs at least one --namespace")
    cluster.control.checkout = _checkout(arguments)
    if arguments.edge:
        rights = {"write" if arguments.writable else "read": arguments.namespace}
        node = cluster.add_edge(site=arguments.site, **rights)
    elif arguments.namespace or arguments.site is not None or arguments.writable:
        raise ConfigError("--namespace, --site and --writable need --edge")
    else:
        node = cluster.add_member()
    document = describe(node, fully=False)
    print(json.dumps(document, indent=1) if arguments.json else node_line(document))


def remove(cluster: Cluster, arguments: argparse.Namespace) -> None:
    kind = "edge" if cluster.node(arguments.name).is_edge else "member"
    cluster.remove(arguments.name)
    print(f"{arguments.name} is no {kind} any more, its data is deleted")


def partition(cluster: Cluster, arguments: argparse.Namespace) -> None:
    groups = [tuple(group.split(",")) for group in arguments.group]
    named = [cluster.node(name).name for group in groups for name in group]
    if twice := [name for name in named if named.count(name) > 1]:
        raise ConfigError(f"{twice[0]} is in two groups, or twice in one")
    rest = tuple(node.name for node in cluster.nodes if node.name not in named)
    if len(groups) + bool(rest) < 2:
        raise ConfigError("all nodes are in one group, so there is nothing to cut")
    sides = [pair for group in groups for pair in ((group, ()), ((), group))]
    cluster.control.change_rules(
        added=[LinkRule(sources, targets, {"cut": True}) for sources, targets in sides],
        removed=[rule for rule in cluster.state.rules if "cut" in rule.faults],
    )
    print(" | ".join(",".join(group) for group in (*groups, rest) if group))


def heal(cluster: Cluster, _: argparse.Namespace) -> None:
    cluster.control.require_faults(cluster.state)
    count = len(update_proxy(cluster.directory))
    cluster.mend_links()
    print(f"{count} {'link' if count == 1 else 'links'} mended" if count else "no link had a fault")


def link(cluster: Cluster, arguments: argparse.Namespace) -> None:
    pairs = [(arguments.source, arguments.target)]
    if arguments.both:
        pairs.append((arguments.target, arguments.source))
    changes = dict(WITHOUT_FAULTS) if arguments.mend else {}
    changes |= {
        name: value for name in WITHOUT_FAULTS if (value := getattr(arguments, name)) is not None
    }
    found = cluster.change_links(pairs, reset=arguments.reset, **changes)
    lines = {(fault["from"], fault["to"]): link_line(fault) for fault in found}
    for pair in pairs:
        line = lines.get(pair, f"{pair[0]} -> {pair[1]}: no fault")
        print(f"{line}{', connections were reset' if arguments.reset else ''}")


def clock(cluster: Cluster, arguments: argparse.Namespace) -> None:
    cluster.control.require_faults(cluster.state)
    cluster.control.set_clock_offset(arguments.name, arguments.offset_ms)
    off = f"is off by {arguments.offset_ms:+} ms" if arguments.offset_ms else "is right"
    print(f"the clock of {arguments.name} {off}")


def count_of(least: int, greatest: int) -> Any:
    """Return a function that parses a whole number and checks its bounds."""

    def number(text: str) -> int:
        value = int(text)
        if not least <= value <= greatest:
            raise argparse.ArgumentTypeError(f"must be from {least} to {greatest}")
        return value

    return number


def setting(text: str) -> tuple[str, object]:
    """Parse NAME=VALUE. A VALUE that is not valid TOML is taken as a string."""
    import tomllib

    name, mark, value = text.partition("=")
    if not (name and mark and value):
        raise argparse.ArgumentTypeError(
            "must be NAME=VALUE, for example mesh.ping_interval_ms=500"
        )
    try:
        return name.strip(), tomllib.loads(f"value = {value}")["value"]
    except tomllib.TOMLDecodeError:
        return name.strip(), value.strip()


def signal_name(text: str) -> str:
    return text.upper().removeprefix("SIG")


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    summary, _, rest = (__doc__ or "").partition("\n")
    parser = argparse.ArgumentParser(
        prog="scripts/cluster",
        description=summary,
        epilog=rest,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    commands = parser.add_subparsers(required=True, metavar="COMMAND")

    def command(
        run: Any, text: str, *, json_form: bool = False, name: bool = False
    ) -> argparse.ArgumentParser:
        subparser = commands.add_parser(
            run.__name__, help=text, description=text, allow_abbrev=False
        )
        subparser.set_defaults(run=run)
        subparser.add_argument(
            "--dir", type=Path, required=True, metavar="DIR", help="the directory of the cluster"
        )
        if json_form:
            subparser.add_argument(
                "--json", action="store_true", help="print one JSON document and nothing else"
            )
        if name:
            subparser.add_argument("name", metavar="NAME", help="the node: n1, n2, …, or e1, e2, …")
        return subparser

    starting = command(
        start,
        "start a new cluster, or the existing one in DIR; returns when all nodes are ready",
        json_form=True,
    )
    starting.add_argument(
        "--nodes",
        type=count_of(1, 32),
        metavar="N",
        help="the number of members of a new cluster (default: 3)",
    )
    starting.add_argument(
        "--gateways",
        type=count_of(1, 64),
        default=2,
        metavar="G",
        help="the number of gateway processes of each new node (default: 2)",
    )
    starting.add_argument(
        "--base-port",
        type=int,
        metavar="P",
        help="the first port of a new cluster, which uses 2 successive ports for each node "
        "(default: `start` looks for free ports, as `add` always does)",
    )
    starting.add_argument(
        "--set",
        action="append",
        default=[],
        type=setting,
        dest="settings",
        metavar="NAME=VALUE",
        help="a setting of kvp2p.toml for all nodes of a new cluster and for those that `add` "
        "makes later, for example mesh.ping_interval_ms=500; may be repeated",
    )
    starting.add_argument(
        "--faults",
        action="store_true",
        help="run all links of a new cluster through the fault proxy",
    )
    starting.add_argument(
        "--archive",
        metavar="URL",
        help="keep an archive in s3://BUCKET/PREFIX or file:///PATH, with the key DIR/archive.key; "
        "the nodes take the credentials from the environment of this program",
    )
    starting.add_argument(
        "--bucket",
        metavar="URL",
        help="let namespaces store their values at this URL (`kvp2p namespace create NAME "
        "--storage bucket`); --set store.cache_bytes_max=BYTES limits the cache of each node",
    )
    command(status, "show the state of each node", json_form=True)
    command(stop, "stop all nodes and keep their data")
    killing = command(
        kill, "send a signal to all processes of a node, and wait for its effect", name=True
    )
    killing.add_argument(
        "--signal",
        type=signal_name,
        choices=sorted(EFFECTS),
        default="KILL",
        help="KILL, TERM, STOP or CONT (default: KILL)",
    )
    restarting = command(
        restart, "stop a node if it runs, and start it; returns when it is ready", name=True
    )
    adding = command(add, "add a member or an edge; returns when it is ready", json_form=True)
    adding.add_argument("--edge", action="store_true", help="add an edge, and not a member")
    adding.add_argument(
        "--namespace",
        action="append",
        metavar="NAME",
        help="a namespace of the edge: a title, in which * matches any text, or an id; may be "
        "repeated",
    )
    adding.add_argument(
        "--site", help="its site, whose edges all get these rights (default: its name)"
    )
    adding.add_argument(
        "--writable", action="store_true", help="let clients write through the edge"
    )
    for subparser, text in (
        (starting, "create and run a new cluster with this code (default: the working tree)"),
        (adding, "create and run the node with this code (default: the working tree)"),
        (restarting, "run this code from now on; . is the working tree (default: as before)"),
    ):
        subparser.add_argument("--commit", metavar="COMMIT", help=text)
    command(remove, "stop a node, remove it from the cluster, and delete its data", name=True)
    cutting = command(
        partition,
        "cut all links between groups of nodes; connections stay open, and the proxy holds the "
        "bytes until the links are mended",
    )
    cutting.add_argument(
        "group",
        nargs="+",
        metavar="NODES",
        help="a group, for example n1,n2; all nodes that you do not name form one more group",
    )
    command(heal, "remove the faults of all links")
    linking = command(
        link, "change the faults of the link from one node to another; without options, show them"
    )
    linking.add_argument("source", metavar="FROM", help="the node that sends")
    linking.add_argument("target", metavar="TO", help="the node that receives")
    linking.add_argument(
        "--both", action="store_true", help="also change the link in the other direction"
    )
    linking.add_argument(
        "--mend",
        action="store_true",
        help="remove all faults of the link, then apply the other options",
    )
    linking.add_argument(
        "--cut", action="store_true", default=None, help="let nothing pass until the link is mended"
    )
    linking.add_argument(
        "--stall",
        action="store_true",
        default=None,
        help="hold all bytes, as if the receiver did not read; new connections still open",
    )
    linking.add_argument(
        "--delay-ms",
        type=count_of(0, 60_000),
        metavar="MS",
        help="deliver each byte MS milliseconds later; 0 removes the delay",
    )
    linking.add_argument(
        "--rate-kbps",
        type=count_of(0, 10_000_000),
        metavar="KBIT",
        help="limit the link to KBIT kilobits per second; 0 removes the limit",
    )
    linking.add_argument(
        "--reset",
        action="store_true",
        help="reset the open connections once, at the receiving node; new connections work",
    )
    shifting = command(
        clock,
        "make the wall clock of a node wrong; it stays wrong when the node restarts",
        name=True,
    )
    shifting.add_argument(
        "--offset-ms",
        type=count_of(-CLOCK_OFFSET_MS_MAX, CLOCK_OFFSET_MS_MAX),
        required=True,
        metavar="MS",
        help="how far the clock is ahead of this machine's clock, or behind it if negative; "
        "0 makes it right again",
    )
    return parser.parse_args(arguments)


def main() -> int:
    arguments = parse(sys.argv[1:])
    try:
        arguments.run(Cluster(directory=arguments.dir), arguments)
    except ConfigError as error:
        print(f"cluster: {error}", file=sys.stderr)
        return 2
    except CannotError as error:
        print(f"cluster: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    run_program("cluster", main)
