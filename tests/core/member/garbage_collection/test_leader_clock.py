"""Estimates of the leader's clock: they are never ahead of that clock, and never step back [I7]."""

import heapq
from dataclasses import dataclass, field
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvp2p.core.data.messages import Digest
from kvp2p.core.ids import Now
from kvp2p.core.limits import LEADER_CLOCK_MS_MAX
from kvp2p.core.member.garbage_collection.leader_clock import OFFSET_CHANGE_MS_MIN, LeaderClock
from tests.core.harness import EPOCH_MS, MS, SETTINGS, START_NS, Cluster, Node, digest_of

SECOND = 1_000 * MS
HOUR_MS = 3_600_000


@dataclass
class Machine:
    """A computer whose clocks run too fast by `drift_ppm` parts in a million.

    `offset_ms` sets its wall clock forward or back.
    """

    drift_ppm: int = 0
    offset_ms: int = 0
    boot_ns: int = 0
    clock: LeaderClock = field(init=False)

    def __post_init__(self) -> None:
        self.clock = LeaderClock(0, self.now(0))

    def now(self, true_ns: int) -> Now:
        own_ns = true_ns + true_ns * self.drift_ppm // 1_000_000
        return Now(own_ns - self.boot_ns, EPOCH_MS + own_ns // MS + self.offset_ms)

    def leading(self, true_ns: int) -> int:
        self.clock.lead(self.now(true_ns))
        return self.clock.read(self.now(true_ns))

    def believed(self, true_ns: int) -> int:
        return self.clock.read(self.now(true_ns))


# --- estimates of a replica


def test_estimate_is_the_wall_clock_plus_the_stored_offset_before_the_first_reading() -> None:
    clock = LeaderClock(-5_000, Now(7 * MS, EPOCH_MS))
    assert clock.read(Now(7 * MS, EPOCH_MS)) == EPOCH_MS - 5_000
    assert not clock.is_known
    assert clock.ahead_ms(Now(7 * MS, EPOCH_MS)) == 0, (
        "other processes must not use a provisional estimate"
    )


def test_other_processes_get_an_estimate_that_is_less_than_the_uptime() -> None:
    """The leader has no hardware clock, so its clock started in 1970, a minute ago. This machine
    has been up for an hour.

    `ahead_ms` must not be 0 then, because 0 means that the leader's clock is unknown.
    """
    up_an_hour = Now(HOUR_MS * MS, EPOCH_MS)
    clock = LeaderClock(0, up_an_hour)
    clock.add_reading(60_000, up_an_hour)
    assert clock.ahead_ms(up_an_hour) == 1


def test_impossible_reading_is_ignored() -> None:
    now = Now(7 * MS, EPOCH_MS)
    clock = LeaderClock(0, now)
    clock.add_reading(LEADER_CLOCK_MS_MAX + 1, now)
    assert not clock.is_known
    clock.add_reading(LEADER_CLOCK_MS_MAX, now)
    assert clock.read(now) == LEADER_CLOCK_MS_MAX


def test_first_reading_replaces_a_provisional_estimate_even_with_an_earlier_time() -> None:
    """The provisional estimate comes from a wall clock and a stored offset. Both can be wrong."""
    clock = LeaderClock(365 * 24 * HOUR_MS, Now(0, EPOCH_MS))
    assert clock.read(Now(0, EPOCH_MS)) > EPOCH_MS
    clock.add_reading(EPOCH_MS - 3, Now(MS, EPOCH_MS))
    assert clock.read(Now(MS, EPOCH_MS)) == EPOCH_MS - 3
    assert clock.is_known


def test_reading_with_the_shortest_delay_counts() -> None:
    clock = LeaderClock(0, Now(0, EPOCH_MS))
    for delay_ms, at_ms in ((400, 1_000), (3, 2_000), (900, 3_000)):
        clock.add_reading(EPOCH_MS + at_ms - delay_ms, Now(at_ms * MS, 0))
    assert clock.read(Now(3_000 * MS, 0)) == EPOCH_MS + 3_000 - 3 - 1, (
        "the estimate runs a little slower than real time"
    )


def test_estimate_follows_a_corrected_leader_clock_after_some_readings() -> None:
    clock = LeaderClock(0, Now(0, EPOCH_MS))
    clock.add_reading(EPOCH_MS + 9_000, Now(0, EPOCH_MS))
    for second in range(1, 17):
        clock.add_reading(EPOCH_MS + second * 1_000, Now(second * SECOND, EPOCH_MS))
    later = Now(40 * SECOND, EPOCH_MS)
    assert EPOCH_MS + 39_900 < clock.read(later) <= EPOCH_MS + 40_000


def test_estimate_never_steps_back() -> None:
    clock = LeaderClock(0, Now(0, EPOCH_MS))
    clock.add_reading(EPOCH_MS + 9_000, Now(0, EPOCH_MS))
    shown = clock.read(Now(0, EPOCH_MS))
    for second in range(1, 30):
        now = Now(second * SECOND, EPOCH_MS - second * HOUR_MS)
        clock.add_reading(EPOCH_MS + second * 100, now)
        assert clock.read(now) >= shown
        shown = clock.read(now)


@pytest.mark.parametrize("wall_ms", [EPOCH_MS + HOUR_MS, EPOCH_MS - HOUR_MS, 0])
def test_step_of_a_replicas_own_wall_clock_does_not_change_its_estimate(wall_ms: Any) -> None:
    clock = LeaderClock(0, Now(0, EPOCH_MS))
    clock.add_reading(EPOCH_MS, Now(0, EPOCH_MS))
    before = clock.read(Now(SECOND, EPOCH_MS))
    assert clock.read(Now(SECOND, wall_ms)) == before
    assert clock.offset_ms(Now(SECOND, wall_ms)) == before - wall_ms


def test_other_processes_can_use_the_monotonic_clock() -> None:
    clock = LeaderClock(0, Now(0, EPOCH_MS))
    now = Now(5_000 * MS, EPOCH_MS)
    clock.add_reading(EPOCH_MS + 77, now)
    assert clock.ahead_ms(now) == EPOCH_MS + 77 - 5_000
    # The next readings are lower. The estimate may not step back, so it stands still while the
    # monotonic clock continues. So `ahead_ms`, the difference between the two, becomes smaller.
    for at_ms in range(5_250, 9_000, 250):
        clock.add_reading(EPOCH_MS, Now(at_ms * MS, EPOCH_MS))
    held_ms = clock.read(Now(9_000 * MS, EPOCH_MS))
    clock.add_reading(EPOCH_MS, Now(9_000 * MS, EPOCH_MS))
    assert clock.read(Now(9_002 * MS, EPOCH_MS)) == held_ms
    assert clock.ahead_ms(Now(9_002 * MS, EPOCH_MS)) == held_ms - 9_002 - 1


def test_distance_for_other_processes_does_not_change_with_fractions_of_a_millisecond() -> None:
    machine = Machine(boot_ns=123_456)
    told = set()
    for true_ns in range(0, 50 * MS, 137_731):
        now = machine.now(true_ns + SECOND)
        machine.clock.lead(now)
        if true_ns > 10 * MS:
            told.add(machine.clock.ahead_ms(now))
        assert machine.clock.ahead_ms(now) + now.mono_ns // MS <= machine.clock.read(now), (
            "never early"
        )
    assert len(told) == 1


