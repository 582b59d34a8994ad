"""The lag of an edge stays true when clocks are wrong, and when relays delay or replay."""

import pytest

from kvp2p.core.data.operations import RenameNamespace
from kvp2p.core.edges import events
from kvp2p.core.edges.edge.clock import EdgeClock
from kvp2p.core.edges.edge.store import EnrolmentBatch, SnapshotEnd, apply_edge_batch
from kvp2p.core.edges.messages import (
    Challenge,
    Delta,
    Push,
)
from kvp2p.core.edges.publisher.machine import PublisherMachine
from kvp2p.core.ids import VERSION_ZERO, EpochId
from tests.core.edges.world import (
    CLUSTER_KEY,
    SECRETS,
    START_MS,
    World,
    withhold,
)

DAY_MS = 86_400_000


@pytest.mark.parametrize("seconds", [0.5, 200])
def test_lag_counts_the_time_before_a_restart_without_network(seconds: float) -> None:
    world = World()
    edge = world.add_edge("till")
    world.run(seconds)
    edge.stop()
    world.member.stop()
    world.run(20 * 86_400)
    edge.start()
    assert 20 * DAY_MS <= edge.lag_ms() <= 20 * DAY_MS + 65_000
    assert edge.machine.unready_reason() == "this edge is catching up"
    world.run(4)
    assert edge.machine.unready_reason() == ""


@pytest.mark.parametrize("error_ms", [-365 * DAY_MS, 365 * DAY_MS])
def test_clock_that_is_a_year_off_is_corrected_by_a_member(error_ms: int) -> None:
    world = World()
    edge = world.add_edge("till")
    world.run(1)
    edge.stop()
    edge.clock_error_ms = error_ms
    edge.start()
    world.run(5)
    assert edge.lag_ms() == 0
    assert 0 <= world.now().wall_ms - edge.machine.state.clock_ms() < 2_100


def test_edge_stores_the_new_offset_when_its_wall_clock_is_set() -> None:
    world = World()
    edge = world.add_edge("till")
    world.run(1)
    edge.clock_error_ms = DAY_MS
    world.run(3)
    with edge.store.read() as txn:
        assert abs(txn.clock_offset_ms + DAY_MS) < 1_000


def test_edge_stores_the_new_offset_when_its_disk_has_room_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(EnrolmentBatch, "may_use_reserve", False)  # the reserve is full, too
    world = World()
    edge = world.add_edge("till")
    world.run(1)
    edge.is_full = True
    edge.clock_error_ms = DAY_MS
    world.run(30)
    edge.is_full = False
    world.run(30)
    with edge.store.read() as txn:
        assert abs(txn.clock_offset_ms + DAY_MS) < 1_000


def test_edge_whose_clock_has_gone_back_does_not_report_a_small_lag() -> None:
    world = World()
    edge = world.add_edge("till")
    world.run(5)
    edge.stop()
    world.member.stop()
    world.run(20 * 86_400)
    edge.clock_error_ms = -365 * DAY_MS
    edge.start()
    assert edge.lag_ms() > 20 * DAY_MS


def test_clock_that_is_set_back_does_not_shorten_the_lag() -> None:
    world = World()
    edge = world.add_edge("till")
    world.run(3)
    world.cut([edge], world.members)
    world.run(20)
    before_ms, state = edge.lag_ms(), edge.machine.state
    state.set_clock(state.clock_ms() - 10_000, 0, state.head)
    state.store_enrolment()
    world.run(1)
    assert edge.lag_ms() > before_ms
    edge.stop()
    edge.start()
    assert edge.lag_ms() > before_ms
    state = edge.machine.state
    state.set_clock(state.clock_ms() - 10_000, 0, state.head)  # the first one after the start
    state.store_enrolment()
    assert edge.lag_ms() > before_ms


def test_edge_whose_disk_was_full_is_ready_again_after_the_clock_was_set_back() -> None:
    world = World()
    edge = world.add_edge("till")
    world.run(3)
    edge.is_full, state = True, edge.machine.state
    state.set_clock(state.clock_ms() + DAY_MS, 0, state.head)
    world.put(b"k")
    world.run(1)
    assert "too full" in edge.machine.unready_reason()
    edge.is_full = False
    state.set_clock(state.clock_ms() - DAY_MS, 0, state.head)
    world.run(30)
    assert edge.machine.unready_reason() == ""


