"""Break a cluster of real processes while clients use it, and judge what the clients saw.

Faults strike one after the other and at the same time: processes are killed and paused, links are
cut, slowed and reset, disks fill up, bits flip, clocks are wrong, machines are lost for good,
including the leader's. Meanwhile the leadership moves, and members come and go. Clients also use a
site of edges. These are killed, paused and cut off, and liars join them. Then everything is
repaired. All nodes must become equal, and the checkers of the simulator judge the whole history
(see kvp2p/docs/explanation/guarantees.md). DIR/history.jsonl keeps the history; --check judges it
again.

Parts also fall silent: single processes hang, logs are blocked, disks stall, and readers pause.
Within a minute, each must work again, or `kvp2p status` must name it and fail. No other process may
be restarted.

Commands run among the faults, each with its own check: counters, quotas, renames, undelete, undo,
backups, new keys for a disk, and changes of the voters. Writes must go on while a majority of the
voters is healthy, and `kvp2p status` must tell the truth.

By default, a run has rounds of 2.5 minutes. Each starts a new cluster, and draws a subset of all
features, faults and commands. The last round has all of them, and at least a quarter of the time.
The run ends at the first round with a violation. The report has the options that repeat each round,
and lists the pairs that never had an effect in the same round.

With --upgrade-from, each cluster is created by that commit. Amid the faults, its members are
upgraded to the working tree one by one, go back, and are upgraded again. Edges change their release
while they are cut off, and follow an edge of the other release. One stays old. Then the cluster is
finalized. The client, the command and the `Replica` of that commit work all the time. The run fails
unless the upgrade is completed, and a backup and the archive of that commit can be restored.

features:
    edges             a site of writable edges. A till at each queues sales, of which none may be
                      lost, doubled or reordered
    archive           in a directory, which is taken away now and then. At the end, all members are
                      deleted, and the cluster is restored from the archive
    bucket            has the values of a second namespace, and the caches hold a fraction of them.
                      For faults of the object store it is SeaweedFS, which micromamba installs
    encryption        of all stores

presets:
{presets}

A run fails if it is unsafe or stuck, or if a kind of fault never had an effect. A usual time that
was missed is only reported, because all nodes share the processors of one machine.

Exit status: 0 no violation; 1 a violation, or no cluster; 2 wrong usage.
"""

import argparse
import json
import random
import sys
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from kvp2p.tools.standard_streams import run_program
from scripts.programs.cluster_trial import make_parser, run_trial
from tests.chaos.chaos_report import describe, find_useless_faults, print_table
from tests.chaos.chaos_run import run
from tests.chaos.faults.fault_plan import EDGE_KINDS
from tests.chaos.journal import read_journal
from tests.chaos.presets import PRESETS
from tests.chaos.swarm import run_rounds
from tests.simulator.checkers import check


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    """Parse the command line. `preset` becomes a `Preset` with the values of the other options."""
    presets = "\n".join(f"    {name:<17} {offered.question}" for name, offered in PRESETS.items())
    parser = make_parser("chaos", (__doc__ or "").format(presets=presets))
    parser.add_argument(
        "--preset", choices=PRESETS, default="mixed", help="the kind of run (default: mixed)"
    )
    parser.add_argument(
        "--minutes", type=float, metavar="M", help="how long faults strike (default with mixed: 10)"
    )
    parser.add_argument(
        "--seed", type=int, metavar="S", help="the seed of faults and clients (default: random)"
    )
    parser.add_argument(
        "--only",
        metavar="NAME,...",
        help="run one cluster with only these features, faults and commands. The preset mixed has "
        + ", ".join(PRESETS["mixed"].names),
    )
    parser.add_argument(
        "--rate", type=float, metavar="R", help="writes per second, for a preset with a steady load"
    )
    parser.add_argument(
        "--nodes", type=int, metavar="N", help="the number of members, 3 or more (default: 5)"
    )
    parser.add_argument(
        "--edges",
        type=int,
        metavar="N",
        help="the number of honest edges (default: 3 with mixed and bucket)",
    )
    parser.add_argument(
        "--upgrade-from",
        metavar="COMMIT",
        help="start with this commit, release (see scripts/releases.txt) or folder of a checkout, "
        "and upgrade to the working tree",
    )
    parser.add_argument(
        "--check",
        type=Path,
        metavar="FILE",
        help="judge the history of an earlier run, and start nothing",
    )
    parsed = parser.parse_args(arguments)
    preset = PRESETS[parsed.preset]
    if parsed.edges is not None:
        if parsed.edges < 0 or (parsed.edges and preset.writes_per_s):
            parser.error("--edges must be 0 or more, and needs the preset mixed or bucket")
        kinds = {
            n: weight for n, weight in preset.kinds.items() if parsed.edges or n not in EDGE_KINDS
        }
        preset = replace(preset, edges=parsed.edges, kinds=kinds)
    parsed.has_rounds = parsed.preset == "mixed" and parsed.only is None
    if parsed.only is not None:
        names = parsed.only.split(",")
        if unknown := set(names).difference(preset.names):
            parser.error(
                f"unknown name {', '.join(sorted(unknown))}; this preset has "
                f"{', '.join(preset.names)}"
            )
        preset = preset.only(names)
    if parsed.rate is not None and not preset.writes_per_s:
        parser.error("--rate needs a preset with a steady load, such as --preset kill-leader")
    if parsed.upgrade_from is not None and preset.writes_per_s:
        parser.error("--upgrade-from needs the preset mixed or bucket")
    parsed.preset = replace(
        preset,
        upgrade_from=parsed.upgrade_from,
        minutes=preset.minutes if parsed.minutes is None else parsed.minutes,
        nodes=preset.nodes if parsed.nodes is None else parsed.nodes,
        writes_per_s=preset.writes_per_s if parsed.rate is None else parsed.rate,
    )
    if parsed.preset.minutes <= 0 or parsed.preset.nodes < 3 or (parsed.rate or 1) <= 0:
        parser.error("--minutes and --rate must be above 0, --nodes 3 or more")
    return parsed


def check_again(path: Path, *, as_json: bool) -> int:
    """Judge the history in a file; return the exit status."""
    try:
        history = read_journal(path)
    except (OSError, ValueError) as error:
        print(f"chaos: {path} cannot be judged: {error}", file=sys.stderr)
        return 2
    document = describe(history, check(history))
    document["violations"] += find_useless_faults([document])
    if as_json:
        print(json.dumps(document, indent=1))
    else:
        print_table(document)
    return 1 if document["violations"] else 0


def main() -> int:
    arguments = parse(sys.argv[1:])
    if arguments.check is not None:
        return check_again(arguments.check, as_json=arguments.json)
    seed = arguments.seed if arguments.seed is not None else random.randrange(1 << 32)
    measure = partial(run_rounds if arguments.has_rounds else run, arguments.preset, seed)
    return run_trial("chaos", arguments, measure, print_table)


if __name__ == "__main__":
    run_program("chaos", main)
