"""Finds and reaches the members that a command is about.

Decides: which member an argument names, and how to reach it.
One member lists the members, and gets the status of all. A command for one member goes to its
advertised address. Behind a proxy, the member that gets the command sends it on.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Annotated, Final
from urllib.parse import urlsplit

from msgspec import Struct, field

from kvp2p.cli.parameters import Argument
from kvp2p.net.addresses import is_loopback
from kvp2p.schema.admin_documents import (
    AuthorityInfo,
    EdgeTotals,
    LeaderInfo,
    MemberInfo,
    MemberReport,
)
from kvp2p.schema.status.members import ANSWER_TIMEOUT_S, with_status
from kvp2p.tools.failures import INTERRUPTED, REFUSED, Failure, usage
from kvp2p.tools.session import Session

SHORT_ID_CHARS: Final = 8  # tables show this many digits of a node id
MEMBERS_TIMEOUT_S: Final = 3.0  # the api process of the member may hang; guess

Node = Annotated[str, Argument(help="Name or id of a member, from `kvp2p status`.")]


class _Reports(Struct):
    members: list[MemberReport]
    edges: EdgeTotals = field(default_factory=EdgeTotals)


def find_member[M: MemberInfo](members: Sequence[M], text: str) -> M:
    """Return the member with this name or id. The first 8 digits of an id are enough.

    Raises Failure if there is no such member, or more than one.
    """
    found = [member for member in members if member.name == text] or [
        member
        for member in members
        if len(text) >= SHORT_ID_CHARS and member.node_id.startswith(text.lower())
    ]
    if not found:
        known = ", ".join(member.name for member in members)
        usage(f"no member has the name or id {text!r}; the members are {known}")
    if len(found) > 1:
        ids = " or ".join(member.node_id[:SHORT_ID_CHARS] for member in found)
        usage(f"{len(found)} members have the name {text}; use the id: {ids}")
    return found[0]


def trusting_members(session: Session, urls: Iterable[str]) -> Session:
    """Return a session that can also use the HTTPS addresses of members.

    A command on the machine of a node needs no CA file for this node. So it asks the node for the
    cluster's authority. No attacker on the network can change that answer.
    """
    needs_authority = not session.ca_file and any(url.startswith("https:") for url in urls)
    is_local = all(is_loopback(urlsplit(url).hostname or "") for url in session.urls)
    if not (needs_authority and is_local):
        return session
    try:
        authority = session.ask(AuthorityInfo, "GET", "/authority")
    except Failure as failure:
        if failure.status == INTERRUPTED:
            raise
        return session  # each member's error will say what is missing
    return replace(session, ca_file=authority.certificate)


def url_of(session: Session, member: MemberInfo) -> str:
    """Return the address of a member. Usually this is the one that it advertises, because --url may
    be a load balancer.

    But behind NAT or a tunnel, the node at a loopback --url may not answer at its advertised
    address. Then return --url.
    """
    advertised = session.advertised(member.data_url)
    is_local = is_loopback(urlsplit(session.url).hostname or "")
    if advertised == session.url or not is_local or member.node_id != session.health.node_id:
        return advertised
    try:
        there = replace(session, urls=(advertised,), timeout_s=ANSWER_TIMEOUT_S).health
    except Failure as failure:
        if failure.status == INTERRUPTED:
            raise
        return session.url
    return advertised if there.node_id == member.node_id else session.url


def session_with(session: Session, member: MemberInfo) -> Session:
    """Return a session with one member. Raises Failure if it does not answer."""
    if session.is_behind_proxy:
        found = replace(session, proxy_to=member.node_id)
    else:
        session = trusting_members(session, [member.data_url])
        found = replace(session, urls=(url_of(session, member),))
    try:
        _ = found.members() if found.proxy_to else found.health
    except Failure as failure:
        raise Failure(
            REFUSED, "not_sent", f"{member.name} does not answer: {failure.message}"
        ) from failure
    return found


def leader_session(session: Session) -> Session:
    """Return a session with the leader. Raises Failure if the leader is unknown or silent."""
    leader = session.ask(LeaderInfo, "GET", "/leader").leader
    if leader is None or not leader.data_url:
        raise Failure(
            REFUSED, "no_leader", f"the node {session.health.name} does not know the leader"
        )
    try:
        return session_with(session, leader)
    except Failure as failure:
        raise Failure(REFUSED, "no_leader", f"the leader {failure.message}") from failure


def ask_members(session: Session) -> list[MemberReport]:
    """Return all members by name, each with its status or an error. One node asks the others."""
    return ask_cluster(session)[0]


def ask_cluster(session: Session) -> tuple[list[MemberReport], EdgeTotals]:
    """Return what `ask_members` returns, and the numbers of the edges."""
    asked = replace(session, timeout_s=ANSWER_TIMEOUT_S + MEMBERS_TIMEOUT_S)
    reports = asked.ask(_Reports, "GET", "/cluster")
    members = [
        with_status(report, report.status or report.error or "") for report in reports.members
    ]
    return members, reports.edges


def other_data_urls(session: Session) -> list[str] | None:
    """Return the addresses in --url if there are several, or else those of all other members.

    Return None if the node does not list its members, which needs an admin token, or if it is
    behind a proxy.
    """
    if len(session.urls) > 1:
        return list(session.urls)
    quick = replace(session, timeout_s=MEMBERS_TIMEOUT_S)
    try:
        if quick.is_behind_proxy:
            return None
        members = quick.members()
    except Failure as failure:
        if failure.status == INTERRUPTED:
            raise
        return None
    return [
        session.advertised(member.data_url)
        for member in members
        if member.node_id != quick.health.node_id
    ]