def test_edge_asks_a_member_for_the_time_when_heartbeats_seem_late() -> None:
    world = World()
    _, edge = world.add_site(2)
    state = edge.machine.state
    state.set_clock(state.clock_ms() + 10_000, 0, state.head)  # from a member whose clock was ahead
    assert edge.lag_ms() >= 10_000
    world.run_until(lambda: edge.lag_ms() == 0, 20)


def test_edge_that_gets_writes_notices_that_the_clock_was_set_back() -> None:
    world = World()
    world.member.handle(events.MemberClock(START_MS + 10_000))
    edge = world.add_edge("till")
    world.run(15)
    world.member.handle(events.MemberClock(START_MS))
    for _ in range(10):
        world.put(b"k")
        world.run(1)
    assert edge.lag_ms() == 0


def test_lag_is_true_after_the_clock_of_the_cluster_was_set_back_by_a_year() -> None:
    world = World()
    world.member.handle(events.MemberClock(START_MS + 365 * 86_400_000))
    edge = world.add_edge("till")
    world.run(3)
    world.member.stop()
    world.member.is_up = True
    world.member.machine = PublisherMachine(CLUSTER_KEY, world.random)
    world.member.handle(events.MemberClock(START_MS))
    world.run(15)
    assert (edge.upstream, edge.lag_ms()) == ("member", 0)
    world.cut([edge], world.members)
    edge.stop()
    edge.start()
    world.run(60)
    assert 60_000 <= edge.lag_ms() < 90_000


def test_relay_cannot_hide_a_delay_behind_a_forward_jump_of_the_clock() -> None:
    world = World()
    liar, victim = world.add_site(2)
    liar.filter = withhold
    world.member.handle(events.MemberClock(START_MS + DAY_MS))
    world.put(b"first")
    world.run(0.1)
    held = liar.got(Push)[-1]
    world.cut([liar, victim], world.members)
    world.put(b"second")
    world.run(20)
    liar.filter = lambda peer, message: message if message is held else withhold(peer, message)
    liar.send(liar.link_to(victim), held)
    world.run(0.1)
    assert (victim.value(b"first"), victim.value(b"second")) == (b"v", None)
    assert 20_000 <= victim.lag_ms() < 25_000
    world.cuts.clear()
    world.run_until(lambda: victim.lag_ms() == 0, 30)


def test_delta_from_before_the_clock_was_set_back_does_not_end_the_lag() -> None:
    world = World()
    world.member.handle(events.MemberClock(START_MS + 20_000))
    liar, victim = world.add_site(2)
    world.member.filter = lambda peer, message: (
        withhold(peer, message) if peer is victim else message
    )
    liar.filter = withhold
    world.put(b"first")
    world.run(0.1)
    held = liar.got(Push)[-1]
    world.put(b"second")
    world.member.handle(events.MemberClock(START_MS))
    world.run(20)  # now the clock shows the time of that delta again
    victim.deliver(victim.link_to(liar), held)
    world.run(0.1)
    assert (victim.value(b"first"), victim.value(b"second")) == (b"v", None)
    assert victim.lag_ms() >= 20_000


def test_replayed_heartbeat_does_not_bring_back_a_wrong_clock() -> None:
    world = World()
    world.member.handle(events.MemberClock(START_MS + DAY_MS))
    liar, victim = world.add_site(2)
    held = liar.got(Push)[-1]
    world.member.handle(events.MemberClock(START_MS))
    world.run(90)
    victim.deliver(victim.link_to(liar), held)
    assert victim.machine.state.clock_ms() <= world.now().wall_ms
    assert victim.lag_ms() == 0


def test_site_follows_a_clock_that_was_set_forward() -> None:
    world = World()
    edges = world.add_site(3)
    world.member.handle(events.MemberClock(START_MS + DAY_MS))
    world.run(20)
    for edge in edges:
        assert edge.lag_ms() == 0
        assert 0 <= world.now().wall_ms + DAY_MS - edge.machine.state.clock_ms() < 100


def test_tunnel_cannot_hide_its_delay_by_delaying_the_time_as_well() -> None:
    world = World()
    victim = world.add_edge("victim", relay=world.add_edge("liar"))
    world.cut([victim], world.members)
    world.tunnel_delay_s = lambda message: 0 if isinstance(message, Challenge) else 8
    world.run(60)
    assert victim.has_same_rows()
    assert victim.lag_ms() >= 7_000
    world.tunnel_delay_s = lambda _: 0
    world.run_until(lambda: victim.lag_ms() == 0, 40)


