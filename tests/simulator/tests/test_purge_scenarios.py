"""Scenarios of purging, expiry and clocks, with absent and paused nodes and wrong clocks."""

import pytest

from kvp2p.core.data.operations import Condition, Ending, Outcome, Put
from kvp2p.core.ids import version_stamp
from kvp2p.core.member.events import Await, Effect, Notice
from kvp2p.core.member.settings import ReplicaSettings
from tests.simulator.tests.simulated_cluster import NAMESPACE, SimulatedCluster
from tests.simulator.world.host import Host

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
SETTINGS = ReplicaSettings(purge_interval_ms=1_000, purge_after_ms=5_000, log_age_ms=5_000)


class NoticeKeeper(Host):
    """A host that records the notices of its machine."""

    def perform(self, effect: Effect) -> None:
        if isinstance(effect, Notice):
            self.notices: list[str] = [*getattr(self, "notices", []), effect.kind]
        super().perform(effect)


def notices(host: Host) -> list[str]:
    assert isinstance(host, NoticeKeeper)
    return host.notices


def cluster_of(
    nodes: int = 3, *, voters: int = 1, drifts_ppm: tuple[int, ...] = ()
) -> SimulatedCluster:
    return SimulatedCluster(
        nodes,
        voters=voters,
        settings=SETTINGS,
        drifts_ppm=drifts_ppm,
        host_type=NoticeKeeper,
    )


def put_for(sim: SimulatedCluster, host: Host, key: bytes, seconds: int) -> Ending | None:
    return sim.write(host, Put(NAMESPACE, key, b"value", expires_in=seconds))


def log_length(host: Host) -> int:
    with host.disk.store.read() as txn:
        return txn.log_positions


def latest_stamp(host: Host) -> int:
    with host.disk.store.read() as txn:
        return version_stamp(txn.position)


# --- purges while a node is away


@pytest.mark.long
def test_returning_node_loses_keys_whose_tombstones_were_purged_meanwhile() -> None:
    sim = cluster_of()
    leader, away = sim.node(1), sim.node(3)
    for number in range(30):
        assert sim.put(leader, b"key %d" % number, b"value") is Ending.ACKED
    sim.run(1)
    assert all(sim.shows(away, b"key %d" % number) for number in range(30))
    cut = sim.cluster.cut_off([away])
    for number in range(0, 30, 2):
        assert sim.delete(leader, b"key %d" % number) is Ending.ACKED
    assert sim.put(leader, b"new", b"value") is Ending.ACKED
    sim.run(20)
    with leader.disk.store.read() as txn:
        assert (txn.tombstones, txn.log_positions) == (0, 0), "no trace of the deleted keys is left"
    assert sim.shows(away, b"key 0"), "it does not know of the deletes"
    sim.cluster.heal(cut)
    sim.until(lambda: sim.cluster.are_equal(sim.cluster.hosts))
    assert [number for number in range(30) if sim.shows(away, b"key %d" % number)] == list(
        range(1, 30, 2)
    )
    assert sim.shows(away, b"new")
    assert "snapshot_received" in notices(away)
    sim.until(sim.cluster.is_purged)
    sim.assert_recovered()


def test_two_returning_nodes_do_not_revive_deleted_keys() -> None:
    sim = cluster_of(4)
    leader, one, other = sim.node(1), sim.node(3), sim.node(4)
    for number in range(10):
        assert sim.put(leader, b"key %d" % number, b"value") is Ending.ACKED
    sim.run(1)
    sim.cluster.crash(other)
    assert sim.put(leader, b"later", b"value") is Ending.ACKED
    sim.run(1)
    sim.cluster.crash(one)
    for number in range(10):
        assert sim.delete(leader, b"key %d" % number) is Ending.ACKED
    sim.run(20)
    one.start()
    other.start()
    sim.assert_recovered()
    for host in sim.cluster.hosts:
        assert [
            key
            for key in (b"later", *(b"key %d" % number for number in range(10)))
            if sim.shows(host, key)
        ] == [b"later"]
    sim.until(sim.cluster.is_purged)


