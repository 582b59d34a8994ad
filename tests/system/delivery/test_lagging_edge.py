"""Programs that have a repair on their disk restart at an edge that still has the mistake."""

import json
import os
import re
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from scripts.programs.cluster.cluster import Cluster
from scripts.programs.third_party.installing import has_node
from tests.client.rig import javascript
from tests.system.cluster.rig import running_cluster
from tests.system.delivery.rig import Fleet
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long]

HAS_JAVASCRIPT = has_node() or os.environ.get("CI") == "true"
KEYS = ("menu", "--prefix", "env/", "--quiet-ms", 0)
PROGRAM = ("--", "sh", "-c", 'echo "$MODE$BAD"')


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with running_cluster(1, has_faults=True) as running:
        yield running


@pytest.fixture
def fleet(cluster: Cluster, short_tmp_path: Path) -> Iterator[Fleet]:
    with ExitStack() as stack:
        yield Fleet(cluster.node("n1").url, cluster.token, short_tmp_path, stack)


def has_position(file: Path) -> bool:
    return bool(json.loads(file.read_text()).get("position"))


def start_all(fleet: Fleet, cluster: Cluster, node: str) -> set[str]:
    """Start a program in each way, and return the settings that they have got."""
    url = cluster.node(node).url
    once = fleet.start("sync", *KEYS, "--url", url, "--to", "till", "--once")
    run = fleet.start("run", *KEYS, "--url", url, "--state-file", "env.json", *PROGRAM)
    with cluster.client(node) as client:
        mirror = client.mirror("menu", "env/", file=fleet.folder / "python.json")
        found = {(mirror["env/MODE"] + mirror.get("env/BAD", b"")).decode()}
        wait_until(lambda: has_position(fleet.folder / "python.json"))
    if HAS_JAVASCRIPT:
        file = json.dumps(str(fleet.folder / "node.json"))
        setup = f"const m = await kv.mirror('menu', 'env/', {{ file: {file} }});"
        with javascript([url], cluster.token, setup) as evaluate:
            found.add(evaluate("m.get('env/MODE').text() + (m.get('env/BAD')?.text() ?? '')"))
            wait_until(lambda: has_position(fleet.folder / "node.json"))
    once.ends_with(0)
    files = fleet.files("till")
    return found | {(files["MODE"] + files.get("BAD", b"")).decode(), run.ends_with(0).split()[-1]}


def forget_positions(folder: Path) -> None:
    """Make the files as 0.3.0 has written them."""
    for file in (*folder.glob("*.json"), folder / "till/..kvp2p/record"):
        text, count = re.subn(r', ?"positions?": ?(\{.*?\}|".*?")', "", file.read_text())
        assert count == 1, file
        file.write_text(text)


def test_restart_at_a_lagging_edge_keeps_the_newer_state(fleet: Fleet, cluster: Cluster) -> None:
    fleet.kv.create_namespace("menu")
    edge = cluster.add_edge(read=["menu"])
    fleet.kv.put_many("menu", {"env/MODE": "good", "env/BAD": "+bad"})
    cluster.wait_until_current(edge)
    with ExitStack() as stack:
        with cluster.partition(edge):
            # A repair by a delete leaves no key with a newer version.
            fleet.kv.delete("menu", "env/BAD")
            assert start_all(fleet, cluster, "n1") == {"good"}
            forget_positions(fleet.folder)
            assert start_all(fleet, cluster, "n1") == {"good"}
            assert start_all(fleet, cluster, edge.name) == {"good"}

            reload = ("--reload", "ls {} >> loaded")
            machine = fleet.start("sync", *KEYS, "--url", edge.url, "--to", "till", *reload)
            machine.wait_for("behind the state that this program has")
            client = stack.enter_context(edge.client())
            mirror = client.mirror("menu", "env/", file=fleet.folder / "python.json")
            seen: list[object] = []
            mirror.on_change(seen.append)
            assert client.get("menu", "env/BAD") == b"+bad"
            fleet.kv.put("menu", "env/MODE", "better")
        wait_until(lambda: fleet.files("till") == {"MODE": b"better"} and seen)
    assert seen == [{"env/MODE": b"better"}]
    assert "BAD" not in wait_until(lambda: loaded_in(fleet.folder))
    files = list(fleet.folder.glob("*.json"))
    assert {file.stat().st_mode & 0o777 for file in files} == {0o600}


def loaded_in(folder: Path) -> str:
    return (folder / "loaded").read_text() if (folder / "loaded").exists() else ""
