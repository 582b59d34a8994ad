"""The tree of random generators, and the schedule."""

import pytest

from tests.simulator.seeds import Seeds
from tests.simulator.world import virtual_time
from tests.simulator.world.virtual_time import SECOND, EndlessRun, Schedule


def test_generator_depends_only_on_its_path() -> None:
    first = Seeds(7).child("faults").random("crash")
    other = Seeds(7)
    other.random("network").random()  # must not change what "crash" draws
    assert first.random() == other.child("faults").random("crash").random()


def test_generators_of_different_paths_or_seeds_differ() -> None:
    draws = [
        Seeds(7).random("a").random(),
        Seeds(7).random("b").random(),
        Seeds(7).child("a").random("b").random(),
        Seeds(8).random("a").random(),
    ]
    assert len(set(draws)) == len(draws)


def test_generator_is_the_same_on_every_machine() -> None:
    assert Seeds(1).child("node 0").random("disk").getrandbits(32) == 3578275012


def test_actions_run_in_the_order_of_time_and_then_of_scheduling() -> None:
    schedule = Schedule()
    ran: list[str] = []
    schedule.at(5, lambda: ran.append("late"))
    schedule.at(3, lambda: ran.append("first of two"))
    schedule.at(3, lambda: ran.append("second of two"))
    assert not schedule.run_until(4)
    assert (ran, schedule.now_ns) == (["first of two", "second of two"], 4)
    schedule.run_until(10)
    assert ran[-1] == "late"


def test_action_in_the_past_runs_after_the_current_one() -> None:
    schedule = Schedule()
    ran: list[tuple[str, int]] = []

    def outer() -> None:
        schedule.at(1, lambda: ran.append(("inner", schedule.now_ns)))
        ran.append(("outer", schedule.now_ns))

    schedule.at(5, outer)
    schedule.run_until(5)
    assert ran == [("outer", 5), ("inner", 5)]


def test_run_stops_when_its_condition_is_true() -> None:
    schedule = Schedule()
    ran: list[int] = []
    for at_ns in (1, 2, 3):
        schedule.at(at_ns, lambda: ran.append(schedule.now_ns))
    assert schedule.run_until(SECOND, lambda: len(ran) == 2)
    assert (ran, schedule.now_ns) == ([1, 2], 2)


def test_run_with_endless_events_fails(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(virtual_time, "EVENTS_MAX", 100)
    schedule = Schedule()

    def again() -> None:
        schedule.after(0, again)

    again()
    with pytest.raises(EndlessRun, match="100 events"):
        schedule.run_until(1)
