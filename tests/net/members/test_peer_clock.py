"""Translating a peer's deadlines to the local clock. The result may be early, but is never late."""

import time
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvp2p.net.clocks import MONOTONIC_CLOCK
from kvp2p.net.members.link import PeerClock

SECOND_NS = 1_000_000_000
PEER_AHEAD_NS = 1 << 50


class Machine:
    """A machine whose clocks the test controls. They can miss time, or run too fast."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.real_ns = 1_000 * SECOND_NS
        self.asleep_ns = 0  # the time that CLOCK_MONOTONIC has missed
        self.stopped_ns = 0  # the time that all clocks have missed
        self.fast_ppm = 0
        self.clock = PeerClock()
        monkeypatch.setattr(time, "monotonic_ns", self.monotonic_ns)
        monkeypatch.setattr(
            time, "clock_gettime_ns", lambda _: self.monotonic_ns() + self.asleep_ns
        )

    def monotonic_ns(self) -> int:
        own_ns = self.real_ns - self.asleep_ns - self.stopped_ns
        return own_ns + own_ns * self.fast_ppm // 1_000_000

    def peer_ns(self) -> int:
        return self.real_ns + PEER_AHEAD_NS

    def ping(self, there_ms: int = 1, back_ms: int = 1, asleep_ms: int = 0) -> None:
        pinged = MONOTONIC_CLOCK.read()
        self.real_ns += there_ms * 1_000_000
        answered_ns = self.peer_ns()
        self.real_ns += (back_ms + asleep_ms) * 1_000_000
        self.asleep_ns += asleep_ms * 1_000_000
        self.clock.update(pinged, answered_ns)

    def early_ms(self) -> float:
        """Translate the present time of the peer's clock. Return how early the result is."""
        return (self.monotonic_ns() - self.clock.to_local(self.peer_ns())) / 1_000_000


def test_translation_before_the_first_pong_is_a_bug() -> None:
    with pytest.raises(AssertionError, match="first Pong"):
        PeerClock().to_local(1)


def test_deadline_is_early_by_the_delay_of_the_fastest_ping(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    machine = Machine(monkeypatch)
    machine.ping(30, 0)
    assert machine.early_ms() == pytest.approx(30 + 30 / 5, abs=0.1)
    machine.ping(2, 40)
    assert machine.early_ms() == pytest.approx(2 + 42 / 5, abs=0.1)
    machine.ping(90, 0)
    assert machine.early_ms() == pytest.approx(2 + 132 / 5, abs=0.1), (
        "a slow pong does not replace a better bound"
    )


def test_bound_shrinks_with_its_age_until_the_next_ping(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    machine = Machine(monkeypatch)
    machine.ping(2)
    machine.real_ns += 10 * SECOND_NS
    assert machine.early_ms() == pytest.approx(2_000, abs=5), "a fifth of the age"
    machine.ping(2)
    assert machine.early_ms() == pytest.approx(2, abs=1)


def test_deadline_is_not_late_after_the_machine_was_suspended(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    machine = Machine(monkeypatch)
    machine.ping(2)
    machine.real_ns += 3_600 * SECOND_NS
    machine.asleep_ns += 3_600 * SECOND_NS
    assert machine.early_ms() >= 2
    machine.ping(2)
    assert machine.early_ms() == pytest.approx(2, abs=1)


def test_next_pong_corrects_the_bound_after_a_pause_of_all_clocks(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    machine = Machine(monkeypatch)
    machine.ping(2)
    machine.real_ns += 60 * SECOND_NS
    machine.stopped_ns += 60 * SECOND_NS
    assert machine.early_ms() < 0, "the local clocks do not show the pause"
    machine.ping(2)
    assert machine.early_ms() == pytest.approx(2, abs=1)


@given(st.integers(0, 1 << 32), st.sampled_from([-160_000, -83_000, -500, 0, 500, 160_000]))
def test_deadlines_are_never_late_with_drift_and_suspensions(seed: int, fast_ppm: int) -> None:
    random = Random(seed)
    with pytest.MonkeyPatch.context() as monkeypatch:
        machine = Machine(monkeypatch)
        machine.fast_ppm = fast_ppm
        machine.ping(random.randrange(1_000))
        for _ in range(30):
            passed_ns = random.randrange(3 * SECOND_NS)
            machine.real_ns += passed_ns
            machine.asleep_ns += passed_ns if random.random() < 0.2 else 0
            assert machine.early_ms() > -0.001
            machine.ping(random.randrange(300), random.randrange(300), random.choice([0, 0, 900]))
            assert machine.early_ms() > -0.001
