"""`kvp2p undo`: bring keys back to an earlier state. `tools/bulk/undo.py` has the steps."""

from __future__ import annotations

from typing import Annotated

from kvp2p.cli.options.keys import Namespace, Prefix
from kvp2p.cli.parameters import Option
from kvp2p.cli.session import DryRun, Yes, with_session
from kvp2p.tools.bulk.past_keys import point_of
from kvp2p.tools.bulk.undo import undo_to
from kvp2p.tools.session import Session


@with_session
def undo(
    session: Session,
    namespace: Namespace,
    to: Annotated[
        str,
        Option(
            metavar="TIME",
            help="'10 minutes ago', a time such as 2026-03-01T12:30:00Z, or a version.",
        ),
    ],
    prefix: Prefix = "",
    is_dry_run: DryRun = False,
    yes: Yes = False,
) -> None:
    """Bring keys back to their state at a time or a version.

    Changed and deleted keys return, with their metadata and expiry. Created keys are deleted.
    The command first shows the counts and the first differences, and asks.

    It makes new writes, so an undo can be undone. A key that changes while the command runs is
    reported and left alone (exit code 3). A value that has expired since does not return.
    `kvp2p sync` and `run` load all of an undo, or nothing. If it undoes all of an unfinished
    import, they go on. A time in the middle of an import is refused.

    It uses the history of the node: see `kvp2p namespace list`. If that does not reach back far
    enough, nothing is written.

    Examples:
      kvp2p undo settings --to '10 minutes ago'
      kvp2p undo settings --to 2026-03-01T12:30:00Z --prefix flags/ --dry-run
      kvp2p undo settings --to 000000010193... --yes
    """
    point = point_of(to)
    namespace = session.namespace_id(namespace)
    undo_to(session, namespace, point, prefix, is_dry_run=is_dry_run, yes=yes)
