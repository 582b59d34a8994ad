"""The fixtures and reports of the plugin, in a project of its own. See also test_wheel.py."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.long
WITH_FIXTURES = """
import kvp2p, pytest

@pytest.mark.parametrize("round", range(2))
def test_namespace_is_empty(kvp2p_namespace, round):
    with kvp2p.Client() as kv:
        assert [found.id for found in kv.namespaces()] == [kvp2p_namespace.id]
        assert list(kv.list(kvp2p_namespace.title)) == []
        kv.put(kvp2p_namespace.title, "left", "behind")
        kv.create_namespace("more")

@pytest.mark.kvp2p_cluster(members=2)
def test_fails(kvp2p_cluster):
    with kvp2p.Client() as kv, kvp2p_cluster.kill("n1"):
        assert kv.health().name == "n3"
"""
WITHOUT_THE_EXTRA = """
import sys

def test_nothing_is_imported():
    loaded = {name for name in sys.modules if name.startswith("kvp2p.")}
    assert loaded == {"kvp2p.version", "kvp2p.testing", "kvp2p.testing.pytest_plugin"}
    sys.modules["lmdb"] = None

def test_needs_a_node(kvp2p_namespace): ...
"""


def report_of(tests: str, folder: Path) -> str:
    (folder / "test_project.py").write_text(tests)
    command = [sys.executable, "-m", "pytest", "--strict-markers", "-W", "error"]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False).stdout


def test_each_test_gets_an_empty_namespace_and_a_failed_one_shows_the_logs(tmp_path: Path) -> None:
    report = report_of(WITH_FIXTURES, tmp_path)
    assert "1 failed, 2 passed" in report
    assert "assert 'n2' == 'n3'" in report
    assert "all_children_ready" in report.partition("Log of kvp2p node n2")[2]


def test_plugin_imports_no_node_and_names_a_missing_extra(tmp_path: Path) -> None:
    report = report_of(WITHOUT_THE_EXTRA, tmp_path)
    assert "1 passed, 1 error" in report
    assert "kvp2p.testing needs more packages; in the clone of kvp2p, run: pip install" in report
