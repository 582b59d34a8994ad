"""`kvp2p leader candidates` and `acknowledge`: settings that hold for the whole cluster.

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
def candidates(
    session: Session,
    wanted: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="NUMBER|NODE",
            help="How many candidates, or which nodes by name or id.",
            show_default=False,
        ),
    ] = None,
    replace_after: Annotated[
        int | None,
        typer.Option(
            metavar="SECONDS",
            help="Replace a candidate that is gone for this long. Default: an hour.",
            min=1,
            show_default=False,
        ),
    ] = None,
) -> None:
    """Show or choose the candidates: the nodes that elect the leader and confirm its writes.

    Writes go on while most candidates work: two of three, or three of five. So their number
    is odd, 9 at most. More candidates survive more losses, but each write waits for more nodes.

    With a number, the leader chooses the nodes, and replaces a candidate that is gone for
    too long if it finds another node. With names, the candidates are these nodes and no others.

    Examples:
      kvp2p leader candidates
      kvp2p leader candidates 5
      kvp2p leader candidates n1 n2 n3
      kvp2p leader candidates --replace-after 600
    """
    change: dict[str, Any] = {}
    if wanted:
        is_number = len(wanted) == 1 and wanted[0].isdecimal() and len(wanted[0]) < 8
        change["candidates"] = int(wanted[0]) if is_number else _ids(session, wanted)
    if replace_after is not None:
        change["replace_after_s"] = replace_after
    settings = _settings(session, change)
    if session.as_json:
        print_json(settings)
        return
    status = session.api("GET", "/admin/v1/status")
    names: dict[str, str] = {one["node_id"]: one["name"] for one in status["members"]}
    present = sorted(names.get(node, node) for node in status["candidates"])
    sys.stdout.write("\n".join(present) + "\n")
    chosen = settings["candidates"]
    if isinstance(chosen, list):
        say(f"Wanted: {listed(names.get(str(node), str(node)) for node in chosen)}.")
    else:
        say(
            f"Wanted: {chosen}, or fewer while the cluster has fewer nodes. A candidate that is "
            f"gone for {settings['replace_after_s']} s is replaced."
        )
    if wanted:
        say("The leader changes the candidates within seconds, when the new ones have all data.")


def _ids(session: Session, wanted: list[str]) -> list[str]:
    members = members_of(session)
    return [find_member(members, text)["node_id"] for text in wanted]


@with_api_session
def acknowledge(
    session: Session,
    when: Annotated[
        str | None,
        typer.Argument(
            metavar="majority|leader|all",
            help="When to answer writes.",
            show_default=False,
        ),
    ] = None,
) -> None:
    """Show or choose when a write is acknowledged.

    majority  when most candidates have it on their disks. It survives the loss of any minority
    leader    when the leader has it on its disk. Faster, but the writes of the last moments
              may be lost with the leader's machine
    all       when all candidates have it. While one is missing, writes are refused

    A single write can differ from this setting, with the HTTP header KV-Acknowledge.

    Examples:
      kvp2p leader acknowledge
      kvp2p leader acknowledge leader
    """
    if when not in (None, "majority", "leader", "all"):
        usage(f"unknown choice {when!r}; use majority, leader or all")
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
    add_command(app, "candidates", candidates)
    add_command(app, "acknowledge", acknowledge)
