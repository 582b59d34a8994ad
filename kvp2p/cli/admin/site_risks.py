"""Warns if new rights let a faulty or stolen edge harm other sites.

Decides: a namespace that a site writes needs a quota of bytes. If other sites write it too, the
site also needs a write prefix there.
Keeps true: the rights are stored already, so nothing here lets the command fail. The work is
limited: it looks only at the first sites, and at the first namespaces that these write.
"""

import shlex
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from typing import Final

from kvp2p.cli.options.rights import warn_of_open_prefixes
from kvp2p.client import Namespace
from kvp2p.core.data.edges import matches_title
from kvp2p.core.data.sites import Rights
from kvp2p.schema.admin_documents import NamespaceQuota, SiteSettings
from kvp2p.tools.failures import Failure
from kvp2p.tools.output import escaped, say
from kvp2p.tools.session import Session

_CHECKED_MAX: Final = 10  # sites, and namespaces; each of these costs a request. A guess


def warn_of_risks(
    session: Session, granted: Mapping[str, Rights], namespaces: Sequence[Namespace]
) -> None:
    """Print the warnings for the rights that a command has given to these sites."""
    writers = ((name, rights) for name, rights in granted.items() if rights.has_writes)
    written = (
        (name, namespace)
        for name, rights in islice(writers, _CHECKED_MAX)
        for namespace in namespaces
        if _matches(rights.written, namespace)
    )
    warn_of_open_prefixes(text for rights in granted.values() for _, text in rights.write_prefixes)
    if not (checked := list(islice(written, _CHECKED_MAX))):
        return
    with suppress(Failure):  # the rights are stored, so a missing warning must not fail
        for namespace in {namespace.id: namespace for _, namespace in checked}.values():
            _warn_of_missing_quota(session, namespace)
        with session.client() as client:
            sites = client.sites(linearizable=True)
        for name, namespace in checked:
            _warn_of_missing_prefix(name, namespace, sites)


def _warn_of_missing_quota(session: Session, namespace: Namespace) -> None:
    found = session.ask(NamespaceQuota, "GET", f"/namespaces/{namespace.id}/quota")
    if found.quota.get("bytes") is None:
        title = escaped(namespace.title)
        say(
            f"Warning: {title} has no quota of bytes, so one edge can use up the space of all "
            f"namespaces. To set one: kvp2p namespace quota {shlex.quote(title)} --bytes 100MB"
        )


def _warn_of_missing_prefix(name: str, namespace: Namespace, sites: Iterable[SiteSettings]) -> None:
    writers = {
        site.name: site
        for site in sites
        if _matches((*site.write, *site.write_only, *site.queue), namespace)
    }
    site = writers.pop(name, None)
    if site is not None and writers and not _matches(site.write_prefixes, namespace):
        say(
            f"Warning: in {escaped(namespace.title)}, the site {name} can change the keys of other "
            f"sites, such as {min(writers)}. To prevent that, give each of them a write prefix: "
            "see `kvp2p site grant --help`."
        )


def _matches(patterns: Iterable[str], namespace: Namespace) -> bool:
    return any(
        pattern == namespace.id or matches_title(pattern, namespace.title) for pattern in patterns
    )
