"""`kvp2p site`: grant rights; set, list, remove and import sites.

Keeps true: `import` checks its whole file before it changes anything. It writes only the sites that
differ, so it can be repeated. If it stops early, it says which of them it has written.
"""

import re
import tomllib
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Annotated, Final, NamedTuple

import msgspec

from kvp2p.cli.admin.site_risks import warn_of_risks
from kvp2p.cli.admin.withdrawn_rights import confirm_withdrawal, rights_by_name, withdrawn_rights
from kvp2p.cli.options.files import file_or_dash
from kvp2p.cli.options.rights import parse_write_prefixes
from kvp2p.cli.parameters import Argument, Option
from kvp2p.cli.session import Yes, with_session
from kvp2p.client import Namespace
from kvp2p.core.data.edges import NAME_PATTERN, NAME_RULE, literal_of, matches_title
from kvp2p.core.data.sites import NO_RIGHTS, Rights, prefix_lists
from kvp2p.core.ids import LOOKS_LIKE_ID
from kvp2p.core.limits import API_BODY_BYTES_MAX, SITES_MAX, SITES_PER_WRITE_MAX
from kvp2p.schema.admin_documents import EdgeList, SiteSettings
from kvp2p.schema.admin_requests import NamedSiteRequest, SiteRequest, SitesRequest
from kvp2p.schema.status.edges import format_rights, patterns_by_right, removal_warnings, some_of
from kvp2p.schema.status.wording import counted
from kvp2p.tools.bulk.writes import batches_of
from kvp2p.tools.failures import REFUSED, UNKNOWN, Failure, usage
from kvp2p.tools.output import confirm, print_json, print_table, say
from kvp2p.tools.session import Session, report
from kvp2p.tools.standard_streams import open_input

_FILE_BYTES_MAX: Final = 1_024 * SITES_MAX  # guess
_BATCH_BYTES_MAX: Final = API_BODY_BYTES_MAX // 2  # the rows also have their provenance
_Name = Annotated[str, Argument(metavar="SITE", help="Name of the site.")]
_Read = Annotated[
    list[str] | None, Option(metavar="PATTERN", help="Hold these namespaces. Repeatable.")
]
_Write = Annotated[
    list[str] | None,
    Option(metavar="PATTERN", help="Hold these, and pass on writes to them. Repeatable."),
]
_WriteOnly = Annotated[
    list[str] | None,
    Option(metavar="PATTERN", help="Pass on writes to these, but never hold them. Repeatable."),
]
_Queue = Annotated[
    list[str] | None,
    Option(metavar="PATTERN", help="Like --write, and also queue writes to these. Repeatable."),
]
_WritePrefix = Annotated[
    list[str] | None,
    Option(metavar="PATTERN=PREFIX", help="In these, write only keys with a prefix. Repeatable."),
]


class _Change(NamedTuple):
    """The rights of a site before and after a command. None: the site does not exist."""

    name: str
    before: Rights | None
    after: Rights | None

    @property
    def action(self) -> str:
        return "create" if self.before is None else "remove" if self.after is None else "change"


@with_session
def grant(
    session: Session,
    name: _Name,
    read: _Read = None,
    write: _Write = None,
    write_only: _WriteOnly = None,
    queue: _Queue = None,
    write_prefix: _WritePrefix = None,
    yes: Yes = False,
) -> None:
    """Add rights to a site, or create it with them. They apply to each of its edges.

    A pattern is the id of a namespace, or a title in which * matches any text. Namespaces that are
    created later match, too. One that matches --write-only is never held, whatever else it matches.
    If the site holds such a namespace now, the command asks first.

    The edges fetch their new namespaces. An edge that is away does this when it returns. A write
    through an edge also needs a token that permits it.

    With --queue, only the edge checks that token. So a stolen edge can write these namespaces
    until you remove it.

    So give a --write-prefix to each namespace that several sites write. It limits all writes to
    the namespaces of its pattern, whatever else they match. {site} stands for the name of the
    site, and such a prefix must end with /. Only `kvp2p site set` removes a prefix.

    Examples:
      kvp2p site grant berlin --read common --read prices --write shop-berlin
      kvp2p site grant paris --read 'menu-*' --write-only sales
      kvp2p site grant oslo --queue orders --write-prefix 'orders={site}/'
    """
    added = _given_rights(name, write_prefix, read, write, write_only, queue)
    if not added.write_prefixes:  # a prefix may be for a right that the site has already
        _require_valid(name, added)
    before, namespaces = _read_site(session, name)
    _require_valid(name, after := before.joined(added))
    withdrawn = withdrawn_rights(before, after, namespaces)
    confirm_withdrawal({name: withdrawn}, yes=yes)
    with session.client() as client:
        site = client.grant_to_site(
            name,
            read=added.read,
            write=added.write,
            write_only=added.write_only,
            queue=added.queue,
            write_prefixes=prefix_lists(added.write_prefixes) or None,
        )
    _print_site(session, site, _unmatched(namespaces, [added]), withdrawn)
    warn_of_risks(session, {name: added}, namespaces)


