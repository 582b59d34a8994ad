"""Which reports count for a stage, and which sites could forge them."""

import pytest

from kvp2p.client import SiteAccess
from kvp2p.tools.rollout.report_scope import possible_forgers, scope_of

KEYS = ["berlin/till", "berlin-2/till", "paris/till", "removed/till", "till:/etc/till", "berlin"]
WITHOUT_SITE = ["till:/etc/till", "berlin"]


def writer(name: str, *prefixes: str) -> SiteAccess:
    return SiteAccess(name=name, holds=False, may_write=True, write_prefixes=list(prefixes))


@pytest.mark.parametrize(
    ("prefixes", "requires_sites", "others"),
    [
        (["paris/"], True, []),
        (["paris/"], False, WITHOUT_SITE),
        ([], False, ["removed/till", *WITHOUT_SITE]),  # a machine at a member may have this name
    ],
)
def test_report_of_a_site_counts_only_if_that_holds_the_stage(
    prefixes: list[str], requires_sites: bool, others: list[str]
) -> None:
    holder = SiteAccess(name="berlin", holds=True, may_write=False, write_prefixes=[])
    reporters = [writer("berlin"), writer("berlin-2"), writer("paris", *prefixes)]
    scope = scope_of([holder, writer("paris")], reporters, requires_sites=requires_sites)
    assert list(filter(scope.counts, KEYS)) == ["berlin/till", *others]


def test_site_could_forge_unless_all_its_prefixes_begin_with_its_name_and_a_slash() -> None:
    sites = [
        writer("safe", "safe/"),
        writer("narrow", "narrow/a", "narrow/b/"),
        SiteAccess(name="reader", holds=True, may_write=False, write_prefixes=[]),
        writer("none"),
        writer("short", "short"),
        writer("two", "two/", "safe/"),
    ]
    assert possible_forgers(sites) == ["none", "short", "two"]
