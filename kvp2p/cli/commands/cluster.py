"""`kvp2p status`, `member`, `join-token` and `cluster`: the members, their version and authority.

Decides: the exit code of `status`. Its table and the sentences below it come from `schema/status/`.
`join-token create` and `cluster ca` print only the token or the certificates to stdout, so that
scripts can pass them on.
"""

import re
import sys
import time
from dataclasses import replace
from operator import itemgetter
from typing import Annotated, Any, Final, NoReturn

from msgspec import UNSET

from kvp2p.cli.admin.grants import describe_left, grants_left_by
from kvp2p.cli.admin.members import Node, ask_cluster, ask_members, find_member, leader_session
from kvp2p.cli.parameters import Argument, Option
from kvp2p.cli.session import Yes, with_session
from kvp2p.core.limits import IDEMPOTENCY_DIRECT_S
from kvp2p.net.addresses import CONSOLE_PATH, is_loopback, parse_mesh_url
from kvp2p.schema.admin_documents import (
    AuthorityInfo,
    Finalization,
    JoinTokenInfo,
    JoinTokenList,
    ListedMember,
    NewJoinToken,
    SettingsInfo,
)
from kvp2p.schema.admin_requests import (
    FinalizeRequest,
    JoinTokenRequest,
    RotationRequest,
    SettingsRequest,
)
from kvp2p.schema.status.edges import some_of
from kvp2p.schema.status.members import ANSWER_TIMEOUT_S
from kvp2p.schema.status.report import (
    COLUMNS,
    EDGE_COLUMNS,
    State,
    remarks_about,
    remarks_about_edge,
    row_of,
    row_of_edge,
    state_of,
)
from kvp2p.schema.status.wording import counted, fault, format_duration, listed
from kvp2p.tools.failures import NOT_WELL, READ_ONLY, REFUSED, UNKNOWN, Failure, usage
from kvp2p.tools.output import (
    confirm,
    exit_code_kept,
    print_json,
    print_table,
    say,
    terminal_columns,
)
from kvp2p.tools.session import Session, report
from kvp2p.tools.times import parse_duration_s

LEAVING_SECONDS_MAX: Final = 5.0
_CHECK_ACCESS: Final = (
    "After a theft, also run `kvp2p access`: tokens and machines that a thief has added stay valid."
)
WIDE_COLUMNS: Final = 120  # a terminal of this width also shows the column DATA
_EXIT_CODES: Final = {
    State.WELL: 0,
    State.NOT_WELL: NOT_WELL,
    State.READ_ONLY: READ_ONLY,
    State.UNKNOWN: REFUSED,
}


@with_session
def status(session: Session) -> None:
    """Show all members, and what is wrong with the cluster.

    ROLE      the leader, a voter that may become the leader, a non-voter that may become a
              voter, or no-vote: a member that has joined with --no-vote
    LINKS     connected members / other members. Only the voters need links to each other
    LAG       how far the member is behind the leader
    SKEW      the leader's clock minus the member's, less the time that a message takes
    KEYS      stored keys. An expired key counts until it is purged, usually for an hour
    POSITION  term and last digits of the last write that the member has applied
    HASH      hash of all data. Members at the same position must have the same hash

    Below the table, "Fault:" marks a part that does not work now, and "Warning:" something else
    that needs attention. --json prints all fields. Edges are only counted, and cause no fault:
    `kvp2p edge list` shows them.

    An edge shows only itself, to each token that may read there.

    Exit codes: 0 there is no fault; 1 there is a fault, but writes are possible; 6 no node
    accepts writes; 3 no answer, so the state is unknown. An edge with a fault exits with 1.

    Example:
      kvp2p status
    """
    patient = session
    session = replace(session, timeout_s=ANSWER_TIMEOUT_S)
    if session.health.is_edge:
        _show_edge(replace(patient, urls=(session.url,)))  # its api process may have to start
    results, edges = ask_cluster(session)
    code = _EXIT_CODES[state_of(results)]
    with exit_code_kept(code, "the status of the cluster could not be printed"):
        if session.as_json:
            print_json(
                {"cluster_id": session.health.cluster_id, "members": results, "edges": edges}
            )
        else:
            width = terminal_columns()
            is_wide = width is None or width >= WIDE_COLUMNS
            rows = [
                (*row_of(report), report.data_url) if is_wide else row_of(report)
                for report in results
            ]
            print_table((*COLUMNS, "DATA") if is_wide else COLUMNS, rows, folds="NODE")
            for remark in remarks_about(results, edges):
                say(str(remark))
            say(f"The console is at {session.url}{CONSOLE_PATH}")
    raise SystemExit(code)


