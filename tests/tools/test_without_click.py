"""A program uses the tools without the command line. It is the example of tools/DESIGN.md."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from kvp2p import Client
from tests.system.cluster.rig import running_cluster
from tests.system.delivery.rig import files_in, write_files
from tests.waiting import WAIT_S

IMPORTS_ALL_TOOLS = """
import importlib, pathlib, sys
sys.modules["click"] = sys.modules["kvp2p.cli"] = None
import kvp2p
package = pathlib.Path(kvp2p.__file__).parent
for file in package.glob("tools/**/*.py"):
    importlib.import_module(".".join(file.relative_to(package.parent).with_suffix("").parts))
"""
LISTS_PARTS_OF_A_NODE = """
parts = ("kvp2p.store", "kvp2p.runtime", "kvp2p.http", "kvp2p.server", "kvp2p.testing")
print(*(name for name in sys.modules if name.startswith(parts)), end="")
"""


@pytest.mark.long
def test_program_imports_a_directory_and_syncs_it_without_click(tmp_path: Path) -> None:
    design = (Path(__file__).parents[2] / "kvp2p/tools/DESIGN.md").read_text()
    example = design.partition("```python\n")[2].partition("```")[0]
    files = {"theme": b"dark", "db/host": b"10.0.0.7"}
    write_files(tmp_path / "config", files)
    with running_cluster(1) as cluster, Client(cluster.urls, cluster.token) as kv:
        kv.create_namespace("settings")
        kv.put("settings", "stale", "1")
        done = subprocess.run(
            [sys.executable, "-c", IMPORTS_ALL_TOOLS + example + LISTS_PARTS_OF_A_NODE],
            cwd=tmp_path,
            env=os.environ | {"KVP2P_URL": cluster.urls[0], "KVP2P_TOKEN": cluster.token},
            capture_output=True,
            text=True,
            timeout=2 * WAIT_S,
            check=False,
        )
        assert (done.returncode, done.stdout) == (0, ""), done.stderr
        assert {key.name for key in kv.list("settings", linearizable=True)} == files.keys()
    assert files_in(tmp_path / "copy") == files
