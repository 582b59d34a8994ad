"""Measures the outbox of edges: a queued write, a long queue, and many queues at once.

The parts are in `../outbox/`. Each starts its own cluster.
"""

from collections.abc import Callable, Sequence
from typing import Final

from kvp2p.core.errors import KvError
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.outbox import many_edges, one_edge
from scripts.programs.bench.results import CannotMeasure, Figure, Row

PARTS: Final[dict[str, tuple[Callable[[Effort], list[Row]], str]]] = {
    "queue": (one_edge.measure_queue, one_edge.QUEUE_METHOD),
    "drain": (one_edge.measure_drain, one_edge.DRAIN_METHOD),
    "return": (many_edges.measure_rows, many_edges.METHOD),
}
_METHOD: Final = (
    "all nodes have default settings and one gateway. Keys are new and random, with values of 100 "
    "to 300 B. Each PUT has its own `traceparent`, and a token for one namespace and one prefix. "
    "`µs` is processor time for each write. `to X` is divided by X in the same repetition."
)


def measure(effort: Effort, parts: Sequence[str] = ()) -> Figure:
    """Measure some of PARTS, or all."""
    chosen = [PARTS[name] for name in PARTS if name in parts or not parts]
    try:
        rows = tuple(row for measure_rows, _ in chosen for row in measure_rows(effort))
    except KvError as error:
        raise CannotMeasure(repr(error)) from error
    method = " ".join([_METHOD, *(method for _, method in chosen)])
    return Figure("outbox", method, effort.repetitions, rows)
