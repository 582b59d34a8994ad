"""Ends a run: repairs all links, waits until the nodes are equal, and reads their stores.

It also waits until the nodes have removed all deleted data, and the chunks of lost uploads.
Keeps true: the stores are read even when a step takes too long, so that the report shows how they
differ.
"""

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

import trio

from kvp2p.core.ids import Version, version_epoch
from kvp2p.core.member.large_values.staging import LOST_UPLOAD_MS
from kvp2p.store.reads.replica import Replica
from scripts.programs.cluster.cluster import are_equal
from scripts.programs.failures import CannotError
from tests.chaos.clients.client_sessions import Probes
from tests.chaos.journal import issued_positions
from tests.chaos.target_cluster import NAMESPACE, POLL_SECONDS, TargetCluster
from tests.simulator.checkers.violations import SYSTEM
from tests.simulator.exemptions import Exemption
from tests.simulator.history import Measured, StoreState
from tests.simulator.observers.store_inspection import state_of
from tests.simulator.verdicts import Verdict
from tests.system.cluster.rig import in_thread

WAIT_SECONDS_MAX = 60.0  # for each step
ANSWER_MS_MAX = 5_000  # from the stamp of a write to its answer
EQUAL_AFTER = "equal after ms"  # the name of a `Measured` record
EDGE_ROWS = "rows of an edge compared"  # another one

Statuses = Sequence[Mapping[str, Any]]  # the status documents of all nodes


async def wait_for_final_state(
    target: TargetCluster, probes: Probes, equal_seconds_max: float
) -> None:
    """Repair all links, wait until the nodes are equal, and add their stores to the journal.

    Also wait until the nodes have removed all tombstones, and released all staged chunks.
    """
    await in_thread(target.cluster.mend_links)
    began = trio.current_time()
    journal = target.journal
    with trio.move_on_after(WAIT_SECONDS_MAX) as scope:
        async with trio.open_nursery() as nursery:
            for name in target.names + target.edges:
                nursery.start_soon(probes.write_through, name)
    if scope.cancelled_caught:
        text = f"not every node takes writes {WAIT_SECONDS_MAX:.0f} s after the last repair"
        journal.add_stuck("the cluster", text)
    if await wait_until_equal(target):
        seconds = trio.current_time() - began
        journal.add(Measured(journal.now_ns(), "", EQUAL_AFTER, round(1_000 * seconds), 0))
        if seconds > equal_seconds_max:
            text = f"nodes were equal {seconds:.1f} s after the last repair; usual are "
            journal.add_alarm("the cluster", "C1", f"{text}{equal_seconds_max:g} s", Verdict.SLOW)
    await _wait_for_released_chunks(target)
    await _wait_until(
        target, "purged", lambda statuses: _are_equal(statuses) and all(map(_is_purged, statuses))
    )
    leader = ""
    with suppress(CannotError):  # then the journal has an alarm already
        leader, _ = await target.leader()
    ahead_ms = 0
    if Exemption.MAJORITY_OF_CLOCKS_AHEAD.applies(target.clock_ahead_ms):
        # A wrong clock excuses early expiries only as far as the cluster has followed it.
        ahead_ms = min(target.clock_ahead_ms, journal.stamps_ahead_ms() + ANSWER_MS_MAX)
    for issued in issued_positions(journal.records, ahead_ms):
        journal.add(issued)
    states: list[StoreState] = []
    with trio.move_on_after(WAIT_SECONDS_MAX):
        # A Purge may change some stores while they are read. Then read all of them again.
        while len({(state.position, state.gc_horizon) for state in states}) != 1:
            at_ns = time.monotonic_ns()
            states = [
                replace(await in_thread(_read_store, target, name, at_ns), leads=name == leader)
                for name in target.names
            ]
    for state in states:
        journal.add(state)


