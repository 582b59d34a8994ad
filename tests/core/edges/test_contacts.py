"""Pages of contacts, the newest report of each edge, and which edges are forgotten."""

from dataclasses import dataclass, field

from kvp2p.core.data.edges import EdgeRow
from kvp2p.core.data.sites import NO_RIGHTS
from kvp2p.core.edges.connection import MS
from kvp2p.core.edges.contacts import (
    ROUND_MS,
    ContactPage,
    Forgetting,
    LastReport,
    newest_reports,
    page_of,
)
from kvp2p.core.edges.messages import EdgeReport
from kvp2p.core.edges.publisher.directory import KnownEdge
from kvp2p.core.edges.publisher.machine import Contact
from kvp2p.core.ids import VERSION_ZERO, Version

HOUR_MS = 3_600_000


def report(
    name: str, clock_ms: int = 0, *, age_ms: int = 0, instance: bytes = b"aaaa", first_ms: int = 0
) -> LastReport:
    return LastReport(name, instance, first_ms, clock_ms, age_ms, 0, "n1", "1.0", "", 0)


def newest(*reports: LastReport) -> LastReport:
    """Return what counts if each report is at another member. Their order must not matter."""
    pages = [ContactPage(0, [report]) for report in reports]
    assert newest_reports(pages) == newest_reports(reversed(pages))
    return newest_reports(pages)["till"]


def test_pages_continue_after_a_name_even_if_that_edge_is_gone() -> None:
    key = (1, bytes(32))
    contacts = {
        name: Contact(
            EdgeReport(name, b"aaaa", 90, VERSION_ZERO, 7, "n1", "1.0", "x", key), 4 * MS, 80
        )
        for name in "dcba"
    }
    first = page_of(contacts, "", 2, MS, 10 * MS)
    assert (first.listened_ms, first.has_more) == (9, True)
    assert first.reports == [
        LastReport(name, b"aaaa", 80, 90, 6, 7, "n1", "1.0", "x", 0, key=key) for name in "ab"
    ]
    del contacts["a"], contacts["b"]
    second = page_of(contacts, "b", 2, MS, 10 * MS)
    assert ([report.name for report in second.reports], second.has_more) == (["c", "d"], False)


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
        self.forgetting.is_due(self.edges, 0)

    def run(self, length_ms: int) -> list[str]:
        """Let time pass, and return the edges that were forgotten."""
        forgotten = []
        for _ in range(length_ms // ROUND_MS):
            self.now_ms += ROUND_MS
            for member in self.members:
                member.heard_ms |= dict.fromkeys(member.alive, self.now_ms)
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
