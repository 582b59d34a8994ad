"""The imports of a starting node, which cost processor time at each restart."""

import json
import sys
from pathlib import Path

import pytest

from kvp2p.server.offline.data_directory import create_cluster
from tests.programs import run_program

pytestmark = pytest.mark.long

PROGRAM = """
import json, sys
from pathlib import Path
from kvp2p.runtime.config import load_config
from kvp2p.runtime import log_output
from kvp2p.server.supervisor import main

config = load_config(Path(sys.argv[1]) / "kvp2p.toml")
for spec in main.child_specs(config, main.ExitStack()):
    spec.prepare()
for form in ("console", "json"):
    log_output.configure("info", form, "supervisor")
    log_output.get_logger("kvp2p.supervisor").info("serving")
before = sorted(sys.modules)
import asyncio, rich.console
print(json.dumps([before, asyncio.__file__ is not None, hasattr(rich.console, "Console")]))
"""
# Only the command line, coloured logs, the api process or the archiver need these modules.
UNWANTED = {
    "click",
    "httpcore2",
    "rich",
    "pygments",
    "asyncio",
    "starlette",
    "hypercorn",
    "h2",
    "obstore",
    "tomlkit",
    "prometheus_client",
}


def test_supervisor_imports_only_modules_that_node_and_gateway_need(tmp_path: Path) -> None:
    directory = create_cluster(tmp_path / "n1", "n1").directory
    # The supervisor creates its sockets in its working directory.
    done = run_program([sys.executable, "-c", PROGRAM, directory], cwd=directory)
    assert done.returncode == 0, done.stderr
    assert done.stderr.count("serving") == 2
    imported, *can_import_later = json.loads(done.stdout)
    modules = {name.partition(".")[0] for name in imported}
    assert modules >= {"trio", "lmdb", "httptools", "structlog"}
    assert not modules & UNWANTED
    assert can_import_later == [True, True]
