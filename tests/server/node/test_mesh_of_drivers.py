"""Two or three bootstrapped replicas, linked in memory: forwarded writes, lost leaders, and joining
nodes.
"""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest
import trio

from kvp2p.core.data.log_entry import LogEntry
from kvp2p.core.data.messages import Forward, ForwardOutcome, Message, SnapshotPart
from kvp2p.core.data.operations import Ending, Outcome
from kvp2p.core.ids import NodeId, version_term
from kvp2p.core.limits import CHUNK_BYTES
from kvp2p.core.member.settings import ReplicaSettings
from tests.server.node.fake_mesh import (
    QUICK,
    FakeMesh,
    Node,
    a_put,
    chunked_put,
    chunks_kept,
    fake_mesh,
    has_key,
    in_ms,
    large_value,
    make_namespace,
    make_store,
    state_of,
    stopped_clock,
    upload,
    write,
    write_large,
)
from tests.waiting import until

A, B, C = NodeId(b"a" * 16), NodeId(b"b" * 16), NodeId(b"c" * 16)
Loses = Callable[[NodeId, NodeId, Message], bool]


def nothing_is_lost(source: NodeId, target: NodeId, message: Message) -> bool:
    return False


def entries_are_lost(source: NodeId, target: NodeId, message: Message) -> bool:
    return isinstance(message, LogEntry)


def has_delivered(mesh: FakeMesh, kind: type, target: NodeId) -> bool:
    return any(to == target and isinstance(message, kind) for _, to, message in mesh.delivered)


@asynccontextmanager
async def cluster(
    tmp_path: Path, *followers: NodeId, voters: int = 1, settings: ReplicaSettings = QUICK
) -> AsyncIterator[tuple[FakeMesh, list[Node]]]:
    """Run a leader with one namespace, and followers that have it too."""
    stores = {
        node: make_store(tmp_path / node[:1].decode(), node, leader=A, voters=voters)
        for node in (A, *followers)
    }
    try:
        async with fake_mesh(settings) as mesh:
            first = await mesh.start(stores[A], A)
            nodes = [
                first,
                *[await mesh.start(stores[follower], follower, A) for follower in followers],
            ]
            await until(lambda: first.leads)
            await make_namespace(first.driver)
            await until(
                lambda: (
                    are_equal(nodes)
                    and [len(voter_set) for voter_set in first.driver.machine.shared.voters.sets]
                    == [voters]
                    and all(node.driver.machine.takes_writes for node in nodes)
                    and all(
                        len(node.driver.machine.shared.peers) == len(followers) for node in nodes
                    )
                )
            )
            mesh.delivered.clear()
            yield mesh, nodes
    finally:
        for store in stores.values():
            store.open_gate()
            store.close()


def are_equal(nodes: list[Node]) -> bool:
    states = [state_of(node.store) for node in nodes]
    return all(state == states[0] for state in states)


async def test_write_through_a_follower_is_acknowledged_after_the_follower_stored_it(
    tmp_path: Path,
) -> None:
    async with cluster(tmp_path, B) as (mesh, (leader, follower)):
        reported: list[tuple[Outcome, bool, bool]] = []

        def take_outcome(outcome: Outcome) -> None:
            reported.append((outcome, has_key(follower.store, b"k"), has_key(leader.store, b"k")))

        follower.store.close_gate()
        await follower.driver.write(a_put(b"k"), in_ms(5_000), take_outcome)
        await until(
            lambda: has_delivered(mesh, ForwardOutcome, B) and has_delivered(mesh, LogEntry, B)
        )
        assert has_key(leader.store, b"k")
        await trio.sleep(0.05)
        assert reported == [], "the reply is held until this replica has the write"
        follower.store.open_gate()
        await until(lambda: bool(reported))
        [(outcome, has_follower, has_leader)] = reported
    assert (outcome.ending, outcome.visible) == (Ending.ACKED, True)
    assert has_follower
    assert has_leader


async def test_write_is_visible_when_its_entry_arrived_before_the_leader_ended(
    tmp_path: Path,
) -> None:
    async with cluster(tmp_path, B) as (mesh, (leader, follower)):
        outcomes: list[Outcome] = []
        seen: list[bool] = []

        def take_outcome(outcome: Outcome) -> None:
            outcomes.append(outcome)
            seen.append(has_key(follower.store, b"k"))

        follower.store.close_gate()
        await follower.driver.write(a_put(b"k"), in_ms(5_000), take_outcome)
        await until(
            lambda: has_delivered(mesh, ForwardOutcome, B) and has_delivered(mesh, LogEntry, B)
        )
        await mesh.stop(leader)
        assert outcomes == []
        follower.store.open_gate()
        await until(lambda: bool(outcomes))
    assert (outcomes[0].ending, outcomes[0].visible) == (Ending.ACKED, True)
    assert seen == [True]


