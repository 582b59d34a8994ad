"""One wrong clock destroys nothing, and a cluster whose clocks were corrected works as usual."""

from dataclasses import replace

import pytest
from msgspec import structs

from kvp2p.core.data.messages import Digest, TimeoutNow
from kvp2p.core.data.operations import (
    Delete,
    DeleteNamespace,
    Put,
    UndeleteNamespace,
    encode_amount,
)
from kvp2p.core.data.row import row_expires_at
from kvp2p.core.ids import (
    LAST_POSITION,
    SYSTEM_NAMESPACE,
    EpochId,
    Now,
    Version,
    first_stamp_at,
    version_ms,
)
from kvp2p.core.limits import CLOCK_JUMP_WAIT_MS
from kvp2p.core.member.garbage_collection.leader_clock import LeaderClock
from kvp2p.core.member.garbage_collection.settled_time import SettledTime
from kvp2p.core.member.garbage_collection.stamp_ages import StampAges
from tests.core.harness import EPOCH_MS, MS, SETTINGS, SPACE, Cluster, Node, put, value_at, version

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
QUICK = replace(SETTINGS, purge_interval_ms=1_000, purge_after_ms=5_000)
FOR_A_DAY = Put(SYSTEM_NAMESPACE, b"day", b"value", expires_in=86_400)
FOR_AN_HOUR = Put(SYSTEM_NAMESPACE, b"hour", b"value", expires_in=3_600)


def restart_all(cluster: Cluster, offsets_ms: dict[Node, int]) -> Node:
    """Stop all nodes, and start the given ones with these clocks. Return the new leader."""
    for node in list(cluster.nodes.values()):
        cluster.crash(node)
    for node, offset_ms in offsets_ms.items():
        node.wall_offset_ms = offset_ms
        cluster.restart(node)
    return cluster.elect()


def error_ms(node: Node) -> int:
    """Return the node's estimate of the cluster's clock minus the true time."""
    shared = node.machine.shared
    shared.now = node.now()
    return shared.clock_ms() - (shared.now.wall_ms - node.wall_offset_ms)


def minutes_left(node: Node, key: bytes) -> int:
    """Return the rest of a value's lifetime by the cluster's clock."""
    with node.store.read() as txn:
        expires_ms = 1_000 * row_expires_at(txn.row(SYSTEM_NAMESPACE, key) or b"")
    node.machine.shared.now = node.now()
    return round((expires_ms - node.machine.shared.clock_ms()) / 60_000)


def only_member_after_a_jump(cluster: Cluster, jump_ms: int) -> Node:
    (node,) = cluster.add_voters("a")
    node.make_space()
    node.wall_offset_ms = jump_ms
    return node


def cured(cluster: Cluster, nodes: list[Node]) -> Node:
    """Write while all clocks are two days ahead, and correct them. Return the leader."""
    leader = restart_all(cluster, dict.fromkeys(nodes, 2 * DAY_MS))
    leader.make_space()
    assert version_ms(leader.commit(put(b"ahead", namespace=SPACE))) > EPOCH_MS + DAY_MS
    cluster.pass_ms(3_000)
    return restart_all(cluster, dict.fromkeys(nodes, 0))


@pytest.mark.long
@pytest.mark.parametrize("wrong_ms", [2 * DAY_MS, -2 * DAY_MS])
@pytest.mark.parametrize("is_leader_wrong", [True, False])
def test_one_wrong_clock_after_a_power_cut_removes_nothing(
    wrong_ms: int, is_leader_wrong: bool
) -> None:
    cluster = Cluster()
    a, b, c = cluster.add_voters(settings=QUICK)
    cluster.crash(c)
    a.commit(FOR_A_DAY)
    offsets_ms = {a: wrong_ms, c: 0} if is_leader_wrong else {a: 0, c: wrong_ms}
    assert restart_all(cluster, offsets_ms) is a
    assert abs(version_ms(a.commit(structs.replace(FOR_A_DAY, key=b"new"))) - EPOCH_MS) < 60_000
    cluster.pass_ms(10_000)
    cluster.restart(b)
    cluster.pass_ms(10_000)
    for node in (a, b, c):
        assert abs(error_ms(node)) < 100
        assert value_at(node.store, b"day") == value_at(node.store, b"new") == b"value"


def test_node_that_starts_alone_with_a_wrong_clock_keeps_its_log_and_history() -> None:
    cluster = Cluster()
    a, _, _ = cluster.add_voters(settings=QUICK)
    a.make_space()
    a.commit(put(b"key", b"old", SPACE))
    a.commit(put(b"key", b"new", SPACE))
    before = a.machine.shared.store.garbage
    for node in list(cluster.nodes.values()):
        cluster.crash(node)
    a.wall_offset_ms = 2 * DAY_MS
    cluster.restart(a)
    cluster.pass_ms(5_000)
    assert a.machine.shared.store.garbage == before


