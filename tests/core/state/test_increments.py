"""The leader turns an increment into a put of the sum."""

import pytest
from msgspec import structs

from kvp2p.core.data.operations import Condition
from kvp2p.core.data.row import row_expires_at
from kvp2p.core.limits import COUNTER_MAX
from kvp2p.core.wire.operation_codec import (
    decode_operations,
    decode_outcome,
    encode_operations,
    encode_outcome,
)
from tests.core.harness import SPACE, all_rows
from tests.core.logs import Log, atomic
from tests.core.lost_rows import lose_row
from tests.core.state.judging import increment


def row_of(log: Log) -> bytes:
    with log.store.read() as txn:
        return txn.row(SPACE, b"n") or b""


def test_each_increment_sees_the_earlier_ones_of_its_group() -> None:
    log = Log()
    log.put(b"n", b"40\n")
    unmet = structs.replace(increment(), condition=Condition.ABSENT)
    mixed = (increment(b"new", -3), *atomic(a=b"x"), increment())
    outcomes = log.group((increment(),), (unmet,), mixed)
    assert [outcome.sums for outcome in outcomes] == [(41,), (), (-3, 42)]
    assert row_of(log)[48:] == b"42"
    log.delete(b"n")
    assert log.outcome(increment()).sums == (1,)


def test_counter_keeps_its_expiry_and_then_begins_again() -> None:
    log = Log()
    log.write(increment(expires_in=1))
    end = row_expires_at(row_of(log))
    log.clock_ms = end * 1_000 - 1
    assert log.outcome(increment(expires_in=9)).sums == (2,)
    assert row_expires_at(row_of(log)) == end
    log.clock_ms += 2
    assert log.outcome(increment(expires_in=9)).sums == (1,)
    assert row_expires_at(row_of(log)) == end + 9


@pytest.mark.parametrize(
    "value", [b"", b"1.5", b"1_0", b"one", b"9" * 16, b"%d" % COUNTER_MAX, b"1" * 100]
)
def test_write_is_refused_if_the_value_or_the_sum_is_no_counter(value: bytes) -> None:
    log = Log()
    (log.put if len(value) < 100 else log.put_large)(b"n", value)
    before = all_rows(log.store)
    assert log.outcome(increment(b"other"), increment()).code == "not_a_counter"
    assert all_rows(log.store) == before


@pytest.mark.parametrize("amount", [b"1", b"x" * 17])
def test_invalid_amount_of_a_faulty_peer_is_refused(amount: bytes) -> None:
    assert Log().outcome(structs.replace(increment(), value=amount)).code == "bad_request"


def test_lost_counter_does_not_begin_again() -> None:
    log = Log()
    log.put(b"n", b"1")
    lose_row(log.store, SPACE, b"n")
    assert log.outcome(increment()).code == "unavailable"


def test_increments_and_their_sums_pass_the_wire_unchanged() -> None:
    sent = (increment(b"low", -COUNTER_MAX), increment(b"high", COUNTER_MAX))
    outcome = Log().outcome(*decode_operations(encode_operations(sent)))
    assert decode_outcome(encode_outcome(outcome)).sums == (-COUNTER_MAX, COUNTER_MAX)
