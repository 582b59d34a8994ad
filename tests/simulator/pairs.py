"""The report of swarm testing: which pairs of features, faults and commands never met.

Decides: two of them have *met* if both had an effect in the same run.
In and out: the names that had an effect in each run in; lines of text out. `scripts/simulate` and
`scripts/chaos` print them.
"""

from collections.abc import Callable, Collection, Iterable
from itertools import combinations

Pair = tuple[str, str]  # in the order of the alphabet


def pairs_of(names: Iterable[str]) -> set[Pair]:
    """Return all pairs of different names."""
    return set(combinations(sorted(set(names)), 2))


def describe_pairs(
    names: Iterable[str],
    runs: Collection[Collection[str]],
    can_meet: Callable[[str, str], bool] = lambda _first, _second: True,
) -> list[str]:
    """Return a line of totals, and then the lines that list what never met.

    `names` are all that a run may draw. A name without any effect is listed once, not in pairs.
    """
    effective = set[str]().union(*runs)
    known = effective.union(names)
    met = set[Pair]().union(*map(pairs_of, runs))
    unmet = pairs_of(known) - met
    missed = {pair for pair in unmet if can_meet(*pair)}
    lines = [f"{len(met)} met, {len(missed)} never met, {len(unmet - missed)} cannot meet"]
    if known != effective:
        lines.append(f"without any effect: {', '.join(sorted(known - effective))}")
    partners: dict[str, list[str]] = {}
    for first, second in sorted(missed & pairs_of(effective)):
        partners.setdefault(first, []).append(second)
    return lines + [f"{name} never met {', '.join(others)}" for name, others in partners.items()]
