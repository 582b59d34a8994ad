"""Neither a hostile rule nor a hostile context makes an evaluation take long."""

import json
import time
from typing import Any

import pytest

from kvp2p.core.limits import FLAG_CONTEXT_BYTES_MAX
from kvp2p.server.gateway.flags.evaluation import Flag
from tests.core.data.test_flags import DEEP, X, flag

ITEM = {"var": ""}
HOSTILE = {
    "deep constants": {"merge": [DEEP] * 46},
    "copies as the result": {"if": [[X] * 60]},
    "copies as text": {"cat": [[X] * 60]},
    "many copies": {"cat": [[X] * 2_000]},
    "copies of copies": {"cat": {"map": [{"map": [X, [ITEM] * 20]}, [ITEM] * 20]}},
    "a constant for each item": {"cat": {"map": [X, [1.5] * 2_000]}},
    "a search for each item": {"some": [X, {"in": [ITEM, list(range(2, 4_000))]}]},
    "Python for each item": {"some": [X, {"starts_with": [ITEM, "b"]}]},
    "copies for Python": {"starts_with": [[X] * 60, "b"]},
    "a split for each item": {"some": [X, {"fractional": [ITEM, [False]]}]},
    "comparisons in Python": {"all": [X, {"==": [ITEM, ITEM]}]},
    "huge numbers": {"cat": [{"map": [X, {"*": [ITEM, "1e280"]}]}] * 4},
    "versions": {"or": [{"sem_ver": [X, "<", X]}] * 30},
}


@pytest.mark.slow
@pytest.mark.parametrize("name", HOSTILE)
def test_hostile_rule_ends_soon_with_any_context(name: str) -> None:
    began_s = time.thread_time()
    compiled = Flag(b"k", flag(HOSTILE[name]))
    times_s = [time.thread_time() - began_s]
    for size in (100, 1_000, FLAG_CONTEXT_BYTES_MAX):
        values: list[Any] = [
            [1] * (size // 2),
            [1e18, 1e-300] * (size // 12),
            [10**300] * (size // 300),
            [[]] * (size // 3),
        ]
        for value in (*values, "1.0.0-" + "a." * (size // 2) + "a"):
            began_s = time.thread_time()
            assert b"PARSE_ERROR" not in compiled.evaluate({"x": value}, size)[1]
            times_s.append(time.thread_time() - began_s)
    assert max(times_s) < 0.5  # several of them take seconds without the limits


def test_rule_over_its_steps_fails_only_for_the_large_context() -> None:
    compiled = Flag(b"k", flag({"if": [HOSTILE["a search for each item"], "on"]}))
    assert json.loads(compiled.evaluate({"x": [1, 2]}, 20)[1])["value"] is True
    status, answer = compiled.evaluate({"x": [1] * 100}, 220)
    assert (status, b"over 20000 steps" in answer) == (400, True)
