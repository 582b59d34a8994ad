"""Simulated links keep the promises of `kvp2p/core/member/events.py`, whatever happens to them."""

from collections.abc import Callable

import pytest

from kvp2p.core.data.messages import Forward, Pull, PullEnd, PullResult, Roster
from kvp2p.core.data.operations import DeleteNamespace
from kvp2p.core.ids import VERSION_ZERO, NamespaceId, NodeId, version_stamp, with_stamp
from kvp2p.core.member.events import Event, PeerDown, Received, SendFailed
from tests.simulator.seeds import Seeds
from tests.simulator.world.clocks import Oscillator
from tests.simulator.world.network import Network
from tests.simulator.world.network_links import NetworkProfile
from tests.simulator.world.virtual_time import MS, SECOND, Schedule


class FakeHost:
    def __init__(self, schedule: Schedule, number: int) -> None:
        self.node = NodeId(bytes([number]) * 16)
        self.url = f"sim://fake{number}"
        self.is_alive = True
        self.is_paused = False
        self.life = 1
        self.queue_messages_max = 4_096
        self.oscillator = Oscillator()
        self.booted_ns = 0
        self.events: list[tuple[int, Event]] = []
        self._schedule = schedule

    def deliver(self, event: Event) -> None:
        self.events.append((self._schedule.now_ns, event))

    def kinds(self) -> list[str]:
        return [type(event).__name__ for _, event in self.events if not isinstance(event, Received)]

    def control(self) -> list[int]:
        """Return the numbers of the control messages that have arrived."""
        return [
            version_stamp(event.message.after)
            for event in self.received()
            if isinstance(event.message, Pull)
        ]

    def data(self) -> list[int]:
        """Return the numbers of the data messages that have arrived."""
        return [
            version_stamp(event.message.upto)
            for event in self.received()
            if isinstance(event.message, PullEnd)
        ]

    def received(self) -> list[Received]:
        return [event for _, event in self.events if isinstance(event, Received)]


class Pair:
    """Two hosts with a link between them."""

    def __init__(self, profile: NetworkProfile | None = None, seed: int = 1) -> None:
        self.schedule = Schedule()
        self.network = Network(
            self.schedule,
            Seeds(seed).random("network"),
            profile or NetworkProfile(),
            lambda _: None,
        )
        self.one, self.other = FakeHost(self.schedule, 1), FakeHost(self.schedule, 2)
        self.network.hosts = {host.url: host for host in (self.one, self.other)}
        self.network.connect(self.one, self.other.url)
        self.run_for(0.5)
        assert self.one.kinds() == self.other.kinds() == ["PeerUp"]

    def run_for(self, seconds: float) -> None:
        self.schedule.run_until(self.schedule.now_ns + int(seconds * SECOND))

    def send(self, number: int) -> None:
        """Send one control message and one data message with this number."""
        self.network.send(self.one, self.other.node, Pull(with_stamp(VERSION_ZERO, number), 1))
        self.network.send(
            self.one, self.other.node, PullEnd(with_stamp(VERSION_ZERO, number), PullResult.SERVED)
        )

    def send_some(self, count: int = 50, every_ms: float = 1.0) -> None:
        for number in range(count):
            self.schedule.after(number * every_ms * MS, self._sender(number))

    def _sender(self, number: int) -> Callable[[], None]:
        return lambda: self.send(number)

    def directions(self) -> list[tuple[NodeId, NodeId]]:
        return [(self.one.node, self.other.node)]


@pytest.mark.parametrize("is_encoded", [False, True])
def test_messages_of_one_lane_arrive_in_order(is_encoded: bool) -> None:
    pair = Pair(NetworkProfile(delay_ms=5, jitter_ms=50, is_encoded=is_encoded))
    pair.send_some()
    pair.run_for(60)
    assert pair.other.control() == pair.other.data() == list(range(50))


def test_messages_that_wait_on_a_slow_link_arrive_at_once_when_it_is_fast_again() -> None:
    pair = Pair()
    pair.network.slow(pair.directions(), 400.0)
    pair.send_some()
    pair.run_for(1)
    assert pair.other.control() == pair.other.data() == [0, 1]
    pair.network.slow(pair.directions(), 0.0)
    pair.run_for(0.1)
    assert pair.other.control() == pair.other.data() == list(range(50))
    pair.run_for(30)
    assert len(pair.other.received()) == 100


def test_control_message_may_overtake_data() -> None:
    overtaken = 0
    for seed in range(20):
        pair = Pair(NetworkProfile(delay_ms=1, jitter_ms=10), seed)
        pair.network.send(
            pair.one, pair.other.node, PullEnd(with_stamp(VERSION_ZERO, 1), PullResult.SERVED)
        )
        pair.network.send(pair.one, pair.other.node, Pull(with_stamp(VERSION_ZERO, 1), 1))
        pair.run_for(5)
        overtaken += isinstance(pair.other.received()[0].message, Pull)
    assert 0 < overtaken < 20


@pytest.mark.parametrize("seed", range(10))
def test_reset_loses_the_last_messages_of_each_lane_and_a_new_link_follows(seed: int) -> None:
    pair = Pair(NetworkProfile(delay_ms=5, jitter_ms=20), seed)
    pair.send_some()
    pair.run_for(0.025)
    assert pair.network.reset(pair.one.node, pair.other.node)
    assert not pair.network.reset(pair.one.node, pair.other.node)
    pair.run_for(0.3)  # both ends have noticed the reset, but have not connected again yet
    for arrived in (pair.other.control(), pair.other.data()):
        assert arrived == list(range(len(arrived)))
        assert len(arrived) < 50
    before = pair.other.received()
    pair.run_for(5)
    assert pair.other.received() == before, "no message of the old link arrives on the new one"
    assert pair.one.kinds() == pair.other.kinds() == ["PeerUp", "PeerDown", "PeerUp"]


