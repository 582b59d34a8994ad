"""Histories of watchers, written by hand: bad ones, and harmless ones that look similar."""

from dataclasses import replace

from tests.simulator.checkers.expiry import check_watched_expiries_are_on_time
from tests.simulator.checkers.invented_values import check_nothing_invented
from tests.simulator.checkers.run_coverage import check_run_exercised_enough
from tests.simulator.checkers.watches import (
    check_atomic_writes_are_one_group,
    check_skips_have_a_reason,
    check_watched_versions_rise,
    check_watched_writes_are_in_order,
    check_watchers_end_with_the_stored_keys,
    check_watchers_miss_no_write,
)
from tests.simulator.history import (
    Expected,
    Record,
    Watched,
    WatchEvent,
    WatchFinished,
    WatchOpened,
)
from tests.simulator.tests.checkers.record_builders import (
    BLUE,
    EXPIRES_MS,
    KEY,
    NAMESPACE,
    ONE_EXPIRING,
    ONE_PUT,
    PUT_AND_DELETE,
    RED,
    STAMP,
    Bad,
    acked,
    invoked,
    put,
    row,
    state,
    version,
    was_read,
)

OTHER = "6b32"
NEXT_TERM = version(9, term=2)


def opened(node: str = "n1", prefix: str = "") -> WatchOpened:
    return WatchOpened(1, 1, node, NAMESPACE, prefix)


def event(kind: str, stamp: int, key: str = KEY) -> WatchEvent:
    return WatchEvent(kind, key, version(stamp))


def got(*events: WatchEvent, clock_ms: int = 0) -> Watched:
    return Watched(100, 1, events, clock_ms=clock_ms, clock_ms_max=clock_ms)


def listed(stamp: int, key: str = KEY) -> Watched:
    return replace(got(event("put", stamp, key)), has_position=False)


