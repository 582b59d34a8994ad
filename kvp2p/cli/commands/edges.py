"""`kvp2p edge`: list, change, remove, rewind and adopt edges.

Keeps true: `remove` removes nothing if one of the named edges is unknown.
"""

from typing import Annotated, Final

from msgspec import to_builtins

from kvp2p.cli.admin.withdrawn_rights import confirm_withdrawal, rights_by_name, withdrawn_rights
from kvp2p.cli.parameters import Argument, Option
from kvp2p.cli.session import Yes, with_session
from kvp2p.schema.status.edges import (
    LIST_COLUMNS,
    describe_edges,
    edge_row,
    removal_warnings,
    some_of,
)
from kvp2p.schema.status.lost_edges import NO_RESEND_NOTE, RESEND_NOTE
from kvp2p.schema.status.wording import counted, format_duration
from kvp2p.tools.failures import usage
from kvp2p.tools.output import confirm, print_json, print_table, say
from kvp2p.tools.session import Session, report

_NAME_HELP: Final = "Name of an edge, from `kvp2p edge list`."
_NoResend = Annotated[
    bool, Option("--no-resend", help="Edges do not send the lost queued writes again.")
]


@with_session
def list_edges(
    session: Session,
    site: Annotated[
        str | None, Option("--site", metavar="SITE", help="Only the edges of this site.")
    ] = None,
) -> None:
    """List the edges, with the last report of each. An edge reports every 30 s.

    If some edges are unconfirmed, the command asks them to report, and waits up to a second.

    STATE         current: its report proves that it shows all writes so far
                  unconfirmed: it was well, but has not confirmed the last write, or the
                  asked member reaches no leader
                  behind: it reports a lag or a problem; PROBLEM says why
                  silent: no report for 75 s, as when a shop is closed
                  unknown: no report, but a member does not answer or has just started
    UPSTREAM      the member or the edge from which it gets new writes
    LAG           how far it was behind at its last report, or ? if that report is too old
    LAST CONTACT  the age of its last report. Members keep reports only in memory
    OUTBOX        its queued writes at that report, with the age of the first. It is unknown
                  if the edge may queue, and has no recent report
    ARRIVED UNTIL all writes that it has queued before this time are applied or have failed
    PROBLEM       also why its queue waits, and why its last write has failed

    Each edge reports these itself. An edge with an old or unknown signing key is never current.

    Example:
      kvp2p edge list --site berlin
    """
    with session.client() as client:
        found = client.edges(site=site)
    if session.as_json:
        print_json({"edges": found.edges, "summary": found.summary})
        return
    print_table(LIST_COLUMNS, map(edge_row, found.edges), folds="PROBLEM")
    if not found.summary.edges:
        say("The cluster has no edges. To add some: kvp2p site grant --help")
    elif not found.edges:
        say(f"No edge has the site {site!r}.")
    elif site is None:
        for text, _ in describe_edges(found.summary):
            say(text)


@with_session
def remove(
    session: Session,
    names: Annotated[list[str], Argument(metavar="NAME", help=_NAME_HELP)],
    yes: Yes = False,
) -> None:
    """Remove edges from the cluster for good, for example because a machine was stolen.

    They get no further writes, and answer 503 once they know of their removal. Their data stays
    on their disks. If a machine was stolen, also revoke the tokens that its clients have used.
    The command warns if an edge may have queued writes.

    Example:
      kvp2p edge remove till-1 till-2
    """
    names = list(dict.fromkeys(names))
    with session.client() as client:
        known = {edge.name: edge for edge in client.edges(linearizable=True).edges}
    if unknown := [name for name in names if name not in known]:
        usage(f"no edge has the name {unknown[0]!r}; nothing was removed. See `kvp2p edge list`")
    for warning in removal_warnings(known[name] for name in names):
        say(warning)
    if not yes:
        chosen = some_of(names, len(names))
        confirm(f"Remove {chosen} from the cluster for good?", "nothing was removed")
    with session.client() as client:
        for name in names:
            client.remove_edge(name)
            if not session.as_json:
                say(f"Removed {name}.")
    if session.as_json:
        print_json({"removed": names})


