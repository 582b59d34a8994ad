"""Run a cluster under steady load, and find out what grows.

The cluster has a site of edges, an archive and a bucket, and all its retentions are short. Clients
write, delete, read and watch at a steady rate, at members and edges. Some values are large, some
are in the bucket, and most expire after a minute. One member and one edge stop and start again and
again. Everything that is added is removed at the same pace. So after a warm-up, nothing may
grow: not the memory, open files and threads of any process, not the tasks of nodes and gateways,
not values, tombstones, log and history, and no disk (stores, caches, other files, archive, bucket).
For each of these the report shows the growth per hour, its confidence interval (Theil and Sen), and
a verdict:

  flat       the whole interval is below the bound
  unclear    the bound is inside the interval; a longer run may decide
  grows      the whole interval is above the bound
  too short  the process or the run did not live long enough

The bounds are in tests/soak/samples.py. For memory and disks it is 64 bytes for each write.
DIR/samples.jsonl has all samples. The first half of a run is a warm-up, which is not judged. A run
of half an hour shows what leaks with each write; slower leaks take hours.

Each edge also queues increments of a counter.

Exit status: 0 nothing grows, all members are equal at the end, the counters are exact, and the
archive can be restored; 1 otherwise, or when nothing could be judged; 2 wrong usage.
"""

import argparse
import random
import sys
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import trio

from kvp2p.tools.standard_streams import run_program
from scripts.programs.cluster.archive import key_of, wait_until_archived
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster_trial import make_parser, run_trial
from scripts.programs.failures import CannotError
from scripts.programs.progress import elapsed, progress
from tests.soak.samples import Samples
from tests.soak.short_retentions import ARCHIVE, BUCKET, start_with_short_retentions
from tests.soak.slopes import MINUTES_MIN, WARM_UP_SHARE
from tests.soak.soak_report import describe, print_table
from tests.soak.steady_use import SteadyUse

SAMPLES_MAX: Final = 1_000  # the most samples in each series; longer runs take them less often
SAMPLE_SECONDS_MIN: Final = 3.0
EQUAL_SECONDS_MAX: Final = 30.0


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = make_parser("soak", __doc__)
    parser.add_argument(
        "--minutes",
        type=float,
        default=30,
        metavar="M",
        help=f"how many minutes the load lasts, {MINUTES_MIN} or more (default: 30)",
    )
    parser.add_argument(
        "--nodes",
        type=int,
        default=4,
        metavar="N",
        help="the number of members, 3 or more (default: 4)",
    )
    parser.add_argument(
        "--edges",
        type=int,
        default=3,
        metavar="N",
        help="the number of edges, 2 or more (default: 3)",
    )
    parser.add_argument(
        "--rate", type=float, default=40, metavar="R", help="writes per second (default: 40)"
    )
    parser.add_argument(
        "--seed",
        type=int,
        metavar="X",
        help="the seed of all random choices (default: a random seed)",
    )
    parsed = parser.parse_args(arguments)
    if parsed.nodes < 3 or parsed.edges < 2 or parsed.minutes * parsed.rate * 60 < 1:
        parser.error("--nodes must be 3 or more, --edges 2 or more, --minutes and --rate above 0")
    return parsed


async def soak(arguments: argparse.Namespace, seed: int, directory: Path) -> dict[str, Any]:
    """Run a soak on a new cluster in `directory`, write samples.jsonl beside it, and return the
    results.
    """
    start = partial(start_with_short_retentions, directory, arguments.nodes, arguments.edges)
    cluster = await trio.to_thread.run_sync(start)
    seconds = arguments.minutes * 60
    samples = Samples([directory / ARCHIVE, directory / BUCKET])
    use = SteadyUse(cluster, arguments.rate, random.Random(seed))
    began = trio.current_time()
    with progress("soak") as shown:
        passed = elapsed(seconds)
        counts = use.counts
        shown.begin(
            lambda: (
                f"seed {seed}, {passed()}, {counts['begun']} writes, {counts['leavings']} stops of "
                "a node"
            )
        )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(take_samples, samples, cluster, began, seconds)
            await use.run(seconds)
            nursery.cancel_scope.cancel()
        await take_sample(samples, cluster, began)
        equal_s = None
        with suppress(CannotError):  # the report has this as a violation
            equal_s = await trio.to_thread.run_sync(cluster.wait_until_equal, EQUAL_SECONDS_MAX)
        await use.attempt(_verify_archive, cluster)
    path = trio.Path(directory.parent / "samples.jsonl")
    await path.write_text(samples.lines(), encoding="utf-8")
    series = list(samples.longest(WARM_UP_SHARE * seconds))
    return {
        "seed": seed,
        "minutes": arguments.minutes,
        **describe(series, use, seconds, equal_s),
    }


def _verify_archive(cluster: Cluster) -> None:
    """Raise CannotError if retention has removed an object that a restore needs."""
    wait_until_archived(cluster)
    cluster.run_json("archive", "verify", "--key", key_of(cluster))


async def take_samples(samples: Samples, cluster: Cluster, began: float, seconds: float) -> None:
    """Take samples until cancelled."""
    while True:
        await take_sample(samples, cluster, began)
        await trio.sleep(max(SAMPLE_SECONDS_MIN, seconds / SAMPLES_MAX))


async def take_sample(samples: Samples, cluster: Cluster, began: float) -> None:
    """Take a sample of every running node. The run began at `began`, a time of the trio clock."""
    at_s = trio.current_time() - began
    await trio.to_thread.run_sync(samples.take, cluster, at_s)


def main() -> int:
    arguments = parse(sys.argv[1:])
    if arguments.minutes < MINUTES_MIN:
        text = f"{arguments.minutes:g} minutes are too short for any verdict"
        print(f"soak: {text}; {MINUTES_MIN} are needed", file=sys.stderr)
    seed = arguments.seed if arguments.seed is not None else random.randrange(1 << 32)
    return run_trial("soak", arguments, partial(soak, arguments, seed), print_table)


if __name__ == "__main__":
    run_program("soak", main)
