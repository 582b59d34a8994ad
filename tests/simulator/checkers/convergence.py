"""C1: some time after the last fault, all members store the same data.

Keeps true: rows and log positions are compared one by one, not only by the state hash. The state
hash that a node stores is also compared with one that is computed from its rows [I7].
In and out: the `StoreState`s of a history in; violations out.
"""

from collections.abc import Iterator, Sequence
from itertools import pairwise

from tests.simulator.checkers.violations import Violation, show_key, states_of
from tests.simulator.history import Record, StoreState
from tests.simulator.verdicts import Verdict


def check_convergence(history: Sequence[Record]) -> Iterator[Violation]:
    """C1: at the end all nodes have equal epochs, positions, state hashes, rows and logs."""
    states = states_of(history)
    for state in states:
        if not state.bootstrapped:
            yield Violation("C1", f"{state.node} was never bootstrapped", Verdict.STUCK)
        if state.state_hash != state.recount:
            yield Violation(
                "C1",
                f"{state.node} stores the state hash {state.state_hash}, but its rows have "
                f"{state.recount}",
            )
    for first, other in pairwise(states):
        yield from _compare(first, other)


def _compare(first: StoreState, other: StoreState) -> Iterator[Violation]:
    pair = f"{first.node} and {other.node}"
    for what in ("epoch", "position", "bootstrapped"):
        here, there = getattr(first, what), getattr(other, what)
        if here != there:
            text = f"{pair} differ in their {what}: {here} and {there}"
            yield Violation("C1", text, Verdict.STUCK)
            return  # only stores at one position must have the same rows
    if first.gc_horizon != other.gc_horizon:
        horizons = f"{first.gc_horizon} and {other.gc_horizon}"
        yield Violation("C1", f"{pair} differ in their gc_horizon: {horizons}")
    if first.state_hash != other.state_hash:
        yield Violation(
            "C1", f"state hashes of {pair} differ: {first.state_hash} and {other.state_hash}"
        )
    if first.namespaces != other.namespaces:
        yield Violation("C1", f"the live namespaces of {pair} differ")
    ours = {(row.namespace, row.key): row for row in first.rows}
    theirs = {(row.namespace, row.key): row for row in other.rows}
    for key in sorted(ours.keys() | theirs.keys()):
        if ours.get(key) != theirs.get(key):
            yield Violation(
                "C1",
                f"{show_key(key)} differs: {ours.get(key)} at {first.node}, {theirs.get(key)} at "
                f"{other.node}",
            )
    yield from _compare_logs(first, other)


def _compare_logs(first: StoreState, other: StoreState) -> Iterator[Violation]:
    """Compare the logs of two nodes, but only above both log starts. A node may lack the positions
    below its own log start.
    """
    start = max(first.log_start, other.log_start)
    logs = [
        {
            entry.version: (entry.namespace, entry.key)
            for entry in state.log
            if entry.version > start
        }
        for state in (first, other)
    ]
    for position in sorted(logs[0].keys() | logs[1].keys()):
        here, there = logs[0].get(position), logs[1].get(position)
        if here != there:
            text = f"log position {position} is {here} at {first.node}, but {there} at {other.node}"
            yield Violation("C1", text)
