"""Handing over: a leader passes the leadership to another node without losing a write.

Decides: when the leader stops taking writes, and when it ends its term.
Keeps true: I10. The leader answers all writes that it has accepted before it ends its term. Later
writes are refused without being applied, so the nodes that forwarded them send them to the
successor.
In and out: the leader's acks in; an answer to the operator out.
"""

from __future__ import annotations

from kvp2p.core.data.operations import Outcome
from kvp2p.core.machine.events import MoveLeader, Reply
from kvp2p.core.machine.leader_writer import LeaderWriter
from kvp2p.core.machine.shared_state import SharedState
from kvp2p.ids import NodeId


class Handover:
    """A move of the leadership to the node `successor`. It ends when another node leads.

    `command` is the admin command. Without one, the leader hands over by itself.
    """

    def __init__(self, shared: SharedState, successor: NodeId, command: MoveLeader | None) -> None:
        self.shared = shared
        self.successor = successor
        self._command = command

    def has_paused(self, writer: LeaderWriter) -> bool:
        """Return whether new writes must wait for the successor.

        Until the successor is a voter, this leader still takes writes.
        """
        sets = self.shared.voters.sets
        return (
            len(sets) == 1
            and any(voter_id.node == self.successor for voter_id in sets[0])
            and writer.acks.is_settled
        )

    def is_ready(self, writer: LeaderWriter) -> bool:
        """Return whether the successor has everything, and no write is in progress."""
        return self.has_paused(writer) and writer.is_idle and writer.acks.has_all(self.successor)

    def end(self, outcome: Outcome) -> None:
        """Answer the operator."""
        command, self._command = self._command, None
        if command is not None:
            self.shared.emit(Reply(command.request, outcome))