@with_session
def change(
    session: Session,
    name: _Name,
    read: _Read = None,
    write: _Write = None,
    write_only: _WriteOnly = None,
    queue: _Queue = None,
    write_prefix: _WritePrefix = None,
    yes: Yes = False,
) -> None:
    """Replace all rights of a site, or create it. `kvp2p site grant` explains the rights.

    Each right and each write prefix that you do not name is withdrawn. The command then asks first.
    The edges delete the namespaces that they no longer hold. Without the right to queue, the
    writes that still wait are rejected.

    Example:
      kvp2p site set berlin --read common --read prices --write shop-berlin
    """
    rights = _given_rights(name, write_prefix, read, write, write_only, queue)
    _require_valid(name, rights)
    before, namespaces = _read_site(session, name)
    while True:
        withdrawn = withdrawn_rights(before, rights, namespaces)
        if not confirm_withdrawal({name: withdrawn}, yes=yes):
            break
        shown, (before, namespaces) = before, _read_site(session, name)
        if before == shown:  # otherwise the site has changed while the question was open
            break
    with session.client() as client:
        site = client.set_site(
            name,
            read=rights.read,
            write=rights.write,
            write_only=rights.write_only,
            queue=rights.queue,
            write_prefixes=prefix_lists(rights.write_prefixes),
        )
    _print_site(session, site, _unmatched(namespaces, [rights]), withdrawn)
    if not session.as_json and before not in (NO_RIGHTS, rights):
        say(f"Before, it had {format_rights(before)}.")
    warn_of_risks(session, {name: rights}, namespaces)


def _given_rights(name: str, write_prefix: list[str] | None, *options: list[str] | None) -> Rights:
    read, write, write_only, queue = (tuple(patterns or ()) for patterns in options)
    prefixes = parse_write_prefixes(write_prefix)
    return _rights_of(name, SiteRequest(read, write, write_only, queue, prefixes))


def _rights_of(name: str, request: SiteRequest) -> Rights:
    try:
        return request.rights(name)
    except ValueError as error:
        usage(f"the site {name[:80]} is invalid: {error}")


def _read_site(session: Session, name: str) -> tuple[Rights, list[Namespace]]:
    """Return the present rights of a site, and all namespaces."""
    with session.client() as client:
        rights = rights_by_name(client.sites(linearizable=True)).get(name, NO_RIGHTS)
        return rights, list(client.namespaces())


def _print_site(
    session: Session, site: SiteSettings, unmatched: list[str], withdrawn: list[str]
) -> None:
    if session.as_json:
        print_json({**msgspec.to_builtins(site), "unmatched": unmatched, "withdrawn": withdrawn})
        return
    say(f"The site {site.name} has the rights {format_rights(rights_by_name([site])[site.name])}.")
    _warn_of_unmatched(unmatched)
    if not site.edges:
        say(f"To add edges: kvp2p join-token create --site {site.name}")


@with_session
def list_sites(session: Session) -> None:
    """List the sites with their rights, and count their edges by state.

    `kvp2p edge list --site SITE` shows the edges of one site.

    Example:
      kvp2p site list
    """
    with session.client() as client:
        sites = client.sites()
    if session.as_json:
        print_json({"sites": sites})
        return
    states = {
        site.name: ", ".join(f"{count} {state}" for state, count in site.states.items() if count)
        for site in session.ask(EdgeList, "GET", "/edges?limit=0").sites
    }
    shown = {name: patterns_by_right(rights) for name, rights in rights_by_name(sites).items()}
    columns = list(patterns_by_right(NO_RIGHTS))
    if not any(site.write_prefixes for site in sites):
        columns.remove("write-prefix")
    rows = (
        (name, states.get(name, "none"), *(", ".join(lists[right]) or "-" for right in columns))
        for name, lists in shown.items()
    )
    print_table(("SITE", "EDGES", *map(str.upper, columns)), rows, folds="READ")
    if not sites:
        say("The cluster has no sites. To create one: kvp2p site grant --help")


