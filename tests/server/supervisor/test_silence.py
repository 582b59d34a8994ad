"""Which time counts as the silence of a child."""

from dataclasses import dataclass

import pytest

from kvp2p.runtime import heartbeat
from kvp2p.runtime.heartbeat import RESTART_SECONDS, ProcessHeartbeat
from kvp2p.server.supervisor import silence
from kvp2p.server.supervisor.silence import Silence


@dataclass
class Child:
    """The clocks and the state of a process, as its supervisor finds them."""

    now: float = 100.0
    processor_s: float = 0.0
    states: str = "S"

    def watch(self) -> None:
        self.supervisor = ProcessHeartbeat()
        self.supervisor.beat()
        self.heartbeat = ProcessHeartbeat(self.supervisor)
        self.heartbeat.beat()
        self.silence = Silence(1, self.heartbeat)

    def spend(self, seconds: int, states: str, share: float = 0, *, is_new: bool = False) -> float:
        """Let time pass without a heartbeat, with a share of a processor. Return the silence."""
        self.states = states
        silent_s = 0.0
        for _ in range(seconds):
            self.now += 1
            self.processor_s += share
            self.supervisor.beat()
            silent_s = self.silence.measure(is_starting_node=is_new)
        return silent_s


@pytest.fixture
def child(monkeypatch: pytest.MonkeyPatch) -> Child:
    child = Child()
    monkeypatch.setattr(silence, "monotonic", lambda: child.now)
    monkeypatch.setattr(heartbeat, "monotonic_ns", lambda: int(child.now * 1e9))
    monkeypatch.setattr(silence, "processor_seconds", lambda _: child.processor_s)
    monkeypatch.setattr(silence, "thread_states", lambda _: set(child.states))
    child.watch()
    return child


@pytest.mark.parametrize(("states", "share"), [("T", 0), ("S", 0), ("DS", 0), ("RS", 1)])
def test_stopped_blocked_or_looping_child_is_silent(
    child: Child, states: str, share: float
) -> None:
    assert child.spend(20, states, share) == RESTART_SECONDS
    assert child.heartbeat.hung_ms() == child.heartbeat.late_ms() == 20_000
    child.heartbeat.beat()
    assert child.heartbeat.hung_ms() == child.heartbeat.late_ms() == 0
    assert child.spend(1, "S") == 0


@pytest.mark.parametrize("states", ["RS", "DS"])
def test_child_on_a_busy_machine_is_late_but_not_hung(child: Child, states: str) -> None:
    assert child.spend(120, states, 0.02) < 3
    assert (child.heartbeat.late_ms(), child.heartbeat.hung_ms()) == (120_000, 0)


def test_pause_of_the_whole_node_hardly_counts(child: Child) -> None:
    child.now += 3_600
    assert child.spend(1, "T") <= 2
    assert child.heartbeat.hung_ms() == 0


def test_child_counts_as_hung_although_its_supervisor_hangs_too(child: Child) -> None:
    child.now += 9
    assert child.heartbeat.hung_ms() == child.supervisor.hung_ms() == 0
    child.now += 1
    assert child.heartbeat.hung_ms() == child.supervisor.hung_ms() == 10_000
    child.heartbeat.beat()
    assert child.heartbeat.hung_ms() == 0


def test_starting_node_process_may_work_for_long_but_not_stop(child: Child) -> None:
    assert child.spend(600, "R", 1, is_new=True) == 0
    assert child.spend(600, "D", is_new=True) == 0
    assert child.spend(20, "T", is_new=True) == RESTART_SECONDS
