"""`scripts/soak` for a few seconds on real processes, and how it keeps its samples."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from scripts.programs.cluster.cluster import Cluster
from tests.soak.main import parse, soak
from tests.soak.samples import COUNT, MEMORY, Samples
from tests.soak.slopes import Point


@pytest.fixture
def directory(short_tmp_path: Path) -> Iterator[Path]:
    """Return a directory for a cluster, and stop the cluster after the test."""
    yield short_tmp_path / "cluster"
    Cluster(directory=short_tmp_path / "cluster").stop()


@pytest.mark.exhaustive
@pytest.mark.deadline_s(300)
async def test_short_soak_samples_every_process_and_fails_without_a_verdict(
    directory: Path,
) -> None:
    arguments = parse(["--minutes", "0.05", "--nodes", "3", "--edges", "2", "--rate", "30"])
    document = await soak(arguments, 1, directory)
    assert document["violations"] == [
        "nothing could be judged, because every series is too short; run 9 minutes or more"
    ]
    series = {(row["node"], row["what"]): row for row in document["series"]}
    for node in ("n1", "n2"):
        for name in ("supervisor", "node", "api", "gateway 1"):
            assert series[node, f"{name} memory"]["last"] > 1
            assert series[node, f"{name} descriptors"]["last"] > 3
            assert series[node, f"{name} threads"]["last"] >= 1
        assert series[node, "store file"]["last"] > 0
        assert series[node, "history"]["last"] < series[node, "store file"]["last"]
        assert series[node, "node tasks"]["last"] > 1
        assert series[node, "log positions"]["last"] > 0
    for role in ("archiver", "bucket"):
        assert series["n1", f"{role} memory"]["last"] > 1
    assert "publisher memory" in {what for _, what in series}, "at a member that an edge has chosen"
    assert series["e1", "node descriptors"]["last"] > 3
    for disk in (("e1", "store file"), ("n1", "other files"), ("cluster", "archive")):
        assert series[disk]["last"] > 0
    assert series["cluster", "bucket"]["last"] > 0
    assert {row["verdict"] for row in document["series"]} == {"too short"}
    assert document["counts"]["joins"] == 1
    assert document["counts"]["queued"] > 0


def test_memory_bound_grows_with_the_rate_of_writes() -> None:
    assert MEMORY.bound_per_hour(100) == pytest.approx(64 * 100 * 3_600 / 1e6)
    assert COUNT.bound_per_hour(1) == COUNT.bound_per_hour(1_000)


def test_longest_life_of_a_process_is_judged_without_its_warm_up() -> None:
    samples = Samples()
    for pid, seconds in ((11, range(4)), (12, range(4, 20)), (13, range(20, 25))):
        for at_s in seconds:
            samples.add("n4", "node memory", MEMORY, pid, at_s, pid)
    (series,) = samples.longest(since_s=6)
    assert series.points == [Point(at_s, 12) for at_s in range(6, 20)]
