"""Prints the figures of a large mesh of edges, and whether they meet their goals."""

import gc

from scripts.programs.progress import elapsed, progress
from tests.simulator.features.edges.figures import (
    IDLE_S,
    MEMBERS,
    NAMESPACES,
    SITE_EDGES,
    VALUE_BYTES,
    WRITES,
    WRITES_PER_SECOND,
    Measurement,
)
from tests.simulator.features.edges.mesh import MAP_MS
from tests.simulator.features.edges.network import ACCESS_MS, LAN_MS

WHAT_IS_COUNTED = f"""\
* Members and sites lie on a square of {MAP_MS:.0f} ms, and an uplink adds {ACCESS_MS:.0f} ms.
  A hop in a site takes {LAN_MS} ms, and a sync 1 ms. Processors take no time.
* Copies: the deltas with a write that any link carries.
  There are {WRITES} writes of {VALUE_BYTES} bytes to random keys, {WRITES_PER_SECOND} a second.
* Time: from the commit at the leader until an edge has stored the write, over all writes and edges.
  The shortest path is a direct link from the leader to the edge.
* Idle traffic: what an edge with {NAMESPACES} namespaces sends and receives in {IDLE_S} s, on all
  links, with websocket frames and TLS records, without TCP and IP.
* Deaths: the member is the leader, and no link is reset. An edge is current when it has stored the
  first write of the next leader."""


def show_figures(edges: int, seed: int) -> int:
    """Measure and print the figures. Return 1 if a goal is missed."""
    sites = -(-edges // SITE_EDGES)
    print(f"{edges} edges in {sites} sites, {MEMBERS} members, seed {seed}", flush=True)
    passed = elapsed()
    missed = 0
    gc.disable()  # the run makes few cycles, and each collection would visit all edges
    try:
        with progress("simulate") as shown:

            def on_step(step: str) -> None:
                shown.begin(lambda: f"{passed()}, {step}")

            for figure in Measurement(edges, seed, on_step).run():
                missed += figure.is_missed
                digits = 0 if isinstance(figure.value, int) or figure.value >= 20 else 2
                value = f"{figure.value:.{digits}f} {figure.unit}".strip()
                verdict = "MISSED" if figure.is_missed else "met"
                goal = "" if figure.goal is None else f" (goal {figure.goal:g}: {verdict})"
                with shown.aside():
                    print(f"{figure.what:<62} {value}{goal}", flush=True)
    finally:
        gc.enable()
    print(WHAT_IS_COUNTED)
    return 1 if missed else 0
