"""Measures how long a user's tests wait for the fixtures of `kvp2p.testing`."""

import re
import subprocess
import sys
import tempfile
from pathlib import Path

from scripts.programs.bench.effort import Effort
from scripts.programs.bench.results import CannotMeasure, Figure, Row, Spread, at_most

_CLUSTER = "import pytest\n@pytest.mark.kvp2p_cluster({})\ndef test_measured(kvp2p_cluster): ..."
_NAMESPACE = "def test_first(kvp2p_namespace): ...\ndef test_measured(kvp2p_namespace): ..."
# For each row: its file of tests, and its goal in seconds.
CASES = {
    "one member": (_CLUSTER.format(1), 1.0),
    "three members": (_CLUSTER.format(3), 3.0),
    "a namespace": (_NAMESPACE, 0.05),
}


def measure(effort: Effort) -> Figure:
    rows = []
    for what, (test, seconds_max) in CASES.items():
        effort.show(f"local: {what}")
        seconds = [_set_up_seconds(test) for _ in range(effort.repetitions)]
        rows.append(Row(what, {"seconds": Spread.of(seconds)}, (at_most(seconds_max, "seconds"),)))
    method = (
        "the set-up of a test, as a new process of pytest reports it in steps of 10 ms. A cluster "
        "includes all imports. For a namespace, an earlier test has started the shared node."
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
