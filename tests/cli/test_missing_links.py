"""How `kvp2p status` reports missing links between nodes that answer."""

from collections.abc import Callable, Sequence
from itertools import combinations
from typing import Any

import pytest

from kvp2p.client.admin_documents import LinkedMember, NodeStatus
from kvp2p.client.status.members import Answer, cuts, missing_links, show_links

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
            no_link_to=[{"node_id": other} for one, other in unlinked if one == name],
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
    assert result.err.startswith("All 2 nodes answer.\n"), "n3 does not answer, so it is ignored"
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
        (one, other) for here, there in combinations(sides, 2) for one in here for other in there
    ]
    assert list(cuts(answered(*apart, names="".join(sides)))) == told


def test_unrelated_missing_links_are_reported_separately() -> None:
    lines = list(cuts(answered(("a", "b"), ("c", "d"), names="abcd")))
    assert lines == ["a has no link to b.", "c has no link to d."]


def test_status_without_members_has_no_missing_links() -> None:
    assert (missing_links(NodeStatus(node_id="a")), show_links(NodeStatus(node_id="a"))) == (
        [],
        "0/0",
    )


def test_removed_node_counts_the_links_to_all_members() -> None:
    members = [LinkedMember(node_id=name, linked=False) for name in "ab"]
    assert show_links(NodeStatus(node_id="c", members=members)) == "0/2"


def test_status_asks_only_the_proxy_even_if_its_url_has_no_path(kvp2p: Run, node: Any) -> None:
    node.members = [{"name": "n1", "data_url": node.url, "node_id": "1" * 32}]
    node.is_behind_proxy = True
    kvp2p("status")
    assert "/admin/v1/cluster" in node.targets
    assert "/admin/v1/status" not in node.targets
