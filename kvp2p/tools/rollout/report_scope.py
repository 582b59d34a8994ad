"""Which reports count for a stage. A key such as `berlin/till-1` names the site of its report.

Decides:
* The report of a site counts only for the stages that this site holds. A removed site holds none.
* A report without a site counts for all stages, unless the rollout demands sites.
* While no site has a write prefix for the reports, a key such as `eu/till-1` has a site only if
  `eu` is a site that uses them. A machine at a member may have such a name.
Keeps true:
* Only the key decides, because members check who writes it. A value can claim anything.
* No rollout begins or continues while a site may write a report without its own name.
In and out: the answers of `GET /sites` in. Raises Failure, and the errors of the client.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING, Final
from urllib.parse import quote

from kvp2p.client import RequestFailed, SiteAccess
from kvp2p.schema.names import SITE_MARK
from kvp2p.schema.status.edges import some_of
from kvp2p.tools.failures import REFUSED, Failure
from kvp2p.tools.sync.reports import parse_report, site_in

if TYPE_CHECKING:
    from kvp2p.client.client import Client

_DELETES_MAX: Final = 20  # in the advice; a forger may have written any number of reports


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
    """Return the sites with a right in a namespace, or None at an edge, which cannot know them.

    This needs no leader, so it never delays the watch over a stage.
    """
    try:
        return client.namespace_sites(namespace)
    except RequestFailed as error:
        if error.code != "member_required":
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


def require_own_prefixes(client: Client, reports: str) -> None:
    """Refuse unless members check that each site writes only its own reports."""
    if (sites := sites_of(client, reports)) is None:
        message = "this node cannot say which sites may write reports"
        raise Failure(REFUSED, "refused", message, "Ask a member.")
    if not (forgers := possible_forgers(sites)):
        return
    found = client.find_namespace(reports)
    pattern = found.id if {"*", "="} & set(found.title) else found.title
    namespace, prefix = shlex.quote(pattern), shlex.quote(f"{pattern}={SITE_MARK}/")
    names = set(forgers)
    grants, replacements = [], []
    for site in filter(lambda site: site.name in names, sites):
        # A prefix needs a right with the same pattern. The site has this right already.
        rights = (
            f"{'--write' if site.holds else '--write-only'} {namespace} --write-prefix {prefix}"
        )
        if site.write_prefixes:
            replacements.append(f"  kvp2p site set {site.name} RIGHTS {rights} --yes")
        else:
            grants.append(f"  kvp2p site grant {site.name} {rights} --yes")
    lines = ["Such a site can pass or block each stage. Mend that with an admin token.", *grants]
    if replacements:
        lines.append("To remove another prefix, repeat the other RIGHTS from `kvp2p site list`:")
        lines += replacements
    doubtful = (
        key.name
        for key in client.list(reports, values=True)
        if (site_in(key.name) is None or key.expires_at is None) and parse_report(key.value or b"")
    )
    if keys := list(islice(doubtful, _DELETES_MAX)):
        lines.append("These reports may be forged. Those of real machines return by themselves:")
        lines += [
            f"  kvp2p delete --encoded -- {namespace} {quote(key, safe='/:')}" for key in keys
        ]
    message = f"sites may write reports outside their own prefix: {some_of(forgers, len(forgers))}"
    raise Failure(REFUSED, "rollout_not_begun", message, "\n".join(lines), {"sites": forgers})