def test_short_cut_delays_messages_and_loses_none() -> None:
    pair = Pair()
    pair.send_some()
    pair.run_for(0.02)
    with pair.network.cut_during(pair.directions()):
        pair.run_for(2)
        assert len(pair.other.control()) < 50
        pair.network.send(pair.other, pair.one.node, Pull(with_stamp(VERSION_ZERO, 99), 1))
        pair.run_for(0.5)
        assert pair.one.control() == [99], "the other direction is open"
    pair.run_for(2)
    assert pair.other.control() == pair.other.data() == list(range(50))
    assert pair.other.kinds() == ["PeerUp"]


def test_long_one_way_cut_ends_the_link_at_both_ends_until_it_heals() -> None:
    pair = Pair(NetworkProfile(timeout_ms=5_000))
    pair.network.cut(pair.directions())
    pair.send_some()
    pair.run_for(4.9)
    assert pair.one.kinds() == pair.other.kinds() == ["PeerUp"]
    pair.run_for(20)
    assert pair.one.kinds() == pair.other.kinds() == ["PeerUp", "PeerDown"]
    assert not pair.other.received()
    pair.network.heal(pair.directions())
    pair.run_for(3)
    assert pair.one.kinds() == ["PeerUp", "PeerDown", "PeerUp"]
    assert not pair.other.received(), "held back messages of the old link are lost"
    assert not pair.network.is_cut()


def test_direction_is_open_when_all_its_cuts_have_healed() -> None:
    pair = Pair()
    with pair.network.cut_during(pair.directions()):
        with pair.network.cut_during(pair.directions()):
            pair.send(1)
        pair.run_for(1)
        assert not pair.other.received()
    pair.run_for(1)
    assert pair.other.control() == [1]


def test_peers_notice_a_crash_and_connect_after_the_restart() -> None:
    pair = Pair()
    pair.other.is_alive = False
    pair.network.host_down(pair.other, 100)
    pair.send(1)
    pair.run_for(1)
    assert pair.one.kinds() == ["PeerUp", "PeerDown"]
    assert pair.other.kinds() == ["PeerUp"], "a dead process receives nothing"
    pair.other.is_alive = True
    pair.other.life = 2
    pair.run_for(3)
    assert pair.one.kinds() == ["PeerUp", "PeerDown", "PeerUp"]
    # There was one PeerUp before the crash, and one after the restart.
    assert pair.other.kinds() == ["PeerUp", "PeerUp"]


def test_paused_process_loses_its_links_until_it_resumes() -> None:
    pair = Pair()
    pair.other.is_paused = True
    pair.network.host_silent(pair.other)
    pair.run_for(10)
    assert pair.one.kinds() == ["PeerUp", "PeerDown"]
    pair.other.is_paused = False
    pair.run_for(2)
    assert pair.one.kinds() == ["PeerUp", "PeerDown", "PeerUp"]


def test_both_ends_notice_a_disconnect() -> None:
    pair = Pair()
    pair.network.disconnect(pair.one, pair.other.node, "done with it")
    pair.run_for(0.25)
    assert isinstance(pair.one.events[-1][1], PeerDown)
    assert isinstance(pair.other.events[-1][1], PeerDown)


def test_full_queue_drops_a_roster_and_returns_a_forward() -> None:
    pair = Pair()
    pair.network.drop_chance = 1.0
    pair.network.send(pair.one, pair.other.node, Roster(()))
    forward = Forward(5, 1, 1_000, ())
    pair.network.send(pair.one, pair.other.node, forward)
    pair.run_for(1)
    assert not pair.other.received()
    assert pair.one.events[-1][1] == SendFailed(pair.other.node, forward)
    assert pair.network.counts["dropped"] == 2


@pytest.mark.parametrize("is_encoded", [False, True])
def test_deadline_arrives_as_a_time_of_the_receivers_clock(is_encoded: bool) -> None:
    pair = Pair(NetworkProfile(delay_ms=5, is_encoded=is_encoded))
    pair.network.reset(pair.one.node, pair.other.node)
    pair.run_for(1)
    pair.one.booted_ns = -70 * SECOND
    pair.other.booted_ns = -10 * SECOND
    pair.network.reset(pair.one.node, pair.other.node)
    pair.run_for(5)
    # The deadline is 100 s after the start of the simulation. The sender's clock then shows 170 s,
    # and the receiver's clock 110 s.
    pair.network.send(
        pair.one,
        pair.other.node,
        Forward(1, 1, 170 * SECOND, (DeleteNamespace(NamespaceId(bytes(16))),)),
    )
    pair.run_for(1)
    (forward,) = [event.message for event in pair.other.received()]
    assert isinstance(forward, Forward)
    assert 110 * SECOND - 6 * MS <= forward.deadline_ns <= 110 * SECOND


def test_link_can_end_when_the_queue_of_control_messages_is_full() -> None:
    pair = Pair()
    pair.network.drop_chance = 1.0
    for number in range(20):
        pair.send(number)
    pair.run_for(1)
    assert "PeerDown" in pair.one.kinds()
    assert pair.other.control() == list(range(len(pair.other.control())))


def test_new_link_has_a_new_number() -> None:
    pair = Pair()
    number = pair.network.link_number(pair.one, pair.other.node)
    assert number is not None
    pair.network.reset(pair.one.node, pair.other.node)
    assert pair.network.link_number(pair.one, pair.other.node) is None
    pair.run_for(5)
    assert pair.network.link_number(pair.one, pair.other.node) not in (None, number)