async def compare_edges(target: TargetCluster) -> None:
    """Check that each edge becomes ready, with the rows of its namespace and no others."""
    journal = target.journal
    with Replica(target.cluster.node(target.names[0]).directory) as replica:
        namespace = replica.resolve(NAMESPACE).hex()
    for name in target.edges:
        edge = member = None
        status: Mapping[str, Any] = {}
        with trio.move_on_after(WAIT_SECONDS_MAX) as scope:
            while edge is None or member is None or not has_caught_up(member, edge, namespace):
                await trio.sleep(POLL_SECONDS)
                status = await target.status(name)
                if status.get("ready") and not status["pending_values"]:
                    at_ns = time.monotonic_ns()
                    edge = await in_thread(_read_store, target, name, at_ns)
                    member = await in_thread(_read_store, target, target.names[0], at_ns)
        if scope.cancelled_caught or edge is None or member is None:
            text = f"it lacks writes or is not ready {WAIT_SECONDS_MAX:.0f} s after the last repair"
            journal.add_stuck(name, f"{text}: {status}")
            continue
        for text in differences(member, edge, namespace):
            journal.add_alarm(name, "C1", text)
        count = sum(row.namespace == namespace for row in edge.rows)
        journal.add(Measured(journal.now_ns(), name, EDGE_ROWS, count, 0))


def has_caught_up(member: StoreState, edge: StoreState, namespace: str) -> bool:
    """Return whether an edge has the position of a member, or its rows in the same epoch.

    An edge stores the position of a write that is not in its stream only once a minute.
    """
    epochs = {version_epoch(Version(bytes.fromhex(state.position))) for state in (member, edge)}
    has_rows = len(epochs) == 1 and not differences(member, edge, namespace)
    return has_rows or edge.position == member.position


def differences(member: StoreState, edge: StoreState, namespace: str) -> list[str]:
    """Return how the store of an edge differs from one namespace of a member."""
    wanted = {row for row in member.rows if row.namespace == namespace}
    found = {row for row in edge.rows if row.namespace != SYSTEM}
    return [
        *sorted(f"it lacks {row}, which {member.node} has" for row in wanted - found),
        *sorted(f"it must not have {row}" for row in found - wanted),
    ]


async def wait_until_equal(target: TargetCluster) -> bool:
    """Return whether the members become equal. If not, an alarm has their positions and hashes."""
    return await _wait_until(target, "equal", _are_equal)


async def _wait_for_released_chunks(target: TargetCluster) -> None:
    """Wait until no member has staged chunks. After a timeout, the checker of I4 reports them.

    If a peer is lost during an upload, its next hop keeps the chunks for LOST_UPLOAD_MS.
    """
    with trio.move_on_after(LOST_UPLOAD_MS / 1_000 + WAIT_SECONDS_MAX):
        for name in target.names:
            while await in_thread(has_staged_chunks, target, name):  # noqa: ASYNC110  no event
                await trio.sleep(POLL_SECONDS)


def has_staged_chunks(target: TargetCluster, name: str) -> bool:
    """Return whether the store of a node keeps a chunk for an upload or a write."""
    with Replica(target.cluster.node(name).directory) as replica, replica.store.read() as txn:
        return next(txn.staged(), None) is not None


async def _wait_until(
    target: TargetCluster, what: str, condition: Callable[[Statuses], bool]
) -> bool:
    """Wait until a condition holds for the status documents of all nodes.

    If it does not hold within WAIT_SECONDS_MAX, record a violation of liveness, and return False.
    """
    statuses: Statuses = []
    with trio.move_on_after(WAIT_SECONDS_MAX):
        while not statuses or not condition(statuses):
            await trio.sleep(POLL_SECONDS)
            statuses = [await target.status(name) for name in target.names]
        return True
    fields = ("name", "ready", "state_hash", "epoch", "position", "pending_values", "purge")
    found = [[status.get(field) for field in fields] for status in statuses]
    text = f"nodes are not {what} {WAIT_SECONDS_MAX:.0f} s after the last repair: {found}"
    target.journal.add_stuck("the cluster", text)
    return False


def _are_equal(statuses: Statuses) -> bool:
    """Return whether one node leads and all nodes are equal."""
    return sum(status.get("leader") is True for status in statuses) == 1 and are_equal(statuses)


def _is_purged(status: Mapping[str, Any]) -> bool:
    """Return whether a node has no tombstones left."""
    return not status["purge"]["tombstones"]


def _read_store(target: TargetCluster, name: str, at_ns: int) -> StoreState:
    """Read the store of a running node from its file, and its clock as of a monotonic time.

    Stores are read one after the other, but their clocks must be compared at one moment.
    """
    node = target.cluster.node(name)
    with Replica(node.directory) as replica, replica.store.read() as txn:
        # The clock of an edge is not compared. An old edge may not understand the request.
        state = state_of(txn, name, 0 if node.is_edge else node.leader_clock_ms(at_ns))
    return replace(state, is_purged=True)