def test_non_voters_cannot_confirm_a_jump() -> None:
    cluster = Cluster()
    a, _, _, d, e = cluster.add_voters("abc", "de")
    a.wall_offset_ms = d.wall_offset_ms = e.wall_offset_ms = DAY_MS
    cluster.pass_ms(5_000)
    assert error_ms(a) == 0


def test_non_voter_stops_the_jump_of_the_only_voter_at_its_start() -> None:
    cluster = Cluster()
    a, b = cluster.add_voters("a", "b")
    assert error_ms(restart_all(cluster, {a: DAY_MS, b: 0})) == 0


@pytest.mark.long
def test_leader_that_is_cut_off_never_follows_its_own_jump() -> None:
    cluster = Cluster()
    a, b, c = cluster.add_voters()
    cluster.crash(b)
    cluster.crash(c)
    a.wall_offset_ms = DAY_MS
    cluster.pass_ms(700_000)
    assert (a.role, error_ms(a)) == ("leader", 0)


def test_small_steps_of_the_leaders_clock_do_not_add_up() -> None:
    cluster = Cluster()
    a, _, _ = cluster.add_voters()
    for _ in range(5):
        a.wall_offset_ms += 9_000
        cluster.pass_ms(2_000)
    assert error_ms(a) == 9_000


def test_tombstones_log_and_history_age_as_usual_after_the_cure() -> None:
    cluster = Cluster()
    leader = cured(cluster, cluster.add_voters(settings=replace(QUICK, log_age_ms=10_000)))
    shared = leader.machine.shared
    assert error_ms(leader) == 0
    leader.commit(Delete(SPACE, b"ahead"))
    cluster.pass_ms(4_900)
    assert shared.store.garbage.tombstones == 1
    cluster.pass_ms(3_000)
    assert shared.store.garbage.tombstones == 0
    assert shared.store.garbage.history_bytes
    cluster.pass_ms(13_000)
    assert shared.store.garbage.history_bytes == shared.store.garbage.log_positions == 0


def test_stamps_from_before_the_cure_do_not_confirm_a_wrong_clock() -> None:
    cluster = Cluster()
    a, _, c = nodes = cluster.add_voters()
    cured(cluster, nodes)
    cluster.pass_ms(5_000)
    assert abs(error_ms(restart_all(cluster, {a: 2 * DAY_MS, c: 0}))) < 100


@pytest.mark.parametrize("later", [version(5, 2), version(200, 2, EpochId(b"next"))])
def test_ages_count_anew_if_stamps_may_have_fallen(later: Version) -> None:
    ages = StampAges(1_000)
    assert ages.old_below(version(100), Now(0, 0), 0) == 0
    assert ages.old_below(version(150), Now(MS, 0), 0) == 0
    assert ages.old_below(version(150), Now(1_000 * MS, 0), 0) == 101
    assert ages.old_below(later, Now(2_000 * MS, 0), 0) == 0
    assert ages.old_below(later, Now(2_000 * MS, 0), 1_007) == first_stamp_at(7)


def test_non_voter_that_boots_in_the_past_shortens_no_lifetime() -> None:
    cluster = Cluster()
    a, b = cluster.add_voters("a", "b", settings=QUICK)
    a.commit(put(b"any"))
    cluster.pass_ms(3_000)
    restart_all(cluster, {a: 2 * DAY_MS, b: -1_000 * DAY_MS})  # the stop has lasted two days
    a.commit(FOR_A_DAY)
    b.wall_offset_ms = 2 * DAY_MS
    cluster.pass_ms(15_000)
    assert value_at(a.store, b"day") is not None


def test_followers_give_up_a_jump_that_the_next_leader_has_missed() -> None:
    cluster = Cluster()
    a, b, c = cluster.add_voters()
    cluster.pass_ms(3_000)
    cluster.lost = (Digest,)
    a.wall_offset_ms = b.wall_offset_ms = DAY_MS
    for node in (a, b):
        node.machine.shared.clock.add_reading(node.now().wall_ms, node.now(), a.term)
        node.wall_offset_ms = 0
    c.receive("a", TimeoutNow(a.term))
    cluster.pass_ms(1_000)
    assert (cluster.leader(), error_ms(b) > DAY_MS / 2) == (c, True)
    cluster.lost = ()
    cluster.pass_ms(10_000)
    assert all(abs(error_ms(node)) < 1_000 for node in (a, b, c))


