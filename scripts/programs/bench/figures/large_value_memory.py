"""Measures the memory of a node's processes while many clients write, or read, values of 25 MiB.

Only anonymous memory counts. The requests go to the follower of two nodes. So a written value
passes the follower's gateway and node process, the mesh and the leader.
"""

from functools import partial

import trio

from scripts.programs.bench.effort import Effort
from scripts.programs.bench.figures.large_values import VALUE_BYTES
from scripts.programs.bench.figures.memory import NODE_BUDGETS, Memory, MemoryWatch, spreads
from scripts.programs.bench.fill_keys import NAMESPACE
from scripts.programs.bench.large_value_transfers import Transfer, Transfers
from scripts.programs.bench.results import Figure, Row, Spread, run_async
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster_clients import create_namespace
from scripts.programs.outcome_client import open_client

AT_ONCE = 50  # how many clients send requests at the same time
SETTLE_SECONDS = 0.5


def measure(effort: Effort, value_bytes: int = VALUE_BYTES, at_once: int = 0) -> Figure:
    at_once = at_once or effort.pick(8, AT_ONCE)
    with Cluster(2) as running:
        rows = run_async(_measure, running, at_once, value_bytes, effort)
    method = (
        f"two nodes, one gateway each; {at_once} clients write {value_bytes} B each at the same "
        "time through the follower, then as many clients read these values. Memory: the greatest "
        "RssAnon in MB (10^6 bytes), sampled every 50 ms. Gateway and api: the processes of the "
        "follower. MB/s: of all clients together. Refused: requests that were answered 429 or 503 "
        "and sent again."
    )
    return Figure("large-memory", method, effort.repetitions, tuple(rows))


async def _measure(running: Cluster, at_once: int, value_bytes: int, effort: Effort) -> list[Row]:
    leader, (follower,) = running.leader(), running.followers()
    watch = MemoryWatch(leader, follower)
    at_rest: list[Memory] = []
    memory: dict[str, list[Memory]] = {}
    moved: dict[str, list[list[Transfer]]] = {}
    async with (
        open_client(follower.url, running.token) as client,
        open_client(leader.url, running.token) as at_leader,
    ):
        namespace = await create_namespace(NAMESPACE, [client, at_leader])
        transfers = Transfers(follower, namespace, value_bytes, keys=1)
        for number in range(effort.repetitions):
            effort.show(
                f"large-memory: {at_once} requests at once, {number + 1} of {effort.repetitions}"
            )
            await trio.sleep(SETTLE_SECONDS)
            at_rest.append(watch.sample())
            for kind in ("PUT", "GET"):
                what = f"{at_once} × {kind} at once"
                runs = moved.setdefault(what, [])
                work = partial(_move, transfers, kind.lower(), at_once, runs)
                memory.setdefault(what, []).append(await watch.during(work))
    return [Row("at rest, before", spreads(at_rest))] + [
        Row(what, spreads(found) | _cells(moved[what]), NODE_BUDGETS)
        for what, found in memory.items()
    ]


async def _move(transfers: Transfers, kind: str, at_once: int, runs: list[list[Transfer]]) -> None:
    runs.append(await transfers.run(kind, at_once=at_once, count=1))


def _cells(runs: list[list[Transfer]]) -> dict[str, Spread]:
    return {
        "mb_per_s": Spread.of(
            [
                sum(transfer.value_bytes for transfer in run)
                / 1e6
                / max(transfer.seconds for transfer in run)
                for run in runs
            ]
        ),
        "refused": Spread.of([sum(transfer.refused for transfer in run) for run in runs]),
    }
