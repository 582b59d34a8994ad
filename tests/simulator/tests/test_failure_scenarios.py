"""Scenarios with real machines: cut links, killed and paused nodes, restored disks."""

from random import Random

import pytest

from kvp2p.core.data.operations import Delete, DeleteNamespace, Ending, Outcome, Put
from kvp2p.core.ids import DISK_BYTES, DiskId
from kvp2p.core.member.machine import MemberMachine
from kvp2p.core.state.apply import mark_restored
from kvp2p.store.tables import history
from tests.simulator.checkers import check
from tests.simulator.clients.administrator import Administrator
from tests.simulator.clients.chunked_uploads import CHUNK_BYTES
from tests.simulator.observers.store_inspection import chunk_states
from tests.simulator.planted_bugs.forwarding_bugs import DeadlineFromArrival
from tests.simulator.tests.simulated_cluster import NAMESPACE, SYNC_MS, SimulatedCluster
from tests.simulator.world.host import Host


def late_forward(host_type: type[Host]) -> tuple[SimulatedCluster, Ending]:
    """Let a write reach the leader after its deadline, and after a newer write of the same key.

    Return the cluster and the outcome of the late write.
    """
    sim = SimulatedCluster(host_type=host_type)
    outcomes: list[Outcome | None] = []
    with sim.cluster.network.cut_during([(sim.node(3).node, sim.node(1).node)]):
        sim.cluster.write(
            sim.node(3),
            Put(NAMESPACE, b"key", b"older"),
            on_outcome=outcomes.append,
            deadline_ms=500,
        )
        sim.until(lambda: bool(outcomes), 1)
        sim.run(0.01)
        assert sim.put(sim.node(2), b"key", b"newer") is Ending.ACKED
    sim.run(2)
    assert outcomes[0] is not None
    return sim, outcomes[0].ending


def content(sim: SimulatedCluster) -> str:
    return sim.cluster.read(sim.node(1), NAMESPACE, b"key").content


def test_late_write_is_not_applied_over_a_newer_one() -> None:
    sim, ending = late_forward(Host)
    assert ending is Ending.UNKNOWN
    newer = content(sim)
    assert sim.put(sim.node(2), b"key", b"newer") is Ending.ACKED
    assert content(sim) == newer, "the late write was dropped"
    sim.assert_recovered()


def test_deadline_that_counts_from_the_arrival_applies_a_late_write() -> None:
    sim, ending = late_forward(DeadlineFromArrival)
    assert ending is Ending.UNKNOWN
    older = content(sim)
    assert sim.put(sim.node(2), b"key", b"newer") is Ending.ACKED
    assert content(sim) != older, "with the planted bug the late write had won"
    assert any("ended as unknown" in violation.text for violation in sim.violations())


def test_resumed_leader_drops_a_write_whose_deadline_has_passed() -> None:
    sim = SimulatedCluster()
    outcomes: list[Outcome | None] = []
    sim.node(1).pause()
    sim.cluster.write(
        sim.node(3), Put(NAMESPACE, b"key", b"value"), on_outcome=outcomes.append, deadline_ms=500
    )
    sim.until(lambda: bool(outcomes), 1)
    sim.node(1).resume()
    sim.run(2)
    assert outcomes[0] is not None
    assert outcomes[0].ending is Ending.UNKNOWN
    assert not sim.shows(sim.node(1), b"key")
    sim.assert_recovered()


def test_other_nodes_become_equal_while_a_killed_leader_is_down() -> None:
    sim = SimulatedCluster()
    leader, witness, other = sim.node(1), sim.node(2), sim.node(3)
    # The leader's last entries reach only n2. Then the leader dies.
    with sim.cluster.network.cut_during([(leader.node, other.node)]):
        for number in range(20):
            assert sim.put(witness, b"last %d" % number, b"of n1") is Ending.ACKED
        assert not sim.shows(other, b"last 0")
        sim.cluster.crash(leader)  # the entries on the link to n3 are lost
    assert not sim.shows(other, b"last 19")
    sim.until(lambda: sim.cluster.are_equal([witness, other]))
    assert sim.shows(other, b"last 19")
    assert not leader.is_alive
    leader.start()
    sim.assert_recovered()


def test_writes_are_refused_and_reads_continue_while_the_leader_is_down() -> None:
    sim = SimulatedCluster()
    assert sim.put(sim.node(3), b"key", b"value") is Ending.ACKED
    sim.cluster.crash(sim.node(1))
    sim.run(1)
    assert sim.put(sim.node(3), b"key", b"new value") is Ending.REFUSED
    assert sim.shows(sim.node(2), b"key")
    sim.node(1).start()
    sim.run(5)
    assert sim.put(sim.node(3), b"key", b"new value") is Ending.ACKED
    sim.assert_recovered()


