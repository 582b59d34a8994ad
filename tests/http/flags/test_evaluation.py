"""Neither a hostile rule nor a hostile context makes an evaluation take long."""

import json
import weakref
from typing import Any

import pytest

from kvp2p.core.flags import why_not_a_flag
from kvp2p.http.gateway.flags import evaluation
from kvp2p.http.gateway.flags.evaluation import FLAGS_CACHED_SECONDS, Flag, FlagCache
from kvp2p.http.gateway.flags.rule_values import parse_value
from tests.core.data.test_flags import DEEP, X, around_quotes, flag
from tests.fuzz.flag_costs import costs_of, excesses

ITEM = {"var": ""}
SO_FAR = {"var": "accumulator"}
HOSTILE: dict[str, Any] = {
    "escapes": around_quotes("cat"),
    "ids": {"in": [X, [f"{number:036}" for number in range(800)]]},
    "a text that doubles": {"reduce": [X, {"cat": [SO_FAR, SO_FAR]}, "a"]},
    "a list that doubles": {"reduce": [X, {"merge": [SO_FAR, SO_FAR]}, 1]},
    "a tree that doubles": {"reduce": [[1] * 100, [SO_FAR, SO_FAR], 1]},
    "a deep list": {"reduce": [X, [SO_FAR], 1]},
    "near matches": {"in": ["0" * 90 + "100", {"cat": [X, X, X]}]},
    "deep constants": {"merge": [DEEP] * 46},
    "copies as the result": {"if": [[X] * 60]},
    "copies as text": {"cat": [[X] * 60]},
    "many copies": {"cat": [[X] * 2_000]},
    "copies of copies": {"cat": {"map": [{"map": [X, [ITEM] * 20]}, [ITEM] * 20]}},
    "a constant for each item": {"cat": {"map": [X, [1.5] * 2_000]}},
    "a search for each item": {"some": [X, {"in": [ITEM, list(range(2, 4_000))]}]},
    "a test for each item": {"some": [X, {"starts_with": [ITEM, "b"]}]},
    "copies for a test": {"starts_with": [[X] * 60, "b"]},
    "a split for each item": {"some": [X, {"fractional": [ITEM, [False]]}]},
    "comparisons": {"all": [X, {"==": [ITEM, ITEM]}]},
    "huge numbers": {"cat": [{"map": [X, {"*": [ITEM, "1e280"]}]}] * 4},
    "versions": {"or": [{"sem_ver": [X, "<", X]}] * 30},
}


@pytest.mark.long
@pytest.mark.parametrize("name", HOSTILE)
def test_hostile_rule_costs_what_is_counted(name: str) -> None:
    assert not why_not_a_flag(b"k", flag(HOSTILE[name]))
    for attribute in ([1] * 4_000, [1e300, 1e-300, []] * 400, "0" * 7_900 + "2d"):
        assert not excesses(costs_of(HOSTILE[name], attribute))


def test_rule_over_its_steps_fails_only_for_the_large_context() -> None:
    compiled = Flag(b"k", flag({"if": [HOSTILE["a text that doubles"], "on"]}))
    assert json.loads(compiled.evaluate(parse_value(b'{"x": [1, 2]}'))[1])["value"] is True
    status, answer = compiled.evaluate({"x": [1.0] * 25})
    assert (status, b"over 20000 steps" in answer) == (400, True)


def test_cache_drops_unused_flags_and_keeps_its_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    cache, row = FlagCache(), bytes(64)
    used, unused = (weakref.ref(cache.flag(key, row)) for key in (b"used", b"unused"))
    for sweep in range(2):
        cache.drop_unused(sweep * FLAGS_CACHED_SECONDS)
        assert cache.flag(b"used", row) is used()
    assert unused() is None
    monkeypatch.setattr(evaluation, "FLAGS_CACHED_BYTES_MAX", 10_000)
    flags = [weakref.ref(cache.flag(b"%d" % number, row)) for number in range(100)]
    assert 0 < sum(kept.memory_bytes() for found in flags if (kept := found())) <= 10_000
