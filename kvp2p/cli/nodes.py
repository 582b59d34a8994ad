"""The nodes of the cluster, for commands that are about nodes.

Decides: which node an argument names, and how to reach it.
One node lists the members. Then each of them can be asked at its advertised address.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Annotated, Final, TypeVar

import typer

from kvp2p.cli.failures import INTERRUPTED, REFUSED, Failure, usage
from kvp2p.cli.session import Session
from kvp2p.client.admin_documents import LeaderInfo, ListedMember, MemberInfo, MemberReport
from kvp2p.client.status.members import ask_for_statuses

SHORT_ID_CHARS: Final = 8  # tables show this many digits of a node id
MEMBERS_TIMEOUT_S: Final = 3.0  # a firewall may drop connections to the API port; guess

M = TypeVar("M", bound=MemberInfo)
Node = Annotated[str, typer.Argument(help="Name or id of a node, from `kvp2p status`.")]


def find_member(members: Sequence[M], text: str) -> M:
    """Return the member with this name or id. The first 8 digits of an id are enough.

    Raises Failure if there is no such member, or more than one.
    """
    found = [one for one in members if one.name == text] or [
        one
        for one in members
        if len(text) >= SHORT_ID_CHARS and one.node_id.startswith(text.lower())
    ]
    if not found:
        known = ", ".join(one.name for one in members)
        usage(f"no member has the name or id {text!r}; the members are {known}")
    if len(found) > 1:
        ids = " or ".join(one.node_id[:SHORT_ID_CHARS] for one in found)
        usage(f"{len(found)} members have the name {text}; use the id: {ids}")
    return found[0]


def session_with(session: Session, member: MemberInfo) -> Session:
    """Return a session with another member. Raises Failure if it does not answer."""
    if member.node_id == session.health.node_id and session.api_url:
        return session
    found = replace(session, api_url=session.advertised(member.api_url))
    try:
        _ = found.health
    except Failure as failure:
        raise Failure(
            REFUSED, "not_sent", f"{member.name} does not answer: {failure.message}"
        ) from failure
    return found


def leader_session(session: Session) -> Session:
    """Return a session with the leader. Raises Failure if the leader is unknown or silent."""
    leader = session.ask(LeaderInfo, "GET", "/leader").leader
    if leader is None or not leader.api_url:
        raise Failure(
            REFUSED, "no_leader", f"the node {session.health.name} does not know the leader"
        )
    try:
        return session_with(session, leader)
    except Failure as failure:
        raise Failure(REFUSED, "no_leader", f"the leader {failure.message}") from failure


def ask_members(session: Session, members: Sequence[ListedMember]) -> list[MemberReport]:
    """Return the members, each with its status or an error (see `ask_for_statuses`)."""
    # --api-url is the address of one node only. Ask the others at their advertised addresses.
    own = {session.health.node_id: session.api_url} if session.api_url else {}
    urls = [own.get(one.node_id, session.advertised(one.api_url)) for one in members]
    return session.run(
        lambda: ask_for_statuses(members, urls, session.token or "", session.ca_file)
    )


def other_data_urls(session: Session) -> list[str] | None:
    """Return the addresses in --url if there are several, or else those of all other members.

    Return None if the node does not list its members, which needs an admin token.
    """
    if len(session.urls) > 1:
        return list(session.urls)
    quick = replace(session, timeout_s=MEMBERS_TIMEOUT_S)
    try:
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
