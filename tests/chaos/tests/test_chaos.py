"""Real clusters keep their promises in short chaos runs, and during a rolling upgrade."""

import json
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from kvp2p.version import CLUSTER_VERSIONS
from scripts.programs import ROOT
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.other_commits import has_history, read_releases
from tests.chaos.chaos_run import WATCHERS, run
from tests.chaos.faults.fault_plan import (
    BUCKET_KINDS,
    EDGE_KINDS,
    KINDS,
    SILENT_KINDS,
    Kind,
    any_node,
    leader,
    leader_or_any,
    no_node,
    one_side,
)
from tests.chaos.presets import Preset
from tests.programs import output_of

pytestmark = [pytest.mark.slow, pytest.mark.deadline_s(300)]

SMALL = Preset(question="", minutes=4 / 60, kinds={}, nodes=3, purge_after_ms=500)


@pytest.fixture
def directory(short_tmp_path: Path) -> Iterator[Path]:
    """Return a directory for a cluster, and stop the cluster after the test."""
    yield short_tmp_path / "cluster"
    Cluster(directory=short_tmp_path / "cluster").stop()


@pytest.mark.long
def test_command_reports_a_run_and_judges_its_history_again(short_tmp_path: Path) -> None:
    chaos = [ROOT / "scripts" / "chaos", "--json"]
    options = ["--only", "move", "--nodes", "3", "--minutes", "0.05", "--seed", "1"]
    document = json.loads(output_of([*chaos, *options, "--dir", short_tmp_path]))
    assert document["violations"] == []
    assert document["faults"] == {"move": 1}
    assert document["outcomes"]["acked"] > 0
    again = json.loads(output_of([*chaos, "--check", short_tmp_path / "history.jsonl"]))
    assert again["outcomes"] == document["outcomes"]


@pytest.mark.long
async def test_no_acknowledged_write_is_lost_when_the_leader_is_lost_with_its_disk(
    directory: Path,
) -> None:
    # The leader moves first, and is lost 2 s later.
    kinds = {"move": Kind(60, (0.0, 0.0), no_node), "lose": Kind(60, (0.3, 0.3), leader)}
    document = await run(replace(SMALL, kinds=kinds, writes_per_s=100), 44, directory)
    assert document["violations"] == []
    assert document["faults"] == {"lose": 1, "move": 1}
    assert document["without_leader_s"]["greatest"] > 1, "nodes wait before they elect a leader"
    load = document["load"]
    assert load["values_read"] == 3 * 400
    lines = (directory.parent / "history.jsonl").read_text().splitlines()
    records = Counter(json.loads(line)["record"] for line in lines)
    assert records["Ended"] == records["Invoked"] == sum(document["outcomes"].values())
    assert records["StoreState"] == 3


@pytest.mark.long
async def test_promises_hold_when_nodes_are_killed_lost_and_cut_off_and_links_reset(
    directory: Path,
) -> None:
    kinds = {
        "kill": Kind(60, (0.3, 0.3), any_node),
        "lose": KINDS["lose"]._replace(hold_s=(0.0, 0.5)),
        "cut": Kind(60, (1.0, 2.0), one_side),
        "reset": KINDS["reset"],
    }
    # With this seed the reset comes before the cut. If the cut came first, the link might already
    # be closed, and could not be reset.
    document = await run(replace(SMALL, kinds=kinds, nodes=5), 2080, directory)
    assert document["violations"] == []
    assert document["faults"] == dict.fromkeys(kinds, 1)
    assert document["rows_compared"] > 0
    assert document["availability"]["looks"] > 0
    assert document["watching"]["finished"] == WATCHERS
    assert document["watching"]["resumes at another node"] > 0


