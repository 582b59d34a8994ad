"""Lists who has access, for `kvp2p access` and for the commands that revoke a part of it."""

import time
from typing import Final
from urllib.parse import quote

from msgspec import Struct

from kvp2p.schema.admin_documents import AccessList, Grant, TokenInfo
from kvp2p.tools.failures import Failure
from kvp2p.tools.output import escaped
from kvp2p.tools.session import Session

NAMED_MAX: Final = 20  # grants that a revocation names without --json


class _OwnToken(Struct):
    token: TokenInfo


def ask_for_grants(session: Session, granted_by: str | None) -> AccessList:
    """Return all grants, or those that one token has made. Raises Failure."""
    query = "" if granted_by is None else f"?granted_by={quote(granted_by, safe='')}"
    return session.ask(AccessList, "GET", f"/access{query}")


def described_grant(grant: Grant) -> str:
    """Return a grant in one line."""
    text = " ".join(filter(None, (grant.id, grant.name, f"({grant.scope})")))
    return f"{text}, expired" if grant.expires_at and grant.expires_at <= time.time() else text


def children_to_decide(session: Session, token_id: str) -> list[Grant] | None:
    """Return the valid tokens and trust rules that end with a token only if the user says so.

    The list has all that were acknowledged. Return None if no leader confirms that.
    """
    try:
        children = [
            grant
            for grant in ask_for_grants(session, token_id).grants
            if grant.kind in {"token", "trust-rule"}
            and token_id in grant.created_by
            and not (grant.expires_at and grant.expires_at <= time.time())
        ]
        if not children:
            return []
        own = session.ask(_OwnToken, "GET", "/self").token
    except Failure:
        return None
    if own.rule or token_id not in own.ancestors:
        return children
    # The caller's token and its descendants stay in both cases.
    return [grant for grant in children if own.id not in (grant.id, *grant.created_by)]


def grants_left_by(session: Session, token_id: str) -> list[Grant] | None:
    """Return the grants of a revoked token but its descendants, or None if they are unknown."""
    try:
        grants = ask_for_grants(session, token_id).grants
    except Failure:  # the command may have revoked its own token
        return None
    return [grant for grant in grants if grant.kind != "token" or token_id not in grant.created_by]


def describe_left(grants: list[Grant] | None, token_id: str) -> list[str]:
    """Return the lines that a revocation prints for the result of `grants_left_by`."""
    command = f"kvp2p access --granted-by {token_id}"
    if grants is None:
        return [f"Machines and archives that it has added go on. To list them: {command}"]
    if not grants:
        return []
    lines = ["It has granted this access, which goes on until you end it:"]
    for grant in grants[:NAMED_MAX]:
        lines += [f"  {grant.kind} {described_grant(grant)}", f"    {grant.end_command}"]
    if len(grants) > NAMED_MAX:
        lines.append(f"  and {len(grants) - NAMED_MAX} more: {command}")
    if any(grant.kind in {"member", "archive"} for grant in grants):
        lines.append("If a thief has added a member or the archive, follow SECURITY.md.")
    return [escaped(line) for line in lines]  # a thief may have chosen these texts