def test_member_that_has_missed_the_cure_does_not_spread_its_time() -> None:
    clock, now = LeaderClock(0, Now(0, EPOCH_MS)), Now(0, EPOCH_MS)
    clock.add_reading(EPOCH_MS, now, term=3)
    clock.add_reading(EPOCH_MS + DAY_MS, now, term=2)
    assert clock.read(now) == EPOCH_MS


def test_late_reading_of_a_new_leader_does_not_set_the_clock_back() -> None:
    clock, now = LeaderClock(0, Now(0, EPOCH_MS)), Now(0, EPOCH_MS)
    clock.add_reading(EPOCH_MS, now, term=2)
    clock.add_reading(EPOCH_MS - 60_000, now, term=3)
    assert clock.read(now) == EPOCH_MS


@pytest.mark.parametrize("restarts", [False, True])
def test_lifetimes_outlast_the_jump_that_the_only_member_follows_later(restarts: bool) -> None:
    cluster = Cluster()
    node = only_member_after_a_jump(cluster, 8 * HOUR_MS)
    node.commit(FOR_AN_HOUR)
    node.commit(structs.replace(FOR_AN_HOUR, key=b"sum", value=encode_amount(1), is_increment=True))
    cluster.pass_ms(CLOCK_JUMP_WAIT_MS // 2 if restarts else CLOCK_JUMP_WAIT_MS + 1_000)
    if restarts:
        restart_all(cluster, {node: 8 * HOUR_MS})
    assert error_ms(node) == 8 * HOUR_MS
    assert minutes_left(node, b"hour") == minutes_left(node, b"sum") == (55 if restarts else 50)


def test_deleted_namespace_outlasts_the_jump_that_the_only_member_follows_later() -> None:
    cluster = Cluster()
    node = only_member_after_a_jump(cluster, 100 * DAY_MS)
    node.commit(DeleteNamespace(SPACE, is_undoable=True))
    cluster.pass_ms(2 * CLOCK_JUMP_WAIT_MS)
    node.commit(UndeleteNamespace(SPACE, "back"))


def test_expiry_that_the_coming_jump_would_skip_is_refused_with_the_reason() -> None:
    node = only_member_after_a_jump(Cluster(), 8 * HOUR_MS)
    early = Put(SYSTEM_NAMESPACE, b"hour", b"value", expires_at=(EPOCH_MS + HOUR_MS) // 1_000)
    outcome = node.replies[node.write(early)]
    assert outcome.code == "bad_expiry"
    assert "the leader's clock has jumped ahead by 28800 s" in outcome.message
    node.commit(structs.replace(early, expires_at=early.expires_at + 8 * 3_600))


def test_jump_that_is_undone_removes_nothing_and_changes_no_later_lifetime() -> None:
    cluster = Cluster()
    node = only_member_after_a_jump(cluster, 0)
    node.commit(FOR_A_DAY)
    node.wall_offset_ms = 2 * DAY_MS
    node.commit(FOR_AN_HOUR)
    node.wall_offset_ms = 0
    node.commit(FOR_AN_HOUR)
    assert (minutes_left(node, b"day"), minutes_left(node, b"hour")) == (24 * 60, 60)


@pytest.mark.parametrize(
    ("voters", "others", "wrong", "jump_ms"),
    [
        ("a", "", "a", -8 * HOUR_MS),
        ("a", "b", "a", 8 * HOUR_MS),
        *(("abc", "", wrong, hours * HOUR_MS) for wrong in "ab" for hours in (8, -8)),
    ],
)
def test_jump_that_the_cluster_never_follows_changes_no_lifetime(
    voters: str, others: str, wrong: str, jump_ms: int
) -> None:
    cluster = Cluster()
    nodes = cluster.add_voters(voters, others)
    cluster.pass_ms(3_000)
    nodes[(voters + others).index(wrong)].wall_offset_ms = jump_ms
    cluster.pass_ms(3_000)
    nodes[0].commit(FOR_AN_HOUR)
    assert minutes_left(nodes[0], b"hour") == 60


def only_voter_with_old_data(others: str = "") -> list[Node]:
    """Return members with a lifetime, a replaced value, a tombstone and a deleted namespace."""
    cluster = Cluster()
    a, *_ = nodes = cluster.add_voters("a", others)
    a.make_space()
    a.commit(FOR_A_DAY)
    a.commit(put(b"key", b"old", SPACE))
    a.commit(Delete(SPACE, b"key"))
    a.commit(DeleteNamespace(SPACE, is_undoable=True))
    cluster.pass_ms(3_000)
    return nodes


def garbage_of(nodes: list[Node]) -> list[object]:
    found = [node.machine.shared.store.garbage for node in nodes]
    return [(kept.tombstones, kept.first_expiry_s, kept.history_bytes) for kept in found]


def boot_alone(node: Node, offset_ms: int) -> None:
    """Restart a member with this clock, and let it lead before its peers answer."""
    cluster = node.cluster
    cluster.crash(node)
    node.wall_offset_ms, cluster.lost = offset_ms, (Digest,)
    cluster.restart(node)
    cluster.pass_ms(5_000)
    cluster.lost = ()
    cluster.pass_ms(20_000)


@pytest.mark.long
@pytest.mark.parametrize("others", ["", "b"])
@pytest.mark.parametrize("restarts", [False, True])
def test_only_voter_that_boots_ahead_removes_nothing_and_returns_to_the_right_time(
    others: str, restarts: bool
) -> None:
    a, *_ = nodes = only_voter_with_old_data(others)
    before = garbage_of(nodes)
    for _ in range(2):
        boot_alone(a, 30 * DAY_MS)
        assert all(abs(error_ms(node) - 30 * DAY_MS) < 1_000 for node in nodes)
    a.wall_offset_ms = 0
    if restarts:
        a.cluster.crash(a)
        a.cluster.restart(a)
    a.cluster.pass_ms(10_000)
    assert all(abs(error_ms(node)) < 1_000 for node in nodes)
    a.cluster.pass_ms(CLOCK_JUMP_WAIT_MS)
    assert garbage_of(nodes) == before
    a.commit(UndeleteNamespace(SPACE, "back"))


def test_only_voter_sets_its_clock_back_although_a_digest_comes_before_its_vote_is_stored() -> None:
    a, _ = nodes = only_voter_with_old_data("b")
    boot_alone(a, 30 * DAY_MS)
    a.wall_offset_ms = 0
    a.hold_disk()
    a.cluster.pass_ms(4_000)
    assert abs(error_ms(a)) < 1_000
    a.release_disk()
    a.cluster.pass_ms(10_000)
    assert all(abs(error_ms(node)) < 1_000 for node in nodes)


def test_only_voter_removes_old_data_ten_minutes_after_a_long_stop() -> None:
    (a,) = nodes = only_voter_with_old_data()
    before = garbage_of(nodes)
    restart_all(a.cluster, {a: 30 * DAY_MS})
    a.cluster.pass_ms(CLOCK_JUMP_WAIT_MS - 10_000)
    assert garbage_of(nodes) == before
    a.cluster.pass_ms(40_000)
    with a.store.read() as txn:
        assert (txn.tombstones, list(txn.expiring())) == (0, [])
        assert not any(b"old" in row for row in txn.replaced_rows((SPACE, b"key"), LAST_POSITION))


def test_only_voter_goes_on_purging_what_is_old_without_the_jump() -> None:
    cluster = Cluster()
    (a,) = cluster.add_voters("a", settings=QUICK)
    a.commit(structs.replace(FOR_A_DAY, key=b"second", expires_in=1))
    a.commit(FOR_A_DAY)
    restart_all(cluster, {a: 30 * DAY_MS})
    cluster.pass_ms(10_000)
    assert (value_at(a.store, b"second"), value_at(a.store, b"day")) == (None, b"value")


def test_clock_that_falls_before_the_stop_is_no_correction() -> None:
    (a,) = only_voter_with_old_data()
    restart_all(a.cluster, {a: 2 * DAY_MS})
    a.wall_offset_ms = -DAY_MS
    a.cluster.pass_ms(5_000)
    assert error_ms(a) == 2 * DAY_MS


def test_clock_is_not_set_back_while_a_non_voter_confirms_it() -> None:
    a, b = only_voter_with_old_data("b")
    restart_all(a.cluster, {a: 2 * DAY_MS, b: 2 * DAY_MS})
    a.cluster.pass_ms(5_000)
    a.wall_offset_ms = DAY_MS
    a.cluster.pass_ms(5_000)
    assert error_ms(a) == 2 * DAY_MS


def test_further_jump_begins_the_wait_again() -> None:
    settled = SettledTime(EPOCH_MS, Now(0, 0))

    def ahead_ms(at_ms: int, jump_ms: int) -> int:
        clock_ms = EPOCH_MS + at_ms + jump_ms
        return settled.follow(clock_ms, Now(at_ms * MS, 0), has_one_voter=True) - EPOCH_MS - at_ms

    assert ahead_ms(0, HOUR_MS) == ahead_ms(CLOCK_JUMP_WAIT_MS - 1, DAY_MS) == 0
    assert ahead_ms(CLOCK_JUMP_WAIT_MS, DAY_MS) == 0
    assert ahead_ms(2 * CLOCK_JUMP_WAIT_MS, DAY_MS) == DAY_MS
