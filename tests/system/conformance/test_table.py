"""The tables of kvp2p/docs/reference/compatibility.md are made from the tested cases."""

from pathlib import Path

from tests.system.conformance.case import Case
from tests.system.conformance.table import BEGIN, CLIENTS, END, SAME, markdown, put_into

ROOT = Path(__file__).resolve().parents[3]
CASES = [case for groups in CLIENTS.values() for cases in groups.values() for case in cases]


def test_table_has_a_row_for_each_case() -> None:
    rows = [
        line
        for line in markdown().splitlines()
        if line.startswith("| ") and not line.startswith(("| **", "| ---"))
    ]
    assert len(rows) == len(CASES) + len(CLIENTS)
    assert len([row for row in rows if row.endswith(f"| {SAME} |")]) == len(
        [case for case in CASES if not case.kvp2p]
    )


def test_names_of_cases_are_unique() -> None:
    assert len({case.name for case in CASES}) == len(CASES)


def test_table_shows_the_message_of_a_failing_case() -> None:
    failing = Case(name="a", behaviour="b", does="c", throws="no | yes")
    assert (failing.shown, failing.expected) == ("`no | yes`", {"throws": "no | yes"})


def test_new_table_replaces_the_old_one() -> None:
    assert (
        put_into(f"before\n{BEGIN}\nold\n{END}\nafter\n")
        == f"before\n{BEGIN}\n{markdown()}{END}\nafter\n"
    )
