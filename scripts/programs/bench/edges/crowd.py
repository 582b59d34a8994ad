"""Admits and links the many bare edges that several parts need."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import trio

from kvp2p.core.data.operations import Ending
from kvp2p.core.limits import WRITE_DEADLINE_MS
from scripts.programs.bench.bare_edges import BareEdges, admission
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.measured_cluster import Cluster, node_client
from scripts.programs.bench.results import CannotMeasure
from scripts.programs.cluster.state_file import read_state

WAIT_SECONDS = 60.0

_AT_ONCE = 100  # admissions in one write, and dials

# The name of each edge, with the patterns that it has besides the common one.
OwnPatterns = dict[str, Sequence[str]]


def crowd_size(effort: Effort) -> int:
    """Return how many edges link to the member."""
    return effort.pick(20, 1_000)


def mesh_url_of(running: Cluster) -> str:
    """Return the URL at which edges reach the leader."""
    return f"wss://127.0.0.1:{read_state(running.directory).node(running.leader.name).mesh_port}"


async def admit_all(running: Cluster, common: str, edges: OwnPatterns) -> None:
    """Give each edge a site of its own."""
    names = list(edges)
    async with node_client(running.leader) as node:
        for at in range(0, len(names), _AT_ONCE):
            some = names[at : at + _AT_ONCE]
            puts = [put for name in some for put in admission(name, [common, *edges[name]])]
            if (outcome := await node.submit(puts, WRITE_DEADLINE_MS)).ending is not Ending.ACKED:
                raise CannotMeasure(f"the edges were not admitted: {outcome.message}")


async def link_all(crowd: BareEdges, common: str, edges: OwnPatterns) -> None:
    """Link the edges, and wait until each has its first delta."""
    names, linked = list(edges), crowd.edges
    for at in range(0, len(names), _AT_ONCE):
        for name in names[at : at + _AT_ONCE]:
            crowd.dial(name, [common, *edges[name]] if edges[name] else ())
        await until(lambda: all(edge.head or edge.ending for edge in linked), "edges got no link")
    for edge in linked:
        if edge.ending:
            raise CannotMeasure(f"the link of {edge.name} has ended: {edge.ending}")


async def until(condition: Callable[[], bool], failure: str) -> None:
    """Wait for a condition. Raises CannotMeasure after WAIT_SECONDS."""
    with trio.move_on_after(WAIT_SECONDS):
        while not condition():  # noqa: ASYNC110 - a thousand links change the condition
            await trio.sleep(0.05)
        return
    raise CannotMeasure(f"{failure} within {WAIT_SECONDS:g} s")