@pytest.mark.slow
@settings(max_examples=60)
@given(
    st.lists(st.integers(-250, 250), min_size=3, max_size=3),
    st.lists(
        st.tuples(
            st.integers(0, 30_000),
            st.sampled_from([(0, 1), (0, 2), (1, 2), (2, 1), (1, 0)]),
            st.integers(0, 9_000),
        ),
        max_size=40,
    ),
    st.lists(st.integers(-HOUR_MS, HOUR_MS), max_size=4),
)
def test_no_replica_is_ahead_of_its_leader_whatever_the_delays_of_digests(
    drifts_ppm: list[int], digests: list[tuple[int, tuple[int, int], int]], steps_ms: list[int]
) -> None:
    """Node 0 leads. All nodes send digests to each other, and each digest takes a random time.

    Clocks drift, and the leader's wall clock is set forward and back.
    """
    machines = [Machine(drift, boot_ns=-number * SECOND) for number, drift in enumerate(drifts_ppm)]
    arriving: list[tuple[int, int, int]] = []  # time of arrival, receiver, reading
    at_ns, shown = 0, [0, 0, 0]
    for number, (after_ms, (sender, receiver), delay_ms) in enumerate(digests):
        at_ns += after_ms * MS + number
        if number % 7 == 0 and steps_ms:
            machines[0].offset_ms += steps_ms[number // 7 % len(steps_ms)]
        while arriving and arriving[0][0] <= at_ns:
            when_ns, heard_by, clock_ms = heapq.heappop(arriving)
            machines[heard_by].clock.add_reading(clock_ms, machines[heard_by].now(when_ns))
        leads_ms = machines[0].leading(at_ns)
        for follower in (1, 2):
            if machines[follower].clock.is_known:
                believed_ms = machines[follower].believed(at_ns)
                assert shown[follower] <= believed_ms <= leads_ms
                shown[follower] = believed_ms
        said_ms = leads_ms if sender == 0 else machines[sender].believed(at_ns)
        if receiver != 0 and (sender == 0 or machines[sender].clock.is_known):
            heapq.heappush(arriving, (at_ns + delay_ms * MS, receiver, said_ms))


@pytest.mark.long
def test_two_followers_with_fast_clocks_do_not_run_ahead_of_their_leader() -> None:
    """Each follower also gets the other's estimate, so the two could push each other ahead."""
    leader, one, other = Machine(), Machine(200), Machine(180)
    at_ns = 0
    for _ in range(4 * 3_600):  # one hour, with a digest every 250 ms
        at_ns += 250 * MS
        leads_ms = leader.leading(at_ns)
        for follower, peer in ((one, other), (other, one)):
            heard_by = follower.now(at_ns + MS // 20)
            follower.clock.add_reading(leads_ms, heard_by)
            if peer.clock.is_known:
                follower.clock.add_reading(peer.believed(at_ns), heard_by)
        assert leads_ms - 2 <= one.believed(at_ns + MS) <= leads_ms + 1


def test_replica_without_contact_to_its_leader_falls_behind_only_a_little() -> None:
    leader, follower = Machine(), Machine()
    follower.clock.add_reading(leader.leading(0), follower.now(0))
    hour_ns = 3_600 * SECOND
    assert 0 < leader.leading(hour_ns) - follower.believed(hour_ns) < 2_000


# --- the leader's own clock


def test_leader_without_readings_ignores_the_stored_offset() -> None:
    """The offset was stored while the wall clock was an hour behind.

    The wall clock is right again, so adding the offset would be wrong.
    """
    clock = LeaderClock(HOUR_MS, Now(0, EPOCH_MS))
    clock.lead(Now(0, EPOCH_MS))
    assert clock.read(Now(SECOND, EPOCH_MS + 1_000)) == EPOCH_MS + 1_000
    heard = LeaderClock(HOUR_MS, Now(0, EPOCH_MS))
    heard.add_reading(EPOCH_MS + HOUR_MS, Now(0, EPOCH_MS))
    heard.lead(Now(0, EPOCH_MS))
    assert heard.read(Now(0, EPOCH_MS)) == EPOCH_MS + HOUR_MS


def test_clock_of_a_leader_is_its_wall_clock() -> None:
    clock = LeaderClock(0, Now(0, EPOCH_MS))
    for second in range(3):
        now = Now(second * SECOND, EPOCH_MS + second * 1_000)
        clock.lead(now)
        assert clock.read(now) == now.wall_ms
        assert clock.offset_ms(now) == 0


def test_clock_of_a_leader_follows_small_forward_steps_and_ignores_backward_steps() -> None:
    clock = LeaderClock(0, Now(0, EPOCH_MS))
    clock.lead(Now(0, EPOCH_MS))
    clock.lead(Now(SECOND, EPOCH_MS + 9_000))
    assert clock.read(Now(SECOND, EPOCH_MS + 9_000)) == EPOCH_MS + 9_000
    clock.lead(Now(11 * SECOND, EPOCH_MS - HOUR_MS))
    assert clock.read(Now(11 * SECOND, EPOCH_MS - HOUR_MS)) == EPOCH_MS + 19_000, (
        "it continues at the pace of the monotonic clock"
    )


@pytest.mark.parametrize(
    ("majority_ms", "jump_s", "follows"),
    [
        (EPOCH_MS + HOUR_MS, 0, True),
        (EPOCH_MS, 24 * 3_600, False),
        (None, 599, False),
        (None, 600, True),
    ],
)
def test_clock_of_a_leader_follows_only_jumps_that_peers_confirm_or_that_last_without_peers(
    majority_ms: int | None, jump_s: int, follows: bool
) -> None:
    clock = LeaderClock(0, Now(0, EPOCH_MS))
    clock.lead(Now(0, EPOCH_MS))
    clock.lead(Now(0, EPOCH_MS + HOUR_MS), lambda: majority_ms)
    now = Now(jump_s * SECOND, EPOCH_MS + jump_s * 1_000 + HOUR_MS)
    clock.lead(now, lambda: majority_ms)
    assert clock.read(now) == now.wall_ms - (0 if follows else HOUR_MS)


def test_only_voter_that_loses_its_peers_follows_a_jump_only_ten_minutes_later() -> None:
    clock = LeaderClock(0, Now(0, EPOCH_MS))
    clock.lead(Now(0, EPOCH_MS))

    def ahead_ms(at_s: int, majority_ms: int | None) -> int:
        now = Now(at_s * SECOND, EPOCH_MS + HOUR_MS + at_s * 1_000)
        clock.lead(now, lambda: majority_ms)
        return clock.read(now) - EPOCH_MS - at_s * 1_000

    assert ahead_ms(1, majority_ms=EPOCH_MS) == 0
    assert ahead_ms(5_000, majority_ms=EPOCH_MS) == 0
    assert ahead_ms(5_001, majority_ms=None) == 0
    assert ahead_ms(5_600, majority_ms=None) == 0
    assert ahead_ms(5_601, majority_ms=None) == HOUR_MS


def test_short_jumps_of_a_leaders_clock_do_not_add_up() -> None:
    clock = LeaderClock(0, Now(0, EPOCH_MS))
    for second in range(0, 2_000, 10):
        offset_ms = HOUR_MS if second % 500 else 0
        now = Now(second * SECOND, EPOCH_MS + second * 1_000 + offset_ms)
        clock.lead(now)
        assert clock.read(now) == EPOCH_MS + second * 1_000


def test_clock_of_a_leader_continues_while_its_machine_is_suspended() -> None:
    clock = LeaderClock(0, Now(0, EPOCH_MS))
    clock.lead(Now(0, EPOCH_MS))
    resumed = Now(SECOND, EPOCH_MS + HOUR_MS + 1_000, slept_ms=HOUR_MS)
    clock.lead(resumed)
    assert clock.read(resumed) == resumed.wall_ms
    assert clock.ahead_ms(resumed) == EPOCH_MS + HOUR_MS


def test_new_leader_whose_wall_clock_is_behind_continues_its_estimate() -> None:
    clock = LeaderClock(0, Now(0, EPOCH_MS - HOUR_MS))
    clock.add_reading(EPOCH_MS, Now(0, EPOCH_MS - HOUR_MS))
    now = Now(10 * SECOND, EPOCH_MS - HOUR_MS + 10_000)
    clock.lead(now)
    taken_over = clock.read(now)
    assert EPOCH_MS + 9_990 <= taken_over <= EPOCH_MS + 10_000
    later = Now(now.mono_ns + 1_000 * SECOND, now.wall_ms + 1_000_000)
    clock.lead(later)
    assert clock.read(later) == taken_over + 1_000_000, "it runs as fast as the new leader's clock"


def test_clock_of_a_deposed_leader_continues_without_a_step() -> None:
    clock = LeaderClock(0, Now(0, EPOCH_MS))
    clock.lead(Now(100 * SECOND, EPOCH_MS + 100_000))
    clock.follow(Now(100 * SECOND, EPOCH_MS + 100_000))
    assert clock.read(Now(100 * SECOND, EPOCH_MS - HOUR_MS)) == EPOCH_MS + 100_000
    now = Now(101 * SECOND, EPOCH_MS)
    shown = clock.read(now)
    assert shown == EPOCH_MS + 100_999
    clock.add_reading(EPOCH_MS + 100_900, now)
    assert clock.read(now) == shown, "a late reading does not set it back"


# --- in a member machine


def believed(node: Node) -> int:
    node.machine.shared.now = node.now()
    return node.machine.shared.clock_ms()


def test_replicas_get_readings_from_the_leader_and_from_each_other() -> None:
    cluster = Cluster()
    a, b, c = (cluster.add(name, leads=name == "a") for name in "abc")
    a.wall_offset_ms, b.wall_offset_ms, c.wall_offset_ms = 9_000, -HOUR_MS, HOUR_MS
    cluster.link("a", "b")
    cluster.link("b", "c")  # c has no link to the leader
    cluster.pass_ms(10_000)
    true_ms = EPOCH_MS + 10_000 + 9_000
    assert believed(a) == true_ms
    for node in (b, c):
        assert true_ms - 10 <= believed(node) <= true_ms
        assert node.sent_to("b" if node is c else "a", Digest)[-1].clock_ms <= true_ms


def test_digest_has_no_clock_before_the_first_reading() -> None:
    cluster = Cluster()
    a, b = cluster.add("a"), cluster.add("b")
    cluster.link("a", "b")
    cluster.pass_ms(5_000)
    assert {digest.clock_ms for digest in a.sent_to("b", Digest)} == {0}
    assert not b.machine.shared.clock.is_known


def test_leader_ignores_readings_of_its_own_clock_from_peers() -> None:
    a = Cluster().add("a", leads=True)
    a.connect_peer("b", digest_of(clock_ms=EPOCH_MS + HOUR_MS))
    assert a.machine.shared.leader_clock_ahead_ms() == 0
    assert believed(a) < EPOCH_MS + HOUR_MS


def test_offset_of_the_leaders_clock_is_stored_and_survives_a_restart() -> None:
    cluster = Cluster()
    b = cluster.add("b")
    b.wall_offset_ms = 7_000
    b.connect_peer("a", digest_of(leader="a", clock_ms=EPOCH_MS))
    cluster.pass_ms(2 * SETTINGS.digest_idle_ms)

    def written() -> int:
        with b.store.read() as txn:
            return txn.clock_offset_ms

    assert -7_010 <= written() <= -7_000
    first = written()
    b.wall_offset_ms += OFFSET_CHANGE_MS_MIN // 2
    cluster.pass_ms(2 * SETTINGS.digest_idle_ms)
    assert written() == first, "a small change is not stored"
    b.start()
    assert not b.machine.shared.clock.is_known
    assert (
        abs(believed(b) - (EPOCH_MS + (cluster.mono_ns - START_NS) // MS)) <= OFFSET_CHANGE_MS_MIN
    )


def test_offset_is_stored_when_the_disk_has_room_again() -> None:
    cluster = Cluster()
    b = cluster.add("b")
    b.connect_peer("a", digest_of(leader="a", clock_ms=EPOCH_MS))
    b.hold_disk()
    b.wall_offset_ms = 7_000
    cluster.pass_ms(2 * SETTINGS.digest_idle_ms)
    while b.disk:
        b.fail()
    b.release_disk()
    cluster.pass_ms(2 * SETTINGS.digest_idle_ms)
    with b.store.read() as txn:
        assert -7_010 <= txn.clock_offset_ms <= -7_000


def test_clock_ahead_ms_is_set_once_the_leaders_clock_is_known() -> None:
    cluster = Cluster()
    a = cluster.add("a", knows="b")
    assert a.machine.shared.clock_ahead_ms() == 0
    a.connect_peer("b", digest_of(clock_ms=EPOCH_MS + 5_000))
    shared = a.machine.shared
    assert shared.clock_ahead_ms() == shared.clock_ms() - shared.now.mono_ns // MS


def test_burst_of_old_readings_does_not_make_the_estimate_late() -> None:
    leader, follower = Machine(), Machine()
    follower.clock.add_reading(leader.leading(SECOND), follower.now(SECOND))
    old = leader.leading(SECOND + 1)
    for _ in range(100):
        follower.clock.add_reading(old, follower.now(5 * SECOND))
    assert follower.clock.read(follower.now(9 * SECOND)) > leader.leading(9 * SECOND) - 10
