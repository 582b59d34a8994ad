"""`kvp2p leader`: move the leadership, replace a lost leader, bring a node back from another
epoch, and show or change the settings that hold for the whole cluster.

`move` goes to the leader, even if `--url` names another node. `force` and `rejoin` go to the node
that they name. Only an operator can confirm that a node is lost for good, or that its rows may go.
kvp2p itself never lets a node lead without a majority [I11].
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from time import sleep as wait
from typing import Annotated, Any, Final

import typer

from kvp2p.cli.failures import REFUSED, UNKNOWN, Failure, usage
from kvp2p.cli.nodes import Node, ask_members, find_member, leader_session, session_with
from kvp2p.cli.output import confirm, say
from kvp2p.cli.session import Session, Yes, print_json, report, with_session
from kvp2p.client.admin_documents import MemberInfo, MemberReport, NodeStatus, SettingsInfo
from kvp2p.client.status.leadership import may_elect, possible_losses
from kvp2p.client.status.members import Answer, answers_in
from kvp2p.client.status.wording import counted, listed

ELECTION_SECONDS: Final = 8.0  # an election takes up to 6 s
POLL_SECONDS: Final = 0.5
PROGRESS_SECONDS: Final = 5.0  # between two lines of progress
STALLED_SECONDS: Final = 60.0  # without progress, a command stops waiting; guess


@with_session
def move(session: Session, node: Node) -> None:
    """Move the leadership to another node, for example before maintenance.

    No write is lost or refused. Writes wait until the other node leads, usually for less than
    a second. The other node must be a voter, unless the leader is the only one.

    `kvp2p serve` does the same by itself when you stop the leader with SIGTERM.

    Example:
      kvp2p leader move n2
    """
    chosen = find_member(session.members(), node)
    leader = leader_session(session)
    began = time.monotonic()
    try:
        leader.api("POST", "/leader/move", {"node_id": chosen.node_id})
    except Failure as failure:
        if failure.code == "no_leader":
            raise Failure(
                REFUSED,
                failure.code,
                f"the leader has just changed: {failure.message}",
                "`kvp2p status` shows which node leads. Retry if it is not the one that you want.",
            ) from failure
        if failure.status != UNKNOWN:
            raise
        raise Failure(
            UNKNOWN,
            failure.code,
            "the node did not answer in time, so the leader may have changed or not",
            "`kvp2p status` shows which node leads. If none does, it says what to do.",
        ) from failure
    _report_leader(session, chosen, began)


@with_session
def force(session: Session, node: Node, yes: Yes = False) -> None:
    """Make a node the leader although a majority of the voters are lost for good.

    Use it when the leader of two nodes is lost, or two of three nodes. If they can return,
    start them instead: they then elect a leader, and nothing is lost.

    The command prints which writes may be lost. The node then fetches what the nodes that it
    reaches have, and starts a new epoch as the only voter. These nodes follow by themselves.

    Nodes of different epochs exchange no data. If a lost node returns with writes that the new
    epoch lacks, `kvp2p leader rejoin` and `kvp2p leader journal --merge` bring them back.

    Examples:
      kvp2p leader force n2
      kvp2p leader force n2 --yes       in scripts
    """
    results, chosen = _ask_after_election(session, node)
    for one in _same_epoch(results, chosen):
        if one.status.leader and one.status.takes_writes:
            if one is chosen:
                raise Failure(REFUSED, "bad_request", f"{one.name} leads already, and takes writes")
            raise Failure(
                REFUSED,
                "bad_request",
                f"{one.name} leads and takes writes, so no node needs to be forced to lead",
                f"To make {chosen.name} the leader without losing writes: "
                f"kvp2p leader move {chosen.name}",
            )
    if not isinstance(chosen, Answer):
        raise Failure(
            REFUSED,
            "not_sent",
            f"{chosen.name} cannot be forced to lead: {chosen.error}",
            "Start that node, or force another one to lead. If it runs, name it in --url.",
        )
    say(
        f"{chosen.name} will fetch what the nodes that it reaches have, and start a new epoch "
        "as the only voter. Make sure that the missing nodes do not run."
    )
    for line in possible_losses(results, chosen):
        say(line)
    if chosen.status.repair != "none":
        say(
            f"The store of {chosen.name} is damaged. What it cannot fetch now stays lost, also "
            "when the missing nodes return. Force an intact node if there is one."
        )
    if not yes:
        confirm(f"Make {chosen.name} the leader, and accept these losses?", "nothing was changed")
    began = time.monotonic()
    asked = session_with(session, chosen)
    if not _is_confirmed(asked, "force"):
        _wait_for(asked, chosen, "lead", lambda status: status.leader and status.takes_writes)
    _report_leader(session, chosen, began)


def _same_epoch(results: list[MemberReport], chosen: MemberReport) -> list[Answer]:
    """Return the members that answer, without those in another epoch than the chosen one."""
    answered, own = answers_in(results), chosen.status
    return [one for one in answered if own is None or one.status.epoch == own.epoch]


def _ask_after_election(session: Session, node: str) -> tuple[list[MemberReport], MemberReport]:
    """Return all members with their status, and the chosen one. If a majority of the voters are
    there, give them time to elect a leader: then no node needs to be forced to lead.
    """
    deadline = time.monotonic() + ELECTION_SECONDS
    while True:
        results = ask_members(session)
        chosen = find_member(results, node)
        peers = _same_epoch(results, chosen)
        if (
            not peers
            or any(one.status.takes_writes for one in peers)
            or not may_elect(peers)
            or time.monotonic() > deadline
        ):
            return results, chosen
        wait(POLL_SECONDS)


def _report_leader(session: Session, chosen: MemberInfo, began: float) -> None:
    took_ms = round(1_000 * (time.monotonic() - began))
    report(
        session,
        {"leader": chosen.node_id, "took_ms": took_ms},
        f"{chosen.name} leads. It took {took_ms / 1_000:.1f} s.",
    )


@with_session
def rejoin(
    session: Session,
    node: Node,
    peer: Annotated[
        str, typer.Option("--with", metavar="NODE", help="A node of the epoch to keep.")
    ],
    yes: Yes = False,
) -> None:
    """Bring a node back from another epoch, when `kvp2p status` recommends it.

    `leader force` and `restore --lead-alone` start a new epoch. Nodes of different epochs
    exchange no data. A node that has a leader, or writes that the other epoch lacks, changes
    its epoch only with this command.

    The node replaces its data with that of the other epoch, and is not ready meanwhile. It
    keeps the rows that it loses in its journal: see `kvp2p leader journal`. Tokens that only
    its old epoch had stop working.

    Example:
      kvp2p leader rejoin n1 --with n2
    """
    chosen = find_member(session.members(), node)
    asked, name = session_with(session, chosen), chosen.name
    before = asked.status()
    kept = _peer_of(before, peer)
    other = next((one for one in before.other_epochs if one.node_id == kept.node_id), None)
    if other is None:
        raise Failure(
            REFUSED,
            "bad_request",
            f"{name} has no link to {kept.name}, or both are in the same epoch",
            "`kvp2p status` shows the links, and says if nodes are in different epochs.",
        )
    if before.takes_writes:
        say(f"The epoch of {name} takes writes. It may stop doing so when {name} leaves.")
    if not other.has_leader:
        say(f"The epoch of {kept.name} has no leader, so it takes no writes.")
    if other.would_lose_rows:
        say(f"{name} has writes that {kept.name} lacks. They move to the journal of {name}.")
    if not yes:
        confirm(f"Replace the data of {name} with that of {kept.name}?", "nothing was changed")
    _is_confirmed(asked, "rejoin", {"node_id": kept.node_id})
    after = _wait_for(
        asked,
        chosen,
        f"get the data of {kept.name}",
        lambda status: status.epoch == other.epoch and status.bootstrapped,
    )
    rows = after.journal_rows
    report(
        session,
        {"node_id": chosen.node_id, "epoch": after.epoch, "journal_rows": rows},
        f"{name} is in the epoch of {kept.name}, and has its data. "
        + (
            f"Its journal has {counted(rows, 'row')}: see `kvp2p leader journal`."
            if rows
            else "It has lost nothing."
        ),
    )


def _peer_of(status: NodeStatus, text: str) -> MemberInfo:
    """Return a peer of a node. One that has joined another epoch may be known only by its id."""
    members: dict[str, MemberInfo] = {one.node_id: one for one in status.members}
    for one in status.other_epochs:
        members.setdefault(one.node_id, MemberInfo(node_id=one.node_id, name=one.node_id[:8]))
    peer = find_member(list(members.values()), text)
    if peer.node_id == status.node_id:
        usage(f"--with must name a node of another epoch, not {text} itself")
    return peer


def _is_confirmed(session: Session, command: str, document: object = None) -> bool:
    """Send an admin command. Return False if the node has not finished it in time."""
    try:
        session.api("POST", f"/leader/{command}", document)
    except Failure as failure:
        if failure.status != UNKNOWN or isinstance(failure.__cause__, KeyboardInterrupt):
            raise
        return False
    return True


def _wait_for(
    session: Session, member: MemberInfo, goal: str, is_done: Callable[[NodeStatus], bool]
) -> NodeStatus:
    """Return the status of a member as soon as it `is_done`, and print its progress meanwhile.

    Raises Failure if its data has stopped changing, or if it does not answer.
    """
    name, progress, problem = member.name, None, "it makes no progress"
    changed_at = printed_at = time.monotonic()
    while time.monotonic() - changed_at < STALLED_SECONDS:
        try:
            status = session.status()
        except Failure as failure:
            problem = failure.message
            if failure.code in ("unauthorized", "interrupted"):
                break
        else:
            if is_done(status):
                return status
            seen = (status.state_hash, status.last, status.journal_rows)
            if seen != progress:
                progress, changed_at = seen, time.monotonic()
            if time.monotonic() - printed_at >= PROGRESS_SECONDS:
                printed_at = time.monotonic()
                keys = sum(one.keys for one in status.namespaces)
                say(
                    f"Waiting for {name} to {goal}. It has {counted(keys, 'key')}, and "
                    f"{counted(status.journal_rows, 'row')} in its journal."
                )
        wait(POLL_SECONDS)
    raise Failure(
        UNKNOWN,
        "outcome_unknown",
        f"stopped waiting for {name} to {goal}: {problem}",
        f"{name} may still finish. `kvp2p status` shows its state; use a token of its new epoch.",
    )


@with_session
def voters(
    session: Session,
    wanted: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="NUMBER|NODE", help="How many voters, or which nodes by name or id."
        ),
    ] = None,
    replace_after: Annotated[
        int | None,
        typer.Option(
            metavar="SECONDS",
            help="Replace a voter that is gone for this long. Default: an hour.",
            min=1,
        ),
    ] = None,
) -> None:
    """Show or choose the voters: the nodes that elect the leader and acknowledge its writes.

    Writes go on while a majority of the voters work: two of three, or three of five. So their
    number is odd, 9 at most. More voters survive more losses, but each write waits for more nodes.

    With a number, the leader chooses the nodes, and replaces a voter that is gone for
    too long if it finds another node. With names, the voters are these nodes and no others.

    Examples:
      kvp2p leader voters
      kvp2p leader voters 5
      kvp2p leader voters n1 n2 n3
      kvp2p leader voters --replace-after 600
    """
    change: dict[str, Any] = {}
    if wanted:
        is_number = len(wanted) == 1 and wanted[0].isdecimal() and len(wanted[0]) < 8
        change["voters"] = int(wanted[0]) if is_number else _ids(session, wanted)
    if replace_after is not None:
        change["replace_after_s"] = replace_after
    settings = _settings(session, change)
    if session.as_json:
        print_json(settings)
        return
    status = session.status()
    names: dict[str, str] = {one.node_id: one.name for one in status.members}
    present = sorted(names.get(node, node) for node in status.voters)
    sys.stdout.write("\n".join(present) + "\n")
    chosen = settings.voters
    if isinstance(chosen, list):
        say(f"Wanted: {listed(names.get(node, node) for node in chosen)}.")
    else:
        say(
            f"Wanted: {chosen}, or fewer while the cluster has fewer nodes. A voter that is "
            f"gone for {settings.replace_after_s} s is replaced."
        )
    if wanted:
        say("The leader changes the voters within seconds, when the new ones have all data.")


def _ids(session: Session, wanted: list[str]) -> list[str]:
    members = session.members()
    return [find_member(members, text).node_id for text in wanted]


@with_session
def acknowledge(
    session: Session,
    when: Annotated[
        str | None, typer.Argument(metavar="majority|all", help="When to answer writes.")
    ] = None,
) -> None:
    """Show or choose when a write is acknowledged.

    majority  when a majority of the voters have stored it. It survives the loss of any minority
    all       when all voters have it. While one is missing, writes are refused

    A single write can differ from this setting, with the HTTP header KV-Acknowledge.

    Examples:
      kvp2p leader acknowledge
      kvp2p leader acknowledge all
    """
    if when not in (None, "majority", "all"):
        usage(f"unknown choice {when!r}; use majority or all")
    settings = _settings(session, {} if when is None else {"acknowledge": when})
    if session.as_json:
        print_json(settings)
    else:
        sys.stdout.write(settings.acknowledge + "\n")


def _settings(session: Session, change: dict[str, Any]) -> SettingsInfo:
    """Return the settings of the cluster, after a change if there is one."""
    return session.ask(SettingsInfo, "PUT" if change else "GET", "/settings", change or None)
