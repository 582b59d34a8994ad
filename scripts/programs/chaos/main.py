"""Break a cluster of real processes while clients use it, and judge what the clients saw.

Faults strike one after the other and at the same time: processes are killed and paused, links are
cut, slowed and reset, disks fill up, clocks are wrong, machines are lost for good, also that of the
leader. Meanwhile the leadership moves, and members come and go. Clients also use a site of
edges. These are killed, paused and cut off, and liars join them. Then everything is repaired.
All nodes must become equal, and the checkers of the simulator judge the whole history (see
kvp2p/docs/guarantees.md). DIR/history.jsonl keeps the history; --check judges it again.

The preset mixed also keeps an archive in a directory, which is taken away now and then. At the end,
all members are killed and deleted, and the cluster is restored from the archive.

The preset bucket runs SeaweedFS, which micromamba installs. A second namespace has its values
there, and the caches hold a fraction of them. Its clients check each value that they read.

presets:
{presets}

A run also fails when too few faults of a kind had an effect. Each kind needs 3 in a run of ten
minutes or more, and 1 in a shorter run.

Exit status: 0 no violation; 1 a violation, or no cluster; 2 wrong usage.
"""

from __future__ import annotations

import argparse
import json
import random
import sys
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from kvp2p.cli.standard_streams import run_program
from scripts.programs.chaos.chaos_report import describe, print_table
from scripts.programs.chaos.chaos_run import run
from scripts.programs.chaos.fault_plan import BUCKET_KINDS, EDGE_KINDS
from scripts.programs.chaos.journal import read_journal
from scripts.programs.chaos.presets import PRESETS
from scripts.programs.cluster_trial import make_parser, run_trial
from scripts.simulator.checkers import check


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    """Parse the command line. `preset` becomes a `Preset` with the values of the other options."""
    presets = "\n".join(f"    {name:<17} {one.question}" for name, one in PRESETS.items())
    parser = make_parser("chaos", (__doc__ or "").format(presets=presets))
    parser.add_argument(
        "--preset", choices=PRESETS, default="mixed", help="what to find out (default: mixed)"
    )
    parser.add_argument(
        "--minutes", type=float, metavar="M", help="how long faults strike (default with mixed: 10)"
    )
    parser.add_argument(
        "--seed", type=int, metavar="S", help="the seed of faults and clients (default: random)"
    )
    parser.add_argument(
        "--faults",
        metavar="KIND,...",
        help="make only these kinds of faults. The preset mixed can make "
        f"{', '.join(PRESETS['mixed'].kinds)}. The preset bucket can make some of these, and "
        f"{', '.join(BUCKET_KINDS)} (default: all that the preset can make)",
    )
    parser.add_argument(
        "--rate", type=float, metavar="R", help="writes per second, for a preset with a steady load"
    )
    parser.add_argument(
        "--nodes", type=int, metavar="N", help="members of the cluster, 3 or more (default: 5)"
    )
    parser.add_argument(
        "--edges", type=int, metavar="N", help="honest edges (default: 3 with mixed, 2 with bucket)"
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
        kinds = {n: one for n, one in preset.kinds.items() if parsed.edges or n not in EDGE_KINDS}
        preset = replace(preset, edges=parsed.edges, kinds=kinds)
    if parsed.faults is not None:
        names = parsed.faults.split(",")
        if unknown := set(names) - preset.kinds.keys():
            parser.error(
                f"unknown fault {', '.join(sorted(unknown))}; this preset has "
                f"{', '.join(preset.kinds)}"
            )
        preset = replace(preset, kinds={name: preset.kinds[name] for name in names})
    if parsed.rate is not None and not preset.writes_per_s:
        parser.error("--rate needs a preset with a steady load, such as --preset kill-leader")
    parsed.preset = replace(
        preset,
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
    return run_trial("chaos", arguments, partial(run, arguments.preset, seed), print_table)


if __name__ == "__main__":
    run_program("chaos", main)
