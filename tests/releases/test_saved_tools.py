"""This release reads what the commands of each release have left behind."""

import json
from pathlib import Path

import pytest

from kvp2p.tools.workers.release import read_release
from scripts.programs.cluster.node import run_kvp2p
from tests.releases import saved_files
from tests.releases.saved_files import (
    HOST,
    MEMBERS,
    OLD_FILES,
    OUTBOX,
    RUN_OPTIONS,
    STAGES,
    TOOLS,
    VARIABLES,
    releases_with,
    saved_folder,
)
from tests.system.cluster.rig import free_ports, kvp2p_at
from tests.system.edges.rig import empty_cluster

WITHOUT_RUN_STATE_AND_WORKERS = ("0.2.0", "0.2.1")
WITH_ALL_TOOLS = [
    name for name in releases_with(TOOLS) if name not in WITHOUT_RUN_STATE_AND_WORKERS
]


def restore(backup: Path, node: Path) -> None:
    done = run_kvp2p(None, ["restore", backup, node, "--lead-alone"], {})
    assert done.returncode == 0, done.stderr
    saved_files.move_in(node)


def test_each_release_after_the_first_has_the_files() -> None:
    assert releases_with(TOOLS) == releases_with(OUTBOX) == saved_files.RELEASES[1:]


@pytest.mark.long
@pytest.mark.parametrize("release", releases_with(TOOLS))
def test_interrupted_rollout_is_undone(release: str, short_tmp_path: Path) -> None:
    saved_files.unpack(release, short_tmp_path, TOOLS)
    restore(short_tmp_path / "rollout.backup", short_tmp_path / "new")
    with empty_cluster(short_tmp_path, (short_tmp_path / "admin_token").read_text()) as cluster:
        node = cluster.adopt("new")
        node.start()
        status = json.loads(kvp2p_at(node, "rollout", "--status", "--json").stdout)
        assert [stage["phase"] for stage in status["stages"]] == ["baking", "waiting"]
        kvp2p_at(node, "rollout", "--undo", "--stage", STAGES[0])
        with node.client() as client:
            for stage in STAGES:
                values = {key.name: client.get(stage, key.name) for key in client.list(stage)}
                assert values == {name: text.encode() for name, text in OLD_FILES.items()}


@pytest.mark.long
@pytest.mark.parametrize("release", WITH_ALL_TOOLS)
def test_run_starts_from_its_state_file(release: str, tmp_path: Path) -> None:
    saved_files.unpack(release, tmp_path, TOOLS)
    url = f"http://{HOST}:{free_ports()['data_port']}"  # no node answers there
    options = (*RUN_OPTIONS, "--state-file", tmp_path / "run.json", "--timeout", 1)
    at_node = {"KVP2P_URL": url, "KVP2P_TOKEN": (tmp_path / "admin_token").read_text()}
    done = run_kvp2p(None, ["run", *options, "--", "printenv", *VARIABLES], at_node)
    assert (done.returncode, done.stdout.splitlines()) == (0, [*VARIABLES.values()]), done.stderr


@pytest.mark.parametrize("release", WITH_ALL_TOOLS)
def test_workers_release_has_its_modules_and_bindings(release: str, tmp_path: Path) -> None:
    saved_files.unpack(release, tmp_path, TOOLS)
    worker = read_release(tmp_path / "worker")
    assert [module.type for module in worker.modules] == ["esModule", "text"]
    assert {name: (found.type, found.value) for name, found in worker.bindings.items()} == {
        "CITY": ("text", "Berlin"),
        "PRICES": ("json", '{"tea": 420}'),
        "MENU": ("kv", ""),
        "ASSETS": ("assets", ""),
    }
    assert worker.assets is not None
    assert worker.assets.html_handling == "none"


@pytest.mark.long
@pytest.mark.parametrize("release", releases_with(OUTBOX))
def test_outbox_export_is_imported_and_no_write_counts_twice(
    release: str, short_tmp_path: Path
) -> None:
    """The cluster has applied the first waiting write (+100), but not the second one (+1 000)."""
    expected = saved_files.unpack(release, short_tmp_path)
    ports = saved_files.move_in(short_tmp_path / MEMBERS[0])
    saved_files.move_in(short_tmp_path / MEMBERS[1], join=[f"wss://{HOST}:{ports['mesh_port']}"])
    with empty_cluster(short_tmp_path, expected["admin_token"]) as cluster:
        members = [cluster.adopt(name) for name in MEMBERS]
        for member in members:
            member.launch()
        cluster.control.wait_until_ready(*MEMBERS)
        # The exit status is 3, because the file also has a rejected write.
        kvp2p_at(members[0], "outbox", "import", "edge", saved_folder(release) / OUTBOX, status=3)
        total = members[0].ask("GET", "/v1/orders/cents", KV_Consistency="linearizable")
        assert int(total.body) == expected["queued_cents"] - 1_000  # that of the other edge waits
