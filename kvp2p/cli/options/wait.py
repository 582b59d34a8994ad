"""The option --wait of the commands that write, and its limits, which `kvp2p wait` has too."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Final

from kvp2p.cli.parameters import Option
from kvp2p.tools.failures import usage
from kvp2p.tools.session import Session

if TYPE_CHECKING:  # most commands do not wait, and start sooner without this module
    from kvp2p.tools.wait import PlannedWait, WaitOptions

TIMEOUT_S_DEFAULT: Final = 60
_TIMEOUT_S_MAX: Final = 7 * 86_400
Site = Annotated[
    str | None,
    Option(metavar="PATTERN", help="Wait only for the edges of these sites; * matches any text."),
]
Timeout = Annotated[
    int | None,
    Option(
        metavar="SECONDS",
        help=f"Give up waiting after this time. Default: {TIMEOUT_S_DEFAULT}.",
        min=0,
        max=_TIMEOUT_S_MAX,
    ),
]
Waits = Annotated[
    bool, Option("--wait", help="Then wait until all nodes show the change, as `kvp2p wait` does.")
]


def wait_options(site: str | None, timeout_s: int | None, *, waits: bool) -> WaitOptions | None:
    """Return the options of the wait, or None without --wait. Raises Failure."""
    if not waits:
        if site is not None or timeout_s is not None:
            usage("--site and --timeout are only for --wait")
        return None
    from kvp2p.tools.wait import WaitOptions

    return WaitOptions(TIMEOUT_S_DEFAULT if timeout_s is None else timeout_s, site)


def wait_of(
    session: Session, namespace: str, site: str | None, timeout_s: int | None, *, waits: bool
) -> PlannedWait | None:
    """Return the wait that follows a write, if any. Raises Failure if it would be refused."""
    if (options := wait_options(site, timeout_s, waits=waits)) is None:
        return None
    from kvp2p.tools.wait import plan_wait

    return plan_wait(session, namespace, options)
