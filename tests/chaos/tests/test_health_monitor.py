"""How `scripts/chaos` decides that a majority of the voters is healthy."""

from typing import Any

import pytest

from tests.chaos.health_monitor import health_of, report_of
from tests.chaos.target_cluster import Outage
from tests.simulator.checkers.availability import healthy_majority
from tests.simulator.observers.monitor import status_shown

IDS = {"n1": "01", "n2": "02", "n3": "03"}
STATUS = {
    "members": [{"name": name, "node_id": node} for name, node in IDS.items()],
    "voters": list(IDS.values()),
    "next_voters": None,
    "last": "07",
    "restored": False,
    "pending_values": 0,
}


def test_promise_of_status_is_found_in_its_json() -> None:
    leader = {"name": "n1", "node_id": "01"}
    status = {
        **STATUS,
        **leader,
        "members": [{"name": name, "node_id": node, "linked": True} for name, node in IDS.items()],
        "leader": True,
        "leader_node_id": "01",
        "takes_writes": True,
        "spare_voters": 1,
    }
    assert status_shown(1, [report_of({**leader, "status": status})]).survives == 1


def has_majority_without_n3(outages: list[Outage], at_n2: dict[str, Any]) -> bool:
    health = health_of(
        1,
        is_running={"n1": True, "n2": True, "n3": False},
        outages=outages,
        statuses={"n1": {**STATUS, "node_id": "01"}, "n2": {**STATUS, "node_id": "02", **at_n2}},
        committed="07",
    )
    return bool(healthy_majority(health))


@pytest.mark.parametrize(
    ("kind", "nodes", "is_excuse"),
    [
        ("far_clock", ("n1",), False),
        ("voters", (), False),
        ("cut", ("n3",), False),
        ("slow", ("n1", "n3"), False),
        ("cut", ("n1",), True),
        ("stall", ("n2", "n1"), True),
        ("full_disk", ("n2",), True),
    ],
)
def test_only_a_fault_of_the_majority_excuses_failing_writes(
    kind: str, nodes: tuple[str, ...], *, is_excuse: bool
) -> None:
    assert has_majority_without_n3([Outage(kind, nodes, 0, 1, "n1")], {}) != is_excuse


@pytest.mark.parametrize("at_n2", [{"node_id": "04"}, {"restored": True}, {"last": "06"}])
def test_member_that_is_new_restored_or_behind_is_no_healthy_voter(at_n2: dict[str, Any]) -> None:
    assert not has_majority_without_n3([], at_n2)
