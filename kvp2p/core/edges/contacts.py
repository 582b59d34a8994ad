"""Collects what all members know about the edges, and finds the edges that are gone for good.

The reports of an edge reach any one member, and never enter the log. A member keeps only the last
one, as the *contact* of that edge. So a member that lists the edges, or waits for them, polls all
members and takes the newest report of each edge. The polling is incremental: a member sends only
the contacts that have changed since the last question. So a wait can ask ten times a second, also
with 10 000 edges.

The leader uses the same answers to *forget* an edge, that is, to remove it after a long silence. It
does so only if every member has listened for the whole time, and has heard nothing. These times are
monotonic, so a clock that jumps removes no edge.

In and out: the contacts of a publisher in, pages out; the pages of all members in, names out.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from msgspec import structs

from kvp2p.core.data.edges import KeyId
from kvp2p.core.data.messages import Member
from kvp2p.core.data.outbox import OutboxReport
from kvp2p.core.edges.connection import MS, REPORT_NS, SILENT_MS
from kvp2p.core.edges.events import Awaited
from kvp2p.core.edges.messages import OutboxReason
from kvp2p.core.edges.publisher.directory import KnownEdge
from kvp2p.core.edges.publisher.reports import Contact
from kvp2p.core.edges.shown import Fetching, Shown
from kvp2p.core.formats import ArrayStruct
from kvp2p.core.ids import ID_BYTES, VERSION_ZERO, NamespaceId, NodeId, Version
from kvp2p.core.limits import EDGES_MAX

ROUND_MS: Final = REPORT_NS // MS  # between two calls of `Forgetting.decide`
_OVERLAP_MS: Final = 5_000  # the clocks of two processes of an edge may differ by this; guess
_COPIED_MS: Final = 4 * SILENT_MS  # how long an edge counts as copied; guess


class LastReport(ArrayStruct, frozen=True, forbid_unknown_fields=False):
    """A `Contact` as one member sends it to another. The report arrived `age_ms` ago.

    `first_ms`, `clock_ms` and `copied_ms` are times of the cluster's clock, as in a `Contact`.
    """

    name: str
    instance: bytes
    first_ms: int
    clock_ms: int
    age_ms: int
    lag_ms: int
    upstream: str
    version: str
    problem: str
    copied_ms: int
    position: Version = VERSION_ZERO
    key: KeyId | None = None
    behind_ms: int = 0
    signer: bytes = b""
    shown: Shown = Shown()
    holding: bytes = b""
    digest: int = 0
    fetching: Fetching = Fetching()
    newest_cluster_version: int = 1
    edge_protocol: int = 1
    outbox: OutboxReport = OutboxReport()
    is_shut_down: bool = False
    obstacle: OutboxReason | None = None
    failure: OutboxReason | None = None

    def silent_ms(self, clock_ms: int) -> int:
        """Return its age. A relay can delay a report, and the edge can sign a future time."""
        return max(self.age_ms, clock_ms - self.clock_ms)

    def is_copied(self, clock_ms: int) -> bool:
        """Return whether two processes have lately reported under this name."""
        return self.copied_ms > 0 and clock_ms - self.copied_ms < _COPIED_MS


class ContactQuery(NamedTuple):
    """Asks for the contacts whose numbers follow `after`, and lists the open waits.

    The numbers are those of the publisher that has started at `started_ns`. Another one sends all.
    """

    started_ns: int = 0
    after: int = 0
    awaited: tuple[Awaited, ...] = ()

    def name(self) -> str:
        """Return the name of the document."""
        awaited = [(wait.namespace + wait.version).hex() for wait in self.awaited]
        return "contacts?" + ",".join([str(self.started_ns), str(self.after), *awaited])

    @staticmethod
    def parse(name: str) -> ContactQuery:
        """Undo `name`. A later release may add ignorable parts after `&`. Raises ValueError."""
        started_ns, after, *others = name.removeprefix("contacts?").partition("&")[0].split(",")
        awaited = [
            Awaited(NamespaceId(both[:ID_BYTES]), Version(both[ID_BYTES:]))
            for both in map(bytes.fromhex, others)
        ]
        return ContactQuery(int(started_ns), int(after), tuple(awaited))


class ContactPage(ArrayStruct, frozen=True, forbid_unknown_fields=False):
    """Contacts of one member, up to the number `upto`. It has collected them for `listened_ms`.

    `key` is its signing key, which the asking member may not know yet. `shown` is what its own
    readers see. `started_ns` is 0 while it runs no publisher. `obstacles` says why it has lately
    refused the links of some edges, which therefore cannot report. Each page has all of them.

    A later release may append fields with defaults, here and in `LastReport`.
    """

    listened_ms: int
    reports: list[LastReport]
    has_more: bool = False
    key: KeyId | None = None
    shown: Shown = Shown()
    started_ns: int = 0
    upto: int = 0
    obstacles: tuple[tuple[str, OutboxReason], ...] = ()


def page_of(
    contacts: Mapping[str, Contact],
    query: ContactQuery,
    count: int,
    *,
    started_ns: int,
    now_ns: int,
    key: KeyId | None,
    shown: Shown,
    obstacles: tuple[tuple[str, OutboxReason], ...] = (),
) -> ContactPage:
    """Return up to `count` contacts for a query."""
    after = query.after if query.started_ns == started_ns else 0
    changed = [contact for contact in contacts.values() if contact.number > after]
    chosen = sorted(changed, key=lambda contact: contact.number)[:count]
    return ContactPage(
        listened_ms=(now_ns - started_ns) // MS,
        reports=[_last_report(contact, now_ns) for contact in chosen],
        has_more=len(changed) > count,
        key=key,
        shown=shown,
        started_ns=started_ns,
        upto=chosen[-1].number if chosen else after,
        obstacles=obstacles,
    )


def _last_report(contact: Contact, now_ns: int) -> LastReport:
    report = contact.report
    return LastReport(
        name=report.name,
        instance=report.instance,
        first_ms=contact.first_ms,
        clock_ms=report.clock_ms,
        age_ms=(now_ns - contact.heard_ns) // MS,
        lag_ms=report.lag_ms,
        upstream=report.upstream,
        version=report.version,
        problem=report.problem,
        copied_ms=contact.copied_ms,
        position=report.position or report.shown.upto,
        key=report.key,
        behind_ms=contact.behind_ms,
        signer=contact.signer,
        shown=report.shown,
        holding=report.holding,
        digest=report.digest,
        fetching=report.fetching,
        newest_cluster_version=report.newest_cluster_version,
        edge_protocol=report.edge_protocol,
        outbox=report.outbox,
        is_shut_down=report.is_shut_down,
        obstacle=report.obstacle,
        failure=report.failure,
    )


class MemberContacts(NamedTuple):
    """A member, and all its contacts as one page, or None if it has not answered this time.

    `silent_ms` is the age of its last answer, or None without one.
    """

    node: NodeId
    name: str
    page: ContactPage | None
    silent_ms: int | None = None


@dataclass(slots=True)
class _CopiedContacts:
    """The last page of a member, and all its reports, each with the time of its page."""

    last: ContactPage
    answered_ms: int
    reports: dict[str, tuple[LastReport, int]] = field(default_factory=dict)


class ContactBook:
    """One member's copy of the contacts of all members. All times are monotonic."""

    def __init__(self) -> None:
        self._copies: dict[NodeId, _CopiedContacts] = {}

    def query(self, member: NodeId, awaited: Iterable[Awaited] = ()) -> ContactQuery:
        """Return the next question to a member."""
        copy = self._copies.get(member)
        # A copy keeps the reports of removed edges. So it starts over when it is too large.
        if copy is None or len(copy.reports) > 2 * EDGES_MAX:
            self._copies.pop(member, None)
            return ContactQuery(awaited=tuple(awaited))
        return ContactQuery(copy.last.started_ns, copy.last.upto, tuple(awaited))

    def add(self, member: NodeId, page: ContactPage, now_ms: int) -> None:
        """Note the answer to the last question."""
        copy = self._copies.get(member)
        is_same = copy is not None and copy.last.started_ns == page.started_ns
        reports = copy.reports if copy is not None and is_same else {}
        reports.update((report.name, (report, now_ms)) for report in page.reports)
        self._copies[member] = _CopiedContacts(page, now_ms, reports)

    def answers(
        self, members: Sequence[Member], since_ms: int, now_ms: int
    ) -> list[MemberContacts]:
        """Return all members. Those count as answered whose last page has come since a time."""
        copies = self._copies
        self._copies = {
            member.node: copies[member.node] for member in members if member.node in copies
        }
        return [self._answer(member, since_ms, now_ms) for member in members]

    def _answer(self, member: Member, since_ms: int, now_ms: int) -> MemberContacts:
        copy = self._copies.get(member.node)
        if copy is None:
            return MemberContacts(member.node, member.name, None)
        page = None
        if copy.answered_ms >= since_ms and not copy.last.has_more:
            # The member has heard nothing newer until its last page, but maybe afterwards.
            reports = [
                structs.replace(report, age_ms=report.age_ms + copy.answered_ms - at_ms)
                for report, at_ms in copy.reports.values()
            ]
            page = structs.replace(copy.last, reports=reports)
        return MemberContacts(member.node, member.name, page, now_ms - copy.answered_ms)