def test_writes_of_a_replaced_leader_end_in_its_journal() -> None:
    sim = SimulatedCluster()
    old, new, follower = sim.node(1), sim.node(2), sim.node(3)
    cut = sim.cluster.cut_off([old])
    sim.run(8)
    assert sim.force_leader(new) is Ending.ACKED
    sim.run(5)
    assert sim.put(follower, b"contested", b"of the new leader") is Ending.ACKED
    winner = sim.cluster.read(new, NAMESPACE, b"contested")
    assert sim.put(old, b"contested", b"of the old leader, and later") is Ending.ACKED
    assert sim.put(old, b"untouched elsewhere", b"of the old leader") is Ending.ACKED
    sim.cluster.heal(cut)
    sim.run(10)
    assert not sim.shows(new, b"untouched elsewhere"), "epochs exchange no rows"
    assert (old.serves, new.serves) == (True, True), "epochs exchange no terms"
    sim.rejoin(old, new)
    assert sim.cluster.read(old, NAMESPACE, b"contested").version == winner.version
    assert sim.journal_keys(old) == [b"contested", b"untouched elsewhere"]
    assert sim.put(old, b"key", b"value") is Ending.ACKED, "the old leader forwards the write"
    sim.assert_recovered()


def test_restarted_node_does_not_revive_a_deleted_key() -> None:
    sim = SimulatedCluster()
    assert sim.put(sim.node(1), b"key", b"value") is Ending.ACKED
    sim.run(1)
    sim.cluster.crash(sim.node(3))
    assert sim.write(sim.node(1), Delete(NAMESPACE, b"key")) is Ending.ACKED
    sim.run(1)
    assert sim.shows(sim.node(3), b"key"), "its disk still has the value"
    sim.cluster.crash(sim.node(1))
    sim.node(3).start()
    sim.until(lambda: not sim.shows(sim.node(3), b"key"))
    sim.node(1).start()
    sim.assert_recovered()
    assert not any(sim.shows(host, b"key") for host in sim.cluster.hosts)


def test_write_interrupted_by_a_crash_is_unknown_and_atomic() -> None:
    sim = SimulatedCluster()
    ended: list[Outcome | None] = []
    operations = (Put(NAMESPACE, b"first", b"1"), Put(NAMESPACE, b"second", b"2"))
    for share_kept in (0.0, 1.0):
        ended.clear()
        sim.cluster.write(sim.node(2), *operations, on_outcome=ended.append)
        sim.until(lambda: bool(sim.node(1).disk.waiting))
        sim.cluster.crash(sim.node(1), share_kept)
        sim.until(lambda: bool(ended))
        assert ended[0] is not None
        assert ended[0].ending is Ending.UNKNOWN
        sim.node(1).start()
        sim.run(8)
        assert [sim.shows(sim.node(3), key) for key in (b"first", b"second")] == [
            share_kept == 1.0
        ] * 2
    sim.assert_recovered()


def test_leader_with_an_older_disk_repeats_no_version() -> None:
    sim = SimulatedCluster()
    leader = sim.node(1)
    backup = leader.disk.store.copy()
    assert sim.put(leader, b"key", b"written after the backup") is Ending.ACKED
    sim.run(1)
    sim.cluster.crash(leader)
    sim.cluster.roll_back(leader, backup)
    leader.clock_offset_ms = -60_000
    leader.start()
    sim.run(8)
    assert sim.shows(leader, b"key"), "it got its own write back from its peers"
    assert sim.put(leader, b"key", b"newer") is Ending.ACKED
    sim.assert_recovered()
    assert (
        sim.cluster.read(sim.node(3), NAMESPACE, b"key").content
        == sim.cluster.read(leader, NAMESPACE, b"key").content
    )


@pytest.mark.long
def test_no_member_rejoins_before_all_have_met_a_leader_with_an_older_disk() -> None:
    sim = SimulatedCluster()
    leader, near, away = sim.cluster.hosts
    backup = leader.disk.store.copy()
    assert sim.put(leader, b"key", b"written after the backup") is Ending.ACKED
    sim.run(1)
    sim.cluster.crash(leader)
    sim.cluster.roll_back(leader, backup)
    sim.connect_only([near, away])
    leader.start()
    sim.until(lambda: sim.put(leader, b"other", b"of the second log") is Ending.ACKED)
    Administrator(sim.cluster, Random(1)).start()
    sim.connect_only([leader, near])
    sim.run(30)
    # After a rejoin, `near` would have no log that shows the fork to `away`.
    sim.connect_only([leader, near], [near, away])
    sim.run(30)
    sim.connect_only([leader, near, away])
    sim.run(60)
    assert [b"key" in sim.journal_keys(host) for host in (near, away)] == [True, True]


