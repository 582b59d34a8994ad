"""Measures edges: what many of them cost a member, and what one shop gets from them.

Each part is a file in `../edges/`, and starts its own cluster.
"""

from collections.abc import Callable, Sequence
from typing import Final

from scripts.programs.bench.edges import (
    costs,
    fan_out,
    first_copy,
    own_namespaces,
    thin_line,
    waits,
)
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.results import Figure, Row

PARTS: Final[dict[str, tuple[Callable[[Effort], tuple[Row, ...]], str]]] = {
    "fan-out": (fan_out.measure_rows, fan_out.METHOD),
    "own-namespaces": (own_namespaces.measure_rows, own_namespaces.METHOD),
    "costs": (costs.measure_rows, costs.METHOD),
    "waits": (waits.measure_rows, waits.METHOD),
    "thin-line": (thin_line.measure_rows, thin_line.METHOD),
    "first-copy": (first_copy.measure_rows, first_copy.METHOD),
}


def measure(effort: Effort, parts: Sequence[str] = ()) -> Figure:
    """Measure some of PARTS, or all."""
    chosen = [PARTS[name] for name in PARTS if name in parts or not parts]
    rows = tuple(row for measure_rows, _ in chosen for row in measure_rows(effort))
    return Figure("edges", " ".join(method for _, method in chosen), effort.repetitions, rows)