READY = Watched(2, 1, (WatchEvent("ready"),))  # before all writes
RESET = Watched(100, 1, (WatchEvent("reset"),), has_position=False)
FINISHED = WatchFinished(200, 1)
START: list[Record] = [opened(), READY]
PUT_5, PUT_6, OTHER_6 = got(event("put", 5)), got(event("put", 6)), got(event("put", 6, OTHER))
TWO_PUTS: list[Record] = [*ONE_PUT, invoked(2, put(BLUE)), acked(2, 6)]
TWO_KEYS: list[Record] = [*ONE_PUT, invoked(2, put(BLUE, OTHER)), acked(2, 6)]
TWO_LEADERS: list[Record] = [
    *ONE_PUT,
    invoked(2, put(BLUE, OTHER)),
    replace(acked(2), versions=(NEXT_TERM,)),
    *START,
    got(WatchEvent("put", OTHER, NEXT_TERM)),
    PUT_5,
]
ATOMIC: list[Record] = [
    invoked(1, replace(put(RED), is_atomic=True), replace(put(BLUE, OTHER), is_atomic=True)),
    acked(1, 6, 6),
]
SKIPPED_5 = got(event("skipped", 5))
ALL_HISTORY: list[Record] = [
    Expected((), 0, keeps_history=True),
    was_read(BLUE, 6),
    state("n1", row(BLUE, 6)),
]
EXPIRED = event("expired", STAMP)
EXPIRING_STATE = replace(
    state("n1", replace(row(RED, STAMP), expires_at_s=EXPIRES_MS // 1_000)), clock_ms=EXPIRES_MS
)
EXPECTS_WATCHING: list[Record] = [
    *ONE_PUT,
    was_read(RED, 5),
    state("n1", row(RED, 5)),
    Expected((), 1, changes_min=1),
]

BAD: list[Bad] = [
    (check_watched_versions_rise, "after `put`", [*START, PUT_6, PUT_5]),
    (check_watched_versions_rise, "after `put`", [opened(), listed(6), got(event("delete", 5))]),
    (check_watched_versions_rise, "after `put`", [*START, PUT_6, got(event("expired", 5))]),
    (check_watched_versions_rise, "after `expired`", [*START, got(event("expired", 5)), PUT_5]),
    (check_watched_versions_rise, "second time", [*START, PUT_5, opened("n2"), PUT_5]),
    (check_watched_versions_rise, "second time", [opened(), listed(5), SKIPPED_5]),
    (check_watched_writes_are_in_order, "after version", [*START, OTHER_6, PUT_5]),
    (check_watched_writes_are_in_order, NEXT_TERM, TWO_LEADERS),
    (check_watchers_miss_no_write, "missed write 1", [*TWO_KEYS, *START, OTHER_6]),
    (check_watchers_miss_no_write, "missed write 1", [*TWO_PUTS, *START, PUT_6, RESET]),
    (check_watchers_miss_no_write, "missed write 2", [*TWO_PUTS, *START, PUT_5, FINISHED]),
    (check_watchers_miss_no_write, "missed write 1", [*ATOMIC, *START, OTHER_6, FINISHED]),
    (check_skips_have_a_reason, "nothing replaced it", [*ONE_PUT, *START, SKIPPED_5]),
    (check_skips_have_a_reason, "must have it", [*TWO_PUTS, *ALL_HISTORY, *START, SKIPPED_5]),
    (
        check_watchers_end_with_the_stored_keys,
        "readers of n1 see None",
        [*PUT_AND_DELETE, *START, PUT_5, got(event("skipped", 6)), FINISHED, state("n1")],
    ),
    (
        check_watchers_end_with_the_stored_keys,
        "ends with version None",
        [*ONE_PUT, *START, PUT_5, RESET, FINISHED, state("n1", row(RED, 5))],
    ),
    (
        check_watchers_end_with_the_stored_keys,
        "readers of n1 see None",
        [*ONE_EXPIRING, *START, got(event("put", STAMP)), FINISHED, EXPIRING_STATE],
    ),
    (
        check_watched_expiries_are_on_time,
        "1 ms too early",
        [*ONE_EXPIRING, *START, got(EXPIRED, clock_ms=EXPIRES_MS - 1)],
    ),
    (
        check_watched_expiries_are_on_time,
        "1001 ms after its expiry",
        [*ONE_EXPIRING, *START, got(event("put", STAMP), clock_ms=EXPIRES_MS + 1_001)],
    ),
    (check_atomic_writes_are_one_group, "apart", [*ATOMIC, *START, PUT_6, OTHER_6]),
    (
        check_atomic_writes_are_one_group,
        "with another write",
        [*TWO_KEYS, *START, got(event("put", 5), event("put", 6, OTHER))],
    ),
    (
        check_nothing_invented,
        "no client wrote",
        [*ONE_PUT, *START, got(replace(event("put", 5), content=BLUE))],
    ),
    (
        check_run_exercised_enough,
        "no effect: watched changes",
        [*EXPECTS_WATCHING, opened(), listed(5)],
    ),
    (
        check_run_exercised_enough,
        "no effect: resumed watches",
        [*EXPECTS_WATCHING, *START, PUT_5, opened("n2"), RESET, listed(5), READY],
    ),
]

HARMLESS: list[list[Record]] = [
    # A watcher resumes at another node.
    [*EXPECTS_WATCHING, *START, opened("n2"), PUT_5],
    # After a reset, a node that is behind lists an older version.
    [*TWO_PUTS, *START, PUT_5, PUT_6, RESET, listed(5), PUT_6, FINISHED, state("n1", row(BLUE, 6))],
    # The first state is in the order of keys, and has only the newest version of each.
    [*TWO_KEYS, opened(), listed(6, OTHER), listed(5), FINISHED],
    [*TWO_PUTS, opened(), listed(6), FINISHED],
    # A write of a key with another prefix, and one that a reset has replaced.
    [*TWO_KEYS, opened(prefix=OTHER), READY, OTHER_6, FINISHED],
    [*TWO_PUTS, *START, PUT_5, RESET],
    # A node without history skips a replaced write, even in an atomic write.
    [*TWO_PUTS, *START, SKIPPED_5, PUT_6, FINISHED],
    [*ATOMIC, invoked(2, put("c3" * 12)), acked(2, 7), *START, SKIPPED_5, OTHER_6],
    [*ATOMIC, *START, got(event("put", 6), event("put", 6, OTHER)), FINISHED],
    # A value expires, and the watcher gets that or may be about to.
    [
        *ONE_EXPIRING,
        *START,
        got(event("put", STAMP)),
        got(EXPIRED, clock_ms=EXPIRES_MS),
        FINISHED,
        EXPIRING_STATE,
    ],
    [*ONE_EXPIRING, *START, got(event("put", STAMP)), WatchFinished(200, 1, 500), EXPIRING_STATE],
]