def test_restored_leader_leads_only_after_it_has_caught_up() -> None:
    sim = SimulatedCluster()
    leader = sim.node(1)
    backup = leader.disk.store.copy()
    with backup.write() as txn:
        mark_restored(txn, DiskId(bytes(DISK_BYTES - 1) + b"2"))
    assert sim.put(leader, b"key", b"written after the backup") is Ending.ACKED
    sim.run(1)
    sim.cluster.crash(leader)
    sim.cluster.before_disk_loss(leader)
    leader.disk.replace(backup)
    cut = sim.cluster.cut_off([leader])
    leader.start()
    sim.run(20)
    assert sim.put(leader, b"key", b"by itself") is Ending.REFUSED
    sim.cluster.heal(cut)
    sim.until(lambda: sim.shows(leader, b"key"))
    sim.until(lambda: sim.put(leader, b"key", b"newer") is Ending.ACKED)
    sim.assert_recovered()


def test_new_node_copies_all_rows() -> None:
    sim = SimulatedCluster(joining=1)
    for number in range(50):
        assert sim.put(sim.node(2), b"key %d" % number, b"." * 20_000) is Ending.ACKED
    assert sim.write(sim.node(2), Delete(NAMESPACE, b"key 7")) is Ending.ACKED
    late = sim.node(3)
    late.start()
    sim.until(lambda: sim.cluster.are_equal(sim.cluster.hosts))
    assert sim.shows(late, b"key 49")
    sim.assert_recovered()


@pytest.mark.long
def test_snapshot_continues_with_another_peer_after_a_crash() -> None:
    sim = SimulatedCluster(nodes=4, joining=1)
    for number in range(60):
        assert sim.put(sim.node(2), b"key %d" % number, b"." * 20_000) is Ending.ACKED
    late = sim.node(4)
    late.start()

    def has_some() -> bool:
        with late.disk.store.read() as txn:
            return next(txn.rows(NAMESPACE), None) is not None and not txn.bootstrapped

    sim.until(has_some)
    sim.cluster.crash(sim.node(1))  # the new node was fetching a snapshot from this peer
    sim.until(lambda: sim.cluster.are_equal([sim.node(2), sim.node(3), late]))
    sim.node(1).start()
    sim.assert_recovered()


def test_namespace_stays_deleted_although_a_deposed_leader_wrote_to_it() -> None:
    sim = SimulatedCluster()
    old, new = sim.node(1), sim.node(2)
    cut = sim.cluster.cut_off([old])
    sim.run(8)
    assert sim.force_leader(new) is Ending.ACKED
    sim.until(lambda: sim.cluster.are_equal([new, sim.node(3)]))
    assert sim.write(new, DeleteNamespace(NAMESPACE)) is Ending.ACKED
    assert sim.put(old, b"key", b"the deposed leader does not know yet") is Ending.ACKED
    sim.cluster.heal(cut)
    sim.rejoin(old, new)
    sim.assert_recovered()
    assert not any(sim.shows(host, b"key") for host in sim.cluster.hosts)


def test_leader_that_was_paused_during_a_forced_leader_rejoins_without_a_loss() -> None:
    sim = SimulatedCluster()
    old, new = sim.node(1), sim.node(2)
    old.pause()
    sim.cluster.network.host_silent(old)
    sim.run(3)
    assert sim.force_leader(new) is Ending.ACKED
    sim.run(5)
    assert sim.put(sim.node(3), b"key", b"of the new leader") is Ending.ACKED
    old.resume()
    sim.rejoin(old, new)
    assert sim.journal_keys(old) == []
    assert sim.put(old, b"key", b"forwarded by the old one") is Ending.ACKED
    assert sim.cluster.running_leader() is new
    sim.assert_recovered()


def test_single_node_leads_soon_after_each_restart() -> None:
    sim = SimulatedCluster(nodes=1)
    for number in range(3):
        assert sim.put(sim.node(1), b"key", b"value %d" % number) is Ending.ACKED
        sim.cluster.crash(sim.node(1))
        sim.node(1).start()
        sim.run(6 * SYNC_MS / 1_000)
    sim.assert_recovered()


# --- large values


def large_put(key: bytes, seed: int = 1) -> Put:
    """Return a write of a value with 20 chunks."""
    return Put(NAMESPACE, key, Random(seed).randbytes(20 * CHUNK_BYTES - 7), is_chunked=True)


def pulled(host: Host) -> int:
    assert isinstance(host.machine, MemberMachine)
    return host.machine.large_values.pulls.pulled


