"""The command `clock`: makes the wall clock of one node wrong.

Keeps true: the state file contains the present offset of the clock, so the clock stays wrong when
the node starts again.
"""

from __future__ import annotations

from pathlib import Path

from kvp2p.core.data.operations import Ending
from kvp2p.runtime.ipc.messages import SetClock
from scripts.programs.cluster.node_socket import send_request
from scripts.programs.cluster.state_file import (
    CannotError,
    UsageError,
    changing,
    read_state,
    write_state,
)

_REQUEST = 1


def shift_clock(directory: Path, name: str, offset_ms: int) -> None:
    """Set by how much a node's clock differs from the clock of this machine.

    If the node does not run, the offset applies from its next start.
    """
    with changing(directory):
        state = read_state(directory)
        node = state.node(name)
        if node.clock_offset_ms is None:
            raise UsageError(
                f"the clock of {name} cannot be shifted: nodes allow it only in a cluster that was "
                "made with `start --faults`"
            )
        if node.is_alive():
            try:
                outcome = send_request(node, SetClock(_REQUEST, offset_ms))
            except CannotError as error:
                raise CannotError(f"{error}; the clock of {name} is unchanged") from error
            if outcome.ending is not Ending.ACKED:
                raise CannotError(f"{name} refuses: {outcome.message} ({outcome.code})")
        write_state(directory, state.updated(node._replace(clock_offset_ms=offset_ms)))
