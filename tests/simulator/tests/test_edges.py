"""Runs with edges keep their promises, and a small mesh meets the goals of a large one."""

from random import Random

import pytest

from kvp2p.core.edges.events import Dial
from kvp2p.core.edges.messages import Push
from tests.simulator.command.edge_figures import show_figures
from tests.simulator.features.edges import feature, figures
from tests.simulator.features.edges.faults import EDGE_FAULTS
from tests.simulator.features.edges.lies import LIES
from tests.simulator.features.edges.network import EdgeNetwork, Endpoint, framed_bytes
from tests.simulator.tests.edge_runs import short_run
from tests.simulator.world.virtual_time import SECOND, Schedule


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kinds", "later_release_chance"),
    [(tuple(EDGE_FAULTS), 1), pytest.param(tuple(LIES), 0, marks=pytest.mark.long)],
    ids=["faults with a later release", "lies"],
)
def test_site_keeps_its_promises(
    monkeypatch: pytest.MonkeyPatch, kinds: tuple[str, ...], later_release_chance: float
) -> None:
    monkeypatch.setattr(feature, "_LATER_RELEASE_CHANCE", later_release_chance)
    report = short_run(0, kinds)
    assert report.violations == ()
    assert len(report.fired.keys() & kinds) > len(kinds) // 2
    assert report.features["edges"]["kept"], "queued writes have reached the leader"


@pytest.mark.slow
@pytest.mark.long
def test_small_mesh_meets_the_goals(capsys: pytest.CaptureFixture[str]) -> None:
    assert show_figures(40, 0) == 0
    assert capsys.readouterr().out.count(": met)") == 5


@pytest.mark.slow
@pytest.mark.long
def test_missed_goal_ends_with_status_1(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(figures, "IDLE_S", 10)
    monkeypatch.setattr("kvp2p.core.edges.publisher.open_streams.HEARTBEAT_NS", 500_000_000)
    assert show_figures(10, 0) == 1
    assert "B/s (goal 200: MISSED)" in capsys.readouterr().out


def test_traffic_includes_the_frames_of_websockets_and_the_records_of_tls() -> None:
    assert framed_bytes(100, is_masked=False) == 100 + 2 + 22
    assert framed_bytes(20_000, is_masked=True) == 20_000 + 4 + 4 + 2 * 22


def test_dead_link_stops_using_the_uplink_as_tcp_does() -> None:
    schedule = Schedule()
    network = EdgeNetwork(schedule, Random(0))
    member, edge = Endpoint("n1", "ws://n1", "", (0, 0)), Endpoint("e1", "ws://e1", "shop", (0, 0))
    member.is_alive = True
    network.listeners[member.url] = member
    network.dial(edge, Dial(-1, member.url, is_tunnel=False, is_neighbour=False))
    schedule.run_until(SECOND)
    uplink = network.uplink("shop")
    uplink.throttle(4_000, 600)
    network.take_down(edge, [], is_silent=True)
    carried_bytes = []
    for second in (2, 3, 10):
        schedule.run_until(second * SECOND)
        network.transmit(member, member.ends, Push(bytes(100)))
        carried_bytes.append(uplink.down.carried_bytes)
    assert 0 < carried_bytes[0] < carried_bytes[1] == carried_bytes[2]
