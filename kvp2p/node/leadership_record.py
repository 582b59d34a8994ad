"""Records in the audit log when this node begins to lead, and when it stops."""

from __future__ import annotations

from kvp2p.audit.audit_log import AuditLog
from kvp2p.audit.operations import BEGIN_TO_LEAD, STOP_LEADING
from kvp2p.runtime.replica_driver import ReplicaDriver


class LeadershipRecord:
    """Compares the role of this node with its last one. Call `update` after each turn."""

    def __init__(self, driver: ReplicaDriver, audit: AuditLog) -> None:
        self._driver = driver
        self._audit = audit
        self._term = 0  # the term in which this node leads, or 0

    def update(self) -> None:
        """Record a change of the role."""
        shared = self._driver.machine.shared
        self._set(shared.term if shared.leads else 0)

    def end(self) -> None:
        """Record that this node stops to lead, because its process ends."""
        self._set(0)

    def _set(self, term: int) -> None:
        if term == self._term:
            return
        if self._term:
            self._audit.record(STOP_LEADING, "done", subject=f"term {self._term}")
        if term:
            self._audit.record(BEGIN_TO_LEAD, "done", subject=f"term {term}")
        self._term = term