@pytest.mark.slow
async def test_write_is_acknowledged_as_pending_when_its_entry_is_lost_with_the_leader(
    tmp_path: Path,
) -> None:
    short_hold = replace(QUICK, hold_ms=2_000)
    async with cluster(tmp_path, B, settings=short_hold) as (mesh, (leader, follower)):
        mesh.loses = entries_are_lost
        outcomes: list[Outcome] = []
        with stopped_clock():
            await follower.driver.write(a_put(b"k"), in_ms(5_000), outcomes.append)
            await until(lambda: has_delivered(mesh, ForwardOutcome, B))
            await mesh.stop(leader)
            early_outcomes = list(outcomes)
        await until(lambda: bool(outcomes))
        assert not has_key(follower.store, b"k")
        assert has_key(leader.store, b"k"), "an acknowledged write is synced at the leader [I5]"
    assert early_outcomes == []
    assert (outcomes[0].ending, outcomes[0].visible) == (Ending.ACKED, False)


async def test_write_is_unknown_when_the_leader_ends_before_its_answer(
    tmp_path: Path,
) -> None:
    async with cluster(tmp_path, B) as (mesh, (leader, follower)):
        leader.store.close_gate()
        outcomes: list[Outcome] = []
        with stopped_clock():
            await follower.driver.write(a_put(b"k"), in_ms(1_000), outcomes.append)
            await until(lambda: has_delivered(mesh, Forward, A))
        leader.is_up = False
        mesh.cut(A, B)
        await until(lambda: bool(outcomes))
        refused = await write(follower.driver, a_put(b"k"))
        leader.store.open_gate()
    assert outcomes[0].ending is Ending.UNKNOWN
    assert (refused.ending, refused.code) == (Ending.REFUSED, "no_leader")


async def test_lost_entry_is_pulled_from_the_leader(tmp_path: Path) -> None:
    async with cluster(tmp_path, B) as (mesh, (leader, follower)):
        lost: list[Message] = []

        def the_first_entry_is_lost(source: NodeId, target: NodeId, message: Message) -> bool:
            if isinstance(message, LogEntry) and not lost:
                lost.append(message)
                return True
            return False

        mesh.loses = the_first_entry_is_lost
        outcome = await write(follower.driver, a_put(b"k"))
        await until(lambda: are_equal([leader, follower]))
    assert len(lost) == 1
    assert (outcome.ending, outcome.visible) == (Ending.ACKED, True)


@pytest.mark.long
@pytest.mark.parametrize("ahead", [B, C])
async def test_followers_become_equal_after_the_leader_ended_during_writes(
    tmp_path: Path, ahead: NodeId
) -> None:
    async with cluster(tmp_path, B, C) as (mesh, (leader, *survivors)):
        ahead_node = {node.node: node for node in survivors}[ahead]
        mesh.loses = lambda source, target, message: (
            isinstance(message, LogEntry) and target != ahead and source == A
        )
        acked: list[bytes] = []
        for number in range(40):
            key = b"key-%d" % number
            if (await write(leader.driver, a_put(key))).ending is Ending.ACKED:
                acked.append(key)
            if number == 20:
                mesh.loses = entries_from_the_leader_are_lost
        await until(lambda: has_key(ahead_node.store, b"key-20"))
        await mesh.stop(leader)
        mesh.loses = nothing_is_lost
        await until(lambda: are_equal(survivors))
        assert len(acked) == 40
        kept = [key for key in acked if has_key(survivors[0].store, key)]
        assert kept == acked[: len(kept)], (
            "only the end of the log may be missing, never its middle [I3]"
        )
        assert len(kept) >= 21
        assert all(not node.driver.machine.readiness.is_diverged for node in survivors)


async def test_linearizable_read_waits_until_the_follower_shows_the_last_write(
    tmp_path: Path,
) -> None:
    async with cluster(tmp_path, B, C, voters=3) as (mesh, (leader, follower, _)):
        follower.store.close_gate()
        written = await write(leader.driver, a_put(b"k"))
        outcomes: list[Outcome] = []
        await follower.driver.write((), in_ms(5_000), outcomes.append)
        await until(lambda: has_delivered(mesh, ForwardOutcome, B))
        await trio.sleep(0.05)
        assert outcomes == []
        follower.store.open_gate()
        await until(lambda: bool(outcomes))
        assert has_key(follower.store, b"k")
    assert (outcomes[0].ending, outcomes[0].version) == (Ending.ACKED, written.version)


