"""How `kvp2p status` reports missing links between nodes that answer."""

from collections.abc import Callable, Sequence
from itertools import combinations
from typing import Any

import pytest

from kvp2p.schema.admin_documents import LinkedMember, ListedMember, MemberReport, NodeStatus
from kvp2p.schema.status.members import (
    Answer,
    cuts,
    missing_links,
    show_links,
    unlinked_pairs,
    with_status,
)
from kvp2p.schema.status.report import State, remarks_about, state_of

Run = Callable[..., Any]


def answered(*unlinked: tuple[str, str], names: Sequence[str]) -> list[Answer]:
    """Return the status of nodes. The nodes of each pair in `unlinked` have no link, but only the
    first one of the pair reports that.
    """
    return [
        Answer(
            node_id=name,
            name=name,
            status=NodeStatus(),
            no_link_to=[{"node_id": other} for node, other in unlinked if node == name],
        )
        for name in names
    ]


@pytest.mark.slow
def test_status_counts_links_and_lists_missing_ones_as_json(kvp2p: Run, node: Any) -> None:
    address = {"data_url": node.url}
    node.members = [
        {"name": name, "node_id": digit * 32, **address}
        for name, digit in (("n1", "1"), ("n2", "1"))
    ]
    others = [
        {"name": name, "node_id": digit * 32, "linked": False}
        for name, digit in (("n2", "1"), ("n3", "3"))
    ]
    node.says = {"members": [*others, {"name": "n4", "node_id": "4" * 32, "linked": True}]}
    result = kvp2p("status")
    heads, first, _ = (line.split("\t") for line in result.out.decode().splitlines())
    assert dict(zip(heads, first, strict=True))["LINKS"] == "1/2"
    assert result.err.startswith("All 2 members answer.\n"), "n3 does not answer, so it is ignored"
    told = kvp2p("status", "--json").document["members"][0]
    assert told["no_link_to"] == [{"name": "n3", "node_id": "3" * 32}]


@pytest.mark.parametrize(
    ("sides", "told"),
    [
        (["abc"], []),
        (["ab", "c"], ["c has no link to a and b."]),
        (["ab", "cde"], ["a and b have no link to c, d and e."]),
        (["a", "b", "c"], ["a has no link to b and c.", "b has no link to c."]),
    ],
)
def test_cut_is_reported_once_from_its_smaller_side(sides: list[str], told: list[str]) -> None:
    apart = [
        (node, other) for here, there in combinations(sides, 2) for node in here for other in there
    ]
    nodes = answered(*apart, names="".join(sides))
    assert list(cuts(nodes, unlinked_pairs(nodes))) == told


def test_unrelated_missing_links_are_reported_separately() -> None:
    nodes = answered(("a", "b"), ("c", "d"), names="abcd")
    lines = list(cuts(nodes, unlinked_pairs(nodes)))
    assert lines == ["a has no link to b.", "c has no link to d."]


def test_status_without_members_has_no_missing_links() -> None:
    assert (missing_links(NodeStatus(node_id="a")), show_links(NodeStatus(node_id="a"))) == (
        [],
        "0/0",
    )


def test_removed_node_counts_the_links_to_all_members() -> None:
    members = [LinkedMember(node_id=name, linked=False) for name in "ab"]
    assert show_links(NodeStatus(node_id="c", members=members)) == "0/2"


def test_status_asks_only_one_node(kvp2p: Run, node: Any) -> None:
    node.members = [{"name": "n1", "data_url": node.url, "node_id": "1" * 32}]
    kvp2p("status")
    assert [target for target in node.targets if "admin" in target] == ["/admin/v1/cluster"]


def cluster_without(unlinked: str, voters: str, cut_off: str = "") -> list[MemberReport]:
    """Return six nodes, of which a leads. `unlinked` has pairs, such as "ab cd"."""
    pairs, reports = [set(pair) for pair in unlinked.split()], []
    for name in "abcdef":
        members = [
            LinkedMember(
                node_id=other, name=other, linked={name, other} not in pairs, link_problem="refused"
            )
            for other in "abcdef"
        ]
        linked = sum(member.linked and member.node_id in voters for member in members)
        status = NodeStatus(
            node_id=name,
            leader=name == "a",
            leader_node_id="a",
            voters=list(voters),
            spare_voters=linked - len(voters) // 2 - 1,
            ready=True,
            takes_writes=name not in cut_off,
            bootstrapped=True,
            position="00" * 20,
            members=members,
        )
        reports.append(with_status(ListedMember(node_id=name, name=name), status))
    return reports


def problems_of(reports: list[MemberReport]) -> list[str]:
    return [remark.text for remark in remarks_about(reports) if remark.is_problem]


@pytest.mark.parametrize(
    ("unlinked", "voters"), [("af cf df ef", "abc"), ("de ef", "abc"), ("bc", "abcde")]
)
def test_missing_link_that_is_not_needed_is_no_fault(unlinked: str, voters: str) -> None:
    reports = cluster_without(unlinked, voters)
    assert (state_of(reports), problems_of(reports)) == (State.WELL, [])
    assert any("does not need these links" in remark.text for remark in remarks_about(reports))


@pytest.mark.parametrize(
    ("unlinked", "voters", "cut_off", "told"),
    [
        ("bc ef", "abc", "", "b has no link to c."),
        ("ab", "abcde", "", "a has no link to b."),
        ("bc bd", "abcde", "", "b has no link to c and d."),
        ("af bf cf df ef", "abc", "f", "f has no link to a, b, c, d and e."),
    ],
)
def test_missing_link_is_a_fault_if_it_endangers_the_majority_or_cuts_off_a_member(
    unlinked: str, voters: str, cut_off: str, told: str
) -> None:
    reports = cluster_without(unlinked, voters, cut_off)
    assert state_of(reports) is State.NOT_WELL
    assert [text for text in problems_of(reports) if "no link to" in text] == [told]
    assert any("cannot open a link" in text for text in problems_of(reports))
