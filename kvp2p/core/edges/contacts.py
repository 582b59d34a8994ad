"""What the members together know about the edges, and which edges the leader forgets.

Decides: how the contacts of a member are cut into pages, which report of an edge counts, and when
an edge has been silent for too long.
Keeps true: an edge is forgotten only if every member says that it has listened for the whole time,
and has heard nothing. These times are monotonic, so a clock that jumps forgets no edge.
In and out: the contacts of a publisher in, pages out; the pages of all members in, names out.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from msgspec import structs

from kvp2p.core.data.edges import KeyId
from kvp2p.core.edges.connection import MS, REPORT_NS
from kvp2p.core.edges.publisher.directory import KnownEdge
from kvp2p.core.edges.publisher.machine import Contact
from kvp2p.core.formats import ArrayStruct
from kvp2p.core.ids import VERSION_ZERO, Version

SILENT_MS: Final = 5 * REPORT_NS // 2 // MS  # then two reports are missing
ROUND_MS: Final = REPORT_NS // MS  # between two calls of `Forgetting.decide`
_OVERLAP_MS: Final = 5_000  # the clocks of two processes of an edge may differ by this; guess


class LastReport(ArrayStruct, frozen=True):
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


class ContactPage(ArrayStruct, frozen=True):
    """Contacts of one member, ordered by name. It has collected them for `listened_ms`.

    `key` is its signing key, which the asking member may not know yet.
    """

    listened_ms: int
    reports: list[LastReport]
    has_more: bool = False
    key: KeyId | None = None


def page_of(
    contacts: Mapping[str, Contact],
    after: str,
    count: int,
    started_ns: int,
    now_ns: int,
    key: KeyId | None = None,
) -> ContactPage:
    """Return up to `count` contacts whose names follow `after`."""
    names = sorted(contacts)
    start = bisect_right(names, after)
    reports = [_last_report(contacts[name], now_ns) for name in names[start : start + count]]
    return ContactPage((now_ns - started_ns) // MS, reports, start + count < len(names), key)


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
        position=report.position,
        key=report.key,
    )


def newest_reports(pages: Iterable[ContactPage]) -> dict[str, LastReport]:
    """Return the newest report of each edge, with the age of the last one that has arrived.

    Two processes of one edge may report to different members. Then their times overlap.
    """
    newest: dict[str, LastReport] = {}
    for page in pages:
        for report in page.reports:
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
    partition has healed, edges have the time of two reports to show that they are alive.
    """

    def __init__(self) -> None:
        # For each edge that can be forgotten: the version of its row, and its last sign of life.
        self._alive: dict[str, tuple[Version, int]] = {}
        self._overdue_since: dict[str, int] = {}
        self._decided_ms = 0

    def is_due(self, edges: Mapping[str, KnownEdge], now_ms: int) -> bool:
        """Return whether the members must be asked. A new or changed row is a sign of life."""
        before, self._alive = self._alive, {}
        for name, edge in edges.items():
            if edge.row.forget_after_s:
                version, alive_ms = before.get(name, (None, 0))
                self._alive[name] = (edge.version, alive_ms if version == edge.version else now_ms)
        return bool(self._overdue(edges, now_ms))

    def decide(
        self, edges: Mapping[str, KnownEdge], answers: Sequence[ContactPage | None], now_ms: int
    ) -> list[str]:
        """Return the edges to forget. `answers` has all contacts of each member, or None for a
        member that has not answered. They were requested at `now_ms`, after a call of `is_due`.
        """
        pages = [page for page in answers if page is not None]
        if not pages or len(pages) < len(answers):
            self._overdue_since = {}
            return []
        listened_ms = min(page.listened_ms for page in pages)
        reports = newest_reports(pages)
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
