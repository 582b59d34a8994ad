"""Measures how long a user's tests wait for the fixtures of `kvp2p.testing`."""

from __future__ import annotations

import re
import subprocess
import sys
import tempfile
from pathlib import Path

from scripts.programs.bench.effort import Effort
from scripts.programs.bench.results import CannotMeasure, Figure, Row, Spread, at_most

# For each row: the mark and the fixture of its test, and its goal in seconds.
CASES = {
    "one member": ("kvp2p_cluster(members=1)", "kvp2p_cluster", 1.0),
    "three members": ("kvp2p_cluster(members=3)", "kvp2p_cluster", 3.0),
    "a namespace": ("usefixtures('kvp2p_namespace')", "kvp2p_namespace", 0.05),
}
TEST = """
import pytest
{first}
@pytest.mark.{mark}
def test_measured({fixture}): ...
"""


def measure(effort: Effort) -> Figure:
    rows = []
    for what, (mark, fixture, seconds_max) in CASES.items():
        effort.show(f"local: {what}")
        first = "def test_first(kvp2p_namespace): ..." if fixture == "kvp2p_namespace" else ""
        test = TEST.format(first=first, mark=mark, fixture=fixture)
        seconds = [_set_up_seconds(test) for _ in range(effort.repetitions)]
        rows.append(Row(what, {"seconds": Spread.of(seconds)}, (at_most(seconds_max, "seconds"),)))
    method = (
        "the time that a new process of pytest reports for the set-up of a test. For a cluster, "
        "that includes all imports. For a namespace, an earlier test has started the shared node."
    )
    return Figure("local", method, effort.repetitions, tuple(rows))


def _set_up_seconds(test: str) -> float:
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "test_fixture.py").write_text(test)
        command = [sys.executable, "-m", "pytest", "--durations=0", "--durations-min=0"]
        done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    found = re.search(r"([\d.]+)s setup .*test_measured", done.stdout)
    if done.returncode or found is None:
        raise CannotMeasure(f"pytest has failed:\n{done.stdout}")
    return float(found[1])