def _show_edge(session: Session) -> NoReturn:
    """Show the edge that the session talks to. It knows nothing of the other nodes."""
    try:
        edge = session.status()
    except Failure as failure:
        if failure.code in {"unavailable", "node_unavailable"}:  # its gateway names the process
            remark = fault(f"{session.health.name}: {failure.message}")
            raise Failure(NOT_WELL, failure.code, str(remark), "") from failure
        raise
    remarks = list(remarks_about_edge(edge))
    code = NOT_WELL if any(remark.is_fault for remark in remarks) else 0
    with exit_code_kept(code, "the status of the edge could not be printed"):
        if session.as_json:
            print_json({"cluster_id": edge.cluster_id, "edge": edge})
        else:
            print_table(EDGE_COLUMNS, [row_of_edge(edge)], folds="NODE")
            for remark in remarks:
                say(str(remark))
    raise SystemExit(code)


@with_session
def list_members(session: Session) -> None:
    """List the members of the cluster, as one of them sees them.

    ROLE       the leader, a voter that may become the leader, a non-voter, or no-vote
    CONNECTED  whether the member that answers has a link to it

    `kvp2p status` shows the view of every member, and explains problems.

    Example:
      kvp2p member list
    """
    seen = session.status()
    roles = {member.node_id: "no-vote" for member in seen.members if member.no_vote}
    roles |= dict.fromkeys(seen.voters, "voter") | {seen.leader_node_id or "": "leader"}
    members: list[dict[str, Any]] = [
        {
            "name": member.name,
            "node_id": member.node_id,
            "data_url": member.data_url,
            "role": roles.get(member.node_id, "non-voter"),
            "connected": member.linked,
        }
        for member in sorted(seen.members, key=lambda member: (member.name, member.node_id))
    ]
    if session.as_json:
        print_json({"members": members})
        return
    texts = itemgetter("name", "node_id", "data_url", "role")
    rows = [(*texts(member), "yes" if member["connected"] else "no") for member in members]
    print_table(("NODE", "ID", "ADDRESS", "ROLE", "CONNECTED"), rows, folds="NODE")


@with_session
def remove_member(
    session: Session,
    node: Node,
    drop_journal: Annotated[
        bool, Option("--drop-journal", help="Also if its journal has rows. They are lost.")
    ] = False,
    yes: Yes = False,
) -> None:
    """Remove a member from the cluster for good, for example because its machine is lost.

    The other members forget it, and no longer wait for it. If it still runs, or returns
    later, they tell it that it was removed, and it takes no part in the cluster.

    Its data directory stays as it is, but cannot join the cluster again. To use the machine
    again, create a new node: kvp2p init --join.

    Move the leadership first if the member is the leader: kvp2p leader move.

    Tokens and machines that a thief of the member has added stay valid. Look for them with
    kvp2p access.

    Example:
      kvp2p member remove n3
    """
    members = session.members()
    if node in session.status().unseen_members:
        members.append(ListedMember(node_id=node, name="the unknown node"))
    chosen = find_member(members, node)
    if not drop_journal:
        _require_empty_journal(session, chosen)
    # A member cannot remove itself, so ask the leader to do it.
    is_itself = chosen.node_id == session.health.node_id
    asked = leader_session(session) if is_itself else session
    if not yes:
        confirm(
            f"Remove {chosen.name} ({chosen.node_id[:8]}) from the cluster for good?",
            "nothing was removed",
        )
    asked.api("DELETE", f"/members/{chosen.node_id}")
    # A voter stays in the list until another has replaced it, for about half a second.
    deadline = time.monotonic() + LEAVING_SECONDS_MAX
    while chosen.node_id in {member.node_id for member in asked.members()}:
        if time.monotonic() > deadline:
            break  # the removal is stored, and completes when a majority is connected
        time.sleep(0.1)
    report(session, {"removed": chosen.node_id}, f"Removed {chosen.name}.")
    say(_CHECK_ACCESS)


