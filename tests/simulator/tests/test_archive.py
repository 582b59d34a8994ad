"""Runs with an archive keep their promises, and find each planted bug of the archive."""

from itertools import product
from unittest.mock import patch

import pytest

from kvp2p.core.archive.uploader import UploaderSettings
from tests.simulator.clients.workload import WorkloadPlan
from tests.simulator.features.archive import feature
from tests.simulator.features.archive.feature import ArchivePlan
from tests.simulator.features.archive.hosts import ArchiverHost
from tests.simulator.features.archive.weather import weather_kinds
from tests.simulator.planted_bugs import PLANTED_ARCHIVE_BUGS
from tests.simulator.run_plan import RunPlan
from tests.simulator.simulation import Part, Report, Simulation
from tests.simulator.tests.bug_runs import claim_of, shows_bug
from tests.simulator.world.cluster import ClusterPlan
from tests.tiers import sample

pytestmark = pytest.mark.long

SECONDS = 30.0
SETTINGS = UploaderSettings(check_ms=2_000, removal_delay_ms=0, replay_bytes_min=300_000)


def short_run(seed: int, bug: type[ArchiverHost] = ArchiverHost, nodes: int = 1) -> Report:
    """Run members without faults of their own, and a bucket with all faults."""
    clients = WorkloadPlan(sessions=1, keys=4, chunked_share=0.3, expiry_share=0.0)
    plan = RunPlan(
        ClusterPlan(nodes=nodes, voters=nodes),
        clients,
        (),
        SECONDS,
        ("archive", *weather_kinds("archive")),
    )
    part = Part(SECONDS, frozenset(), frozenset(product((1,), range(1_000))))
    with patch.object(feature, "draw_archive", return_value=ArchivePlan(SETTINGS, retention_s=10)):
        return Simulation(seed, plan=plan, part=part, host_type=bug).run()


def test_faults_of_the_bucket_leave_no_gap_and_no_wrong_restore() -> None:
    report = short_run(1, nodes=3)
    assert report.violations == ()
    assert report.features["archive"]["gaps"] == 0
    assert min(report.features["archive"][what] for what in ("restores", "removals")) > 0
    assert report.fired.keys() & weather_kinds("archive")


@pytest.mark.parametrize("name", sample(PLANTED_ARCHIVE_BUGS, in_ci=["segment lacks a chunk"]))
def test_planted_bug_of_the_archive_breaks_its_promise(name: str) -> None:
    bug = PLANTED_ARCHIVE_BUGS[name]
    assert any(shows_bug(short_run(seed, bug), name, claim_of(bug)) for seed in range(20))
