"""Pages of contacts, the newest report of each edge, and which edges are forgotten."""

from dataclasses import dataclass, field

import pytest

from kvp2p.core.data import messages
from kvp2p.core.data.edges import EdgeRow
from kvp2p.core.data.sites import NO_RIGHTS
from kvp2p.core.edges.connection import MS
from kvp2p.core.edges.contacts import (
    ROUND_MS,
    ContactBook,
    ContactPage,
    ContactQuery,
    Forgetting,
    LastReport,
    newest_reports,
    page_of,
)
from kvp2p.core.edges.events import Awaited
from kvp2p.core.edges.messages import EdgeReport
from kvp2p.core.edges.publisher.directory import KnownEdge
from kvp2p.core.edges.publisher.reports import Contact
from kvp2p.core.edges.shown import Shown
from kvp2p.core.ids import LAST_POSITION, VERSION_ZERO, NamespaceId, NodeId, Version
from kvp2p.core.limits import DOCUMENT_NAME_CHARS_MAX, WAITS_MAX

HOUR_MS = 3_600_000


def report(
    name: str, clock_ms: int = 0, *, age_ms: int = 0, instance: bytes = b"aaaa", first_ms: int = 0
) -> LastReport:
    return LastReport(name, instance, first_ms, clock_ms, age_ms, 0, "n1", "1.0", "", 0)


def newest(*reports: LastReport) -> LastReport:
    """Return what counts if each report is at another member. Their order must not matter."""
    assert newest_reports(reports) == newest_reports(reversed(reports))
    return newest_reports(reports)["till"]


class Asker:
    """Copies the contacts of one member, two at a time."""

    def __init__(self, names: str) -> None:
        self.member = messages.Member(NodeId(bytes(16)), 1, "n1", "", "")
        self.book = ContactBook()
        self.contacts: dict[str, Contact] = {}
        self.started_ns = self.changes = 1
        for name in names:
            self.hear(name, 0)

    def hear(self, name: str, at_ms: int) -> None:
        sent = EdgeReport(name, b"aaaa", at_ms, VERSION_ZERO, 7, "n1", "1.0", "x", (1, bytes(32)))
        self.changes += 1
        self.contacts[name] = Contact(sent, at_ms * MS, 0, number=self.changes)

    def ask(self, now_ms: int) -> str:
        query = self.book.query(self.member.node)
        page = page_of(
            self.contacts,
            query,
            2,
            started_ns=self.started_ns,
            now_ns=now_ms * MS,
            key=None,
            shown=Shown(),
        )
        self.book.add(self.member.node, page, now_ms)
        return "".join(listed.name for listed in page.reports)

    def ages(self, now_ms: int) -> dict[str, int] | None:
        page = self.book.answers([self.member], now_ms, now_ms)[0].page
        return None if page is None else {listed.name: listed.age_ms for listed in page.reports}


def test_member_sends_only_the_contacts_that_have_changed() -> None:
    asker = Asker("cba")
    assert (asker.ages(5), asker.ask(5), asker.ages(5)) == (None, "cb", None)
    assert (asker.ask(5), asker.ages(5)) == ("a", {"a": 5, "b": 5, "c": 5})
    asker.hear("c", 8)
    assert (asker.ask(9), asker.ask(10), asker.ages(10)) == ("c", "", {"a": 10, "b": 10, "c": 2})
    assert asker.book.answers([asker.member], 11, 15)[0][2:] == (None, 5)


