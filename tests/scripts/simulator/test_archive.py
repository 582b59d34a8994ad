"""Runs with an archive keep their promises, and find each planted bug of the archive."""

from __future__ import annotations

from itertools import product

import pytest

from kvp2p.core.archive.uploader import UploaderSettings
from scripts.programs.simulate.run_seeds import run_seed
from scripts.simulator.archive.hosts import ArchiverHost
from scripts.simulator.archive.simulation import BUCKET_FAULTS, ArchivePlan, ArchiveSimulation
from scripts.simulator.cluster import ClusterPlan
from scripts.simulator.planted_bugs import PLANTED_ARCHIVE_BUGS
from scripts.simulator.run_plan import RunPlan
from scripts.simulator.simulation import Part, Report
from scripts.simulator.workload import WorkloadPlan

pytestmark = pytest.mark.slow

SECONDS = 30.0
SETTINGS = UploaderSettings(check_ms=2_000, removal_delay_ms=0, replay_bytes_min=300_000)


def short_run(seed: int, bug: type[ArchiverHost] = ArchiverHost, nodes: int = 1) -> Report:
    """Run members without faults of their own, and a bucket with all faults."""
    clients = WorkloadPlan(sessions=1, keys=4, chunked_share=0.3, expiry_share=0.0)
    plan = RunPlan(ClusterPlan(nodes=nodes, voters=nodes), clients, (), SECONDS)
    part = Part(SECONDS, frozenset(), frozenset(product((1,), range(1_000))))
    archive = ArchivePlan(SETTINGS, retention_s=10, kinds=BUCKET_FAULTS)
    return ArchiveSimulation(seed, plan=plan, archive_plan=archive, part=part, bug=bug).run()


def test_faults_of_the_bucket_leave_no_gap_and_no_wrong_restore() -> None:
    report = short_run(1, nodes=3)
    assert report.violations == ()
    assert report.archive["gaps"] == 0
    assert min(report.archive[what] for what in ("restores", "removals", "failed requests")) > 0


@pytest.mark.long
def test_seed_with_an_archive_gives_the_same_good_run_twice() -> None:
    first, second = run_seed(2, None), run_seed(2, None)
    assert first.violations == ()
    assert first.archive["restores"]
    assert first.trace_digest == second.trace_digest


@pytest.mark.long
@pytest.mark.parametrize("name", PLANTED_ARCHIVE_BUGS)
def test_planted_bug_of_the_archive_breaks_its_promise(name: str) -> None:
    bug = PLANTED_ARCHIVE_BUGS[name]
    claims = (one.claim for seed in range(20) for one in short_run(seed, bug).violations)
    assert any((bug.__doc__ or "").endswith(f"[{claim}].") for claim in claims)