def _require_empty_journal(session: Session, member: ListedMember) -> None:
    """Refuse to remove a member whose journal has rows. They could not be exported afterwards."""
    asked = [report for report in ask_members(session) if report.node_id == member.node_id]
    if rows := sum(report.status.journal_rows for report in asked if report.status):
        name = member.name
        raise Failure(
            REFUSED,
            "bad_request",
            f"the journal of {name} has {counted(rows, 'row')}; nothing was removed",
            f"First run `kvp2p leader journal {name}` with --export, then with --discard. "
            "If a thief has the node, use --drop-journal.",
        )


@with_session
def create_join_token(
    session: Session,
    site: Annotated[
        str | None,
        Option("--site", metavar="SITE", help="Admit edges to this site, and not members."),
    ] = None,
    forget_after: Annotated[
        int,
        Option(
            metavar="SECONDS",
            help="Remove an edge that is silent for so long, unless it may queue.",
        ),
    ] = 0,
    uses: Annotated[int, Option(help="How many machines can join with the token.")] = 1,
    expires_in: Annotated[int, Option(metavar="SECONDS", help="How long the token works.")] = 3_600,
    no_vote: Annotated[
        bool, Option("--no-vote", help="The new member never becomes a voter or the leader.")
    ] = False,
) -> None:
    """Print a join token, with which new machines can join the cluster.

    A member gets all data and keys of the cluster. An edge gets only the rights of its site: see
    `kvp2p site grant`. On the new machine, pass the token to `init`:
      kvp2p init --dir ./n2 --join TOKEN

    The join token ends early if your token expires or is revoked, and with `cluster rotate-ca`. If
    your token is bound to addresses, the new machine must have one of them.

    The token contains the address of the node that you ask, and the fingerprint of the
    cluster's certificate authority. So no attacker on the network can pose as the cluster.

    Examples:
      kvp2p join-token create
      kvp2p join-token create --site berlin --uses 10 --expires-in 2592000
    """
    if site is None and forget_after:
        usage("--forget-after is only for edges; add --site")
    wanted = JoinTokenRequest(
        uses=uses, expires_in=expires_in, no_vote=no_vote, site=site, forget_after_s=forget_after
    )
    created = session.ask(NewJoinToken, "POST", "/join-tokens", wanted)
    if session.as_json:
        print_json(created)
        return
    sys.stdout.write(created.join_token + "\n")
    address = created.join_token.partition("/")[0]
    if is_loopback(parse_mesh_url(f"wss://{address}")[0]):
        say(
            f"Only this machine can use it, because its node advertises {address}. For other "
            "machines, set `host` or `advertise` in kvp2p.toml, and restart the node."
        )
    times = "once" if uses == 1 else f"{uses} times"
    say(f"It works {times}, until {_utc(created.expires_at)}: kvp2p init --dir DIR --join TOKEN")


def _utc(seconds: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(seconds))


@with_session
def list_join_tokens(session: Session) -> None:
    """List the join tokens that can still be used. Their secrets are not stored.

    Example:
      kvp2p join-token list
    """
    found = session.ask(JoinTokenList, "GET", "/join-tokens")
    if session.as_json:
        print_json(found)
        return
    rows = [
        (
            invitation.id,
            _admits(invitation),
            f"{invitation.used}/{invitation.uses}",
            _utc(invitation.expires_at),
            invitation.site or "-",
        )
        for invitation in found.join_tokens
    ]
    print_table(("ID", "ADMITS", "USED", "EXPIRES", "SITE"), rows, folds="SITE")


