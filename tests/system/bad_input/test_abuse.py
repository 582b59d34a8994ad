"""Slow clients and many clients at once do not harm honest clients of the same gateway."""

import resource
from collections.abc import Iterator
from dataclasses import dataclass

import pytest
import trio

from tests.system.bad_input.abuse_plays import PLAYS, TOGETHER
from tests.system.bad_input.abuse_table import ABUSE
from tests.system.bad_input.cluster import Cluster, Figures, NodeState
from tests.system.bad_input.rows import PlayRow

pytestmark = pytest.mark.slow

ROWS = [pytest.param(row, id=row.what) for row in ABUSE]
DESCRIPTORS = 4_096
# By how much the memory of a process may grow. A gateway may hold 64 MiB of unfinished bodies; a
# thousand connections or ten unread responses need far less.
GROWN_MIB_MAX = 64.0


@dataclass
class Acted:
    """The results of rows that ran at the same time."""

    endings: dict[str, str]
    figures: Figures
    before: dict[str, NodeState]
    after: dict[str, NodeState]


@pytest.fixture(scope="module", autouse=True)
def enough_descriptors() -> Iterator[None]:
    """Allow a thousand open connections in this process."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = DESCRIPTORS if hard == resource.RLIM_INFINITY else min(hard, DESCRIPTORS)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, wanted), hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def act_out(cluster: Cluster, *names: str) -> Acted:
    """Run rows at the same time, and return what the honest clients saw."""
    endings: dict[str, str] = {}

    async def act(name: str) -> None:
        endings[name] = await PLAYS[name](cluster)

    async def act_all() -> None:
        async with trio.open_nursery() as nursery:
            for name in names:
                nursery.start_soon(act, name)

    before = cluster.look_everywhere()
    with cluster.watched() as window:
        trio.run(act_all)
    assert window.figures is not None
    return Acted(endings, window.figures, before, cluster.look_everywhere())


@pytest.fixture(scope="module")
def together(bad_input_cluster: Cluster) -> Acted:
    """Run the rows that mostly wait at the same time."""
    return act_out(bad_input_cluster, *sorted(TOGETHER))


@pytest.mark.parametrize("row", ROWS)
@pytest.mark.long
def test_slow_or_many_clients_end_as_documented_and_delay_no_honest_client(
    cluster: Cluster, together: Acted, row: PlayRow
) -> None:
    acted = together if row.play in TOGETHER else act_out(cluster, row.play)
    assert acted.endings[row.play] == row.ends
    cluster.assert_unharmed(acted.figures, grown_mib_max=GROWN_MIB_MAX)
    for name, state in acted.before.items():
        # Some rows of the table write these two keys and delete them again. Deleted keys stay in
        # the store as tombstones. No other key may be new.
        assert {key for _, key in acted.after[name].keys} - {key for _, key in state.keys} <= {
            b"dripped",
            b"unread",
        }
