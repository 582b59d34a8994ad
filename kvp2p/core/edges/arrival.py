"""Decides whether a write has reached all nodes, for `kvp2p wait` and for the lists of edges.

An operator who changes a price wants to know that every shop serves it. No member waits for an
edge, so the commit does not prove that. Instead, each edge reports the position that its readers
see. This module compares these reports with the store of one member. It finds the nodes that must
have the write, and names a reason for each one that is missing.

A high position alone is no proof, because the edge may have other data than this member expects. So
an edge counts only if its last report [E11]

1. is signed by the key in its row, and no copy of the edge reports too,
2. names the present epoch and signing key, so that the edge has no reason to drop its rows,
3. names the namespaces that it must hold now, and a position of this member's log, and
4. says that readers see all writes up to the version, and up to the last change that could have
   given the edge the namespace. An earlier report may be from before the edge lost the namespace
   and got it back.

A report does not expire. So a shop that has confirmed a write may close.

In and out: the store of one member, and the contacts of all, in; the missing nodes out.
"""

from collections.abc import Iterator, Mapping, Sequence
from enum import StrEnum
from typing import Final, NamedTuple

from kvp2p.core.data.cluster_version import CLUSTER_VERSION_KEY
from kvp2p.core.data.edges import REVOKED_PREFIX, StreamId, matches_title
from kvp2p.core.data.row import row_version
from kvp2p.core.data.system_rows import NAMESPACE_PREFIX, TOKEN_PREFIX, namespace_key
from kvp2p.core.edges.connection import SILENT_MS
from kvp2p.core.edges.contacts import LastReport, MemberContacts, newest_reports
from kvp2p.core.edges.events import Awaited
from kvp2p.core.edges.messages import DISK_FULL
from kvp2p.core.edges.publisher.directory import Directory
from kvp2p.core.edges.publisher.holdings import Holdings
from kvp2p.core.edges.publisher.reports import signer_of
from kvp2p.core.edges.publisher.streams import Holding, state_digest
from kvp2p.core.edges.shown import ALL_NAMESPACES, Shown
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO, NamespaceId, Version
from kvp2p.core.state.log_positions import is_in_log
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.core.state.system_state import removed_members_of

# The keys of the system rows that streams have.
_IN_STREAMS: Final = (CLUSTER_VERSION_KEY, NAMESPACE_PREFIX, REVOKED_PREFIX, TOKEN_PREFIX)


class Reason(StrEnum):
    """Why a node does not count. `schema/status/arrival.py` has a sentence for each."""

    NO_ANSWER = "no_answer"
    NO_LEADER = "no_leader"
    NO_REPORT = "no_report"
    SILENT = "silent"
    UNCONFIRMED = "unconfirmed"
    BEHIND = "behind"
    LOADING = "loading"
    LARGE_VALUES = "large_values"
    DISK_FULL = "disk_full"
    OTHER_EPOCH = "other_epoch"
    SIGNING_KEY = "signing_key"
    NOT_ADOPTED = "not_adopted"
    COPIED = "copied"


class Verdict(NamedTuple):
    """How many nodes must show a version, and which of them are missing.

    `needed` is the greatest position that a missing edge must report.
    """

    members: int
    edges: int
    missing_members: list[tuple[MemberContacts, Reason]]
    missing_edges: list[tuple[str, Reason]]
    needed: Version

    @property
    def is_complete(self) -> bool:
        """Whether all nodes show the version."""
        return not (self.missing_members or self.missing_edges)


def require_committed(txn: ReadTransaction, version: Version) -> None:
    """Raise RequestError if a version is not in the log. The store must have all ended writes.

    A version from before the start of the log cannot be checked, and passes.
    """
    if version != VERSION_ZERO and txn.epoch.has_dropped(version):
        raise RequestError(
            "version_lost",
            f"a restore or a forced leader has dropped the version {version.hex()}; write again",
        )
    is_old = version <= txn.log_start and not txn.epoch.excludes(version)
    if not (version == VERSION_ZERO or is_old or is_in_log(txn, version)):
        raise RequestError(
            "version_not_found",
            f"no write of this cluster has the version {version.hex()}; pass one that a write has "
            "returned",
        )