def test_restart_after_a_late_answer_of_a_member_does_not_shorten_the_lag() -> None:
    world = World(uplink_ms=1_500)
    edge = world.add_edge("till")
    world.run_until(lambda: edge.machine.state.store.bootstrapped, 60)
    world.run(5)
    world.member.stop()
    for _ in range(2):  # the second start reads what the edge has stored without an answer
        edge.stop()
        edge.start()
        world.run(20)
        state, now_ms = edge.machine.state, world.now().wall_ms
        assert not state.clock.is_known
        assert edge.lag_ms() >= now_ms - state.current_ms
        assert state.clock_ms() <= now_ms - 1_500, "values still expire by the earliest time"
        state.store_enrolment()
        world.run(1)
    world.uplink_ms = 20
    world.member.is_up = True
    world.run_until(lambda: edge.lag_ms() == 0, 60)


def test_delay_that_grows_as_slowly_as_clocks_drift_counts_as_lag() -> None:
    uptime_ms = 0
    clock = EdgeClock(lambda: uptime_ms, START_MS, 0)
    for uptime_ms in range(0, DAY_MS + 1, 3_600_000):
        delay_ms = uptime_ms // 2_000
        signed_ms = START_MS + uptime_ms - delay_ms
        clock.add_answer(signed_ms, delay_ms, VERSION_ZERO)
        assert delay_ms - 1_000 <= clock.age_ms(signed_ms) <= delay_ms


def test_heartbeat_after_a_day_without_contact_ends_the_lag() -> None:
    uptime_ms = 0
    clock = EdgeClock(lambda: uptime_ms, START_MS, 0)
    clock.add_answer(START_MS, 40, VERSION_ZERO)
    uptime_ms = DAY_MS - 10_000  # this machine's clock is slow
    assert clock.add_delta(Delta(EpochId(bytes(4)), b"", None, VERSION_ZERO, START_MS + DAY_MS, 0))
    assert clock.age_ms(START_MS + DAY_MS) == 0


def test_edge_that_restarts_while_the_members_have_no_leader_becomes_ready() -> None:
    world = World()
    edge = world.add_edge("till")
    world.run(5)
    world.member.handle(events.MemberClock(START_MS, behind_since_ms=5_000))
    world.run(10)
    edge.stop()
    edge.start()
    world.run(5)
    assert edge.lag_ms() >= 14_000
    assert (edge.upstream, edge.machine.unready_reason()) == ("member", "")


def test_no_delta_is_credible_between_a_forward_jump_and_the_answer_of_a_member() -> None:
    uptime_ms = 0
    clock = EdgeClock(lambda: uptime_ms, START_MS, 0)
    clock.add_answer(START_MS, 40, VERSION_ZERO)
    delta = Delta(EpochId(bytes(4)), b"", None, VERSION_ZERO, START_MS + 3_000, 0)
    assert not clock.add_delta(delta)
    uptime_ms = 3_000
    assert not clock.add_delta(delta), "it looks new, but is 3 s old"
    clock.add_answer(START_MS + 6_000, 40, VERSION_ZERO)
    assert clock.add_delta(delta)


def test_lag_survives_a_snapshot_and_a_restart_just_after_a_forward_jump() -> None:
    world = World()
    world.member.handle(events.MemberClock(START_MS - 60_000))
    edge = world.add_edge("till")
    world.run(1)
    world.member.handle(events.MemberClock(START_MS))
    world.write(RenameNamespace(SECRETS, "menu-2"))
    world.run(1)
    world.put(b"k")
    world.run(1)
    edge.stop()
    world.member.stop()
    world.run(100)
    edge.start()
    assert edge.lag_ms() >= 100_000


def test_end_of_a_snapshot_does_not_count_the_time_of_a_delta_that_did_not_fit() -> None:
    world = World()
    edge = world.add_edge("till")
    world.run(1)
    edge.stop()
    world.run(10)
    with edge.store.write() as txn:
        apply_edge_batch(txn, SnapshotEnd(world.put(b"k"), world.now().wall_ms))
    edge.start()
    assert edge.lag_ms() >= 10_000