@pytest.mark.long
def test_missing_voter_does_not_delay_purging() -> None:
    sim = cluster_of(voters=3)
    leader, voter = sim.node(1), sim.node(2)
    assert sim.put(leader, b"key", b"value") is Ending.ACKED
    sim.cluster.crash(voter)
    assert sim.delete(leader, b"key") is Ending.ACKED
    sim.run(60)
    with leader.disk.store.read() as txn:
        assert txn.tombstones == 0
    assert log_length(leader) == 0, "the log is not kept for a node that is down"
    assert sim.put(sim.node(3), b"other", b"value") is Ending.ACKED
    voter.start()
    sim.until(sim.cluster.is_purged)
    sim.assert_recovered()
    assert not sim.shows(voter, b"key")


def test_write_of_a_deposed_leader_does_not_appear_after_a_purge() -> None:
    """The write stays in its tail, until the others have purged the tombstone of the key."""
    sim = cluster_of(4, voters=3)
    old, new, other, late = (sim.node(number) for number in (1, 2, 3, 4))
    cut = sim.cluster.cut_off([old, late])
    assert sim.put(old, b"key", b"of the deposed leader") is Ending.UNKNOWN
    assert not sim.has_row(old, b"key")
    assert not sim.has_row(late, b"key")
    assert sim.put(other, b"key", b"of the new leader") is Ending.ACKED
    assert sim.delete(other, b"key") is Ending.ACKED
    sim.until(lambda: not sim.has_row(new, b"key"))
    sim.cluster.heal(cut)
    sim.assert_recovered()
    assert not any(sim.has_row(host, b"key") for host in sim.cluster.hosts)
    sim.until(sim.cluster.is_purged)


def test_purge_of_a_forced_leader_removes_no_write_of_the_old_one() -> None:
    sim = cluster_of()
    old, new = sim.node(1), sim.node(2)
    assert sim.put(old, b"gone", b"value") is Ending.ACKED
    sim.run(1)
    cut = sim.cluster.cut_off([old])
    sim.run(5)
    assert sim.force_leader(new) is Ending.ACKED
    assert sim.put(old, b"kept", b"of the old leader") is Ending.ACKED
    assert sim.delete(new, b"gone") is Ending.ACKED
    sim.until(lambda: not sim.has_row(new, b"gone"))
    sim.cluster.heal(cut)
    sim.rejoin(old, new)
    assert not sim.has_row(old, b"gone")
    assert sim.journal_keys(old) == [b"kept"]
    sim.assert_recovered()


def test_expired_values_are_purged_and_their_keys_can_be_created_again() -> None:
    sim = cluster_of()
    for number in range(5):
        assert put_for(sim, sim.node(3), b"key %d" % number, 60) is Ending.ACKED
    sim.run(59)
    assert all(sim.shows(host, b"key 0") for host in sim.cluster.hosts)
    sim.run(3)
    assert not any(sim.shows(host, b"key 0") for host in sim.cluster.hosts)
    sim.until(sim.cluster.is_purged)
    assert not sim.has_row(sim.node(3), b"key 0")
    assert (
        sim.write(sim.node(2), Put(NAMESPACE, b"key 0", b"new", condition=Condition.ABSENT))
        is Ending.ACKED
    )
    sim.assert_recovered()
    assert all(sim.shows(host, b"key 0") for host in sim.cluster.hosts)


# --- clocks


def test_expiry_ignores_a_wrong_clock_of_a_follower() -> None:
    sim = cluster_of()
    assert put_for(sim, sim.node(1), b"key", 60) is Ending.ACKED
    sim.run(1)
    for step_ms in (HOUR_MS, -HOUR_MS, 0):
        sim.node(3).clock_offset_ms = step_ms
        sim.run(15)
        assert all(sim.shows(host, b"key") for host in sim.cluster.hosts)
    sim.run(18)
    assert not any(sim.shows(host, b"key") for host in sim.cluster.hosts)
    sim.assert_recovered()