class ArrivalJudge:
    """Judges by the store of one member. Call `update` with each new transaction."""

    def __init__(self) -> None:
        self.directory = Directory()
        self._epoch = b""
        self._system_changed_at = VERSION_ZERO  # or later: the position at which it was noticed
        self._index = Holdings(self.directory)
        self._holdings: dict[StreamId, Holding] = {}

    def update(self, txn: ReadTransaction) -> None:
        """Follow the store."""
        is_whole = txn.bootstrapped and txn.uncovered == VERSION_ZERO
        if txn.epoch.id != self._epoch or not is_whole:
            self.directory.forget()  # the log does not have all changes
        self._epoch = txn.epoch.id if is_whole else b""
        if (changes := self.directory.update(txn)) is not None:
            self._holdings |= self._index.update(txn, changes)
            if changes.is_reload or any(key.startswith(_IN_STREAMS) for key in changes.keys):
                self._system_changed_at = txn.position
            if len(self._holdings) > len(self.directory.edges):
                used = {edge.stream for edge in self.directory.edges.values()}
                for stream in sorted(self._holdings.keys() - used):
                    self._index.close(stream)
                    del self._holdings[stream]

    def holding(self, txn: ReadTransaction, name: str) -> Holding:  # remembers it
        """Return the namespaces that an edge must hold now."""
        edge = self.directory.edges[name]
        if edge.stream not in self._holdings:
            first = txn.identity.account
            self._holdings[edge.stream] = self._index.open(edge.stream, edge.rights, first)
        return self._holdings[edge.stream]

    def reports_in(self, answers: Sequence[MemberContacts]) -> dict[str, LastReport]:
        """Return the newest report of each edge. Those of replaced machines do not count."""
        edges = self.directory.edges
        return newest_reports(
            report
            for answer in answers
            for report in (answer.page.reports if answer.page else ())
            if report.name in edges
            if report.signer == signer_of(edges[report.name].row.public_key)
        )

    def verdict(
        self,
        txn: ReadTransaction,
        awaited: Awaited,
        answers: Sequence[MemberContacts],
        clock_ms: int,
        *,
        has_all_writes: bool,
        site: str = "*",
    ) -> Verdict:
        """Judge all members, and the edges that hold the namespace in the matching sites.

        `has_all_writes` says that the store has each write that had ended before the wait began.
        Otherwise it may not know all edges, so this member counts as missing.
        """
        namespace, version = awaited.namespace, awaited.version
        removed = removed_members_of(txn)
        members = [answer for answer in answers if answer.node not in removed]
        missing_members = []
        for member in members:
            reason = _member_reason(txn, member, awaited)
            if member.node == txn.identity.node and not has_all_writes:
                reason = reason or Reason.NO_LEADER
            if reason is not None:
                missing_members.append((member, reason))
        named_at = row_version(txn.row(SYSTEM_NAMESPACE, namespace_key(namespace)) or b"")
        reports = self.reports_in(answers)
        holders = list(self._holders(txn, namespace, site))
        missing_edges = []
        needed = version
        for name in holders:
            edge = self.directory.edges[name]
            least = max(
                version, named_at, edge.version, self.directory.sites[edge.row.site].version
            )
            if reason := self._edge_reason(txn, name, reports, Awaited(namespace, least), clock_ms):
                missing_edges.append((name, reason))
                needed = max(needed, least)
        return Verdict(len(members), len(holders), missing_members, missing_edges, needed)

    def is_current(
        self, txn: ReadTransaction, report: LastReport, position: Version, clock_ms: int
    ) -> bool:
        """Return whether a report proves that the edge shows all of its writes up to a position.

        An earlier report still proves it while the state hash of its namespaces is the member's,
        and no token, namespace or revocation has changed.
        """
        if self._objection(txn, report, clock_ms):
            return False
        if report.shown.upto_in(ALL_NAMESPACES) >= position:
            return True
        is_comparable = txn.position >= position and report.shown.upto >= self._system_changed_at
        return (
            is_comparable
            and not report.shown.held_back
            and report.digest == state_digest(txn, self.holding(txn, report.name).namespaces)
        )

    def _holders(self, txn: ReadTransaction, namespace: NamespaceId, site: str) -> Iterator[str]:
        if namespace_key(namespace) not in self.directory.namespaces:
            raise RequestError("namespace_not_found", "the namespace was deleted")
        for name, edge in self.directory.edges.items():
            is_chosen = site == "*" or matches_title(site, edge.row.site)
            if is_chosen and namespace in self.holding(txn, name).namespaces:
                yield name

    def _objection(self, txn: ReadTransaction, report: LastReport, clock_ms: int) -> Reason | None:
        """Return why a report proves nothing, whatever position it has."""
        signing = self.directory.signing
        if signing is None or report.key != signing.keys[-1].id:
            return Reason.SIGNING_KEY
        if report.is_copied(clock_ms):
            return Reason.COPIED
        if report.shown.epoch != txn.epoch.id:
            return Reason.OTHER_EPOCH
        if report.shown.upto == VERSION_ZERO:
            return Reason.LOADING
        # After a disk was put back by hand, an edge may be on another branch of the same epoch.
        is_known = report.shown.upto < txn.log_start or is_in_log(txn, report.shown.upto)
        is_same = report.holding == self.holding(txn, report.name).digest
        return None if is_known and is_same else Reason.UNCONFIRMED

    def _edge_reason(
        self,
        txn: ReadTransaction,
        name: str,
        reports: Mapping[str, LastReport],
        awaited: Awaited,
        clock_ms: int,
    ) -> Reason | None:
        if self.directory.awaits_adoption(name):
            return Reason.NOT_ADOPTED
        if (report := reports.get(name)) is None:
            return Reason.NO_REPORT
        objection = self._objection(txn, report, clock_ms)
        reason = objection or _lack(report.shown, awaited)
        if reason is None:
            return None
        if report.silent_ms(clock_ms) > SILENT_MS:
            return Reason.SILENT
        if report.problem.startswith(DISK_FULL):
            return Reason.DISK_FULL
        return Reason.UNCONFIRMED if reason is Reason.BEHIND and not report.lag_ms else reason


def _member_reason(txn: ReadTransaction, member: MemberContacts, awaited: Awaited) -> Reason | None:
    if member.page is None:
        return Reason.NO_ANSWER
    shown = member.page.shown
    return Reason.OTHER_EPOCH if shown.epoch != txn.epoch.id else _lack(shown, awaited)


def _lack(shown: Shown, awaited: Awaited) -> Reason | None:
    if shown.upto_in(awaited.namespace) >= awaited.version:
        return None
    if shown.upto == VERSION_ZERO:
        return Reason.LOADING
    return Reason.BEHIND if shown.upto < awaited.version else Reason.LARGE_VALUES
