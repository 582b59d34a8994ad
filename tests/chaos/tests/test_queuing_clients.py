"""The check of queued writes, on answers and stores written by hand."""

import pytest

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
