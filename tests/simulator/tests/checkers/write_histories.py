"""Bad and harmless histories of writes: repeated writes, log positions, coverage."""

from tests.simulator.checkers.bounds import check_bounds_hold
from tests.simulator.checkers.log_positions import check_stamps_grow, check_terms_have_one_leader
from tests.simulator.checkers.repeated_writes import check_writes_are_applied_once
from tests.simulator.checkers.run_coverage import check_run_exercised_enough
from tests.simulator.checkers.serializability import check_serializability
from tests.simulator.history import Expected, FaultEffect, Issued, Measured, Record
from tests.simulator.tests.checkers.record_builders import (
    BLUE,
    LATER,
    ONE_PUT,
    RED,
    Bad,
    acked,
    both,
    ended,
    invoked,
    put,
    row,
    version,
    was_read,
)

FIRST_UNKNOWN: list[Record] = [invoked(1, put(RED)), ended(1, "unknown")]
RIVALS: list[Record] = [
    Issued(2, "n1", version(5, 2), put(RED)),
    Issued(3, "n2", version(6, 2), put(BLUE)),
]
FULL_RUN: list[Record] = [*ONE_PUT, was_read(RED, 5), FaultEffect(3, "cut", "", "n1 from n2")]

BAD: list[Bad] = [
    # `test_serializability.py` has more histories for this checker.
    (check_serializability, "same version", [*ONE_PUT, invoked(2, put(BLUE)), acked(2, 5)]),
    (
        check_writes_are_applied_once,
        f"again at {version(6)}",
        [*ONE_PUT, was_read(RED, 5), was_read(RED, 6)],
    ),
    (
        check_writes_are_applied_once,
        f"was applied at position {version(5)}",
        [*ONE_PUT, Issued(1, "n1", version(5), put(RED)), Issued(2, "n1", version(7), put(RED))],
    ),
    (
        check_stamps_grow,
        f"n1 issued {version(6)}",
        [Issued(1, "n1", version(7), put(RED)), Issued(2, "n1", version(6), put(BLUE))],
    ),
    (
        check_terms_have_one_leader,
        "n1 and n2 both led in term 2",
        RIVALS,
    ),
    (
        check_bounds_hold,
        "the limit is 10",
        [Measured(1, "n1", "writes in the queue", 11, 10)],
    ),
    # These runs tested too little.
    (check_run_exercised_enough, "slow harness: 1 acked writes", [*FULL_RUN, Expected((), 2)]),
    (
        check_run_exercised_enough,
        "idle harness: no effect: stall",
        [*FULL_RUN, Expected(("stall",), 1)],
    ),
    (check_run_exercised_enough, "no effect: acked writes", [*FIRST_UNKNOWN, Expected((), 1)]),
    (check_run_exercised_enough, "no effect: reads", [*ONE_PUT, Expected((), 1)]),
    (check_run_exercised_enough, "no state of a store", [*FULL_RUN, Expected((), 1)]),
]

HARMLESS: list[list[Record]] = [
    # Two epochs may have the same term.
    [RIVALS[0], Issued(3, "n2", version(6, 2)[:24] + LATER, put(BLUE))],
    # The second write has the same content as the first. So this content at two positions does not
    # show that a write was applied twice.
    [*ONE_PUT, was_read(RED, 5), invoked(2, put(RED)), acked(2, 6), was_read(RED, 6)],
    # A node may issue smaller stamps after its disk was replaced by an older one. So may the
    # leader of a later term.
    [Issued(1, "n1", version(7), put(RED)), Issued(2, "n1", version(6), put(BLUE), disk=1)],
    [Issued(1, "n1", version(7), put(RED)), Issued(2, "n2", version(6, 2), put(BLUE))],
    [Measured(1, "n1", "writes in the queue", 10, 10), Measured(1, "", "entries", 10_000, 0)],
    [*FULL_RUN, Expected(("cut",), 1), *both(row(RED, 5))],
]