@with_session
def remove(
    session: Session,
    name: _Name,
    with_edges: Annotated[
        bool, Option("--with-edges", help="First remove its edges, as `kvp2p edge remove` does.")
    ] = False,
    yes: Yes = False,
) -> None:
    """Remove a site, and revoke its join tokens.

    Without --with-edges, the site must have no edges. `kvp2p edge set --site` moves an edge.

    Example:
      kvp2p site remove berlin --with-edges
    """
    with session.client() as client:
        found = client.edges(site=name, linearizable=True).edges if with_edges else []
    for warning in removal_warnings(found):
        say(warning)
    edges = [edge.name for edge in found]
    if not yes:
        also = f" and its edges {some_of(edges, len(edges))}" if edges else ""
        confirm(f"Remove the site {name}{also} for good?", "nothing was removed")
    with session.client() as client:
        for edge in edges:
            client.remove_edge(edge)
            if not session.as_json:
                say(f"Removed {edge}.")
        client.remove_site(name)
    report(session, {"removed": name, "edges": edges}, f"Removed the site {name}.")


@with_session
def import_sites(
    session: Session,
    file: Annotated[Path, Argument(help="A TOML file; - is stdin.", parser=file_or_dash)],
    dry_run: Annotated[
        bool, Option("--dry-run", help="Only show what differs, and change nothing.")
    ] = False,
    prune: Annotated[
        bool, Option("--prune", help="Also remove the sites that the file does not have.")
    ] = False,
    yes: Yes = False,
) -> None:
    """Create and change sites so that they have the rights in a file, and show what differed.

    The file has a table for each site, with the lists of `kvp2p site grant`:
      [sites.berlin]
      read = ["common", "prices"]
      write = ["shop-berlin"]
      write_only = ["sales"]
      queue = ["orders-berlin"]
      write_prefixes = { sales = ["{site}/"] }

    An invalid file changes nothing. Up to 128 sites change in one atomic write. If a later write
    fails, the command says how far it got; run it again. --prune removes only sites without edges.
    If a site would lose a right, or be removed, the command asks first.

    Examples:
      kvp2p site import sites.toml --dry-run
      kvp2p site import sites.toml
    """
    wanted = _read_file(file)
    with session.client() as client:
        sites = client.sites(linearizable=True)
        namespaces = list(client.namespaces())
    unmatched = _unmatched(namespaces, wanted.values())
    present = rights_by_name(sites)
    absent = [site for site in sites if site.name not in wanted]
    if prune and (used := [site.name for site in absent if site.edges]):
        message = f"the file lacks {some_of(used, len(used))}, where edges are; nothing was changed"
        advice = "Add these sites to the file, or first remove or move their edges."
        raise Failure(REFUSED, "bad_request", message, advice)
    names = [*sorted(wanted), *(site.name for site in absent if prune)]
    compared = (_Change(name, present.get(name), wanted.get(name)) for name in names)
    changes = [step for step in compared if step.before != step.after]
    if not session.as_json and changes:
        rows = ((step.action, step.name, _difference(step)) for step in changes)
        print_table(("ACTION", "SITE", "RIGHTS"), rows, folds="RIGHTS")
    if not dry_run:
        withdrawn = {
            step.name: withdrawn_rights(step.before, step.after, namespaces)
            if step.after
            else ["all rights, and its join tokens"]
            for step in changes
            if step.before
        }
        if confirm_withdrawal(withdrawn, yes=yes):
            _require_unchanged(session, present)
        _apply(session, changes)
        granted = {step.name: step.after for step in changes if step.after}
        warn_of_risks(session, granted, namespaces)
    kept = [] if prune else [site.name for site in absent]
    if session.as_json:
        listed = [
            {
                "action": step.action,
                "name": step.name,
                "before": _as_in_file(step.before),
                "after": _as_in_file(step.after),
            }
            for step in changes
        ]
        document = {"dry_run": dry_run, "changes": listed, "kept": kept, "unmatched": unmatched}
        print_json(msgspec.to_builtins(document))
        return
    _warn_of_unmatched(unmatched)
    if kept:
        say(f"Not in the file: {some_of(kept, len(kept))}. To remove such sites, add --prune.")
    same = len(names) - len(changes)
    verb = "Would write" if dry_run else "Wrote"
    say(f"{verb} {counted(len(changes), 'site')}; {same} without a difference.")


def _as_in_file(rights: Rights | None) -> dict[str, object] | None:
    if rights is None:
        return None
    fields: dict[str, object] = {
        "read": rights.read,
        "write": rights.write,
        "write_only": rights.write_only,
        "queue": rights.queue,
        "write_prefixes": prefix_lists(rights.write_prefixes),
    }
    return {name: value for name, value in fields.items() if value}


