"""A member and an edge run from a copy of the package, whose files an upgrade then replaces."""

import os
import re
import shutil
import signal
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

import pytest

from kvp2p.version import __version__
from scripts.programs import ROOT
from scripts.programs.cluster.node import Node
from tests.system.cluster.rig import kvp2p_at
from tests.system.edges.rig import EdgeCluster, edge_cluster
from tests.waiting import wait_until

LIBRARIES = ("starlette", "prometheus_client", "obstore")


def replace_files(package: Path) -> None:
    """Replace a package as pip does. Each new module ends the process that imports it."""
    names = [path.relative_to(package) for path in package.rglob("*") if path.is_file()]
    shutil.rmtree(package)
    for name in names:
        if not {"__pycache__", "openapi"} & set(name.parts):  # one folder is gone for good
            (package / name).parent.mkdir(parents=True, exist_ok=True)
            (package / name).write_text("import os; os._exit(99)  # the next release\n")


def kill_and_await(node: Node, role: str) -> None:
    before = node.pids()[role]
    os.kill(before[0] if role == "gateways" else before, signal.SIGKILL)
    wait_until(lambda: node.pids()[role] not in (before, None, [None]))


@pytest.fixture
def installation(short_tmp_path: Path) -> Path:
    folder = short_tmp_path / "installed"
    shutil.copytree(ROOT / "kvp2p", folder / "kvp2p", ignore=shutil.ignore_patterns("docs"))
    for library in LIBRARIES:
        spec = find_spec(library)
        assert spec is not None
        shutil.copytree(Path(spec.origin or "").parent, folder / library)
    return folder


@pytest.fixture
def cluster(installation: Path) -> Iterator[EdgeCluster]:
    """Its nodes import from the installation first. Commands do not."""
    with edge_cluster() as running:
        for node in (running.member, running.join_edge("till")):
            assert node.stop() == 0
            node.launch(variables={"PYTHONPATH": str(installation)})
            node.wait_until_ready()
        yield running


@pytest.mark.slow
@pytest.mark.long
def test_nodes_keep_their_release_and_refuse_replaced_libraries(
    cluster: EdgeCluster, installation: Path, short_tmp_path: Path
) -> None:
    member, edge = cluster.member, cluster.node("till").with_token(cluster.limited_token)
    assert edge.pids()["api"] is None
    supervisors = [node.pids()["supervisor"] for node in (member, edge)]
    replace_files(installation / "kvp2p")

    # Each process that starts now, and each import in a function, gets the old release.
    for role in ("node", "gateways", "api", "publisher"):
        kill_and_await(member, role)
    member.wait_until_ready()
    member.status()  # the api process now compiles its modules, and a command would wait less long
    archive = ("archive", "start", (short_tmp_path / "archive").as_uri())
    kvp2p_at(member, *archive, "--key", f"file:{short_tmp_path}/key")
    wait_until(lambda: member.pids()["archiver"] and any(short_tmp_path.glob("archive/*/*")))
    cluster.admin.put("menu", "soup", b"leek")
    wait_until(lambda: edge.ask("GET", "/v1/menu/soup").body == b"leek")
    for node in (member, edge):
        assert node.ask("GET", "/openapi.json").document["info"]["version"] == __version__
        page = node.ask("GET", "/console/").body
        assert page == (ROOT / "kvp2p/console/index.html").read_bytes()
        assert node.ask("GET", "/kvp2p.js").body == (ROOT / "kvp2p/client/js/kvp2p.js").read_bytes()

    # A library cannot be kept: not in a request, not in the api process, and not in another child.
    for library in LIBRARIES:
        replace_files(installation / library)
    advice = "was replaced after this node had started .* restart the node"
    refused = member.ask("GET", "/metrics")
    assert refused.status == 503
    assert re.search(f"prometheus_client {advice}", refused.document["error"]["message"])
    os.kill(member.pids()["archiver"], signal.SIGKILL)
    wait_until(lambda: re.search(f"child_failed.*obstore {advice}", member.log.read_text()))
    for node in (member, edge):
        kill_and_await(node, "api")
        assert node.ask("GET", "/admin/v1/status").status == 503
        status = node.command("status")
        assert status.returncode != 0
        assert re.search(f"starlette {advice}", status.stdout + status.stderr)
    cluster.admin.put("menu", "soup", b"pea")
    wait_until(lambda: edge.ask("GET", "/v1/menu/soup").body == b"pea")

    assert [node.pids()["supervisor"] for node in (member, edge)] == supervisors
    assert not re.search(
        r"exit_status\W+99|Traceback", member.log.read_text() + edge.log.read_text()
    )
