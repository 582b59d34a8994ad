"""What `kvp2p status` says about the leader, the voters and the losses that writes survive."""

from collections.abc import Mapping, Sequence

import pytest

from kvp2p.schema.status.leadership import are_writes_possible, describe_leadership, possible_losses
from kvp2p.schema.status.members import Answer
from tests.schema.status.statuses import answered

NO_WRITES = {"takes_writes": False, "leader": False}


def lines_about(nodes: Sequence[Answer], names: Mapping[str, str]) -> list[str]:
    return [remark.text for remark in describe_leadership(nodes, names)]


@pytest.mark.parametrize(
    ("nodes", "voters", "spare", "told"),
    [
        ("a", "a", 0, "Writes stop if it is lost; with three members, they would go on."),
        ("ab", "a", 0, "Writes stop if it is lost; with a third member, they would go on."),
        (
            "abc",
            "abc",
            1,
            "are a, b and c: writes go on if any one of them is lost.",
        ),
        ("abcde", "abcde", 2, "writes go on if any 2 of them are lost."),
        ("ab", "abc", 0, "the leader has no link to c, and writes stop if another one is lost."),
        (
            "abc",
            "abcde",
            0,
            "the leader has no link to d and e, and writes stop if another one is lost.",
        ),
        ("ab", "ab", 0, "writes may stop if one of them is lost."),
    ],
)
def test_status_says_how_many_losses_writes_survive(
    nodes: str, voters: str, spare: int, told: str
) -> None:
    names = {name: name for name in nodes}
    (line,) = lines_about(answered(nodes, voters=voters, spare=spare), names)
    assert line.startswith("a leads")
    assert line.endswith(told)


def test_status_promises_nothing_if_the_leader_does_not_answer() -> None:
    (line,) = lines_about(answered("bc", voters="abc", spare=1), {})
    assert line.endswith("the leader does not confirm that writes would survive a loss.")


def test_status_names_missing_voters_and_the_last_resort() -> None:
    refusal = "there is no leader, because this node cannot reach a and b"
    alone = answered(
        "c", voters="abc", spare=-1, c={"takes_writes": False, "write_refusal": refusal}
    )
    first, second = lines_about(alone, dict(zip("abc", ("n1", "n2", "n3"), strict=True)))
    assert "The voters are n1, n2 and n3" in first
    assert "`kvp2p leader force c`" in first
    assert second == f"c takes no writes: {refusal}."
    assert not are_writes_possible(alone)


def test_status_of_two_nodes_says_what_to_do_without_the_leader() -> None:
    nodes = answered("b", voters="a", spare=-1, b={"takes_writes": False})
    (line,) = lines_about(nodes, {"a": "n1", "b": "n2"})
    assert line.startswith("No member can lead without n1, the only voter. Start it.")
    assert line.endswith("`kvp2p leader force b`.")


def test_status_names_a_node_that_takes_no_writes_beside_a_working_leader() -> None:
    cut_off = {"takes_writes": False, "write_refusal": "it is cut off"}
    nodes = answered("abc", voters="abc", spare=1, c=cut_off)
    _, line = lines_about(nodes, {})
    assert line == "c takes no writes: it is cut off."
    assert are_writes_possible(nodes)


def test_writes_are_impossible_while_the_leader_has_no_room() -> None:
    full = {"has_room": False}
    assert not are_writes_possible(answered("abc", voters="abc", spare=1, a=full, b=full, c=full))


def test_status_advises_when_the_successor_of_the_only_voter_is_lost() -> None:
    """A has sent the entry that names only c. b has not got it, and still reaches its voter a."""
    handed_over = {**NO_WRITES, "voters": ["c"], "spare_voters": -1, "last": "f" * 40}
    nodes = answered("ba", voters="a", spare=0, a=handed_over, b=NO_WRITES)
    assert lines_about(nodes, {}) == [
        (
            "No member can lead without c, the only voter. Start it. If it has a new address, set "
            "`join` in the kvp2p.toml of the other members. If it is lost for good, run "
            "`kvp2p leader force a`."
        )
    ]


def test_status_names_the_change_of_voters_that_was_under_way() -> None:
    nodes = answered("b", voters="ab", spare=-1, b={**NO_WRITES, "next_voters": ["b"]})
    (line,) = lines_about(nodes, {})
    assert "The voters are a and b, during a change to b. Start the missing ones." in line


def test_status_does_not_advise_force_while_a_majority_of_the_voters_runs() -> None:
    nodes = answered("ab", voters="abc", spare=-1, a=NO_WRITES, b=NO_WRITES)
    (line,) = lines_about(nodes, {})
    assert "repair the links" in line
    assert "force" not in line


def test_status_does_not_advise_force_after_a_node_has_moved() -> None:
    nodes = answered("a", voters="abc", spare=-1, a={**NO_WRITES, "moved_from": "wss://old:1"})
    assert lines_about(nodes, {}) == [
        "No member can lead until the members find each other. The voters are a, b and c."
    ]


def test_status_does_not_tell_to_start_a_restored_voter_that_runs() -> None:
    nodes = answered("a", voters="a", spare=-1, a={**NO_WRITES, "restored": True})
    (line,) = lines_about(nodes, {})
    assert line.startswith("a is the only voter, but its data directory was restored")


def test_losses_of_a_forced_leader_depend_on_links_logs_and_epochs() -> None:
    ahead = {"last": "f" * 40}
    nodes = answered("abcde", voters="abc", spare=-1, c=ahead, d=ahead, e={**ahead, "epoch": "e"})
    assert list(possible_losses(nodes, nodes[0])) == [
        "c has writes that a lacks. a fetches them first.",
        (
            "d has writes that a lacks, and a has no link to it. Repair the link, or force d to "
            "lead instead."
        ),
        "e is in another epoch, so a gets no writes from it.",
    ]
