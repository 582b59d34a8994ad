"""`kvp2p access`, and the list of remaining grants that the revoke commands print."""

import time
from typing import Annotated, Final
from urllib.parse import quote

from kvp2p.cli.failures import Failure
from kvp2p.cli.output import print_table, shown
from kvp2p.cli.parameters import Option
from kvp2p.cli.session import Session, print_json, with_session
from kvp2p.client.admin_documents import AccessList, Grant

NAMED_MAX: Final = 20  # grants that a revocation names without --json


@with_session
def access(
    session: Session,
    granted_by: Annotated[
        str | None,
        Option(
            help="Only what this token, its descendants or this join token have created or "
            "changed. It may be revoked.",
            metavar="ID",
        ),
    ] = None,
) -> None:
    """List all access to the cluster, and the tokens that have granted it.

    These are the members, the archive, the bucket, tokens, trust rules, join tokens, sites and
    edges. A rule stands for all its tokens. The list is always current, so it needs a leader. With
    --json, it also has all ancestors of each creator, and the command that ends each grant.

    The list lacks URL tokens, backups, and local access to a node through its data directory or
    --bind-namespace. The cluster has no record of these.

    Examples:
      kvp2p access
      kvp2p access --granted-by 3f2a9c0d11e84b57
    """
    document = _ask(session, granted_by)
    if session.as_json:
        print_json(document)
        return
    rows = [
        (grant.kind, _described(grant), _last(grant.created_by), _last(grant.changed_by))
        for grant in document.grants
    ]
    print_table(("KIND", "ACCESS", "CREATED BY", "CHANGED BY"), rows, folds="ACCESS")


def grants_left_by(session: Session, token_id: str) -> list[Grant] | None:
    """Return the grants of a revoked token but its descendants, or None if they are unknown."""
    try:
        grants = _ask(session, token_id).grants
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
        lines += [f"  {grant.kind} {_described(grant)}", f"    {grant.end_command}"]
    if len(grants) > NAMED_MAX:
        lines.append(f"  and {len(grants) - NAMED_MAX} more: {command}")
    if any(grant.kind in {"member", "archive"} for grant in grants):
        lines.append("If a thief has added a member or the archive, follow SECURITY.md.")
    return [shown(line) for line in lines]  # a thief may have chosen these texts


def _ask(session: Session, granted_by: str | None) -> AccessList:
    query = "" if granted_by is None else f"?granted_by={quote(granted_by, safe='')}"
    return session.ask(AccessList, "GET", f"/access{query}")


def _described(grant: Grant) -> str:
    text = " ".join(filter(None, (grant.id, grant.name, f"({grant.scope})")))
    return f"{text}, expired" if grant.expires_at and grant.expires_at <= time.time() else text


def _last(token_ids: tuple[str, ...]) -> str:
    return token_ids[-1] if token_ids else "-"
