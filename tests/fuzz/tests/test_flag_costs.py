"""Random hostile flags stay within their counted cost, and the fuzzer notices if they do not."""

import pytest

from kvp2p.http.gateway.flags import operators
from tests.fuzz.flag_costs import costs_of_seed, excesses

pytestmark = pytest.mark.long


@pytest.mark.exhaustive
def test_random_flags_take_the_time_and_memory_that_are_counted() -> None:
    assert {seed: found for seed in range(150) if (found := excesses(costs_of_seed(seed)))} == {}


def test_operator_that_does_not_pay_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(operators.OPERATORS, "!==", lambda values, _: bool(repr(values)))
    assert any(excesses(costs_of_seed(seed)) for seed in range(2_000))
