"""Checkers accept good and harmless histories, and reject bad ones. The histories were written by
hand.
"""

from dataclasses import replace
from inspect import unwrap

import pytest

from tests.simulator.checkers import CHECKERS, VIOLATIONS_MAX, Checker, check, figures
from tests.simulator.history import FaultEffect, Issued, Listing, Measured, Record
from tests.simulator.tests.checkers import (
    availability_histories,
    fork_histories,
    read_histories,
    store_histories,
    watch_histories,
    write_histories,
)
from tests.simulator.tests.checkers.record_builders import (
    BLUE,
    RED,
    acked,
    delete,
    ended,
    invoked,
    position,
    put,
    row,
    state,
    version,
    was_read,
)

HISTORIES = (
    availability_histories,
    fork_histories,
    store_histories,
    read_histories,
    watch_histories,
    write_histories,
)
BAD = [bad for module in HISTORIES for bad in module.BAD]
HARMLESS = [history for module in HISTORIES for history in module.HARMLESS]

GOOD: list[Record] = [
    invoked(1, put(RED)),
    Issued(11, "n1", version(1), put(RED)),
    acked(1, 1),
    was_read(RED, 1),
    invoked(2, delete()),
    Issued(21, "n1", version(2), delete()),
    acked(2, 2),
    was_read("", 2),
    invoked(3, put(BLUE), put(RED, key="6b32")),
    Issued(31, "n1", version(3), put(BLUE)),
    Issued(31, "n1", version(4), put(RED, key="6b32")),
    acked(3, 3, 4),
    was_read(BLUE, 3),
    invoked(4, put("c3" * 12)),
    ended(4, "refused"),
    state("n1", row(BLUE, 3), row(RED, 4, "6b32"), log=(position(3), position(4, "6b32"))),
    state("n2", row(BLUE, 3), row(RED, 4, "6b32"), log=(position(3), position(4, "6b32"))),
]


def test_good_history_has_no_violation() -> None:
    assert check(GOOD) == []


@pytest.mark.long
@pytest.mark.parametrize(
    ("checker", "text", "history"), BAD, ids=lambda value: getattr(value, "__name__", None)
)
def test_checker_rejects_a_bad_history(checker: Checker, text: str, history: list[Record]) -> None:
    violations = list(checker(history))
    assert violations, "the checker accepts the history"
    assert any(text in str(violation) for violation in violations), violations
    assert set(map(str, violations)) <= set(map(str, check(history)))


@pytest.mark.long
@pytest.mark.parametrize("history", HARMLESS)
def test_checkers_accept_a_harmless_history(history: list[Record]) -> None:
    assert check(history) == []


def test_every_checker_has_a_bad_history() -> None:
    assert {checker for checker, _, _ in BAD} == set(map(unwrap, CHECKERS))


def test_checker_reports_only_the_first_violations() -> None:
    history: list[Record] = [invoked(write, put(RED)) for write in range(1_000)]
    assert len(check(history)) == VIOLATIONS_MAX


def test_figures_contain_staleness_and_measurements() -> None:
    history: list[Record] = [
        invoked(1, put(RED)),
        acked(1, 5),
        replace(was_read(RED, 5), at_ns=16),
        invoked(2, put(BLUE)),
        acked(2, 6),
        invoked(3, put(RED)),
        acked(3, 7),
        invoked(4, put(BLUE)),
        ended(4, "unknown"),
        # This read returned the first value, 2 ms after the second value was acknowledged.
        replace(was_read(RED, 5), at_ns=2_000_025),
        replace(was_read(RED, 7), at_ns=9_000_000),
        FaultEffect(1, "cut", "", ""),
        FaultEffect(2, "cut", "", ""),
        Measured(3, "", "entries", 4, 0),
        Measured(5, "", "entries", 3, 0),
        Listing(6, 5, 1, "n1", 0, "aa", "", (), is_whole=True),
    ]
    found = figures(history)
    assert found.endings == {"acked": 3, "unknown": 1}
    assert (found.reads, found.listings, found.stale_reads, found.stale_ms_max) == (3, 1, 1, 2.0)
    assert (found.faults, found.total("entries"), found.total("nothing")) == ({"cut": 2}, 7, 0)
    assert figures([]).stale_ms_p99 == 0
