"""Runs with edges keep their promises, and a small mesh meets the goals of a large one."""

from __future__ import annotations

import pytest

from tests.simulator.command.edge_figures import show_figures
from tests.simulator.features.edges import feature, figures
from tests.simulator.features.edges.faults import EDGE_FAULTS
from tests.simulator.features.edges.lies import LIES
from tests.simulator.features.edges.network import framed_bytes
from tests.simulator.tests.edge_runs import short_run


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kinds", "later_release_chance"),
    [(tuple(EDGE_FAULTS), 1), (tuple(LIES), 0)],
    ids=["faults with a later release", "lies"],
)
def test_site_keeps_its_promises(
    monkeypatch: pytest.MonkeyPatch, kinds: tuple[str, ...], later_release_chance: float
) -> None:
    monkeypatch.setattr(feature, "_LATER_RELEASE_CHANCE", later_release_chance)
    report = short_run(0, kinds)
    assert report.violations == ()
    assert len(report.fired.keys() & kinds) > len(kinds) // 2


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
