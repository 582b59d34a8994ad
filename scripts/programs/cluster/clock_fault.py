"""The command `clock`: makes the wall clock of one node wrong.

Keeps true: the state file contains the present offset of the clock, so the clock stays wrong when
the node starts again.
"""

from __future__ import annotations

from pathlib import Path

from scripts.programs.cluster.own_code import perform
from scripts.programs.cluster.state_file import UsageError, changing, read_state, write_state


def shift_clock(directory: Path, name: str, offset_ms: int) -> None:
    """Set by how much a node's clock differs from the clock of this machine.

    If the node does not run, the offset applies from its next start. A node process that its
    supervisor restarts has the offset with which that supervisor was started.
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
            perform(node, "set_clock", offset_ms=offset_ms)
        write_state(directory, state.updated(node._replace(clock_offset_ms=offset_ms)))