@with_session
def change(
    session: Session,
    name: Annotated[str, Argument(help=_NAME_HELP)],
    site: Annotated[
        str | None, Option("--site", metavar="SITE", help="Move the edge to this site.")
    ] = None,
    forget_after: Annotated[
        int | None,
        Option(metavar="SECONDS", help="Remove it after this long without contact. 0: never."),
    ] = None,
    yes: Yes = False,
) -> None:
    """Move an edge to another site, or change when it is forgotten.

    A moved edge gets the rights and the neighbours of its new site. It fetches the new namespaces,
    and deletes the others. An edge that is away does this when it returns. If the edge would lose a
    right, the command asks first.

    An edge is never forgotten while its site may queue writes.

    Example:
      kvp2p edge set till-1 --site paris
    """
    if site is None and forget_after is None:
        usage("nothing to change; use --site or --forget-after. For rights, see `kvp2p site grant`")
    if site is not None:
        confirm_withdrawal({name: _lost_by_move(session, name, site)}, yes=yes, kind="edge")
    with session.client() as client:
        edge = client.set_edge(name, site=site, forget_after_s=forget_after)
        if not edge.forget_after_s:
            fate = "never forgotten"
        elif any(known.name == edge.site and known.queue for known in client.sites()):
            fate = "never forgotten while that site may queue writes"
        else:
            fate = f"forgotten after {format_duration(1_000 * edge.forget_after_s)} of silence"
    report(session, to_builtins(edge), f"{name} is in the site {edge.site}, and is {fate}.")


def _lost_by_move(session: Session, name: str, site: str) -> list[str]:
    """Return the rights that an edge would lose in another site."""
    with session.client() as client:
        rights = rights_by_name(client.sites(linearizable=True))
        present = next((edge.site for edge in client.edges().edges if edge.name == name), None)
        if present not in rights or site not in rights:
            return []  # the member refuses the move, and names the unknown edge or site
        return withdrawn_rights(rights[present], rights[site], list(client.namespaces()))


@with_session
def rewind(session: Session, no_resend: _NoResend = False, yes: Yes = False) -> None:
    """Let edges drop writes that the cluster has lost.

    After `kvp2p leader force` or `kvp2p restore`, the cluster has a new epoch. An edge that has
    writes which this epoch lacks keeps its data, and gets no new writes. After this command,
    each such edge drops all its data, and fetches that of the cluster. Meanwhile it answers no
    reads. This also applies to edges that return later, until the next epoch begins.

    Each edge then sends its queued writes again that the epoch has lost. They can overwrite newer
    values. To save other lost writes, first run `kvp2p export` against such an edge. Do not export
    a namespace to which a site may queue: its writes would count twice.

    Example:
      kvp2p edge rewind
    """
    with session.client() as client:
        found = client.edges(linearizable=True)
    names = [edge.name for edge in found.edges if edge.beyond_fork]
    away = sum(edge.lag_ms is None and not edge.beyond_fork for edge in found.edges)
    if not session.as_json:
        known = some_of(names, len(names)) if names else "none"
        say(f"Edges that claim to have writes which the cluster lacks: {known}.")
        if away:
            say(f"Without a recent report: {counted(away, 'edge')}, which may have some, too.")
        say(NO_RESEND_NOTE if no_resend else RESEND_NOTE)
    if not yes:
        confirm("Let such edges drop all their data, and fetch it again?", "nothing was changed")
    with session.client() as client:
        client.rewind_edges(found.epoch, resend=not no_resend)
    text = "Each such edge drops its data within a minute, or when it returns."
    report(session, {"epoch": found.epoch, "edges": names}, text)


@with_session
def adopt(session: Session, no_resend: _NoResend = False, yes: Yes = False) -> None:
    """Let the edges of the original follow a cluster that was restored from an archive.

    Until this command, the restored cluster feeds none of them, so a trial restore does no harm.
    After it, each edge that reaches this cluster leaves the original for good, without joining
    again. An edge with later writes drops all its data, and answers no reads until it has the
    restored data. Watchers get `reset`. Each edge sends its queued writes again that the restore
    has lost. They can overwrite newer values.

    First check the restored data, and stop the members of the original: an edge stays with them
    while they answer. Also remove the edges that were removed after the restored time.

    An edge finds this cluster at the address of an old member, or by its setting `join`.

    Example:
      kvp2p edge adopt
    """
    with session.client() as client:
        found = client.edges(linearizable=True)
    names = [edge.name for edge in found.edges if edge.awaits_adoption]
    document = {"epoch": found.epoch, "edges": names}
    if not names:
        report(session, document, "No edge waits for adoption; nothing was changed.")
        return
    if not session.as_json:
        say(NO_RESEND_NOTE if no_resend else RESEND_NOTE)
    if not yes:
        chosen = some_of(names, len(names))
        question = f"Let {chosen} leave the original for good, and drop all later writes?"
        confirm(question, "nothing was changed")
    with session.client() as client:
        client.adopt_edges(found.epoch, resend=not no_resend)
    text = "Each follows this cluster when it reaches a member; see `kvp2p edge list`."
    report(session, document, f"Adopted {counted(len(names), 'edge')}. {text}")
