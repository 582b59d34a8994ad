"""Copied nodes: two processes run with the same node id, because a data directory was copied.

Raft counts each voter once, but two such processes could vote twice in one term. A peer keeps its
link to one of them, and refuses the other. This module reports that to the operator, and *fences*
the refused process: while a peer refuses this node, it does not lead and takes no writes. It also
takes a new disk id, because its store may be the older copy, which lacks votes and acks [I2].

In and out: `CopyFound` in, each time that the refused process tries to open a link. Notices and
texts for `status` and `/readyz` out. A report ends when the peer in question opens a new link, or
after COPY_REPORT_MS without another event.
"""

from typing import Final

from kvp2p.core.ids import NodeId
from kvp2p.core.limits import ROSTER_ROWS_MAX
from kvp2p.core.member.events import CopyFound
from kvp2p.core.member.gossip.readiness import Readiness
from kvp2p.core.member.membership.peer_selection import Membership
from kvp2p.core.member.raft.election import Election
from kvp2p.core.member.shared_state import SharedState, Timer

# A refused node dials again after `backoff_ms_max`, 10 s at most, and the attempt takes a moment.
COPY_REPORT_MS: Final = 15_000


class CopiedNodes:
    """The current reports about copied nodes."""

    def __init__(
        self, shared: SharedState, members: Membership, election: Election, readiness: Readiness
    ) -> None:
        self.shared = shared
        self.members = members
        self.election = election
        self.readiness = readiness
        # The key is the peer whose next link ends the report.
        self._reports: dict[NodeId, CopyFound] = {}

    def texts(self) -> dict[NodeId, str]:
        """Return a sentence about each copied node, by its id."""
        return {report.node: self._text(report) for report in self._reports.values()}

    def on_found(self, event: CopyFound) -> None:
        """Record that two processes run with one node id."""
        key = event.refused_by or event.node
        if key not in self._reports:
            if len(self._reports) >= ROSTER_ROWS_MAX:
                return
            if event.node not in self.texts():
                self.shared.notice("copied_node", "error", reason=self._text(event))
        self._reports[key] = event
        self.shared.set_timer(Timer.COPY, COPY_REPORT_MS, key)
        self._update()

    def forget(self, peer: NodeId) -> None:
        """End a report, because the peer has opened a link or the report is too old."""
        if self._reports.pop(peer, None) is not None:
            self.shared.drop_timer(Timer.COPY, peer)
            self._update()

    def _update(self) -> None:
        """Pause this node if a peer refuses it, or let it continue."""
        shared = self.shared
        before = shared.exclusion
        shared.exclusion = next(
            (
                self._text(report)
                for report in self._reports.values()
                if report.refused_by is not None
            ),
            self.members.removal,
        )
        if shared.exclusion and not before:
            self.election.distrust_disk()
            self.members.on_excluded()
        elif before and not shared.exclusion:
            self.readiness.on_store_changed()

    def _text(self, report: CopyFound) -> str:
        first, second = report.addresses
        name = self.members.name_of(report.node)
        if first == second:
            return f"two processes at {first} run {name}; stop one"
        return f"two machines run {name}: {first or 'this one'} and {second}; stop one"
