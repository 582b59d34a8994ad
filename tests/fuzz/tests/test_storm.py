"""Short storms of bad input on a real cluster: honest clients still get right answers, and no
process ends or grows without limit.
"""

import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.fuzz.storm_trial import measure_storm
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
