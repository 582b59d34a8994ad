"""`kvp2p leader journal` lets the newest row of a key win, in whichever journal it is."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from kvp2p.cli.commands.journal import _Winners
from kvp2p.client.admin_documents import JournalRow


@dataclass(eq=False)
class Journal:
    name: str
    rows: list[JournalRow]

    def steps(self) -> list[Journal]:
        return [self]  # of a step, only its rows are read


def row(key: str | None, stamp: int, result: str = "wins", term: int = 1) -> JournalRow:
    return JournalRow(
        id="",
        time_ms=0,
        kind="key",
        namespace_id="a",
        namespace="a",
        key=key,
        deleted=result == "present",
        version=f"{term:08x}{stamp:016x}{0:016x}",
        result=result,
        reason="",
    )


def results(*rows_of_each: list[JournalRow]) -> list[list[str]]:
    journals: list[Any] = [Journal(f"n{at}", rows) for at, rows in enumerate(rows_of_each)]
    winners = _Winners(journals)
    return [[winners.judged(one, each).result for each in one.rows] for one in journals]


def test_row_with_the_later_stamp_wins_whatever_its_term_and_its_journal() -> None:
    first, second = [row("k", 1, term=9), row("l", 3)], [row("k", 2)]
    assert results(first, second) == [["superseded", "wins"], ["wins"]]


def test_complete_copy_of_a_large_value_wins_against_an_incomplete_one() -> None:
    assert results([row("k", 1, "incomplete")], [row("k", 1)]) == [["superseded"], ["wins"]]


def test_namespace_that_another_journal_has_deleted_does_not_come_back() -> None:
    created, deleted = [row(None, 1), row("k", 2)], [row(None, 3, "present")]
    assert results(created, deleted) == [["superseded", "superseded"], ["present"]]
