"""The data ports of other nodes, for commands that ask more than one node."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Annotated, Final

import typer

from kvp2p.cli.failures import INTERRUPTED, Failure
from kvp2p.cli.nodes import members_of
from kvp2p.cli.session import Session, data_address

MEMBERS_TIMEOUT_S: Final = 3.0  # a firewall may drop connections to the API port; guess

OtherUrls = Annotated[
    list[str] | None,
    typer.Option(
        "--other-url",
        help="Address of another node. Repeatable. [default: all members, with an admin token]",
        metavar="URL",
        show_default=False,
    ),
]


def other_data_urls(session: Session, given: Sequence[str] | None) -> list[str] | None:
    """Return the addresses in --other-url, or else those of all other members.

    Return None if the node does not list its members, which needs an admin token.
    """
    if given:
        return [data_address("--other-url", url) for url in given]
    quick = replace(session, timeout_s=MEMBERS_TIMEOUT_S)
    try:
        members = members_of(quick)
    except Failure as failure:
        if failure.status == INTERRUPTED:
            raise
        return None
    return [
        session.advertised(member["data_url"])
        for member in members
        if member["node_id"] != quick.health["node_id"]
    ]