@pytest.mark.exhaustive
@pytest.mark.deadline_s(600)
async def test_each_part_that_falls_silent_is_restarted_or_named(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tests.chaos.chaos_run.SESSIONS", 5)
    monkeypatch.setattr("tests.chaos.chaos_run.WATCHERS", 3)
    kinds = {name: kind._replace(hold_s=(0.0, 0.0)) for name, kind in SILENT_KINDS.items()}
    document = await run(replace(SMALL, kinds=kinds), 1, directory)
    assert document["violations"] == []
    assert document["faults"] == dict.fromkeys(kinds, 1)


@pytest.mark.exhaustive
async def test_busy_cores_and_a_long_pause_restart_no_process(directory: Path) -> None:
    kinds = {"pause": Kind(60, (25.0, 25.0), any_node)}
    document = await run(replace(SMALL, kinds=kinds, is_busy=True), 1, directory)
    assert document["violations"] == []
    assert document["faults"] == {"pause": 1}


@pytest.mark.exhaustive
async def test_promises_hold_at_edges_that_are_killed_cut_off_and_lied_to(directory: Path) -> None:
    names = ("kill_edge", "cut_site", "forge")
    kinds = {name: EDGE_KINDS[name]._replace(hold_s=(1.0, 1.0), amount=(0, 0)) for name in names}
    document = await run(replace(SMALL, kinds=kinds, edges=2, has_bucket=True), 1, directory)
    assert document["violations"] == []
    assert document["faults"] == dict.fromkeys(kinds, 1)
    assert min(document["edges"].values()) > 0
    assert document["outbox"]["queued"] >= 2


@pytest.mark.long
@pytest.mark.deadline_s(1_200)
@pytest.mark.parametrize(
    "has_objects",
    # An archive and a bucket add six processes, and a restore under load.
    [False, pytest.param(True, marks=pytest.mark.exhaustive)],
    ids=["plain", "with an archive and a bucket"],
)
async def test_cluster_is_upgraded_under_load_from_the_release_before(
    directory: Path, has_objects: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The steps take minutes, so a light load is enough. `scripts/chaos` has the full one.
    monkeypatch.setattr("tests.chaos.chaos_run.SESSIONS", 5)
    monkeypatch.setattr("tests.chaos.chaos_run.WATCHERS", 3)
    # A copy without the history can only rehearse the steps, with its own code on both sides.
    old = [*read_releases()][-1] if has_history() else str(ROOT)
    kinds = {"kill_gateway": KINDS["kill_gateway"]}
    preset = replace(SMALL, kinds=kinds, edges=3, has_archive=has_objects, has_bucket=has_objects)
    document = await run(replace(preset, upgrade_from=old), 1, directory)
    assert document["violations"] == []
    expected = {
        "old backups restored": 1,
        "upgrades of members": 5,
        "roll-backs of members": 2,
        "new edge behind old edge": 3,
        "old edge behind new edge": 1,
        "finalized at cluster version": CLUSTER_VERSIONS.newest,
        "edges that queued before their first link": 1,
        "sales passed on by the old edge": 1,
        "failed reads": 0,
    }
    steps = document["upgrade"]
    if steps["from cluster version"] < CLUSTER_VERSIONS.newest:
        expected |= {"early finalize refused": 1, "old member refused to start": 1}
    assert {step: steps.get(step) for step in expected} == expected
    assert steps["reads with several addresses"] > 10
    if has_objects:
        assert steps["rows restored from the old archive"] > 10
        assert document["archive"]["rows restored"] > 10
    assert document["outbox"]["applied"] >= 2
    done = document["old_clients"]
    assert min(done["Client writes"], done["command writes"], done["Replica reads"]) >= 5
    assert "stores too new for the Replica" not in done


@pytest.mark.exhaustive
async def test_cluster_is_restored_with_its_edge_after_all_machines_are_lost(
    directory: Path,
) -> None:
    kinds = {"kill": Kind(60, (0.3, 0.3), leader)}
    document = await run(replace(SMALL, kinds=kinds, edges=1, has_archive=True), 1, directory)
    assert document["violations"] == []
    assert document["archive"]["bucket outages"] > 0
    assert document["archive"]["rows restored"] > 10


@pytest.mark.exhaustive
async def test_commands_keep_their_promises_with_encrypted_stores_and_a_bucket(
    directory: Path,
) -> None:
    names = ("count", "quota", "rename", "undelete", "backup", "encrypt", "far_clock")
    kinds = {name: KINDS[name]._replace(hold_s=(1.0, 1.0)) for name in names}
    preset = replace(SMALL, kinds=kinds, has_bucket=True, is_encrypted=True)
    document = await run(preset, 1, directory)
    assert document["violations"] == []
    assert document["faults"] == dict.fromkeys(kinds, 1)


@pytest.mark.exhaustive
async def test_values_of_a_bucket_stay_right_when_the_object_store_is_killed(
    directory: Path,
) -> None:
    # No move: it would wait for 15 s, until the restarted store takes writes.
    names = ("kill_store", "kill_bucket", "damage_cache")
    kinds = {name: BUCKET_KINDS[name]._replace(hold_s=(0.0, 0.0)) for name in names}
    document = await run(replace(SMALL, kinds=kinds, has_bucket=True), 1, directory)
    assert document["violations"] == []
    assert document["faults"] == dict.fromkeys(kinds, 1)
    assert document["bucket"]["reads with 503"] > 0


@pytest.mark.exhaustive
async def test_nodes_become_equal_when_a_partition_outlasts_the_load(directory: Path) -> None:
    kinds = {"cut": Kind(60, (0.5, 0.5), one_side)}
    preset = replace(SMALL, kinds=kinds, minutes=12 / 60, writes_per_s=100)
    # With this seed there are two partitions, one at the beginning and one in the middle. Each cuts
    # off a follower.
    document = await run(preset, 281, directory)
    assert document["violations"] == []
    last = max(document["load"]["outages"], key=lambda outage: outage["ended_at"])
    assert last["ended_at"] > 12, "the partition must outlast the load"
    assert document["load"]["partition_seconds"] >= 2
    assert document["outcomes"]["unknown"] > 0, "writes at the node that was cut off"


@pytest.mark.exhaustive
async def test_leader_that_sleeps_loses_nothing_and_follows_the_next_one(directory: Path) -> None:
    # The pause takes 6 s, because peers give up a link after 5 s of silence. With this seed it
    # begins after 3.6 s.
    kinds = {"pause": Kind(60, (6.0, 6.0), leader_or_any)}
    document = await run(replace(SMALL, kinds=kinds, writes_per_s=50), 8, directory)
    assert document["violations"] == []
    assert document["faults"] == {"pause": 1}
    assert document["without_leader_s"] is not None, "another node leads"
