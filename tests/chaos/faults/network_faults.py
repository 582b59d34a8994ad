"""Faults of links. Each function makes a planned fault, repairs it, and returns its effect.

Decides: a fault had an effect when bytes waited because of it, or when a node lost the link.
Keeps true: the repair of a fault leaves all other faults of the link in place.
"""

from collections.abc import Sequence
from itertools import product
from typing import Any

import trio

from scripts.programs.cluster.cluster import WITHOUT_FAULTS, Pair
from tests.chaos.faults.fault_plan import Strike
from tests.chaos.target_cluster import POLL_SECONDS, Effect, LinkWatch, TargetCluster, changed
from tests.system.cluster.rig import in_thread

RATE_KBPS = 1_000  # the rate of a slow link, on which each chunk of a large value takes 2 s
RESET_SECONDS_MAX = 5.0  # how long nodes may take to notice a reset


async def cut(target: TargetCluster, strike: Strike) -> Effect:
    """Cut all links between some nodes and the others, in both directions."""
    others = [name for name in target.names if name not in strike.nodes]
    return await hold(target, strike, between(strike.nodes, others), cut=True)


async def cut_one_way(target: TargetCluster, strike: Strike) -> Effect:
    """Cut the link from one node to another. The other direction still works."""
    return await hold(target, strike, [_pair(strike)], cut=True)


async def stall(target: TargetCluster, strike: Strike) -> Effect:
    """Hold the bytes from one node to another, as if the receiver did not read."""
    return await hold(target, strike, [_pair(strike)], stall=True)


async def slow(target: TargetCluster, strike: Strike) -> Effect:
    """Delay a link and limit its rate, in both directions."""
    pairs = between(strike.nodes[:1], strike.nodes[1:])
    return await hold(target, strike, pairs, delay_ms=strike.amount, rate_kbps=RATE_KBPS)


async def reset(target: TargetCluster, strike: Strike) -> Effect:
    """Reset the connections between two nodes, which loses the bytes on their way."""
    node, other = _pair(strike)
    watch = await in_thread(LinkWatch, target, other, [node])
    await in_thread(target.cluster.change_links, between([node], [other]), reset=True)
    mending_at = trio.current_time()
    is_felt = await target.until(watch.is_lost, RESET_SECONDS_MAX)
    return Effect(f"{node} lost its link to {other}" if is_felt else "", mending_at)


def _pair(strike: Strike) -> Pair:
    node, other = strike.nodes
    return node, other


def between(nodes: Sequence[str], others: Sequence[str]) -> list[Pair]:
    """Return the links between two groups of nodes, in both directions."""
    return [*product(nodes, others), *product(others, nodes)]


async def hold(
    target: TargetCluster, strike: Strike, pairs: Sequence[Pair], **faults: Any
) -> Effect:
    """Put faults on links for the planned time, and watch whether bytes wait there."""
    waiting = 0

    def change(changes: dict[str, Any]) -> int:
        return sum(link["waiting_bytes"] for link in target.cluster.change_links(pairs, **changes))

    async with changed(change, to=faults, back={name: WITHOUT_FAULTS[name] for name in faults}):
        with trio.move_on_after(strike.hold_s):
            while not waiting:
                await trio.sleep(POLL_SECONDS)
                waiting = await in_thread(change, {})
            await trio.sleep_forever()
        mending_at = trio.current_time()
    links = " ".join(f"{source}>{other}" for source, other in pairs)
    text = f"{links} for {strike.hold_s:.1f} s, {waiting} bytes waited at first" if waiting else ""
    return Effect(text, mending_at)
