"""Closing issuers: the leader records which logs have ended, and where.

Decides: when the leader closes an issuer, and at which stamp.
Keeps true: I8. A GC horizon may rise above a log only when that log can no longer grow. The
leader closes an issuer in one of these cases:
* A digest of the issuer's node shows that the node follows this leader and can add nothing to a log
  of its own.
* The issuer's node starts to lead again, under a new issuer.
* An operator confirms that the issuer's node is gone for ever, or has removed the node.
* All members are connected and bootstrapped, and the issuer's node is unknown or no longer knows
  where the log ended.
A closed issuer is never opened again. The leader writes the issuer's row as an entry of its own
log, so every node receives the row.
In and out: issuer rows and digests in; groups of the leader's own entries out.

The leader closes an issuer only when no bootstrapped peer has more of the log than the leader. The
issuer's row then names the last position that the leader has of this log. A later position may
still exist on a disk that is out of reach, if the issuer's node is gone for ever or its disk was
replaced by an older copy. If such a position turns up, replicas apply its entry like any other
[I1], and the leader closes the issuer again at the greater stamp. When an operator closes an
issuer, the leader takes the operator's word that no later position exists.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Final

from kvp2p.core.data.operations import Ending, Operation, Outcome, Put, refused
from kvp2p.core.data.system_rows import IssuerRow, encode_issuer
from kvp2p.core.machine.events import CloseIssuer, Reply
from kvp2p.core.machine.leader_writer import LeaderWriter
from kvp2p.core.machine.membership import Membership
from kvp2p.core.machine.shared_state import SharedState
from kvp2p.ids import (
    SYSTEM_NAMESPACE,
    VERSION_ZERO,
    Issuer,
    NodeId,
    Stamp,
    Version,
    version_stamp,
    version_term,
)

_NOT_RECEIVED: Final = (
    "another node has entries of this log that the leader has not received yet; retry in a moment"
)
_LOGGED_MAX: Final = 8  # issuers in one line of the log


def opening_rows(
    shared: SharedState, writer: LeaderWriter, after: Version | None
) -> tuple[Operation, ...]:
    """Return the first entries of a new log: open its issuer, and close this node's old issuers.

    `after` is the last version that this node has of the previous leader's log (see `IssuerRow`).

    The old logs can no longer grow: their processes have ended, or their last group was stored
    before this node's promise to lead. But a store that was made by `kvp2p restore` may lack the
    last entries of the old logs. So a restored node leaves its old issuers open, and removes its id
    from their rows. The leader closes them later, when all other members are connected and
    bootstrapped.
    """
    me = shared.me.node
    earlier = [
        row
        for row in shared.issuers.values()
        if row.node == me and row.closed is None and row.issuer != writer.issuer
    ]
    if shared.restored:
        rows = [replace(row, node=None) for row in earlier]
    else:
        rows = [replace(row, closed=_last_stamp(shared, row)) for row in earlier]
    return _puts([IssuerRow(writer.issuer, me, writer.designation.term, None, after), *rows])


class IssuerCloser:
    """Closes issuers. It exists only while this node leads."""

    def __init__(self, shared: SharedState, members: Membership, writer: LeaderWriter) -> None:
        self.shared = shared
        self.members = members
        self.writer = writer
        self._is_writing = False
        self._is_waiting = False  # after a full disk, until the timer `close` fires
        # The issuers whose rows this leader has stored, with the stamp at which it closed each. The
        # leader does not store the same row again: if the row has changed since, a leader with a
        # higher term has overwritten it, and the row of that leader would win again.
        self._written: dict[Issuer, Stamp | None] = {}

    def on_digest(self) -> None:
        """Close every issuer whose log cannot grow any more according to the latest digests."""
        if self._is_writing or self._is_waiting or self.shared.is_stopping:
            return
        due = [
            replace(row, closed=_last_stamp(self.shared, row))
            for row in self.shared.issuers.values()
            if self._is_due(row)
        ]
        if not due:
            return
        self._is_writing = True

        def done() -> None:
            self._is_writing = False
            written = self._written | {row.issuer: row.closed for row in due}
            self._written = {
                issuer: stamp for issuer, stamp in written.items() if issuer in self.shared.issuers
            }

        def failed(_: str) -> None:
            self._is_writing = False
            self._is_waiting = True
            self.shared.set_timer("close", self.shared.settings.digest_idle_ms)

        self._write(due, done, failed)

    def on_timer(self) -> None:
        """Try again to close issuers after the disk was full."""
        self._is_waiting = False
        self.on_digest()

    def close(self, event: CloseIssuer) -> None:
        """Close an issuer whose node is gone for ever, as an operator has confirmed."""
        row = self.shared.issuers.get(event.issuer)
        top = self.shared.vector.top_of(event.issuer)
        stamp = Stamp(0) if top is None else version_stamp(top)
        refusal = self._refusal(event.issuer, row)
        if refusal is not None:
            self.shared.emit(Reply(event.request, refused("bad_request", refusal)))
        elif not self._has_all_of(event.issuer):
            self.shared.emit(Reply(event.request, refused("unavailable", _NOT_RECEIVED)))
        elif row is not None and row.closed is not None and row.closed >= stamp:
            self.shared.emit(Reply(event.request, Outcome(Ending.ACKED)))
        else:
            # Old versions of kvp2p stored no rows for issuers. Without a row, take the term from
            # the vector. The node is unknown.
            assert row is not None or top is not None, "an unknown issuer is rejected"
            known = (
                row
                if row is not None
                else IssuerRow(event.issuer, None, version_term(top or VERSION_ZERO), None)
            )

            def failed(reason: str) -> None:
                message = f"the leader could not store that the issuer is closed: {reason}"
                self.shared.emit(Reply(event.request, refused("disk_full", message)))

            self._write(
                [replace(known, closed=stamp)],
                lambda: self.shared.emit(Reply(event.request, Outcome(Ending.ACKED))),
                failed,
            )

    def _refusal(self, issuer: Issuer, row: IssuerRow | None) -> str | None:
        """Return why an operator may not close an issuer, or None if it is allowed."""
        name = f"issuer {issuer.hex()}"
        if row is None and self.shared.vector.top_of(issuer) is None:
            return f"{name} is unknown"
        if row is not None and row.term > self.writer.designation.term:
            return f"{name} belongs to the later term {row.term}; ask the leader of that term"
        using = [node for node, digest in self.shared.digests() if digest.leads == issuer]
        if issuer == self.writer.issuer:
            using = [self.shared.me.node]
        return f"node {using[0].hex()} is leading under {name}" if using else None

    def _is_due(self, row: IssuerRow) -> bool:
        """Return whether an issuer can be closed now, or closed again at a greater stamp."""
        stamp = _last_stamp(self.shared, row)
        if row.issuer == self.writer.issuer or row.term > self.writer.designation.term:
            return False
        if self._written.get(row.issuer) == stamp:
            return False
        if row.closed is not None:
            if stamp <= row.closed:
                return False
        elif row.node is None:
            if not self.members.are_all_heard():
                return False
        elif (
            row.node not in self.shared.removed
            and row.node != self.shared.me.node
            and not self._has_stopped_leading(row.node)
        ):
            return False
        return self._has_all_of(row.issuer)

    def _has_all_of(self, issuer: Issuer) -> bool:
        """Return whether this leader has all entries of a log that bootstrapped peers have shown.

        If it lacked some, it would close the issuer at too low a stamp. A Purge could then remove
        the later entries.
        """
        return all(
            not digest.bootstrapped or self.shared.vector.covers_vector(digest.vector.only(issuer))
            for _, digest in self.shared.digests()
        )

    def _has_stopped_leading(self, node: NodeId) -> bool:
        """Return whether a node follows this leader and can add nothing to any log of its own."""
        return any(
            peer == node
            and digest.bootstrapped
            and digest.leads is None
            and digest.designation == self.writer.designation
            for peer, digest in self.shared.digests()
        )

    def _write(
        self, rows: list[IssuerRow], done: Callable[[], None], failed: Callable[[str], None]
    ) -> None:
        for seen in (self.shared.vector, self.shared.uncovered):
            # Make the next stamp greater than all stored stamps, so that the new row wins [I2].
            self.writer.clock.observe(seen.latest_stamp())

        def on_done() -> None:
            # A faulty member can invent thousands of issuers, so this is one line for all of them.
            closed_at = {row.issuer.hex(): f"{row.closed or 0:016x}" for row in rows[:_LOGGED_MAX]}
            self.shared.notice("issuers_closed", count=len(rows), closed_at=closed_at)
            done()

        self.writer.add_rows(_puts(rows), on_done, failed)


def _last_stamp(shared: SharedState, row: IssuerRow) -> Stamp:
    """Return the last position of an issuer that this replica covers, or 0.

    If the whole log is below the GC horizon, the vector has no entry for the issuer. Then the
    issuer is already closed, and its row has the stamp.
    """
    top = shared.vector.top_of(row.issuer)
    return (row.closed or Stamp(0)) if top is None else version_stamp(top)


def _puts(rows: list[IssuerRow]) -> tuple[Operation, ...]:
    return tuple(Put(SYSTEM_NAMESPACE, *encode_issuer(row)) for row in rows)
