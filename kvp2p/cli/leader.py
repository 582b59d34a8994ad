"""`kvp2p leader`: move the leadership, replace a lost leader, and find out what was lost.

Most admin commands go to the leader, even if `--url` names another node. `force` goes to the node
that shall lead. Only an operator can confirm that a node is lost for good. kvp2p itself never
closes the log of a silent node, and never lets a node lead without a majority [I8].
"""

from __future__ import annotations

import time
from time import sleep as wait
from typing import Annotated, Any, Final
from urllib.parse import quote

import typer

from kvp2p.cli.failures import REFUSED, Failure
from kvp2p.cli.nodes import (
    Node,
    ask_members,
    find_member,
    leader_session,
    members_of,
    send_admin_command,
    session_with,
)
from kvp2p.cli.output import add_command, confirm, print_table, say
from kvp2p.cli.session import Session, Yes, print_json, report, with_api_session
from kvp2p.diagnosis.leadership_summary import possible_losses
from kvp2p.limits import JOURNAL_WRITES_MAX

app = typer.Typer(
    no_args_is_help=True,
    help="Move the leadership, choose voters, and repair the cluster after nodes were lost.",
    rich_markup_mode=None,
)

JOURNAL_WRITES: Final = 100
ELECTION_SECONDS: Final = 8.0  # an election takes up to 6 s
POLL_SECONDS: Final = 0.5


@with_api_session
def move(session: Session, node: Node) -> None:
    """Move the leadership to another node, for example before maintenance.

    No write is lost or refused. Writes wait until the other node leads, usually for less than
    a second. The other node must be a voter, unless the leader is the only one.

    `kvp2p serve` does the same by itself when you stop the leader with SIGTERM.

    Example:
      kvp2p leader move n2
    """
    chosen = find_member(members_of(session), node)
    leader = leader_session(session)
    began = time.monotonic()
    send_admin_command(leader, "move", {"node_id": chosen["node_id"]})
    _report_leader(session, chosen, began)


@with_api_session
def force(session: Session, node: Node, yes: Yes = False) -> None:
    """Make a node the leader although most voters are lost for good.

    Use it when the leader of two nodes is lost, or two of three nodes. If they can return,
    start them instead: they then elect a leader, and nothing is lost.

    The command asks all nodes what they have, and prints which writes may be lost. When a
    lost node returns, its writes are merged, unless their keys have newer ones.
    `kvp2p leader journal` lists them.

    Examples:
      kvp2p leader force n2
      kvp2p leader force n2 --yes       in scripts
    """
    results = _ask_after_election(session)
    chosen = find_member(results, node)
    for one in results:
        if one["status"] is not None and one["status"]["leader"] and one["status"]["takes_writes"]:
            if one is chosen:
                raise Failure(
                    REFUSED, "bad_request", f"{one['name']} leads already, and takes writes"
                )
            raise Failure(
                REFUSED,
                "bad_request",
                f"{one['name']} leads and takes writes, so no node needs to be forced to lead",
                f"To make {chosen['name']} the leader without losing writes: "
                f"kvp2p leader move {chosen['name']}",
            )
    if chosen["status"] is None:
        raise Failure(
            REFUSED,
            "not_sent",
            f"{chosen['name']} cannot be forced to lead: {chosen['error']}",
            "Start that node, or force another one to lead.",
        )
    for line in possible_losses(results, chosen):
        say(line)
    if not yes:
        confirm(
            f"Make {chosen['name']} the leader, and accept these losses?", "nothing was changed"
        )
    began = time.monotonic()
    send_admin_command(session_with(session, chosen), "force")
    _report_leader(session, chosen, began)


def _ask_after_election(session: Session) -> list[dict[str, Any]]:
    """Return the members with their status. If most voters are there, give them time to elect
    a leader: then no node needs to be forced to lead.
    """
    deadline = time.monotonic() + ELECTION_SECONDS
    while True:
        results = ask_members(session, members_of(session))
        statuses = [one["status"] for one in results if one["status"] is not None]
        if (
            any(status["takes_writes"] for status in statuses)
            or all(status["spare_voters"] < 0 for status in statuses)
            or time.monotonic() > deadline
        ):
            return results
        wait(POLL_SECONDS)


def _report_leader(session: Session, chosen: dict[str, Any], began: float) -> None:
    took_ms = round(1_000 * (time.monotonic() - began))
    report(
        session,
        {"leader": chosen["node_id"], "took_ms": took_ms},
        f"{chosen['name']} leads. It took {took_ms / 1_000:.1f} s.",
    )


@with_api_session
def journal(
    session: Session,
    limit: Annotated[
        int, typer.Option(help="Number of writes.", min=1, max=JOURNAL_WRITES_MAX)
    ] = JOURNAL_WRITES,
) -> None:
    """List writes that a lost leader had stored, but no majority had acknowledged.

    When the lost leader returns, these writes are merged. Each is kept, unless its key has a
    newer write by then. The newest are listed first.

    Their clients got the answer "outcome unknown", or had asked for an acknowledgement by the
    leader alone. The list goes back as far as the log of the node: a day, unless the setting
    log_age_ms says otherwise.

    Example:
      kvp2p leader journal
    """
    document = session.api("GET", f"/admin/v1/leader/journal?limit={limit}")
    if session.as_json:
        print_json(document)
        return
    rows = [
        (
            time.strftime("%Y-%m-%d %H:%M:%SZ", time.gmtime(one["time_ms"] // 1_000)),
            one["namespace"] or one["namespace_id"][:8],
            one["key"],
            one["version"],
            _result(one),
        )
        for one in document["writes"]
    ]
    if rows:
        print_table(("TIME", "NAMESPACE", "KEY", "VERSION", "RESULT"), rows, folds="KEY")
    else:
        say("No such writes are in the log of this node.")


def _result(write: dict[str, Any]) -> str:
    if write["kept"]:
        return "kept"
    now = write["version_now"]
    return "lost: the key was removed" if now is None else f"lost: replaced by {now}"


@with_api_session
def close_log(
    session: Session,
    issuer: Annotated[
        str, typer.Argument(help="Id of the log, from `kvp2p status`.", show_default=False)
    ],
    yes: Yes = False,
) -> None:
    """Close the log of a restored leader when nodes are lost for good.

    A leader that was restored from a backup does not know the end of its old log. Any other
    node may have more of this log. Until the leader has reached every node once, deleted and
    expired keys keep using disk space. `kvp2p status` names the log and the missing nodes.

    If the missing nodes can return, start them: the log closes by itself, and nothing is
    lost. Use this command if their disks are lost.

    You may lose acknowledged writes that only the missing nodes have. If such a node returns
    later, it drops these writes. This cannot be undone. Closing a log twice is harmless.

    Example:
      kvp2p leader close-log 9c0d11e84b57aa01
    """
    leader = leader_session(session)
    if not yes:
        confirm(
            f"Close the log {issuer}, and give up writes that only missing nodes have?",
            "nothing was closed",
        )
    leader.api("POST", f"/admin/v1/issuers/{quote(issuer, safe='')}/close")
    report(session, {"closed": issuer}, "Closed.")


add_command(app, "move", move)
add_command(app, "force", force)
add_command(app, "journal", journal, only_reads=True)
add_command(app, "close-log", close_log)