@pytest.mark.long
def test_values_expire_in_time_although_the_leaders_clock_is_set_back() -> None:
    sim = cluster_of()
    leader = sim.node(1)
    assert put_for(sim, leader, b"first", 60) is Ending.ACKED
    sim.run(65)
    leader.clock_offset_ms = -HOUR_MS
    assert not sim.shows(leader, b"first")
    assert put_for(sim, leader, b"second", 60) is Ending.ACKED
    sim.run(58)
    assert sim.shows(leader, b"second")
    assert sim.shows(sim.node(3), b"second")
    sim.run(7)
    assert not any(
        sim.shows(host, key) for host in sim.cluster.hosts for key in (b"first", b"second")
    )
    sim.assert_recovered()


@pytest.mark.long
@pytest.mark.parametrize("voters", [1, 3])
def test_values_expire_on_all_nodes_only_when_most_clocks_are_set_forward(voters: int) -> None:
    sim = cluster_of(voters=voters)
    leader, other = sim.node(1), sim.node(2)
    assert put_for(sim, leader, b"key", 1_800) is Ending.ACKED
    before = latest_stamp(leader)
    leader.clock_offset_ms = HOUR_MS
    sim.run(10)
    assert all(sim.shows(host, b"key") for host in sim.cluster.hosts), (
        "no other clock confirms the leader's"
    )
    other.clock_offset_ms = HOUR_MS
    sim.run(5)
    assert not any(sim.shows(host, b"key") for host in sim.cluster.hosts), (
        "by the leader's clock the value has expired"
    )
    leader.clock_offset_ms = other.clock_offset_ms = 0
    sim.run(10)
    assert {sim.shows(host, b"key") for host in sim.cluster.hosts} == {voters == 1}, (
        "only a single voter takes a jump back, and only within ten minutes"
    )
    assert sim.put(leader, b"other", b"value") is Ending.ACKED
    assert latest_stamp(leader) > before
    sim.assert_recovered()


def test_value_gets_its_lifetime_after_the_only_clock_is_set_forward() -> None:
    sim = cluster_of(1)
    only = sim.node(1)
    only.clock_offset_ms = 8 * HOUR_MS
    assert put_for(sim, only, b"key", 700) is Ending.ACKED
    sim.run(690)
    assert sim.shows(only, b"key")
    sim.run(20)
    assert not sim.shows(only, b"key")
    sim.assert_recovered()


@pytest.mark.long
def test_drifting_clock_hides_no_value_before_the_leader_does() -> None:
    """The two fastest clocks belong to followers.

    A read that hides a value too early raises an alarm.
    """
    sim = cluster_of(drifts_ppm=(-200, 200, 190))
    for number in range(10):
        assert put_for(sim, sim.node(1), b"key %d" % number, 60 + 60 * number) is Ending.ACKED
    sim.run(55)
    for number in range(10):
        for _ in range(20):  # from 5 s before the expiry to 5 s after it
            sim.run(0.5)
            for host in sim.cluster.hosts:
                sim.shows(host, b"key %d" % number)
        sim.run(50)
    assert sim.cluster.readers.hidden
    sim.assert_recovered()


def test_clocks_that_are_a_day_ahead_are_reported_and_stamps_never_go_back() -> None:
    sim = cluster_of()
    leader, new, third = sim.node(1), sim.node(2), sim.node(3)
    leader.clock_offset_ms = new.clock_offset_ms = DAY_MS
    sim.run(5)
    assert sim.put(leader, b"key", b"of tomorrow") is Ending.ACKED
    sim.run(5)
    assert {"clock_skewed", "stamps_ahead"} <= set(notices(third))
    stamps = [latest_stamp(leader)]
    leader.clock_offset_ms = new.clock_offset_ms = 0
    assert sim.put(leader, b"key", b"set right") is Ending.ACKED
    stamps.append(latest_stamp(leader))
    sim.run(5)
    assert sim.move_leader(new) is Ending.ACKED
    assert sim.put(sim.node(3), b"key", b"of the next leader") is Ending.ACKED
    stamps.append(latest_stamp(new))
    sim.cluster.crash(new)
    new.start()
    sim.run(5)
    assert sim.put(sim.node(3), b"key", b"of its next life") is Ending.ACKED
    stamps.append(latest_stamp(new))
    assert stamps == sorted(set(stamps))
    sim.assert_recovered()