def test_copy_of_the_contacts_starts_over_with_a_new_publisher_or_when_it_is_too_large(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    asker = Asker("ab")
    asker.ask(1)
    asker.contacts, asker.started_ns, asker.changes = {}, 2, 0
    asker.hear("c", 2)
    assert (asker.ask(3), asker.ages(3)) == ("c", {"c": 1})
    monkeypatch.setattr("kvp2p.core.edges.contacts.EDGES_MAX", 0)
    del asker.contacts["c"]
    assert (asker.ask(4), asker.ages(4)) == ("", {})


def test_longest_query_fits_into_a_question() -> None:
    awaited = (Awaited(NamespaceId(b"n" * 16), LAST_POSITION),) * (WAITS_MAX + 1)
    query = ContactQuery(2**63, 2**63, awaited)
    assert len(query.name()) <= DOCUMENT_NAME_CHARS_MAX
    assert ContactQuery.parse(query.name()) == query


def test_newest_report_counts_with_the_age_of_the_last_arrival() -> None:
    found = newest(
        report("till", 5, age_ms=1), report("till", 9, age_ms=8), report("till", 7, age_ms=3)
    )
    assert (found.clock_ms, found.age_ms, found.copied_ms) == (9, 1, 0)


def test_two_processes_that_report_to_different_members_are_a_copy() -> None:
    original = report("till", 60_000)
    assert newest(original, report("till", 70_000, instance=b"bbbb", first_ms=40_000)).copied_ms


def test_edge_that_restarts_and_reports_to_another_member_is_no_copy() -> None:
    restarted = report("till", 90_000, instance=b"bbbb", first_ms=59_000)  # its clock differs a bit
    assert not newest(report("till", 60_000), restarted).copied_ms


def edge(forget_after_s: int, version: int = 1) -> KnownEdge:
    row = EdgeRow(bytes(32), "shop", forget_after_s=forget_after_s)
    return KnownEdge(row, Version(version.to_bytes(20)), NO_RIGHTS.stream, NO_RIGHTS)


@dataclass
class Member:
    started_ms: int = 0
    answers: bool = True
    alive: set[str] = field(default_factory=set)  # the edges that report to it
    heard_ms: dict[str, int] = field(default_factory=dict)

    def contacts(self, now_ms: int) -> ContactPage | None:
        reports = [report(name, at, age_ms=now_ms - at) for name, at in self.heard_ms.items()]
        return ContactPage(now_ms - self.started_ms, reports) if self.answers else None


class Leader:
    """Runs the rounds for three members. `till` is forgotten after an hour, and `shop` never."""

    def __init__(self) -> None:
        self.forgetting = Forgetting()
        self.edges = {"till": edge(3_600), "shop": edge(0)}
        self.members = [Member(), Member(), Member()]
        self.now_ms = self.questions = 0
        self.forgetting.on_rows(self.edges, 0)

    def run(self, length_ms: int) -> list[str]:
        """Let time pass, and return the edges that were forgotten."""
        forgotten = []
        for _ in range(length_ms // ROUND_MS):
            self.now_ms += ROUND_MS
            for member in self.members:
                member.heard_ms |= dict.fromkeys(member.alive, self.now_ms)
            self.forgetting.on_rows(self.edges, self.now_ms)
            if self.forgetting.is_due(self.edges, self.now_ms):
                self.questions += 1
                answers = [member.contacts(self.now_ms) for member in self.members]
                for name in self.forgetting.decide(self.edges, answers, self.now_ms):
                    del self.edges[name]
                    forgotten.append(name)
        return forgotten


def test_edge_is_forgotten_two_rounds_after_its_time() -> None:
    leader = Leader()
    leader.members[2].alive.add("till")
    assert leader.run(HOUR_MS // 2) == []
    leader.members[2].alive.clear()
    assert leader.run(HOUR_MS + ROUND_MS) == []
    assert leader.run(ROUND_MS) == ["till"]
    assert leader.run(10 * HOUR_MS) == []


def test_edge_that_reports_to_any_member_is_kept_and_costs_one_question_an_hour() -> None:
    leader = Leader()
    leader.members[2].alive.add("till")
    assert leader.run(10 * HOUR_MS) == []
    assert leader.questions == 10


def test_nothing_is_forgotten_while_a_member_does_not_answer() -> None:
    leader = Leader()
    leader.members[1].answers = False
    assert leader.run(10 * HOUR_MS) == []
    leader.members[1].answers = True
    assert leader.run(2 * ROUND_MS) == []
    leader.members[1].answers = False
    assert leader.run(ROUND_MS) == []
    leader.members[1].answers = True
    assert leader.run(2 * ROUND_MS) == []
    assert leader.run(ROUND_MS) == ["till"]


def test_nothing_is_forgotten_without_any_answer() -> None:
    leader = Leader()
    leader.members.clear()
    assert leader.run(2 * HOUR_MS) == []


def test_restart_of_a_member_begins_the_time_anew() -> None:
    leader = Leader()
    leader.members[1].alive.add("till")
    leader.run(HOUR_MS - ROUND_MS)
    leader.members[1] = Member(started_ms=leader.now_ms)  # its contact with `till` is lost
    assert leader.run(HOUR_MS + ROUND_MS) == []
    assert leader.run(ROUND_MS) == ["till"]


def test_edges_have_time_to_report_after_all_members_were_paused() -> None:
    leader = Leader()
    assert leader.run(HOUR_MS) == []  # `till` is overdue for the first time
    leader.now_ms += 10 * HOUR_MS
    assert leader.run(2 * ROUND_MS) == []
    leader.members[0].alive.add("till")
    assert leader.run(HOUR_MS) == []


def test_new_or_changed_edge_gets_its_whole_time() -> None:
    leader = Leader()
    leader.run(HOUR_MS - ROUND_MS)
    leader.edges |= {"till": edge(3_600, version=2), "new": edge(3_600)}
    assert leader.run(HOUR_MS + 2 * ROUND_MS) == []
    assert leader.run(ROUND_MS) == ["till", "new"]
