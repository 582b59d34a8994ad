"""`scripts/simulate --real`: what it prints, and its exit status."""

import sys
from collections.abc import Callable

import pytest

from tests.simulator.command import run_seeds
from tests.simulator.command.main import main
from tests.simulator.real_nodes.real_host import RealHost
from tests.simulator.real_nodes.real_simulation import simulate
from tests.simulator.simulation import Report
from tests.simulator.tests.real_nodes.plans import short_plan


@pytest.mark.exhaustive
@pytest.mark.parametrize(("planted", "status"), [(None, 0), ("forwarded write sent twice", 1)])
def test_exit_status_is_1_after_a_violation(
    planted: str | None,
    status: int,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    def shortly(
        seed: int, host_type: type[RealHost], printer: Callable[[str], None] | None
    ) -> Report:
        return simulate(seed, plan=short_plan({"reset": 0.3}), host_type=host_type, printer=printer)

    monkeypatch.setattr(run_seeds, "simulate", shortly)
    bug = ["--planted", planted] if planted else []
    monkeypatch.setattr(sys, "argv", ["scripts/simulate", "--real", "--seed", "1", *bug])
    assert main() == status
    printed = capsys.readouterr().out
    assert "node-hours" in printed
    assert ("reproduce: scripts/simulate --real --seed 1" in printed) == bool(status)