def test_restarted_replica_pulls_only_the_missing_chunks() -> None:
    sim = SimulatedCluster(delay_ms=20)
    leader, replica = sim.node(1), sim.node(3)
    old = sim.write(replica, large_put(b"k"))
    assert old is Ending.ACKED
    sim.run(5)
    before = sim.cluster.read(replica, NAMESPACE, b"k").content
    ended: list[Outcome | None] = []
    sim.cluster.write(leader, large_put(b"k", 2), on_outcome=ended.append)
    sim.until(lambda: pulled(replica) >= 9)
    assert sim.cluster.read(replica, NAMESPACE, b"k").content == before, (
        "readers see the old value until the new one has all chunks"
    )
    replica.crash(1.0, 5)
    assert sim.cluster.read(replica, NAMESPACE, b"k").content == before
    with replica.disk.store.read() as txn:
        missing = sum(not state.is_stored for _, state, _ in chunk_states(txn))
    assert 0 < missing <= 11
    replica.start()
    sim.until(sim.cluster.has_all_chunks)
    assert pulled(replica) == missing, "no chunk is pulled twice"
    assert sim.cluster.read(replica, NAMESPACE, b"k").content not in {before, ""}
    assert check([*sim.cluster.history, *sim.cluster.store_states()]) == []


@pytest.mark.slow
def test_readers_see_the_old_value_until_a_crashed_leader_can_send_the_new_one() -> None:
    sim = SimulatedCluster(delay_ms=20)
    leader, replica = sim.node(1), sim.node(3)
    sim.put(leader, b"k", b"old")
    sim.run(1)
    before = sim.cluster.read(replica, NAMESPACE, b"k").content
    assert sim.write(leader, large_put(b"k")) is Ending.ACKED
    sim.until(lambda: pulled(replica) >= 3)
    leader.crash(1.0, 5)
    sim.run(20)
    assert sim.cluster.read(replica, NAMESPACE, b"k").content == before
    leader.start()
    sim.until(sim.cluster.has_all_chunks)
    sim.run(10)
    assert sim.cluster.read(replica, NAMESPACE, b"k").content not in {before, ""}
    assert check([*sim.cluster.history, *sim.cluster.store_states()]) == []


def test_large_value_is_pulled_from_any_node_that_has_it() -> None:
    sim = SimulatedCluster(delay_ms=20)
    leader, other, replica = (sim.node(number) for number in (1, 2, 3))
    cut = sim.cluster.cut_off([replica])
    assert sim.write(leader, large_put(b"k")) is Ending.ACKED
    sim.until(lambda: pulled(other) == 20)
    leader.crash(1.0, 5)
    sim.cluster.heal(cut)
    sim.until(lambda: pulled(replica) == 20)
    assert sim.shows(replica, b"k")


def test_abandoned_upload_leaves_no_chunks() -> None:
    sim = SimulatedCluster()
    ended: list[Outcome | None] = []
    sim.cluster.write(sim.node(3), large_put(b"k"), on_outcome=ended.append, gives_up_after=7)
    sim.until(lambda: bool(ended))
    sim.run(1)
    assert sim.cluster.has_all_chunks()
    assert all(not state.chunks for state in sim.cluster.store_states())


def test_restarted_node_removes_the_chunks_of_an_unfinished_upload() -> None:
    sim = SimulatedCluster()
    replica = sim.node(3)
    sim.cluster.write(replica, large_put(b"k"))
    sim.until(lambda: len(staged(replica)) >= 5)
    replica.crash(1.0, 5)
    assert staged(replica)
    replica.start()
    sim.run(1)
    assert not staged(replica)
    sim.run(6)  # the leader waits for a moment whether the upload goes on
    assert all(not state.chunks for state in sim.cluster.store_states())


def staged(host: Host) -> list[bytes]:
    with host.disk.store.read() as txn:
        return list(txn.staged())


def test_replica_stops_pulling_a_value_that_was_replaced() -> None:
    sim = SimulatedCluster(delay_ms=20)
    leader, replica = sim.node(1), sim.node(3)
    assert sim.write(leader, large_put(b"k")) is Ending.ACKED
    sim.until(lambda: pulled(replica) >= 3)
    sim.put(leader, b"k", b"small")
    sim.run(2)
    assert pulled(replica) < 12
    assert sim.cluster.has_all_chunks()
    assert all(len(state.chunks) == 20 for state in sim.cluster.store_states()), "the history"


@pytest.mark.long
@pytest.mark.parametrize("has_bug", [False, True])
def test_run_notices_a_history_that_takes_replaced_keys_for_new_ones(
    has_bug: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if has_bug:
        monkeypatch.setattr(history, "row_before", lambda *_: None)
    sim = SimulatedCluster()
    for number in range(60):
        sim.put(sim.node(1), b"k", b"%d" % number)
    assert {violation.claim for violation in sim.violations()} == ({"C19"} if has_bug else set())