def _read_file(file: Path) -> dict[str, Rights]:
    with open_input(file) as stream:
        text = stream.read(_FILE_BYTES_MAX + 1)
    if len(text) > _FILE_BYTES_MAX:
        usage(f"{stream.name} is too large; the limit is {_FILE_BYTES_MAX} bytes")
    try:
        document = tomllib.loads(text.decode("utf-8-sig"))
    except (ValueError, RecursionError) as error:
        usage(f"{stream.name} is not valid TOML: {error}")
    tables = document.get("sites")
    if len(document) != 1 or not isinstance(tables, dict):
        usage(f"{stream.name} must have one table for each site, such as [sites.berlin]")
    wanted = {}
    for name, table in tables.items():
        try:
            wanted[name] = _rights_of(name, msgspec.convert(table, SiteRequest))
        except msgspec.ValidationError as error:
            usage(
                f"the site {name[:80]!r} is invalid: {str(error)[:200]}. A site has the lists "
                "read, write, write_only and queue, and the table write_prefixes. Quote a name "
                'with a dot: [sites."a.b"]'
            )
        _require_valid(name, wanted[name])
    return wanted


def _require_valid(name: str, rights: Rights) -> None:
    if not re.match(NAME_PATTERN, name):
        usage(f"invalid site name {name[:80]!r}; use {NAME_RULE}")
    if reason := rights.why_invalid():
        usage(f"the site {name} is invalid: {reason}")


def _apply(session: Session, changes: list[_Change]) -> None:
    """Write the changes in their order. A Failure says how many of them are written."""
    done = 0
    try:
        with session.client() as client:
            for batch in _batches(changes):
                client.admin("POST", "/sites", SitesRequest(batch))
                done += len(batch)
            for removal in changes[done:]:
                client.remove_site(removal.name)
                done += 1
    except Failure as failure:
        rest = "the next ones may be" if failure.status == UNKNOWN else "the others are not"
        failure.message += f". The first {done} of {len(changes)} changes are written, and {rest}"
        failure.advice = "Run the command again: it writes only what still differs."
        failure.document["written"] = [step.name for step in changes[:done]]
        raise


def _batches(changes: Iterable[_Change]) -> Iterator[list[NamedSiteRequest]]:
    """Yield the sites that are created or changed, as many at a time as a request can have."""
    sites = (
        NamedSiteRequest(
            rights.read,
            rights.write,
            rights.write_only,
            rights.queue,
            prefix_lists(rights.write_prefixes),
            name=step.name,
        )
        for step in changes
        if (rights := step.after) is not None
    )
    return batches_of(
        sites,
        lambda site: len(msgspec.json.encode(site)),
        count_max=SITES_PER_WRITE_MAX,
        bytes_max=_BATCH_BYTES_MAX,
    )


def _difference(step: _Change) -> str:
    """Return the rights that a site gains and loses, such as "+read prices, -write menu"."""
    before, after = _each_right(step.before or NO_RIGHTS), _each_right(step.after or NO_RIGHTS)
    gained = [f"+{right}" for right in after if right not in before]
    return ", ".join([*gained, *(f"-{right}" for right in before if right not in after)])


def _each_right(rights: Rights) -> list[str]:
    lists = patterns_by_right(rights)
    return [f"{right} {pattern}" for right, patterns in lists.items() for pattern in patterns]


def _unmatched(namespaces: Iterable[Namespace], all_rights: Iterable[Rights]) -> list[str]:
    """Return the patterns that match no title now. An id may be of another account."""
    titles = {namespace.title for namespace in namespaces}
    patterns = {pattern for rights in all_rights for pattern in rights.patterns}

    def is_matched(pattern: str) -> bool:
        if "*" not in pattern:
            return pattern in titles or bool(LOOKS_LIKE_ID.fullmatch(pattern))
        literal = literal_of(pattern)
        return any(matches_title(pattern, title) for title in titles if literal in title)

    return sorted(pattern for pattern in patterns if not is_matched(pattern))


def _warn_of_unmatched(patterns: list[str]) -> None:
    if patterns:
        some = some_of([repr(pattern) for pattern in patterns], len(patterns))
        say(f"No namespace matches {some} now. Those that are created later will.")


def _require_unchanged(session: Session, shown: Mapping[str, Rights]) -> None:
    with session.client() as client:
        if rights_by_name(client.sites(linearizable=True)) != shown:
            message = "a site has changed while the question was open; nothing was changed"
            raise Failure(REFUSED, "bad_request", message, "Run the command again.")
