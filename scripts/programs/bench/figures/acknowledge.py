"""Measures what it costs to wait for all voters instead of a majority.

The clients write through the leader.
"""

from contextlib import AsyncExitStack

from scripts.programs.bench.effort import Effort
from scripts.programs.bench.results import CannotMeasure, Figure, Row, Spread, run_async
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from scripts.programs.cluster_clients import create_namespace, open_clients
from scripts.programs.load_generator import LatencySummary, Operation, run_closed_loop
from scripts.programs.outcome_client import ClientConfig, OutcomeClient

NODES = 3
POLICIES = ("majority", "all")
DEPTHS = (1, 32)  # writes under way at the same time
KEYS = 1_000
VALUE = b"v" * 200


def measure(effort: Effort) -> Figure:
    with Cluster(NODES) as running:
        rows = run_async(_measure, running.leader(), effort)
    method = (
        f"{NODES} nodes; one client writes {len(VALUE)} B values through the leader, with the "
        "header KV-Acknowledge. × N: N writes are under way at the same time. Each repetition "
        f"measures all cases one after the other, for {effort.seconds:g} s each. The ratios are "
        "those to `majority` in the same repetition."
    )
    return Figure("acknowledge", method, effort.repetitions, rows)


async def _measure(leader: Node, effort: Effort) -> tuple[Row, ...]:
    cases = [(policy, depth) for depth in DEPTHS for policy in POLICIES]
    runs: dict[tuple[str, int], list[LatencySummary]] = {case: [] for case in cases}
    async with AsyncExitStack() as stack:
        operations: dict[str, Operation] = {}
        for policy in POLICIES:
            config = ClientConfig(acknowledge=policy)
            (client,) = (await open_clients(stack, [leader], config)).values()
            namespace = await create_namespace("bench", [client])
            operations[policy] = _writing(client, namespace)
        for number in range(effort.repetitions):
            effort.show(f"acknowledge: repetition {number + 1} of {effort.repetitions}")
            for policy, depth in cases:
                summary = await run_closed_loop(
                    [operations[policy]], depth=depth, duration_s=effort.seconds
                )
                if summary.outcomes.keys() - {"acked", "unfinished"}:
                    raise CannotMeasure(f"not all writes were acknowledged: {summary.outcomes}")
                runs[policy, depth].append(summary)
    return tuple(
        Row(f"{policy} × {depth}", _cells(runs[policy, depth], runs["majority", depth]))
        for policy, depth in cases
    )


def _writing(client: OutcomeClient, namespace: str) -> Operation:
    async def write(number: int) -> str:
        return (await client.put(namespace, f"key/{number % KEYS}", VALUE)).outcome

    return write


def _cells(runs: list[LatencySummary], plain: list[LatencySummary]) -> dict[str, Spread]:
    pairs = list(zip(runs, plain, strict=True))
    return {
        "per_s": Spread.of([run.per_second for run in runs]),
        "p50_ms": Spread.of([run.p50_ms for run in runs]),
        "p99_ms": Spread.of([run.p99_ms for run in runs]),
        "per_s_ratio": Spread.of([run.per_second / other.per_second for run, other in pairs]),
        "p50_ratio": Spread.of([run.p50_ms / other.p50_ms for run, other in pairs]),
    }
