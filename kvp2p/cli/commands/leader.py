"""`kvp2p leader`: move the leadership, replace a lost leader, bring a member back from another
epoch, and show or change the settings that hold for the whole cluster.

`move` goes to the leader, even if `--url` names another member. `force` and `rejoin` go to the
member that they name. Only an operator can confirm that a member is lost for good, or that its rows
may go. kvp2p itself never lets a member lead without a majority [I11].
"""

import sys
import time
from collections.abc import Callable
from time import sleep as wait
from typing import Annotated, Final

from msgspec import structs

from kvp2p.cli.admin.members import Node, ask_members, find_member, leader_session, session_with
from kvp2p.cli.parameters import Argument, Option
from kvp2p.cli.session import Yes, with_session
from kvp2p.schema.admin_documents import MemberInfo, MemberReport, NodeStatus, SettingsInfo
from kvp2p.schema.admin_requests import NodeRequest, SettingsRequest
from kvp2p.schema.status.leadership import may_elect, possible_losses
from kvp2p.schema.status.lost_edges import RESEND_NOTE
from kvp2p.schema.status.members import Answer, answers_in
from kvp2p.schema.status.wording import counted, listed
from kvp2p.tools.failures import REFUSED, UNKNOWN, Failure, usage
from kvp2p.tools.output import confirm, print_json, say
from kvp2p.tools.session import Session, report

ELECTION_SECONDS: Final = 8.0  # an election takes up to 6 s
POLL_SECONDS: Final = 0.5
PROGRESS_SECONDS: Final = 5.0  # between two lines of progress
STALLED_SECONDS: Final = 60.0  # without progress, a command stops waiting; guess


@with_session
def move(session: Session, node: Node) -> None:
    """Move the leadership to another member, for example before maintenance.

    No write is lost or refused. Writes wait until the other member leads, usually for less than
    a second. The other member must be a voter, unless the leader is the only one.

    `kvp2p serve` does the same by itself when you stop the leader with SIGTERM.

    Example:
      kvp2p leader move n2
    """
    chosen = find_member(session.members(), node)
    leader = leader_session(session)
    began = time.monotonic()
    try:
        leader.api("POST", "/leader/move", NodeRequest(chosen.node_id))
    except Failure as failure:
        if failure.code == "no_leader":
            raise Failure(
                REFUSED,
                failure.code,
                f"the leader has just changed: {failure.message}",
                "`kvp2p status` shows which member leads. Retry if you want another one.",
            ) from failure
        if failure.status != UNKNOWN:
            raise
        raise Failure(
            UNKNOWN,
            failure.code,
            "the member did not answer in time, so the leader may have changed or not",
            "`kvp2p status` shows which member leads. If none does, it says what to do.",
        ) from failure
    _report_leader(session, chosen, began)


@with_session
def force(session: Session, node: Node, yes: Yes = False) -> None:
    """Make a member the leader although a majority of the voters are lost for good.

    Use it when the leader of two members is lost, or two of three members. If they can return,
    start them instead: they then elect a leader, and nothing is lost.

    The command prints which writes may be lost. The member then fetches the writes of all members
    that it reaches, and starts a new epoch as the only voter. These members follow by themselves.

    Members of different epochs exchange no data. If a lost member returns with writes that the new
    epoch lacks, `kvp2p leader rejoin` and `kvp2p leader journal --export` recover them.

    Examples:
      kvp2p leader force n2
      kvp2p leader force n2 --yes       in scripts
    """
    results, chosen = _ask_after_election(session, node)
    for answer in _same_epoch(results, chosen):
        if answer.status.leader and answer.status.takes_writes:
            if answer is chosen:
                raise Failure(
                    REFUSED, "bad_request", f"{answer.name} leads already, and takes writes"
                )
            raise Failure(
                REFUSED,
                "bad_request",
                f"{answer.name} leads and takes writes, so no member needs to be forced to lead",
                f"To make {chosen.name} the leader without losing writes: "
                f"kvp2p leader move {chosen.name}",
            )
    if not isinstance(chosen, Answer):
        raise Failure(
            REFUSED,
            "not_sent",
            f"{chosen.name} cannot be forced to lead: {chosen.error}",
            "Start that member, or force another one to lead. If it runs, name it in --url.",
        )
    say(
        f"{chosen.name} will fetch the writes of all reachable members, and start a new epoch "
        "as the only voter. Make sure that the missing members do not run."
    )
    for line in possible_losses(results, chosen):
        say(line)
    say(RESEND_NOTE)
    if chosen.status.repair != "none":
        say(
            f"The store of {chosen.name} is damaged. What it cannot fetch now stays lost, also "
            "when the missing members return. Force an intact member if there is one."
        )
    if not yes:
        confirm(f"Make {chosen.name} the leader, and accept these losses?", "nothing was changed")
    began = time.monotonic()
    asked = session_with(session, chosen)
    if not _send_command(asked, "force"):
        _wait_for(asked, chosen, "lead", lambda status: status.leader and status.takes_writes)
    _report_leader(session, chosen, began)


def _same_epoch(results: list[MemberReport], chosen: MemberReport) -> list[Answer]:
    """Return the members that answer, without those in another epoch than the chosen one."""
    answered = answers_in(results)
    own = chosen.status
    return [answer for answer in answered if own is None or answer.status.epoch == own.epoch]