def test_node_whose_clock_is_a_day_ahead_is_forced_to_lead_only_after_a_correction() -> None:
    sim = cluster_of()
    new = sim.node(2)
    new.clock_offset_ms = DAY_MS
    sim.run(5)
    sim.cluster.crash(sim.node(1))
    sim.run(5)
    assert sim.force_leader(new) is Ending.REFUSED
    assert sim.put(sim.node(3), b"key", b"value") is Ending.REFUSED
    new.clock_offset_ms = 0
    sim.run(5)
    assert sim.force_leader(new) is Ending.ACKED
    sim.run(5)
    assert sim.put(sim.node(3), b"key", b"value") is Ending.ACKED
    sim.node(1).start()
    sim.assert_recovered()


# --- paused processes


def test_leader_paused_for_a_minute_still_leads_and_applies_no_abandoned_write() -> None:
    sim = cluster_of()
    leader = sim.node(1)
    assert put_for(sim, leader, b"expires", 60) is Ending.ACKED
    assert sim.put(leader, b"key", b"before") is Ending.ACKED
    sim.run(1)
    before = sim.cluster.read(sim.node(3), NAMESPACE, b"key").content
    leader.pause()
    ended: list[Outcome | None] = []
    sim.cluster.write(sim.node(3), Put(NAMESPACE, b"key", b"abandoned"), on_outcome=ended.append)
    sim.run(5)
    sim.cluster.network.host_silent(leader)
    sim.run(55)
    assert ended[0] is not None
    assert ended[0].ending is Ending.UNKNOWN
    leader.resume()
    sim.run(5)
    assert not any(sim.shows(host, b"expires") for host in sim.cluster.hosts)
    assert {sim.cluster.read(host, NAMESPACE, b"key").content for host in sim.cluster.hosts} == {
        before
    }
    assert sim.put(sim.node(3), b"key", b"after") is Ending.ACKED
    sim.until(sim.cluster.is_purged)
    sim.assert_recovered()


def test_replica_paused_for_a_minute_keeps_no_deleted_or_expired_key() -> None:
    sim = cluster_of()
    leader, still = sim.node(1), sim.node(3)
    for number in range(5):
        assert sim.put(leader, b"key %d" % number, b"value") is Ending.ACKED
        assert put_for(sim, leader, b"short %d" % number, 60) is Ending.ACKED
    sim.run(1)
    still.pause()
    for number in range(5):
        assert sim.delete(leader, b"key %d" % number) is Ending.ACKED
    sim.run(5)
    sim.cluster.network.host_silent(still)
    sim.run(57)
    assert not sim.shows(still, b"short 0"), (
        "its gateways continue with its last estimate of the time"
    )
    assert sim.shows(still, b"key 0"), "it does not know of the deletes"
    still.resume()
    sim.assert_recovered()
    assert not any(
        sim.shows(still, name % number) for name in (b"key %d", b"short %d") for number in range(5)
    )
    sim.until(sim.cluster.is_purged)


def test_version_below_the_gc_horizon_counts_as_covered() -> None:
    """A reader that waits for a purged version gets an answer, although no row has that version."""
    sim = cluster_of()
    leader = sim.node(1)
    assert sim.delete(leader, b"key") is Ending.ACKED
    with leader.disk.store.read() as txn:
        (top, *_) = [version for version, _ in txn.tombstones_by_version()]
    sim.until(sim.cluster.is_purged)
    answers: list[Outcome | None] = []
    reader = sim.node(3)
    reader.request(lambda request: Await(request, top, reader.now().mono_ns), answers.append)
    assert answers == [Outcome(Ending.ACKED, version=top)]
    with sim.node(3).disk.store.read() as txn:
        assert txn.gc_horizon >= top
    sim.assert_recovered()