def _admits(token: JoinTokenInfo) -> str:
    if token.site is not None:
        return "edges"
    return "no-vote members" if token.no_vote else "members"


@with_session
def revoke_join_token(
    session: Session,
    token_id: Annotated[str, Argument(metavar="ID", help="From `kvp2p join-token list`.")],
) -> None:
    """Revoke a join token. The machines that have joined with it stay in the cluster.

    This command lists them. If the token was stolen, remove those that you do not know.
    For a token that has expired: kvp2p access --granted-by ID

    Example:
      kvp2p join-token revoke 3f9a1c07d2b4e856
    """
    if not re.fullmatch("[0-9a-f]{16}", token_id):
        usage("the id of a join token has 16 hex digits; `kvp2p join-token list` shows it")
    session.api("DELETE", f"/join-tokens/{token_id}")
    grants = grants_left_by(session, token_id)
    if session.as_json:
        print_json({"revoked": token_id, "access_left": grants})
        return
    for line in (f"Revoked the join token {token_id}.", *describe_left(grants, token_id)):
        say(line)


@with_session
def finalize(
    session: Session,
    dry_run: Annotated[
        bool, Option("--dry-run", help="Only say what would happen, and change nothing.")
    ] = False,
    yes: Yes = False,
) -> None:
    """Complete an upgrade: raise the cluster version, so that new features can be used.

    Until then, the members write only what the release before can read, and each can go back to
    it. Afterwards none can, and neither can an upgraded edge that has heard of it.

    All members must answer, and support the new version. Edges of the release before keep
    working, without the new features. This command names them. Make a backup first.

    Examples:
      kvp2p cluster finalize --dry-run
      kvp2p cluster finalize
    """
    result = session.ask(Finalization, "POST", "/cluster/finalize", FinalizeRequest(dry_run=True))
    present, target = result.previous_cluster_version, result.cluster_version
    if target == present:
        newest = "the newest that its members support. Nothing was changed"
        report(session, result, f"The cluster version is {present}, {newest}.")
        return
    for names, what in (
        (result.older_edges, f"do not support cluster version {target}"),
        (result.unknown_edges, "have not reported their release"),
    ):
        if names:
            say(f"Edges that {what}: {some_of(names, len(names))}.")
    if result.older_edges or result.unknown_edges:
        say(
            "An edge of the release before keeps working, without the new features. "
            "An older one gets no link. `kvp2p edge list` shows all."
        )
    if dry_run:
        report(session, result, f"The cluster version would rise from {present} to {target}.")
        return
    if not yes:
        confirm(
            f"Raise the cluster version from {present} to {target}? No member can go back then.",
            "nothing was changed",
        )
    try:
        result = session.ask(Finalization, "POST", "/cluster/finalize", FinalizeRequest())
    except Failure as failure:
        if failure.status == UNKNOWN:
            failure.advice = "The version may still rise, so take no member back. Run this again."
        raise
    report(session, result, f"The cluster version is now {result.cluster_version}.")


@with_session
def show_authority(session: Session) -> None:
    """Print the certificate that HTTPS clients of the cluster must trust, in PEM.

    Each member also has it in its directory, in the file ca.pem. It is not secret.

    Example:
      kvp2p cluster ca > ca.pem
    """
    authority = session.ask(AuthorityInfo, "GET", "/authority")
    if session.as_json:
        print_json(authority)
    else:
        sys.stdout.write(authority.certificate)
        say(f"It vouches for IP addresses, and for: {', '.join(authority.names)}")


