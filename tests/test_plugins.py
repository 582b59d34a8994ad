"""A run of pytest prints the processor time of each folder, and keeps the logs of a failed test."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from scripts.programs import ROOT
from tests.node_logs import KEPT

pytestmark = pytest.mark.long

CONFTEST = """
from tests import node_logs
from tests.early_failures import EarlyFailures
from tests.processor_time import ProcessorTime

def pytest_configure(config):
    config.pluginmanager.register(node_logs)
    config.pluginmanager.register(EarlyFailures(config))
    config.pluginmanager.register(ProcessorTime())
"""
COMPUTES_IN_A_CHILD = """
import subprocess, sys

def test_child_computes():
    program = "import time\\nwhile time.process_time() < 1: pass\\nprint()"
    subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE).stdout.readline()
"""
FAILS_BESIDE_A_NODE = """
import pathlib, tempfile, pytest
from tests.node_logs import folder_for_nodes

@pytest.fixture
def log():
    with tempfile.TemporaryDirectory() as folder:
        pathlib.Path(folder, "n1").mkdir()
        yield pathlib.Path(folder, "n1/log")

@pytest.mark.parametrize("outcome", ["passes", "fails"])
def test_node(log, outcome):
    log.write_text(f"the node {outcome}")
    assert outcome == "passes"

def test_own_node():
    with folder_for_nodes() as folder:
        (folder / "log").write_text("its own node fails")
        assert False
"""


def test_run_shows_the_time_of_each_folder_and_keeps_the_logs_of_a_failure(tmp_path: Path) -> None:
    files = {
        "pytest.ini": "",
        "conftest.py": CONFTEST,
        "suite/busy/test_busy.py": COMPUTES_IN_A_CHILD,
        "suite/failing/test_failing.py": FAILS_BESIDE_A_NODE,
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "--numprocesses", "1"],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert "2 failed, 2 passed" in done.stdout
    progress, _, _ = done.stdout.partition("= FAILURES =")
    assert "test_failing.py::test_own_node" in progress
    seconds = {name: int(time) for time, name in re.findall(r"(\d+) s  (\S+)", done.stdout)}
    assert seconds.keys() == {"(collection)", "suite/busy", "suite/failing", "all"}
    assert seconds["suite/busy"] >= 1
    kept = sorted(log.read_text() for log in (tmp_path / KEPT).rglob("log"))
    assert kept == ["its own node fails", "the node fails"]
    assert "\nthe node fails\n" in done.stdout
