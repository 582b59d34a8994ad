"""`kvp2p status`: the state of every node, and what needs attention.

Decides: the exit code. The table and the sentences below it come from `client/status/`.
In and out: one node lists the members, then all members are asked for their status at the same
time. Prints a table or JSON.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

import typer

from kvp2p.cli.failures import NOT_WELL, READ_ONLY, REFUSED
from kvp2p.cli.nodes import ask_members
from kvp2p.cli.output import columns_shown, exit_code_kept, print_table, say
from kvp2p.cli.session import Session, print_json, with_api_session
from kvp2p.client.status.members import ANSWER_TIMEOUT_S
from kvp2p.client.status.report import COLUMNS, State, remarks_about, row_of, state_of
from kvp2p.net.addresses import CONSOLE_PATH

WIDE_COLUMNS: Final = 120  # a terminal of this width also shows the column DATA
_EXIT_CODES: Final = {
    State.WELL: 0,
    State.NOT_WELL: NOT_WELL,
    State.READ_ONLY: READ_ONLY,
    State.UNKNOWN: REFUSED,
}


@with_api_session
def status(session: Session) -> None:
    """Show all nodes, and what is wrong with the cluster.

    ROLE      the leader, a voter that may become the leader, or a non-voter
    LINKS     connected nodes / other nodes
    LAG       how far the node is behind the leader
    SKEW      difference between the node's clock and the leader's
    POSITION  term and last digits of the last write that the node has applied
    HASH      hash of all data. Nodes at the same position must have the same hash

    Problems are explained below the table. --json prints all fields.

    Exit codes: 0 all nodes are ready and accept writes; 1 writes are possible, but a node
    has a problem; 6 no node accepts writes; 3 no answer, so the state is unknown.

    Example:
      kvp2p status
    """
    session = replace(session, timeout_s=ANSWER_TIMEOUT_S)
    results = ask_members(session, session.members())
    code = _EXIT_CODES[state_of(results)]
    with exit_code_kept(code, "the status of the cluster could not be printed"):
        if session.as_json:
            print_json({"cluster_id": session.health.cluster_id, "members": results})
        else:
            width = columns_shown()
            is_wide = width is None or width >= WIDE_COLUMNS
            rows = [(*row_of(one), one.data_url) if is_wide else row_of(one) for one in results]
            print_table((*COLUMNS, "DATA") if is_wide else COLUMNS, rows, folds="NODE")
            for remark in remarks_about(results):
                say(remark.text)
            api_url = session.api_url or session.advertised(session.health.api_url)
            say(f"The console is at {api_url}{CONSOLE_PATH}")
    raise typer.Exit(code)
