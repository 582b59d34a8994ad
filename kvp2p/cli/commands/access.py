"""`kvp2p access`: list all access to the cluster, and who has granted it."""

from typing import Annotated

from kvp2p.cli.admin.grants import ask_for_grants, described_grant
from kvp2p.cli.parameters import Option
from kvp2p.cli.session import with_session
from kvp2p.tools.output import print_json, print_table
from kvp2p.tools.session import Session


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
    """List all access to the cluster, and who has granted it.

    These are the members, the archive, the bucket, tokens, trust rules, join tokens, sites and
    edges. A rule stands for all its tokens. The list is always current, so it needs a leader. With
    --json, it also has all ancestors of each creator, and the command that ends each grant.

    The list lacks URL tokens, backups, and local access to a node through its data directory or
    --bind-namespace. The cluster has no record of these.

    Examples:
      kvp2p access
      kvp2p access --granted-by 3f2a9c0d11e84b57
    """
    document = ask_for_grants(session, granted_by)
    if session.as_json:
        print_json(document)
        return
    rows = [
        (grant.kind, described_grant(grant), _last(grant.created_by), _last(grant.changed_by))
        for grant in document.grants
    ]
    print_table(("KIND", "ACCESS", "CREATED BY", "CHANGED BY"), rows, folds="ACCESS")


def _last(token_ids: tuple[str, ...]) -> str:
    return token_ids[-1] if token_ids else "-"
