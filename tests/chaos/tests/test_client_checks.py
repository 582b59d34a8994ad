"""The clients of a chaos run find wrong values, counters and sales in answers written by hand."""

import pytest

from tests.chaos.clients.bucket_clients import KeyHistory, value_of
from tests.chaos.clients.namespace_commands import CounterHistory
from tests.chaos.clients.queuing_clients import (
    QUEUED,
    REFUSED,
    TOTAL,
    UNANSWERED,
    Sale,
    Stored,
    judge_sales,
    judge_total,
)

THIRD = value_of("a", 3)


@pytest.mark.parametrize(
    ("value", "problem"),
    [
        (None, "is absent"),
        (THIRD[:-1], "no client has written"),
        (THIRD[:50] + value_of("a", 4)[50:], "no client has written"),
        (value_of("b", 3), "no client has written"),
        (value_of("a", 5), "no client has written"),
        (value_of("a", 4), "whose write was refused"),
        (value_of("a", 2), "value 2 after value 3"),
    ],
    ids=["absent", "short", "mixed", "of another key", "not sent", "refused", "older"],
)
def test_wrong_value_is_found(value: bytes | None, problem: str) -> None:
    history = KeyHistory("a")
    place = ("n1", 0)
    history.sent = 4
    history.refused = {4}
    assert history.judge(THIRD, 0, place) == ""
    assert problem in history.judge(value, history.shown[place], place)


SALES = (
    Sale("a", QUEUED),
    Sale("u", UNANSWERED),
    Sale("r", REFUSED),
    Sale("f", QUEUED, has_false_condition=True),
    Sale("b", QUEUED),
)
REJECTED = {"f": "rejected"}


@pytest.mark.parametrize(
    ("log", "failed", "kinds"),
    [
        ("ab", REJECTED, []),
        ("aub", REJECTED, []),
        ("abu", REJECTED, []),
        ("b", REJECTED, ["lost"]),
        ("ab", {}, ["lost"]),
        ("aab", REJECTED, ["doubled"]),
        ("auub", REJECTED, ["doubled"]),
        ("ba", REJECTED, ["reordered"]),
        ("arb", REJECTED, ["misreported"]),
        ("afb", REJECTED, ["misreported"]),
        ("ab", {"f": "unknown"}, ["misreported"]),
        ("a", {**REJECTED, "b": "rejected"}, ["misreported"]),
    ],
)
def test_sale_that_is_lost_doubled_reordered_or_misreported_is_found(
    log: str, failed: dict[str, str], kinds: list[str]
) -> None:
    stored = {key: Stored(log.count(key), str(position)) for position, key in enumerate(log)}
    assert [kind for kind, _ in judge_sales(SALES, stored, failed)] == kinds


@pytest.mark.parametrize(("total", "kinds"), [(1, ["lost"]), (2, []), (3, ["doubled"])])
def test_total_must_be_the_sum_of_the_sales(total: int, kinds: list[str]) -> None:
    stored = {"a": Stored(1, "1"), "b": Stored(1, "2"), TOTAL: Stored(total, "2")}
    assert [kind for kind, _ in judge_total(stored)] == kinds


def test_increment_that_is_lost_or_counts_twice_is_found() -> None:
    counter = CounterHistory()
    counter.possible = 4
    assert counter.judge(3, before=0) == counter.judge(1, before=0) == ""
    assert counter.judge(3, before=1) == "two increments have returned 3"
    assert "returned 2, not 4 to 4" in counter.judge(2, before=3)
    assert "returned 5, not 4 to 4" in counter.judge(5, before=3)
