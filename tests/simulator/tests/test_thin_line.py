"""Each kind of transfer ends in time over a thin line, with simulated and with real links."""

from dataclasses import replace

import pytest

from tests.simulator.features import thin_line
from tests.simulator.features.thin_line import TRANSFERS, ThinLine
from tests.simulator.real_nodes.real_simulation import prepared
from tests.simulator.run_plan import fit_to_thin_line
from tests.simulator.simulation import Part, Simulation
from tests.simulator.tests.bug_runs import needs

pytestmark = [pytest.mark.slow, pytest.mark.long]

WITHOUT_CLIENTS = Part(1.0, frozenset(), frozenset())
VOTERS = fit_to_thin_line(needs("thin_line", nodes=4, voters=3))
OFFICE = fit_to_thin_line(needs("thin_line", nodes=3, voters=1))


def assert_ends(simulation: Simulation, transfer: str) -> None:
    feature = simulation.features[ThinLine.NAME]
    assert isinstance(feature, ThinLine)
    feature.transfer = transfer
    report = simulation.run()
    assert (report.violations, report.features[ThinLine.NAME]) == ((), {transfer: 1})


@pytest.mark.parametrize("transfer", sorted(TRANSFERS.keys() - {"entries"}))  # a snapshot has them
def test_transfer_ends_beside_three_voters_at_32_kbits(
    transfer: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(thin_line, "RATES", (4_000,))
    assert_ends(Simulation(1, plan=VOTERS, part=WITHOUT_CLIENTS), transfer)


def test_snapshot_with_many_large_values_of_clients_ends_at_512_kbits(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(thin_line, "RATES", (64_000,))
    plan = replace(OFFICE, workload=replace(OFFICE.workload, chunked_share=1.0, keys=100))
    assert_ends(Simulation(1, plan=plan), "snapshot")


def test_real_links_carry_entries_and_a_snapshot_at_128_kbits(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(thin_line, "RATES", (16_000,))
    with prepared(1, OFFICE, WITHOUT_CLIENTS) as simulation:
        assert_ends(simulation, "snapshot")
