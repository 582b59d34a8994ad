"""Writes keys before a measurement, through one node, as fast as possible."""

from collections.abc import Callable

from scripts.programs.bench.results import CannotMeasure, run_async
from scripts.programs.cluster.node import Node
from scripts.programs.cluster_clients import create_namespace
from scripts.programs.failures import first_error
from scripts.programs.load_generator import run_closed_loop
from scripts.programs.outcome_client import Acked, OutcomeClient, open_client

NAMESPACE = "bench"
FILL_DEPTH = 512
FILL_SECONDS_MAX = 300.0


async def write_keys(
    client: OutcomeClient,
    namespace: str,
    numbers: range,
    value_of: Callable[[int], bytes],
    *,
    depth: int = FILL_DEPTH,
) -> str:
    """Write key/N for each N in `numbers`, and return the greatest version.

    Raises CannotMeasure at the first write that is not acknowledged.
    """
    newest = ""

    async def write(index: int) -> str:
        nonlocal newest
        outcome = await client.put(namespace, f"key/{numbers[index]}", value_of(numbers[index]))
        if not isinstance(outcome, Acked):
            raise CannotMeasure(f"a key could not be written: {outcome}")
        newest = max(newest, outcome.version)
        return outcome.outcome

    try:
        summary = await run_closed_loop(
            [write], depth=depth, count_max=len(numbers), duration_s=FILL_SECONDS_MAX
        )
    except ExceptionGroup as group:
        if isinstance(first := first_error(group), CannotMeasure):
            raise first from None
        raise
    if summary.outcomes != {"acked": len(numbers)}:
        raise CannotMeasure(f"of {len(numbers)} writes, {summary.outcomes} were counted")
    return newest


def fill(node: Node, keys: int, value: bytes) -> str:
    """Create a namespace, write `keys` keys with the same value, and return the namespace's id."""

    async def create_and_fill() -> str:
        async with open_client(node.url, node.token) as client:
            namespace = await create_namespace(NAMESPACE, [client])
            await write_keys(client, namespace, range(keys), lambda _: value)
            return namespace

    return run_async(create_and_fill)