async def test_leader_without_a_majority_shows_no_write_and_answers_no_linearizable_read(
    tmp_path: Path,
) -> None:
    async with cluster(tmp_path, B, C, voters=3) as (mesh, (leader, *_)):
        mesh.loses = lambda source, target, message: A in (source, target)
        assert (await write(leader.driver, a_put(b"k"), 300)).ending is Ending.UNKNOWN
        assert (await write(leader.driver, (), 300)).ending is Ending.REFUSED
        assert not has_key(leader.store, b"k")


def entries_from_the_leader_are_lost(source: NodeId, target: NodeId, message: Message) -> bool:
    return isinstance(message, LogEntry) and source == A


@pytest.mark.long
async def test_empty_node_joins_by_a_snapshot_during_writes(tmp_path: Path) -> None:
    async with cluster(tmp_path) as (mesh, [leader]):
        for number in range(30):
            await write(
                leader.driver,
                tuple(a_put(b"%d-%d" % (number, index), bytes(2_000))[0] for index in range(20)),
            )
        store = make_store(tmp_path / "joining", C, bootstrapped=False)
        joining = await mesh.start(store, C, A)
        assert not joining.driver.machine.readiness.is_ready
        for number in range(20):
            await write(leader.driver, a_put(b"0-%d" % number, b"newer"))
        await until(
            lambda: (
                joining.driver.machine.shared.store.bootstrapped and are_equal([leader, joining])
            )
        )
        await until(lambda: joining.driver.machine.readiness.is_ready)
        parts = [
            message
            for _, target, message in mesh.delivered
            if target == C and isinstance(message, SnapshotPart)
        ]
        assert len(parts) >= 4
        outcome = await write(joining.driver, a_put(b"from the new node"))
        assert (outcome.ending, outcome.visible) == (Ending.ACKED, True)
        assert has_key(joining.store, b"from the new node")
        await mesh.stop(joining)
        store.close()


async def test_restarted_leader_uses_a_new_term(
    tmp_path: Path,
) -> None:
    async with cluster(tmp_path, B) as (mesh, (leader, follower)):
        before = await write(follower.driver, a_put(b"before"))
        await mesh.stop(leader)
        again = await mesh.start(leader.store, A, B)
        await until(lambda: again.leads and A in follower.driver.machine.shared.peers)
        await until(lambda: B in again.driver.machine.shared.peers)
        after = await write(follower.driver, a_put(b"after"))
        await until(lambda: are_equal([again, follower]))
    assert before.version is not None
    assert after.version is not None
    assert before.version < after.version
    assert version_term(before.version) < version_term(after.version)


# --- large values


async def test_large_value_reaches_all_nodes_and_its_chunks_are_removed_when_replaced(
    tmp_path: Path,
) -> None:
    value = Random(1).randbytes(5 * CHUNK_BYTES + 7)
    async with cluster(tmp_path, B, C) as (_, nodes):
        leader, follower, _ = nodes
        outcome = await write_large(follower.driver, b"k", value)
        assert (outcome.ending, outcome.visible) == (Ending.ACKED, True)
        assert large_value(follower.store, b"k") == value
        await until(lambda: all(large_value(node.store, b"k") == value for node in nodes))
        assert are_equal(nodes)
        for node in nodes:
            node.store.history_bytes_max = 0
        await write(leader.driver, a_put(b"k"))
        await until(lambda: all(chunks_kept(node.store) == 0 for node in nodes))


async def test_large_write_leaves_no_chunks_when_the_leader_is_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvp2p.core.member.large_values.staging.LOST_UPLOAD_MS", 100)
    value = Random(1).randbytes(3 * CHUNK_BYTES)
    operations, chunks = chunked_put(b"k", value, CHUNK_BYTES)
    async with cluster(tmp_path, B) as (mesh, (leader, follower)):
        number = await upload(follower.driver, chunks)
        leader.store.close_gate()
        outcomes: list[Outcome] = []
        with stopped_clock():
            await follower.driver.write(operations, in_ms(1_000), outcomes.append)
            await until(lambda: has_delivered(mesh, Forward, A))
        mesh.cut(A, B)
        await until(lambda: bool(outcomes))
        assert outcomes[0].ending is Ending.UNKNOWN
        leader.store.open_gate()
        follower.driver.end_upload(number)
        await until(lambda: chunks_kept(leader.store) == chunks_kept(follower.store) == 0)
        await until(lambda: not leader.driver.machine.shared.batches_in_flight())
        assert not has_key(leader.store, b"k")
