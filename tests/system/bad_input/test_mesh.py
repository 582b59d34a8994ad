"""A node ends the link of every bad peer as documented, logs the reason, and keeps its data."""

import re
import time
from dataclasses import dataclass

import pytest
import trio

from tests.system.bad_input import certificate_plays, join_plays, mesh_plays
from tests.system.bad_input.cluster import Cluster, NodeState
from tests.system.bad_input.mesh_table import MEMBERS, MESH_GROUPS
from tests.system.bad_input.rows import PlayRow
from tests.waiting import until

pytestmark = pytest.mark.long

ROWS = [
    pytest.param(row, id=f"{group}: {row.what}")
    for group, rows in MESH_GROUPS.items()
    for row in rows
]
PLAYS = mesh_plays.PLAYS | certificate_plays.PLAYS | join_plays.PLAYS
SLOW = mesh_plays.SLOW | certificate_plays.SLOW
CHANGING = join_plays.CHANGING
# By how much the memory of a process may grow. This is an estimate: the process needs memory for
# the bytes that a peer may send ahead, and for the data that the peer requests.
GROWN_MIB_MAX = 32.0
# Nodes log these events at most once in 10 s for each reason (kvp2p/net/rate_limited_log.py).
TOLD_SELDOM = ("handshake_refused", "dial_failed", "join_refused")
# Log events that no input may cause. They report bugs, dead processes, and stores that differ.
FAULTS = (
    "connection_failed",
    "read_failed",
    "store_failed",
    "child_died",
    "child_ended",
    "child_cannot_run",
    "diverged",
)


@pytest.fixture(scope="module")
def began(bad_input_cluster: Cluster) -> float:
    """Return the time when these tests began."""
    return time.monotonic()


@dataclass
class Acted:
    """The results of rows that ran at the same time."""

    endings: dict[str, str]
    before: dict[str, NodeState]
    after: dict[str, NodeState]
    log_ends: dict[str, int]  # where each node's log ended before the rows ran


async def act_out(cluster: Cluster, *names: str) -> Acted:
    """Run rows at the same time."""
    endings: dict[str, str] = {}

    async def act(name: str) -> None:
        endings[name] = await PLAYS[name](cluster)

    before = cluster.look_everywhere()
    log_ends = {name: cluster.log_end(name) for name in before}
    async with trio.open_nursery() as nursery:
        for name in names:
            nursery.start_soon(act, name)
    return Acted(endings, before, cluster.look_everywhere(), log_ends)


@pytest.fixture(scope="module")
def slow(bad_input_cluster: Cluster, began: float) -> Acted:
    """Run the rows that mostly wait for a timeout at the same time."""
    return trio.run(act_out, bad_input_cluster, *sorted(SLOW))


def pattern(shown: str) -> re.Pattern[str]:
    """Return a pattern for a text of the table. An ellipsis in the text matches anything."""
    return re.compile(re.escape(shown).replace("…", ".*"), re.DOTALL)


async def assert_logged(cluster: Cluster, line: str, acted: Acted) -> None:
    """Wait until a node has logged `line` since the rows began.

    Nodes log the lines of TOLD_SELDOM only at intervals, so for these an older line counts too.
    When several rows that ran at the same time expect the same line, the node must have logged it
    once for each of them.
    """
    name, _, told = line.rpartition(": ") if line.startswith("n2: ") else ("n1", "", line)
    wanted = pattern(told)
    since = 0 if told.startswith(TOLD_SELDOM) else acted.log_ends[name]
    times = sum(row.log == line for row in MEMBERS if row.play in acted.endings)

    def is_logged() -> bool:
        return sum(bool(wanted.match(line)) for line in cluster.log_lines(name, since)) >= max(
            1, times
        )

    with trio.move_on_after(20):
        await until(is_logged)
        return
    raise AssertionError(
        f"{name} has not logged {told!r} {max(1, times)} times: {cluster.log_lines(name, since)}"
    )


@pytest.mark.parametrize("row", ROWS)
async def test_link_of_a_bad_peer_ends_as_documented_and_changes_nothing(
    cluster: Cluster, began: float, slow: Acted, row: PlayRow
) -> None:
    acted = slow if row.play in SLOW else await act_out(cluster, row.play)
    assert pattern(row.ends).fullmatch(acted.endings[row.play]), acted.endings
    if row.log:
        await assert_logged(cluster, row.log, acted)
    if row.play in CHANGING:
        with trio.fail_after(30):
            await until(cluster.equal_hashes)  # later rows must not see the changes arrive
    else:
        assert acted.after == acted.before


async def test_nodes_are_equal_and_linked_and_no_process_has_ended(
    cluster: Cluster, began: float
) -> None:
    with trio.fail_after(30):
        await until(cluster.equal_hashes)
    for name, status in cluster.statuses().items():
        assert (status["ready"], status["diverged"]) == (True, False), name
        assert {"n1", "n2"} <= {member["name"] for member in status["members"] if member["linked"]}
        lines = cluster.log_lines(name)
        assert any(line.startswith("link_up") for line in lines), "its log is read"
        assert not [line for line in lines if line.startswith(FAULTS)]
    # The only link of n2 is that to n1.
    assert not [line for line in cluster.log_lines("n2") if line.startswith("link_down")]


def test_honest_clients_were_not_affected_by_bad_peers(cluster: Cluster, began: float) -> None:
    cluster.assert_unharmed(cluster.figures(began, time.monotonic()), grown_mib_max=GROWN_MIB_MAX)
