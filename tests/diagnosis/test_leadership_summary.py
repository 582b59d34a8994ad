"""What `kvp2p status` says about the leader, the voters and the losses that writes survive."""

from collections.abc import Mapping
from typing import Any

import pytest

from kvp2p.diagnosis.leadership_summary import are_writes_possible, describe_leadership


def answered(
    names: str, *, voters: str, spare: int, leader: str = "a", **more: Mapping[str, Any]
) -> list[dict[str, Any]]:
    """Return the status of nodes with one letter each. `more` has other fields for some of them."""
    return [
        {
            "name": name,
            "status": {
                "leader": name == leader,
                "leader_node_id": leader,
                "takes_writes": True,
                "write_refusal": "",
                "ready_reason": "",
                "voters": list(voters),
                "spare_voters": spare,
                "members": [{"node_id": one, "linked": one in names} for one in voters],
                **more.get(name, {}),
            },
        }
        for name in names
    ]


@pytest.mark.parametrize(
    ("nodes", "voters", "spare", "told"),
    [
        ("a", "a", 0, "Writes stop if it is lost; with three nodes, they would go on."),
        ("ab", "a", 0, "Writes stop if it is lost; with a third node, they would go on."),
        (
            "abc",
            "abc",
            1,
            "are a, b and c: writes go on if any one of them is lost.",
        ),
        ("abcde", "abcde", 2, "writes go on if any 2 of them are lost."),
        ("ab", "abc", 0, "c is missing, and writes stop if another one is lost."),
        ("abc", "abcde", 0, "d and e are missing, and writes stop if another one is lost."),
        ("abc", "abc", 0, "one of them has a new disk, and writes stop if another one is lost."),
    ],
)
def test_status_says_how_many_losses_writes_survive(
    nodes: str, voters: str, spare: int, told: str
) -> None:
    names = {name: name for name in nodes}
    (line,) = describe_leadership(answered(nodes, voters=voters, spare=spare), names)
    assert line.startswith("a leads")
    assert line.endswith(told)


def test_status_names_missing_voters_and_the_last_resort() -> None:
    refusal = "there is no leader, because this node cannot reach a and b"
    alone = answered(
        "c", voters="abc", spare=-1, c={"takes_writes": False, "write_refusal": refusal}
    )
    first, second = describe_leadership(alone, dict(zip("abc", ("n1", "n2", "n3"), strict=True)))
    assert "The voters are n1, n2 and n3" in first
    assert "`kvp2p leader force c`" in first
    assert second == f"c takes no writes: {refusal}."
    assert not are_writes_possible(alone)


def test_status_of_two_nodes_says_what_to_do_without_the_leader() -> None:
    nodes = answered("b", voters="a", spare=-1, b={"takes_writes": False})
    (line,) = describe_leadership(nodes, {"a": "n1", "b": "n2"})
    assert line.startswith("No node can lead without n1, the only voter. Start it.")
    assert line.endswith("`kvp2p leader force b`.")


def test_status_names_a_node_that_takes_no_writes_beside_a_working_leader() -> None:
    cut_off = {"takes_writes": False, "write_refusal": "it is cut off"}
    nodes = answered("abc", voters="abc", spare=1, c=cut_off)
    _, line = describe_leadership(nodes, {})
    assert line == "c takes no writes: it is cut off."
    assert are_writes_possible(nodes)


def test_writes_are_impossible_while_the_disk_of_the_leader_is_full() -> None:
    assert not are_writes_possible(
        answered("abc", voters="abc", spare=1, a={"disk_full": "free some space"})
    )