@with_session
def rotate_authority(
    session: Session,
    add_name: Annotated[
        list[str] | None,
        Option(metavar="NAME", help="Also vouch for this host name or *.domain."),
    ] = None,
    remove_name: Annotated[
        list[str] | None,
        Option(metavar="NAME", help="Stop vouching for this name; see `kvp2p cluster ca`."),
    ] = None,
    yes: Yes = False,
) -> None:
    """Replace the cluster's certificate authority by a new one, without downtime.

    If a machine was stolen, first remove its node (kvp2p member remove), or it gets the new
    authority, too. Each member renews its certificate within seconds. Clients that trust the
    old authority go on working, but they also go on trusting it. So give them the new
    certificate: kvp2p cluster ca

    A node that uses an added name works only for clients with the new certificate. Add all
    names at once: a member or client that misses over eight rotations is cut off.

    All join tokens and URL tokens end. Edges get a new signing key by themselves. Tokens,
    members and edges keep their access: kvp2p access

    Example:
      kvp2p cluster rotate-ca
      kvp2p cluster rotate-ca --add-name kv.example.com --add-name '*.nodes.example.com'
    """
    if not yes:
        question = "Replace the authority? All join tokens and URL tokens end."
        confirm(question, "nothing was changed")
    away = [report.name for report in ask_members(session) if report.status is None]
    changes = RotationRequest(
        add_names=tuple(add_name or ()), remove_names=tuple(remove_name or ())
    )
    authority = session.ask(AuthorityInfo, "POST", "/authority/rotate", changes)
    report(session, authority, f"The new authority has the fingerprint {authority.fingerprint}.")
    say(f"It vouches for IP addresses, and for: {', '.join(authority.names)}")
    say("Give clients the new certificate: kvp2p cluster ca > new-ca.pem")
    if add_name:
        say("Clients with the old one reject each node that uses an added name.")
    say("Earlier join tokens no longer work. Create new ones if machines still have to join.")
    say(_CHECK_ACCESS)
    if away:
        say(
            f"Still members, but without an answer: {listed(away)}. They get the new authority "
            "when they return. If a machine was stolen, remove its node, then run this command "
            "again."
        )


@with_session
def idempotency(
    session: Session,
    keep: Annotated[
        str | None,
        Option("--keep", metavar="DURATION", help="For how long keys of queued writes are kept."),
    ] = None,
    direct_max: Annotated[
        int | None, Option("--direct-max", metavar="N", help="The share for direct writes.")
    ] = None,
    queued_max: Annotated[
        int | None, Option("--queued-max", metavar="N", help="The share for queued writes.")
    ] = None,
    yes: Yes = False,
) -> None:
    """Show or choose for how long the cluster remembers idempotency keys, and how many.

    Each account and each site has two shares. It can use a whole share at once, and the share
    refills within the time for which its keys are kept. Beyond that, a direct write gets 429, and
    a queued one waits.

    If an edge is away for longer than --keep, its waiting writes with idempotency keys end as
    unknown. A change applies to later writes. The command asks before it shortens that time.

    Examples:
      kvp2p cluster idempotency
      kvp2p cluster idempotency --keep '90 days' --queued-max 6000000
    """
    keep_s = None if keep is None else parse_duration_s(keep)
    if keep_s is not None and not yes:
        before_s = session.ask(SettingsInfo, "GET", "/settings").idempotency_keep_s
        if keep_s < before_s:
            question = f"Forget idempotency keys sooner than {format_duration(1_000 * before_s)}?"
            confirm(question, "nothing was changed")
    change = SettingsRequest(
        idempotency_keep_s=UNSET if keep_s is None else keep_s,
        idempotency_direct_max=UNSET if direct_max is None else direct_max,
        idempotency_queued_max=UNSET if queued_max is None else queued_max,
    )
    body = change if change.changes() else None
    settings = session.ask(SettingsInfo, "PUT" if body else "GET", "/settings", body)
    if session.as_json:
        print_json(settings)
        return
    kinds = (
        ("direct", IDEMPOTENCY_DIRECT_S, settings.idempotency_direct_max),
        ("queued", settings.idempotency_keep_s, settings.idempotency_queued_max),
    )
    rows = [(kind, format_duration(1_000 * keep_s), str(share)) for kind, keep_s, share in kinds]
    print_table(("WRITES", "KEPT FOR", "SHARE"), rows, folds="KEPT FOR")