def _ask_after_election(session: Session, node: str) -> tuple[list[MemberReport], MemberReport]:
    """Return all members with their status, and the chosen one. If a majority of the voters are
    there, give them time to elect a leader: then no member needs to be forced to lead.
    """
    deadline = time.monotonic() + ELECTION_SECONDS
    while True:
        results = ask_members(session)
        chosen = find_member(results, node)
        peers = _same_epoch(results, chosen)
        if (
            not peers
            or any(answer.status.takes_writes for answer in peers)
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
    peer: Annotated[str, Option("--with", metavar="NODE", help="A member of the epoch to keep.")],
    yes: Yes = False,
) -> None:
    """Bring a member back from another epoch, when `kvp2p status` recommends it.

    `leader force` and `restore --lead-alone` start a new epoch. Members of different epochs
    exchange no data. A member that has a leader, or writes that the other epoch lacks, changes
    its epoch only with this command.

    The member replaces its data with that of the other epoch, and is not ready meanwhile. It
    keeps the rows that it loses in its journal: see `kvp2p leader journal`. Tokens that only
    its old epoch had stop working.

    Example:
      kvp2p leader rejoin n1 --with n2
    """
    chosen = find_member(session.members(), node)
    asked = session_with(session, chosen)
    name = chosen.name
    before = asked.status()
    kept = _peer_of(before, peer)
    other = next((peer for peer in before.other_epochs if peer.node_id == kept.node_id), None)
    if other is None:
        raise Failure(
            REFUSED,
            "bad_request",
            f"{name} has no link to {kept.name}, or both are in the same epoch",
            "`kvp2p status` shows the links, and says if members are in different epochs. "
            "A member gets no link if its release is too old for the other epoch: upgrade it.",
        )
    if before.takes_writes:
        say(f"The epoch of {name} takes writes. It may stop doing so when {name} leaves.")
    if not other.has_leader:
        say(f"The epoch of {kept.name} has no leader, so it takes no writes.")
    if other.would_lose_rows:
        say(f"{name} has writes that {kept.name} lacks. They move to the journal of {name}.")
    if not yes:
        confirm(f"Replace the data of {name} with that of {kept.name}?", "nothing was changed")
    _send_command(asked, "rejoin", NodeRequest(kept.node_id))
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
    """Return a peer of a member. One that has joined another epoch may be known only by its id."""
    members: dict[str, MemberInfo] = {member.node_id: member for member in status.members}
    for other in status.other_epochs:
        members.setdefault(other.node_id, MemberInfo(node_id=other.node_id, name=other.node_id[:8]))
    peer = find_member(list(members.values()), text)
    if peer.node_id == status.node_id:
        usage(f"--with must name a member of another epoch, not {text} itself")
    return peer


def _send_command(session: Session, command: str, document: object = None) -> bool:
    """Send an admin command. Return False if the member has not finished it in time."""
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
    name = member.name
    progress = None
    problem = "it makes no progress"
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
                progress = seen
                changed_at = time.monotonic()
            if time.monotonic() - printed_at >= PROGRESS_SECONDS:
                printed_at = time.monotonic()
                keys = sum(namespace.keys for namespace in status.namespaces)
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
        Argument(metavar="NUMBER|NODE", help="How many voters, or which members by name or id."),
    ] = None,
    replace_after: Annotated[
        int | None,
        Option(
            metavar="SECONDS",
            help="Replace a voter that is gone for this long. Default: an hour.",
            min=1,
        ),
    ] = None,
) -> None:
    """Show or choose the voters: the members that elect the leader and acknowledge its writes.

    Writes go on while a majority of the voters work: two of three, or three of five. So their
    number is odd, 9 at most. More voters survive more losses, but each write waits for more
    members.

    With a number, the leader chooses the members, and replaces a voter that is gone for
    too long if it finds another member. With names, the voters are these members and no others.

    Examples:
      kvp2p leader voters
      kvp2p leader voters 5
      kvp2p leader voters n1 n2 n3
      kvp2p leader voters --replace-after 600
    """
    change = SettingsRequest()
    if wanted:
        is_number = len(wanted) == 1 and wanted[0].isdecimal() and len(wanted[0]) < 8
        change = SettingsRequest(voters=int(wanted[0]) if is_number else _ids(session, wanted))
    if replace_after is not None:
        change = structs.replace(change, replace_after_s=replace_after)
    settings = _settings(session, change)
    if session.as_json:
        print_json(settings)
        return
    status = session.status()
    names: dict[str, str] = {member.node_id: member.name for member in status.members}
    present = sorted(names.get(node, node) for node in status.voters)
    sys.stdout.write("\n".join(present) + "\n")
    chosen = settings.voters
    if isinstance(chosen, list):
        say(f"Wanted: {listed(names.get(node, node) for node in chosen)}.")
    else:
        say(
            f"Wanted: {chosen}, or fewer while the cluster has fewer members. A voter that is "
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
        str | None, Argument(metavar="majority|all", help="When to answer writes.")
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
    change = SettingsRequest()
    match when:
        case "majority" | "all":
            change = SettingsRequest(acknowledge=when)
        case str():
            usage(f"unknown choice {when!r}; use majority or all")
    settings = _settings(session, change)
    if session.as_json:
        print_json(settings)
    else:
        sys.stdout.write(settings.acknowledge + "\n")


def _settings(session: Session, change: SettingsRequest) -> SettingsInfo:
    """Return the settings of the cluster, after a change if there is one."""
    if change.changes():
        return session.ask(SettingsInfo, "PUT", "/settings", change)
    return session.ask(SettingsInfo, "GET", "/settings")
