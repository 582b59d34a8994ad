"""Run a cluster of real nodes on this machine, and inject faults.

Users have `kvp2p local`. This program also has direct links, other commits and object stores.

The file `cluster.json` in DIR describes the cluster. The members n1, n2, … and the edges e1, e2, …
have their data directories there, each with its `log`. Nodes run on after this program has ended.
`partition`, `heal`, `link` and `clock` need a cluster that was made with `start --faults`.

Exit status: 0 done; 1 failed, with the reason on stderr; 2 wrong usage.
"""

import inspect
import signal
import sys
import time
from pathlib import Path
from typing import Annotated

import click

from kvp2p.cli.commands.local_cluster import Directory, Settings, parse_settings
from kvp2p.cli.parameters import Argument, Option, parameters_of
from kvp2p.cli.session import Json
from kvp2p.core.errors import ConfigError
from kvp2p.core.limits import CLOCK_OFFSET_MS_MAX
from kvp2p.testing.cluster import DELAY_MS_MAX, RATE_KBPS_MAX
from kvp2p.testing.state_file import STATE_FILE, LinkRule
from kvp2p.testing.watchdog_client import update_proxy
from kvp2p.tools.failures import Failure
from kvp2p.tools.output import print_json
from kvp2p.tools.standard_streams import run_program
from scripts.programs.cluster.archive import start_archive
from scripts.programs.cluster.cluster import WITHOUT_FAULTS, Cluster
from scripts.programs.cluster.descriptions import describe, link_line, node_line, print_cluster
from scripts.programs.cluster.node import set_checkout
from scripts.programs.failures import CannotError
from scripts.programs.other_commits import checkout_of

EFFECTS = {"KILL": "killed", "TERM": "stopped", "STOP": "is paused until CONT", "CONT": "runs"}
Name = Annotated[str, Argument(help="")]
Commit = Annotated[
    str | None,
    Option(help="Run this commit, release or folder of a checkout. `.` is the working tree."),
]


def _checkout(commit: str | None) -> Path | None:
    return None if commit is None or commit == "." else checkout_of(commit)


def start(
    directory: Directory,
    nodes: Annotated[int | None, Option(help="Number of members. [default: 3]")] = None,
    gateways: Annotated[int, Option(help="Gateway processes of each node.")] = 2,
    base_port: Annotated[int | None, Option(help="Each node takes two. [default: any]")] = None,
    settings: Settings = None,
    faults: Annotated[bool, Option(help="Run all links through the fault proxy.")] = False,
    archive: Annotated[str | None, Option(help="URL of an archive; key: DIR/archive.key.")] = None,
    bucket: Annotated[str | None, Option(help="URL for `kvp2p bucket set`.")] = None,
    commit: Commit = None,
    as_json: Json = False,
) -> None:
    """Start a new cluster, or the one in DIR. Return when all nodes are ready."""
    cluster = Cluster(
        3 if nodes is None else nodes,
        directory=directory,
        settings={"gateways": gateways, **parse_settings(settings)},
        base_port=base_port,
        has_faults=faults,
        checkout=_checkout(commit),
    )
    if (directory / STATE_FILE).exists():
        if settings or commit:
            raise ConfigError(
                f"--set and --commit are only for a new cluster, and {directory} has one. To "
                "change a node, edit its kvp2p.toml, then `restart` the node with any --commit"
            )
        if faults:
            cluster.control.require_faults(cluster.state)
        if nodes not in (None, count := len(cluster.members)):
            print(f"cluster: it has {count} nodes; --nodes is ignored", file=sys.stderr)
    cluster.start(owner=0)
    if archive is not None:
        start_archive(cluster, archive)
    if bucket is not None:
        cluster.run_json("bucket", "set", bucket)
    print_cluster(cluster, fully=False, as_json=as_json)


def status(directory: Directory, as_json: Json = False) -> None:
    """Show the state of each node."""
    print_cluster(Cluster(directory=directory), fully=True, as_json=as_json)


def stop(directory: Directory) -> None:
    """Stop all nodes, and keep their data."""
    cluster = Cluster(directory=directory)
    running = [node.name for node in cluster.nodes if node.is_alive()]
    cluster.stop()
    print(f"{', '.join(running)} stopped, the data is kept" if running else "no node ran")


def kill(
    directory: Directory,
    name: Name,
    sent: Annotated[str, Option("--signal", help=f"One of {', '.join(EFFECTS)}.")] = "KILL",
) -> None:
    """Send a signal to all processes of a node, and wait for its effect."""
    if (sent := sent.upper().removeprefix("SIG")) not in EFFECTS:
        raise ConfigError(f"--signal must be one of {', '.join(EFFECTS)}")
    node = Cluster(directory=directory).node(name)
    was_alive = node.is_alive()
    node.signal(signal.Signals[f"SIG{sent}"])
    print(f"{name} {EFFECTS[sent] if was_alive else 'did not run'}")


def restart(directory: Directory, name: Name, commit: Commit = None) -> None:
    """Stop a node if it runs, and start it. Return when it is ready."""
    began, cluster = time.monotonic(), Cluster(directory=directory)
    if commit is not None:
        set_checkout(cluster.node(name).directory, _checkout(commit))
    cluster.restart(name)
    print(f"{name} is ready after {time.monotonic() - began:.2f} s")


