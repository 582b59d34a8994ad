"""`kvp2p wait`: wait until all nodes show a write. `tools/wait.py` has the steps."""

from typing import Annotated

from msgspec import to_builtins

from kvp2p.cli.options.wait import TIMEOUT_S_DEFAULT, Site, Timeout
from kvp2p.cli.parameters import Argument
from kvp2p.cli.session import check_version, with_session
from kvp2p.tools.session import Session, report
from kvp2p.tools.wait import PlannedWait, WaitOptions, arrived_text


@with_session
def wait(
    session: Session,
    namespace: Annotated[str, Argument(help="Title or id of the namespace.")],
    version: Annotated[
        str | None, Argument(help="The version of a write. Default: all writes so far.")
    ] = None,
    site: Site = None,
    timeout: Timeout = None,
) -> None:
    """Wait until a write has reached all nodes. Edges count if they hold the namespace.

    A node counts when it has reported that it shows all writes of the namespace up to this
    version, large values included. An edge that only caches large values needs only their keys.

    Ask a member, with a token that may read or write in the namespace.

    Exit codes: 0 all nodes show the version; 1 some are missing. The command names them, with
    the reason and their last contact. --timeout 0 only looks at the reports so far.

    Examples:
      kvp2p wait prices "$(kvp2p put prices milk 1.09)"
      kvp2p wait prices --site 'berlin-*' --timeout 300
      kvp2p put prices milk 1.09 --wait
    """
    check_version("VERSION", version)
    options = WaitOptions(TIMEOUT_S_DEFAULT if timeout is None else timeout, site)
    arrival = PlannedWait(session, namespace, options).run(version)
    report(session, to_builtins(arrival), arrived_text(arrival))
