"""When a chaos run requires that writes succeed, and which failed writes it reports."""

from typing import Any

import pytest

from tests.chaos.clients.steady_load import Sample, Second, find_violations, judged_seconds
from tests.chaos.health_monitor import health_of, report_of
from tests.chaos.target_cluster import Outage
from tests.simulator.checkers.availability import healthy_majority
from tests.simulator.observers.monitor import status_shown

RATE = 100
SECONDS = 20
VOTERS = {"n1", "n2", "n3"}
KILL_OF_LEADER = Outage("kill", ("n1",), 4.2, 6.4, "n1")
PARTITION = Outage("cut", ("n3",), 2.0, 5.2, "n1")


def samples(*, failing: range = range(0), node: str = "") -> list[Sample]:
    """Return writes that go through n2 and n3 in turn. Writes with a number in `failing` fail.
    With `node`, only those through this node fail.
    """
    return [
        Sample(
            name := ("n3", "n2")[number % 2],
            number / RATE,
            1.0,
            not (number in failing and node in ("", name)),
        )
        for number in range(RATE * SECONDS)
    ]


def judge(writes: list[Sample], *outages: Outage) -> dict[int, Second]:
    return judged_seconds(writes, outages, VOTERS, SECONDS)


def violations(writes: list[Sample], *outages: Outage) -> list[str]:
    return list(find_violations(judge(writes, *outages)))


def test_nodes_have_6_seconds_to_replace_a_lost_leader() -> None:
    judged = judge(samples(), KILL_OF_LEADER)
    assert list(judged) == [0, 1, 2, *range(11, SECONDS)]
    assert set(judged.values()) == {Second(RATE, RATE, is_cut=False)}
    assert violations(samples(failing=range(420, 1_000)), KILL_OF_LEADER) == []
    for_good = KILL_OF_LEADER._replace(ended_at=SECONDS)
    assert list(judge(samples(), for_good)) == list(judged)


def test_nodes_have_6_seconds_to_elect_a_leader_when_most_voters_are_back() -> None:
    others = [Outage("kill", (name,), 4.2, 6.4, "n1") for name in ("n2", "n3")]
    assert list(judge(samples(), *others)) == [0, 1, 2, 3, *range(13, SECONDS)]


def test_killed_follower_does_not_excuse_failed_writes() -> None:
    kill = Outage("kill", ("n2",), 4.2, 6.4, "n1")
    assert list(judge(samples(), kill)) == list(range(SECONDS))
    assert len(violations(samples(failing=range(420, 430)), kill)) == 1


def test_second_with_under_95_percent_of_its_writes_is_a_violation() -> None:
    assert violations(samples(failing=range(300, 305))) == []
    (text,) = violations(samples(failing=range(300, 306)))
    assert text.startswith("94 of 100 writes were acknowledged in second 3")


def test_partition_is_judged_by_the_greater_side_and_not_until_5_s_after_it() -> None:
    judged = judge(samples(failing=range(200, 520), node="n3"), PARTITION)
    assert list(judged) == [0, 1, 3, 4, *range(11, SECONDS)]
    assert judged[3] == judged[4] == Second(RATE // 2, RATE // 2, is_cut=True)
    (text,) = violations(samples(failing=range(400, 410)), PARTITION)
    assert text.startswith("45 of 50 writes on the greater side of a partition")


def test_partition_that_names_the_greater_side_counts_the_same_nodes() -> None:
    other_side = PARTITION._replace(nodes=("n1", "n2"))
    assert judge(samples(), other_side) == judge(samples(), PARTITION)


def test_partition_without_the_leader_is_judged_after_an_election() -> None:
    long = PARTITION._replace(ended_at=13.5, leader="n3")
    assert list(judge(samples(), long)) == [0, *range(8, 13), 19]


def test_second_without_most_voters_is_not_judged_during_a_partition() -> None:
    kill = Outage("kill", ("n2",), 4.5, 6.0, "n1")
    assert list(judge(samples(), PARTITION, kill)) == [0, 1, 3, *range(12, SECONDS)]


def test_run_with_fewer_than_2_judged_seconds_is_a_violation() -> None:
    kills = [Outage("kill", ("n1",), at_s, at_s + 1, "n1") for at_s in range(0, SECONDS, 5)]
    assert violations(samples(), *kills) == [
        "only 0 seconds without an election can be judged; 2 are required"
    ]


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