def add(
    directory: Directory,
    edge: Annotated[bool, Option(help="Add an edge, and not a member.")] = False,
    namespace: Annotated[list[str] | None, Option(help="A right of its site. Repeatable.")] = None,
    site: Annotated[str | None, Option(help="Its site. [default: its name]")] = None,
    writable: Annotated[bool, Option(help="Let clients write through its site.")] = False,
    commit: Commit = None,
    as_json: Json = False,
) -> None:
    """Add a member or an edge. Return when it is ready."""
    if edge and not namespace:
        raise ConfigError("an edge needs at least one --namespace")
    if not edge and (namespace or site is not None or writable):
        raise ConfigError("--namespace, --site and --writable need --edge")
    cluster = Cluster(directory=directory, checkout=_checkout(commit))
    rights = {"write" if writable else "read": namespace}
    node = cluster.add_edge(site=site, **rights) if edge else cluster.add_member()
    document = describe(node, fully=False)
    print_json(document) if as_json else print(node_line(document))


def remove(directory: Directory, name: Name) -> None:
    """Stop a node, remove it from the cluster, and delete its data."""
    cluster = Cluster(directory=directory)
    kind = "edge" if cluster.node(name).is_edge else "member"
    cluster.remove(name)
    print(f"{name} is no {kind} any more, its data is deleted")


def partition(directory: Directory, group: Annotated[list[str], Argument(help="")]) -> None:
    """Cut only the links between groups, such as n1,n2. All other nodes form one more group."""
    cluster, groups = Cluster(directory=directory), [tuple(text.split(",")) for text in group]
    named = [cluster.node(name).name for names in groups for name in names]
    if twice := [name for name in named if named.count(name) > 1]:
        raise ConfigError(f"{twice[0]} is in two groups, or twice in one")
    rest = tuple(node.name for node in cluster.nodes if node.name not in named)
    if len(groups) + bool(rest) < 2:
        raise ConfigError("all nodes are in one group, so there is nothing to cut")
    sides = [pair for names in groups for pair in ((names, ()), ((), names))]
    cluster.control.change_rules(
        added=[LinkRule(sources, targets, {"cut": True}) for sources, targets in sides],
        removed=[rule for rule in cluster.state.rules if "cut" in rule.faults],
    )
    print(" | ".join(",".join(names) for names in (*groups, rest) if names))


def heal(directory: Directory) -> None:
    """Remove the faults of all links."""
    cluster = Cluster(directory=directory)
    cluster.control.require_faults(cluster.state)
    count = len(update_proxy(cluster.directory))
    cluster.mend_links()
    print(f"{count} {'link' if count == 1 else 'links'} mended" if count else "no link had a fault")


def link(
    directory: Directory,
    source: Name,
    target: Name,
    both: Annotated[bool, Option(help="Also change the other direction.")] = False,
    mend: Annotated[bool, Option(help="First remove all its faults.")] = False,
    cut: Annotated[bool | None, Option(help="Let nothing pass.")] = None,
    stall: Annotated[bool | None, Option(help="Hold all bytes, but open connections.")] = None,
    delay_ms: Annotated[int | None, Option(min=0, max=DELAY_MS_MAX, help="0: no delay.")] = None,
    rate_kbps: Annotated[int | None, Option(min=0, max=RATE_KBPS_MAX, help="0: no limit.")] = None,
    reset: Annotated[bool, Option(help="Reset its connections once, at the receiver.")] = False,
) -> None:
    """Change the faults of the link from one node to another, or show them."""
    pairs = [(source, target), (target, source)][: 1 + both]
    given = {"cut": cut, "stall": stall, "delay_ms": delay_ms, "rate_kbps": rate_kbps}
    changes = {name: value for name, value in given.items() if value is not None}
    changes = {**WITHOUT_FAULTS, **changes} if mend else changes
    found = Cluster(directory=directory).change_links(pairs, reset=reset, **changes)
    lines = {(fault["from"], fault["to"]): link_line(fault) for fault in found}
    for pair in pairs:
        line = lines.get(pair, f"{pair[0]} -> {pair[1]}: no fault")
        print(f"{line}{', connections were reset' if reset else ''}")


def clock(
    directory: Directory,
    name: Name,
    offset_ms: Annotated[
        int, Option(min=-CLOCK_OFFSET_MS_MAX, max=CLOCK_OFFSET_MS_MAX, help="0 makes it right.")
    ],
) -> None:
    """Set the wall clock of a node ahead or behind, also for its later starts."""
    control = Cluster(directory=directory).control
    control.require_faults(control.state)
    control.set_clock_offset(name, offset_ms)
    print(f"the clock of {name} {f'is off by {offset_ms:+} ms' if offset_ms else 'is right'}")


def main() -> int:
    program = click.Group(help=__doc__, context_settings={"help_option_names": ["-h", "--help"]})
    for run in (start, status, stop, kill, restart, add, remove, partition, heal, link, clock):
        options, text = parameters_of(run), inspect.getdoc(run)
        program.add_command(click.Command(run.__name__, callback=run, params=options, help=text))
    try:
        program.main(prog_name="scripts/cluster")
    except (ConfigError, Failure, CannotError) as error:
        print(f"cluster: {error}", file=sys.stderr)
        return 1 if isinstance(error, CannotError) else 2


if __name__ == "__main__":
    run_program("cluster", main)
