"""The arguments and options that `sync` shares with `run` and `worker serve`."""

from typing import Annotated, Final

from kvp2p.cli.parameters import Argument, Option
from kvp2p.tools.failures import usage
from kvp2p.tools.sync.sync_loop import ReportOptions

DAY_S: Final = 86_400
Namespaces = Annotated[
    list[str],
    Argument(metavar="NAMESPACE", help="Titles or ids. A later one overrides an earlier one."),
]
StrippedPrefix = Annotated[
    str, Option(help="Use only the keys with this prefix, and remove it from their names.")
]
QuietMs = Annotated[
    int,
    Option(
        metavar="MILLISECONDS",
        help="Wait until no key has changed for this time, but at most ten times as long.",
        min=0,
        max=60_000,
    ),
]
Reports = Annotated[
    str | None,
    Option(metavar="NAMESPACE", help="Write a report for `kvp2p rollout` to this namespace."),
]
ReportName = Annotated[
    str | None,
    Option(help="A unique name for the report, below its site. Default: HOSTNAME:DIRECTORY."),
]
ReportLifetime = Annotated[
    int,
    Option(
        metavar="SECONDS",
        help="The report is renewed three times within its lifetime.",
        min=3,
        max=DAY_S,
    ),
]


def report_options(reports: str | None, name: str | None, lifetime_s: int) -> ReportOptions | None:
    """Return the options of the report, or None without --reports. Raises Failure."""
    if name is not None and reports is None:
        usage("--name is only for --reports")
    return None if reports is None else ReportOptions(reports, name, lifetime_s)
