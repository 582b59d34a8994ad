"""Neither a hostile rule nor a hostile context makes an evaluation take long."""

import json
import weakref

import pytest

from kvp2p.core.flags import why_not_a_flag
from kvp2p.http.gateway.flags import evaluation
from kvp2p.http.gateway.flags.evaluation import FLAGS_CACHED_SECONDS, Flag, FlagCache
from kvp2p.http.gateway.flags.rule_values import parse_value
from tests.core.data.samples import flag
from tests.fuzz.flag_costs import costs_of, excesses
from tests.http.flags.rig import HOSTILE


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
