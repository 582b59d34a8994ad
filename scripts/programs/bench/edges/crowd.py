"""Admits and links the many bare edges that several parts need, and sends their writes."""

import http.client
import json
from collections.abc import Callable, Sequence

import trio

from kvp2p.core.data.operations import Ending
from kvp2p.testing.state_file import HOST
from scripts.programs.bench.bare_edges import BareEdges, admission
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.results import CannotMeasure
from scripts.programs.cluster.node import Node

WAIT_SECONDS = 60.0

_AT_ONCE = 100  # admissions in one write, and dials

# The name of each edge, with the patterns that it has besides the common one.
OwnPatterns = dict[str, Sequence[str]]


class KeptConnection:
    """A connection to a node that stays open."""

    def __init__(self, node: Node) -> None:
        self._connection = http.client.HTTPConnection(HOST, node.data_port, timeout=WAIT_SECONDS)
        self._connection.connect()
        self._headers = {"Authorization": f"Bearer {node.token}"}

    def ask(self, method: str, path: str, body: bytes | dict[str, object] = b"") -> bytes:
        content = body if isinstance(body, bytes) else json.dumps(body).encode()
        self._connection.request(method, path, content, self._headers)
        response = self._connection.getresponse()
        answer = response.read()
        if response.status >= 300:
            raise CannotMeasure(f"{method} {path} has failed: {answer!r}")
        return answer

    def close(self) -> None:
        self._connection.close()


def crowd_size(effort: Effort) -> int:
    """Return how many edges link to the member."""
    return effort.pick(20, 1_000)


def admit_all(member: Node, common: str, edges: OwnPatterns) -> None:
    """Give each edge a site of its own."""
    names = list(edges)
    for at in range(0, len(names), _AT_ONCE):
        some = names[at : at + _AT_ONCE]
        puts = [put for name in some for put in admission(name, [common, *edges[name]])]
        if (outcome := member.submit(*puts)).ending is not Ending.ACKED:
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
