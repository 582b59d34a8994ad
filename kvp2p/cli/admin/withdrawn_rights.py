"""Finds the rights that a command would withdraw from edges, and asks before it does."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from kvp2p.client import Namespace
from kvp2p.core.data.edges import matches_title
from kvp2p.core.data.sites import Rights, prefix_pairs
from kvp2p.core.ids import LOOKS_LIKE_ID
from kvp2p.schema.admin_documents import SiteSettings
from kvp2p.schema.status.edges import patterns_by_right, some_of
from kvp2p.tools.output import confirm, say

_WARNINGS_MAX: Final = 10  # the table of an import has all sites


def rights_by_name(sites: Iterable[SiteSettings]) -> dict[str, Rights]:
    """Return the rights of each site."""
    return {
        site.name: Rights(
            read=tuple(site.read),
            write=tuple(site.write),
            write_only=tuple(site.write_only),
            queue=tuple(site.queue),
            write_prefixes=prefix_pairs(site.write_prefixes),
        )
        for site in sites
    }


def withdrawn_rights(before: Rights, after: Rights, namespaces: Sequence[Namespace]) -> list[str]:
    """Return the rights that a site loses, such as "read prices". A wider right replaces one."""

    def covers(patterns: Iterable[str], old: str) -> bool:
        if LOOKS_LIKE_ID.fullmatch(old):
            return old in patterns
        return any(matches_title(pattern, old) for pattern in patterns)

    def names(patterns: Iterable[str], namespace: Namespace) -> bool:
        return covers(patterns, namespace.id) or covers(patterns, namespace.title)

    writers = (*after.write, *after.queue)
    wider = {
        "read": after.held,
        "write": [pattern for pattern in writers if pattern in after.held],
        "write-only": (*writers, *after.write_only),
        "queue": after.queue,
    }
    had, has = (patterns_by_right(rights)["write-prefix"] for rights in (before, after))
    lost = [
        f"{right} {pattern}"
        for right, patterns in patterns_by_right(before).items()
        for pattern in patterns
        if right in wider and not covers(wider[right], pattern)
    ]
    lost += [f"write-prefix {pair}" for pair in had if pair not in has]
    limited = dict(before.write_prefixes)
    lost += [
        f"write {pattern} outside its prefix"
        for pattern in dict(after.write_prefixes)
        if pattern not in limited and covers(before.written, pattern)
    ]
    hiding = set(after.write_only) - set(before.write_only)
    hidden = [
        f"read {namespace.title}"
        for namespace in (namespaces if hiding else ())
        if names(hiding, namespace)
        if names(before.held, namespace) and not names(before.write_only, namespace)
    ]
    return list(dict.fromkeys([*lost, *hidden]))


def confirm_withdrawal(
    withdrawn: Mapping[str, Sequence[str]], *, yes: bool, kind: str = "site"
) -> bool:
    """Name the rights that sites or edges would lose, and ask unless `yes` is set.

    Return whether the user was asked. Raises Failure if the user does not agree.
    """
    losers = [name for name, rights in withdrawn.items() if rights]
    if not losers:
        return False
    for name in losers[:_WARNINGS_MAX]:
        say(f"This withdraws from the {kind} {name}: {', '.join(withdrawn[name])}.")
    if rest := losers[_WARNINGS_MAX:]:
        say(f"This also withdraws rights from {some_of(rest, len(rest))}.")
    if any(right.startswith("write-prefix") for name in losers for right in withdrawn[name]):
        say("Without a write prefix, a site may write the keys of all other sites.")
    say(
        "Edges delete what they may no longer read, and writes without a right are rejected, also "
        "queued ones. `kvp2p site grant` adds a right, and keeps the others."
    )
    if not yes:
        confirm("Withdraw these rights?", "nothing was changed")
    return not yes