def newest_reports(reports: Iterable[LastReport]) -> dict[str, LastReport]:
    """Return the newest report of each edge, with the age of the last one that has arrived.

    Two processes of one edge may report to different members. Then their times overlap.
    """
    newest: dict[str, LastReport] = {}
    for report in reports:
        other = newest.setdefault(report.name, report)
        if other is not report:
            newest[report.name] = _joined(other, report)
    return newest


def _joined(first: LastReport, other: LastReport) -> LastReport:
    older, newer = (first, other) if first.clock_ms < other.clock_ms else (other, first)
    is_copy = older.instance != newer.instance and newer.first_ms + _OVERLAP_MS < older.clock_ms
    copied_ms = max(older.copied_ms, newer.copied_ms, older.clock_ms if is_copy else 0)
    return structs.replace(newer, age_ms=min(older.age_ms, newer.age_ms), copied_ms=copied_ms)


class Forgetting:
    """Decides in rounds which edges to forget. All times are monotonic.

    An edge must be overdue in three rounds in a row. So after a pause of the members, or when a
    partition has healed, edges have the time of two reports to prove that they are alive.
    """

    def __init__(self) -> None:
        # For each edge that can be forgotten: the version of its row, and its last sign of life.
        self._alive: dict[str, tuple[Version, int]] = {}
        self._overdue_since: dict[str, int] = {}
        self._decided_ms = 0

    def on_rows(self, edges: Mapping[str, KnownEdge], now_ms: int) -> None:
        """Note the present rows of the edges. A new or changed row is a sign of life."""
        before, self._alive = self._alive, {}
        for name, edge in edges.items():
            if edge.row.forget_after_s:
                version, alive_ms = before.get(name, (None, 0))
                self._alive[name] = (edge.version, alive_ms if version == edge.version else now_ms)

    def is_due(self, edges: Mapping[str, KnownEdge], now_ms: int) -> bool:
        """Return whether the members must be asked. Call `on_rows` first."""
        return bool(self._overdue(edges, now_ms))

    def decide(
        self, edges: Mapping[str, KnownEdge], answers: Sequence[ContactPage | None], now_ms: int
    ) -> list[str]:
        """Return the edges to forget. `answers` has all contacts of each member, or None for a
        member that has not answered. They were requested at `now_ms`, after a call of `on_rows`.
        """
        pages = [page for page in answers if page is not None]
        if not pages or len(pages) < len(answers):
            self._overdue_since = {}
            return []
        listened_ms = min(page.listened_ms for page in pages)
        reports = newest_reports(report for page in pages for report in page.reports)
        for name, (version, alive_ms) in self._alive.items():
            silent_ms = min(listened_ms, reports[name].age_ms) if name in reports else listened_ms
            self._alive[name] = (version, max(alive_ms, now_ms - silent_ms))
        before = self._overdue_since if now_ms < self._decided_ms + 2 * ROUND_MS else {}
        self._decided_ms = now_ms
        self._overdue_since = {
            name: before.get(name, now_ms) for name in self._overdue(edges, now_ms)
        }
        return [name for name, at in self._overdue_since.items() if now_ms >= at + 2 * ROUND_MS]

    def _overdue(self, edges: Mapping[str, KnownEdge], now_ms: int) -> list[str]:
        return [
            name
            for name, (_, alive_ms) in self._alive.items()
            if now_ms - alive_ms >= 1_000 * edges[name].row.forget_after_s
        ]
