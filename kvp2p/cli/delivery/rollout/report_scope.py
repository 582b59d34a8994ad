"""Which reports count for a stage. A key such as `berlin/till-1` names the site of its report.

Decides:
* The report of a site counts only for the stages that this site holds. A removed site holds none.
* A report without a site counts for all stages, unless the rollout demands sites.
* While no site has a write prefix for the reports, a key such as `eu/till-1` has a site only if
  `eu` is a site that uses them. Machines of 0.2 may have such names.
Keeps true: only the key decides, because members check who writes it. A value can claim anything.
In and out: the answers of `GET /sites` in. The functions raise the errors of the client.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from kvp2p.cli.delivery.reports import site_in
from kvp2p.client import RequestFailed, SiteAccess

if TYPE_CHECKING:
    from kvp2p.client.client import Client

_CANNOT_ANSWER: Final = ("route_not_found", "member_required")  # a member of 0.2, or an edge


@dataclass(frozen=True, slots=True)
class ReportScope:
    """The reports of one stage. `holders` are the sites that hold it.

    `reporters` are the sites with a right in the namespace of reports, and `has_prefixes` says that
    one of them has a write prefix there.
    """

    requires_sites: bool
    holders: frozenset[str] = frozenset()
    reporters: frozenset[str] = frozenset()
    has_prefixes: bool = False

    def counts(self, key: str) -> bool:
        """Return whether the report under a key counts."""
        site = site_in(key)
        if site in self.holders:
            return True
        has_site = site is not None and (self.has_prefixes or site in self.reporters)
        return not (has_site or self.requires_sites)


def sites_of(client: Client, namespace: str) -> list[SiteAccess] | None:
    """Return the sites with a right in a namespace, or None if the node cannot know them.

    This needs no leader, so it never delays the watch over a stage.
    """
    try:
        return client.namespace_sites(namespace)
    except RequestFailed as error:
        if error.code not in _CANNOT_ANSWER:
            raise
        return None


def scope_of(
    of_stage: Sequence[SiteAccess], of_reports: Sequence[SiteAccess], *, requires_sites: bool
) -> ReportScope:
    """Return the scope of a stage, from its sites and those of the namespace of reports."""
    return ReportScope(
        requires_sites=requires_sites,
        holders=frozenset(site.name for site in of_stage if site.holds),
        reporters=frozenset(site.name for site in of_reports),
        has_prefixes=any(site.write_prefixes for site in of_reports),
    )


def possible_forgers(of_reports: Sequence[SiteAccess]) -> list[str]:
    """Return the sites that may write a report that does not have their own name."""
    return [
        site.name
        for site in of_reports
        if site.may_write and {*map(site_in, site.write_prefixes)} != {site.name}
    ]
