"""Compares the performance of this checkout with `baseline.json`, and reports what got slower.

Decides: what counts as a loss: over LOSS_MAX more instructions or time. A ratio
compares two measurements of one run: `Replica.get` with a plain LMDB get. Its best repetition
counts, because it varies least. The ratios of the other figures vary by more than LOSS_MAX from run
to run, so only their instructions are compared.

It also counts the modules that `kvp2p get` imports, which take most of that command's time.

The file has both counts for each minor version of Python, because their bytecode differs. If a
loss has a good reason, `scripts/guard --update` writes the new numbers.
"""

import argparse
import json
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvp2p.runtime import log_output
from kvp2p.tools.standard_streams import run_program
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.figures import replica
from tests.guard.counted_imports import count_imports
from tests.guard.counted_work import count_all

BASELINE: Final = Path(__file__).with_name("baseline.json")
LOSS_MAX: Final = 0.15
PYTHON: Final = f"{sys.version_info.major}.{sys.version_info.minor}"


class Change(NamedTuple):
    """`added` says how much more instructions or time something takes: 0.1 is 10 % more."""

    name: str
    before: float
    now: float
    added: float


def read_baseline() -> dict[str, Any]:
    """Return the baseline: `instructions` and `imports` by Python version, and `ratios`."""
    document: dict[str, Any] = json.loads(BASELINE.read_text())
    return document


def compare(
    now: Mapping[str, float], before: Mapping[str, float], *, more_is_better: bool = False
) -> list[Change]:
    """Return the changes of everything that both measurements have."""
    return [
        Change(name, old, new, (old / new if more_is_better else new / old) - 1)
        for name, new in now.items()
        if (old := before.get(name)) is not None
    ]


def run(*, updates: bool) -> int:
    """Measure, print the changes, and return the exit status: 1 after a loss."""
    baseline = read_baseline()
    effort = Effort(seconds=1.0, is_quick=True)  # always the same, so that ratios are comparable
    effort.show("counting instructions")
    instructions = count_all()
    imports = count_imports()
    ratios = _measure_ratios(effort)
    if updates:
        baseline["instructions"][PYTHON] = instructions
        baseline.setdefault("imports", {})[PYTHON] = imports
        baseline["ratios"] = ratios
        BASELINE.write_text(json.dumps(baseline, indent=1, sort_keys=True) + "\n")
        print(f"{BASELINE.name} has the new numbers")
        return 0
    if PYTHON not in baseline["instructions"]:
        print(f"There is no baseline for Python {PYTHON}. Make one with --update.")
        return 1
    counted = compare(instructions, baseline["instructions"][PYTHON])
    imported = compare(imports, baseline.get("imports", {}).get(PYTHON, {}))
    compared = compare(ratios, baseline["ratios"], more_is_better=True)
    _show("Python instructions for each request or row (fewer are better)", counted)
    _show("imported modules (fewer are better)", imported)
    _show("speed, relative to a plain LMDB get (more is better)", compared)
    lost = [change.name for change in counted + imported + compared if change.added > LOSS_MAX]
    print(f"\nMore than {LOSS_MAX:.0%} slower: {', '.join(lost) or 'nothing'}.")
    return int(bool(lost))


def _show(title: str, changes: Sequence[Change]) -> None:
    print(f"\n{title:<64}  {'baseline':>8}  {'now':>8}")
    for change in changes:
        print(f"  {change.name:<62}  {change.before:>8.4g}  {change.now:>8.4g}")


def _measure_ratios(effort: Effort) -> dict[str, float]:
    """Return the best repetition of each ratio."""
    return {
        row.what: spread.greatest
        for row in replica.measure(effort).rows
        for column, spread in row.cells.items()
        if column.startswith("ratio")
    }


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="scripts/guard",
        description="Compare the instructions for each request, the imports of `kvp2p get` and the "
        "speed of Replica.get with the "
        f"committed baseline. The exit status is 1 if more than {LOSS_MAX:.0%} was lost.",
    )
    parser.add_argument("--update", action="store_true", help="make this run the new baseline")
    updates = parser.parse_args().update
    log_output.configure("error", "console", "guard")
    return run(updates=updates)


if __name__ == "__main__":
    run_program("guard", main)
