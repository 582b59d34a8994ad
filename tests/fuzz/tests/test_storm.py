"""Short storms of bad input on a real cluster: honest clients still get right answers, and no
process ends or grows without limit.
"""

import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.fuzz.storm_trial import StormResult, measure_storm
from tests.fuzz.storms import CLIENT_STORMS, MEMBER_STORMS, STRANGER_STORMS, Storm
from tests.system.bad_input.cluster import Cluster, running_cluster
from tests.tiers import sample

SECONDS = 1.5


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """Run a cluster in a directory with a short path, which the unix sockets of the nodes need."""
    directory = Path(tempfile.mkdtemp(prefix="kvp2p-")).resolve()
    try:
        with running_cluster(directory) as made:
            yield made
    finally:
        shutil.rmtree(directory)


@pytest.mark.parametrize(
    ("before_ms", "during_ms", "is_slow"),
    [
        ((5.0, 50.0), (15.0, 600.0), False),
        ((0.5, 2.0), (15.0, 600.0), False),
        ((5.0, 50.0), (60.0, 600.0), True),
        ((5.0, 50.0), (15.0, 2_000.0), True),
        ((40.0, 400.0), (60.0, 2_000.0), False),
    ],
)
def test_storm_is_too_slow_in_comparison_with_the_time_before(
    before_ms: tuple[float, float], during_ms: tuple[float, float], is_slow: bool
) -> None:
    result = StormResult("a storm", before_ms, during_ms, 100, 0.0, ())
    assert (result.is_slow, "TOO SLOW" in result.line()) == (is_slow, is_slow)


@pytest.mark.slow
@pytest.mark.parametrize(
    "storms",
    sample([MEMBER_STORMS, STRANGER_STORMS, CLIENT_STORMS], in_ci=[MEMBER_STORMS]),
    ids=["members", "strangers", "clients"],
)
@pytest.mark.long
def test_honest_clients_get_right_answers_during_a_storm(
    cluster: Cluster, storms: dict[str, Storm]
) -> None:
    result = measure_storm(cluster, storms, SECONDS)
    assert result.faults == (), result.line()
    assert result.operations > 0
