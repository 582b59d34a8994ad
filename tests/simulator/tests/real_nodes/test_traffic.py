"""The bytes that a member sends do not grow with the number of members."""

import pytest

from tests.simulator.real_nodes import traffic
from tests.simulator.real_nodes.traffic import Sent, Traffic, show_traffic


@pytest.mark.slow
@pytest.mark.exhaustive
@pytest.mark.deadline_s(240)
def test_node_among_24_members_sends_about_as_much_as_among_3() -> None:
    assert show_traffic() == 0


def test_figure_fails_if_the_idle_traffic_grows(monkeypatch: pytest.MonkeyPatch) -> None:
    def measure(members: int) -> Traffic:
        return Traffic(idle=Sent(members, 1, 1), write=Sent(1, 1, 1))

    monkeypatch.setattr(traffic, "measure", measure)
    assert show_traffic() == 1
