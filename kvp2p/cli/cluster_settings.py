"""`kvp2p leader voters` and `acknowledge`: settings that hold for the whole cluster.

Without arguments, both commands print the present settings.
"""

from __future__ import annotations

import sys
from typing import Annotated, Any

import typer

from kvp2p.cli.failures import usage
from kvp2p.cli.nodes import find_member, members_of
from kvp2p.cli.output import add_command, say
from kvp2p.cli.session import Session, print_json, with_api_session
from kvp2p.diagnosis.wording import listed

_PATH = "/admin/v1/settings"


@with_api_session
def voters(
    session: Session,
    wanted: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="NUMBER|NODE",
            help="How many voters, or which nodes by name or id.",
            show_default=False,
        ),
    ] = None,
    replace_after: Annotated[
        int | None,
        typer.Option(
            metavar="SECONDS",
            help="Replace a voter that is gone for this long. Default: an hour.",
            min=1,
            show_default=False,
        ),
    ] = None,
) -> None:
    """Show or choose the voters: the nodes that elect the leader and acknowledge its writes.

    Writes go on while most voters work: two of three, or three of five. So their number
    is odd, 9 at most. More voters survive more losses, but each write waits for more nodes.

    With a number, the leader chooses the nodes, and replaces a voter that is gone for
    too long if it finds another node. With names, the voters are these nodes and no others.

    Examples:
      kvp2p leader voters
      kvp2p leader voters 5
      kvp2p leader voters n1 n2 n3
      kvp2p leader voters --replace-after 600
    """
    change: dict[str, Any] = {}
    if wanted:
        is_number = len(wanted) == 1 and wanted[0].isdecimal() and len(wanted[0]) < 8
        change["voters"] = int(wanted[0]) if is_number else _ids(session, wanted)
    if replace_after is not None:
        change["replace_after_s"] = replace_after
    settings = _settings(session, change)
    if session.as_json:
        print_json(settings)
        return
    status = session.api("GET", "/admin/v1/status")
    names: dict[str, str] = {one["node_id"]: one["name"] for one in status["members"]}
    present = sorted(names.get(node, node) for node in status["voters"])
    sys.stdout.write("\n".join(present) + "\n")
    chosen = settings["voters"]
    if isinstance(chosen, list):
        say(f"Wanted: {listed(names.get(str(node), str(node)) for node in chosen)}.")
    else:
        say(
            f"Wanted: {chosen}, or fewer while the cluster has fewer nodes. A voter that is "
            f"gone for {settings['replace_after_s']} s is replaced."
        )
    if wanted:
        say("The leader changes the voters within seconds, when the new ones have all data.")


def _ids(session: Session, wanted: list[str]) -> list[str]:
    members = members_of(session)
    return [find_member(members, text)["node_id"] for text in wanted]


@with_api_session
def acknowledge(
    session: Session,
    when: Annotated[
        str | None,
        typer.Argument(
            metavar="majority|all",
            help="When to answer writes.",
            show_default=False,
        ),
    ] = None,
) -> None:
    """Show or choose when a write is acknowledged.

    majority  when most voters have it on their disks. It survives the loss of any minority
    all       when all voters have it. While one is missing, writes are refused

    A single write can differ from this setting, with the HTTP header KV-Acknowledge.

    Examples:
      kvp2p leader acknowledge
      kvp2p leader acknowledge all
    """
    if when not in (None, "majority", "all"):
        usage(f"unknown choice {when!r}; use majority or all")
    settings = _settings(session, {} if when is None else {"acknowledge": when})
    if session.as_json:
        print_json(settings)
    else:
        sys.stdout.write(settings["acknowledge"] + "\n")


def _settings(session: Session, change: dict[str, Any]) -> dict[str, Any]:
    """Return the settings of the cluster, after a change if there is one."""
    settings: dict[str, Any] = (
        session.api("PUT", _PATH, change) if change else session.api("GET", _PATH)
    )
    return settings


def add_commands(app: typer.Typer) -> None:
    """Add the commands to `kvp2p leader`."""
    add_command(app, "voters", voters)
    add_command(app, "acknowledge", acknowledge)
