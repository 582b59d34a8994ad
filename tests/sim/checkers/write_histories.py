"""Bad and harmless histories of writes: conditions, unknown outcomes, log positions, coverage."""

from dataclasses import replace

from kvp2p.sim.checkers.bounds import check_bounds_hold
from kvp2p.sim.checkers.conditional_writes import (
    check_conditions_held,
    check_refusals_were_right,
    check_versions_follow_real_time,
)
from kvp2p.sim.checkers.log_positions import check_stamps_grow, check_terms_have_one_leader
from kvp2p.sim.checkers.run_coverage import check_run_exercised_enough
from kvp2p.sim.checkers.unknown_outcomes import (
    check_no_write_applied_after_its_deadline,
    check_unknown_writes_are_atomic,
    check_writes_are_applied_once,
)
from kvp2p.sim.history import (
    Elected,
    Ended,
    Expected,
    FaultEffect,
    Invoked,
    Issued,
    Measured,
    Record,
    Requested,
)
from tests.sim.checkers.record_builders import (
    BLUE,
    ISSUER,
    KEY,
    LATER,
    ONE_EXPIRING,
    ONE_PUT,
    PUT_AND_DELETE,
    RED,
    Bad,
    acked,
    both,
    delete,
    ended,
    invoked,
    put,
    row,
    version,
    was_read,
)

GREEN = "c3" * 12
OTHER = "6b32"
DEADLINE_NS = 5_050_000_000


def only(condition: str, asked: Requested) -> Requested:
    """Return the operation with a condition: "absent", "present" or a version."""
    return replace(asked, condition=condition)


def unmet(write: int) -> Ended:
    """Return the record of a write that was refused because a condition did not hold."""
    return replace(ended(write, "refused"), code="precondition_failed")


def at(at_ns: int, write: int, *operations: Requested) -> Invoked:
    """Return a write that began at a given time."""
    return replace(invoked(write, *operations), at_ns=at_ns)


def later(record: Ended, at_ns: int) -> Ended:
    """Return the record with another time."""
    return replace(record, at_ns=at_ns)


def by(issuer: str, record: Ended, term: int = 1) -> Ended:
    """Return the same acknowledgement from a leader with another issuer."""
    return replace(
        record, versions=tuple(f"{term:08x}{one[8:24]}{issuer}" for one in record.versions)
    )


BULK = invoked(2, put(BLUE), put(GREEN, OTHER))
UNKNOWN_BULK: list[Record] = [*ONE_PUT, BULK, ended(2, "unknown")]
FIRST_UNKNOWN: list[Record] = [invoked(1, put(RED)), ended(1, "unknown")]
# n2 leads after n1, and replaces the value.
REPLACED: list[Record] = [*ONE_PUT, invoked(2, put(BLUE)), by(LATER, acked(2, 6), term=2)]
RIVALS: list[Record] = [
    Issued(2, "n1", ISSUER, 5, put(RED), term=2),
    Issued(3, "n2", LATER, 6, put(BLUE), term=2),
]
FULL_RUN: list[Record] = [*ONE_PUT, was_read(RED, 5), FaultEffect(3, "cut", "", "n1 from n2")]

BAD: list[Bad] = [
    # These writes were acknowledged, although their conditions did not hold.
    (
        check_conditions_held,
        "the condition 'absent'",
        [*ONE_PUT, invoked(2, only("absent", put(BLUE))), acked(2, 6)],
    ),
    (
        check_conditions_held,
        "the condition 'present'",
        [*PUT_AND_DELETE, invoked(3, only("present", put(BLUE))), acked(3, 7)],
    ),
    (
        check_conditions_held,
        f"the condition '{version(5)}'",
        [
            *ONE_PUT,
            invoked(2, put(BLUE)),
            acked(2, 6),
            invoked(3, only(version(5), delete())),
            acked(3, 7),
        ],
    ),
    (
        # A tombstone counts as no value, so a condition on its version never holds.
        check_conditions_held,
        "the key had the delete of",
        [*PUT_AND_DELETE, invoked(3, only(version(6), put(BLUE))), acked(3, 7)],
    ),
    (
        check_conditions_held,  # of two writes at the same time, only one can find the key absent
        "the condition 'absent'",
        [
            invoked(1, only("absent", put(RED))),
            at(11, 2, only("absent", put(BLUE))),
            acked(1, 5),
            acked(2, 6),
        ],
    ),
    (
        # The put began after the deadline of the delete, so the delete cannot have removed its
        # value.
        check_conditions_held,
        "the condition 'absent'",
        [
            *(invoked(1, delete()), ended(1, "unknown"), at(DEADLINE_NS + 100, 2, put(RED))),
            *(
                later(acked(2, 5), DEADLINE_NS + 110),
                at(DEADLINE_NS + 120, 3, only("absent", put(BLUE))),
            ),
            later(acked(3, 6), DEADLINE_NS + 130),
        ],
    ),
    (
        check_refusals_were_right,
        "which held from",
        [invoked(1, only("absent", put(RED))), unmet(1)],
    ),
    (
        check_refusals_were_right,
        "which held from",
        [*PUT_AND_DELETE, invoked(3, only("absent", put(BLUE))), unmet(3)],
    ),
    (
        check_refusals_were_right,
        "which held from",
        [*ONE_PUT, invoked(2, only("present", put(BLUE))), unmet(2)],
    ),
    (
        check_refusals_were_right,
        "which held from",
        [*ONE_PUT, invoked(2, only(version(5), delete())), unmet(2)],
    ),
    (
        check_versions_follow_real_time,
        "after write 1 was acknowledged",
        [invoked(1, put(RED)), acked(1, 9), invoked(2, put(BLUE, OTHER)), acked(2, 8)],
    ),
    # If a majority elects each leader, the next leader knows all acknowledged writes.
    (
        check_conditions_held,
        "the condition 'absent'",
        [Elected(1), *ONE_PUT, invoked(2, only("absent", put(BLUE))), by(LATER, acked(2, 6), 2)],
    ),
    (
        check_conditions_held,
        f"the condition '{version(5)}'",
        [Elected(1), *REPLACED, invoked(3, only(version(5), delete())), by(LATER, acked(3, 7), 3)],
    ),
    (
        check_refusals_were_right,
        "which held from",
        [Elected(1), *REPLACED, invoked(3, only("present", put(GREEN))), unmet(3)],
    ),
    (
        check_versions_follow_real_time,
        "after write 1 was acknowledged",
        [
            *(Elected(1), invoked(1, put(RED)), by(LATER, acked(1, 5), term=2)),
            *(invoked(2, put(BLUE)), acked(2, 6)),
        ],
    ),
    # In these histories, a write of unknown outcome was applied in part, too late or twice.
    (
        check_unknown_writes_are_atomic,
        "has only a part",
        [*UNKNOWN_BULK, *both(row(BLUE, 6))[:1], *both()[1:]],
    ),
    (check_unknown_writes_are_atomic, "has version None", [*UNKNOWN_BULK, *both(row(BLUE, 6))]),
    (
        check_unknown_writes_are_atomic,
        "has version 00000001",
        [*UNKNOWN_BULK, *both(row(RED, 5), row(GREEN, 7, OTHER))],
    ),
    (
        check_no_write_applied_after_its_deadline,
        "over write 2",
        [
            *FIRST_UNKNOWN,
            at(DEADLINE_NS + 11, 2, put(BLUE)),
            later(acked(2, 5), DEADLINE_NS + 20),
            was_read(RED, 6),
        ],
    ),
    (
        # The newer write has another key, and there are more writes between the late write and the
        # newer one.
        check_no_write_applied_after_its_deadline,
        "over write 3",
        [
            *(
                *FIRST_UNKNOWN,
                at(20, 2, put(BLUE)),
                acked(2, 3),
                at(DEADLINE_NS + 11, 3, put(BLUE, OTHER)),
            ),
            *(later(acked(3, 5), DEADLINE_NS + 20), at(DEADLINE_NS + 30, 4, put(GREEN, OTHER))),
            *(later(acked(4, 8), DEADLINE_NS + 40), was_read(RED, 6)),
        ],
    ),
    (
        check_writes_are_applied_once,
        "again at 6 of",
        [*ONE_PUT, was_read(RED, 5), was_read(RED, 6)],
    ),
    (
        check_writes_are_applied_once,
        "was applied at position 5 of",
        [*ONE_PUT, Issued(1, "n1", ISSUER, 5, put(RED)), Issued(2, "n1", LATER, 7, put(RED))],
    ),
    (
        check_stamps_grow,
        "n1 issued the stamp 6",
        [Issued(1, "n1", ISSUER, 7, put(RED)), Issued(2, "n1", LATER, 6, put(BLUE))],
    ),
    (
        check_terms_have_one_leader,
        "n1 and n2 were both elected in term 2",
        [Elected(1), *RIVALS],
    ),
    (
        check_bounds_hold,
        "the limit is 10",
        [Measured(1, "n1", "writes in the queue", 11, 10)],
    ),
    # These runs tested too little.
    (check_run_exercised_enough, "1 acknowledged writes", [*FULL_RUN, Expected((), 1, 2)]),
    (
        check_run_exercised_enough,
        "stall had 0 effects",
        [*FULL_RUN, Expected(("stall",), 1, 1)],
    ),
    (
        check_run_exercised_enough,
        "had 1 effects; the minimum is 3",
        [*FULL_RUN, Expected(("cut",), 3, 1)],
    ),
    (check_run_exercised_enough, "all 1 writes", [*FIRST_UNKNOWN, Expected((), 1, 0)]),
    (check_run_exercised_enough, "no client read", [*ONE_PUT, Expected((), 1, 1)]),
    (check_run_exercised_enough, "no state of a store", [*FULL_RUN, Expected((), 1, 1)]),
]

HARMLESS: list[list[Record]] = [
    # The conditions of these acknowledged writes held.
    [
        invoked(1, only("absent", put(RED))),
        acked(1, 5),
        invoked(2, only("present", put(BLUE))),
        acked(2, 6),
    ],
    [*PUT_AND_DELETE, invoked(3, only("absent", put(BLUE))), acked(3, 7)],
    [*ONE_PUT, invoked(2, only(version(5), put(BLUE))), acked(2, 6)],
    [
        *ONE_EXPIRING,
        at(24, 2, only("absent", put(BLUE))),
        replace(acked(2, 5), versions=(version(2_000_000 << 16),)),
    ],
    # These conditions may have held, because an earlier write of unknown outcome may have been
    # applied.
    [
        *ONE_PUT,
        invoked(2, delete()),
        ended(2, "unknown"),
        invoked(3, only("absent", put(BLUE))),
        acked(3, 7),
    ],
    [
        *PUT_AND_DELETE,
        invoked(3, put(RED)),
        ended(3, "lost"),
        invoked(4, only("present", put(BLUE))),
        acked(4, 9),
    ],
    [
        *ONE_PUT,
        invoked(2, put(BLUE)),
        ended(2, "unknown"),
        invoked(3, only(version(6), delete())),
        acked(3, 7),
    ],
    # Both conditions held, because all conditions of a write are checked before any of its
    # operations is applied.
    [invoked(1, only("absent", put(RED)), only("absent", put(BLUE))), acked(1, 5, 6)],
    # Another leader, which was cut off, does not know the first write.
    [*ONE_PUT, invoked(2, only("absent", put(BLUE))), by(LATER, acked(2, 6), term=2)],
    [
        *ONE_PUT,
        invoked(2, put(BLUE)),
        by(LATER, acked(2, 6), term=2),
        invoked(3, only("absent", put(GREEN))),
        unmet(3),
    ],
    # A leader that was elected knows the writes of the leaders before it.
    [
        *(Elected(1), *REPLACED, invoked(3, only("absent", put(GREEN))), unmet(3)),
        *(invoked(4, only("present", delete())), by(LATER, acked(4, 3), term=3)),
        *(invoked(5, only("absent", put(RED))), by(ISSUER, acked(5, 2), term=4)),
    ],
    # Operators forced two nodes to lead at the same time.
    RIVALS,
    # The old leader may have stored a write whose outcome its client does not know.
    [
        *(Elected(1), *ONE_PUT, invoked(2, delete()), ended(2, "unknown")),
        *(invoked(3, only("absent", put(BLUE))), by(LATER, acked(3, 4), term=2)),
    ],
    # These writes were rightly refused. Their conditions did not hold, or another write may have
    # made them false. That other write was simultaneous, or its outcome is unknown.
    [
        *ONE_PUT,
        invoked(2, only("absent", put(BLUE))),
        unmet(2),
        invoked(3, only(version(4), delete())),
        unmet(3),
    ],
    [
        invoked(1, only("present", put(RED))),
        unmet(1),
        invoked(2, only(version(4), delete())),
        unmet(2),
    ],
    [invoked(1, put(RED)), at(11, 2, only("absent", put(BLUE))), unmet(2), later(acked(1, 5), 30)],
    [
        *ONE_PUT,
        invoked(2, put(BLUE)),
        at(21, 3, only(version(5), delete())),
        later(acked(2, 6), 40),
        unmet(3),
    ],
    [*FIRST_UNKNOWN, invoked(2, only("absent", put(BLUE))), unmet(2)],
    [
        *ONE_PUT,
        invoked(2, delete()),
        ended(2, "unknown"),
        invoked(3, only("present", put(BLUE))),
        unmet(3),
    ],
    # A write is refused even if only one of its two conditions did not hold.
    [*ONE_PUT, invoked(2, only("absent", put(BLUE)), only("absent", put(BLUE, OTHER))), unmet(2)],
    # A leader that was restored from a backup does not know its last writes.
    [*PUT_AND_DELETE, invoked(3, only("absent", put(BLUE))), replace(unmet(3), disk=1)],
    # Simultaneous writes may be applied in any order, and so may writes of different leaders.
    [invoked(1, put(RED)), at(11, 2, put(BLUE)), acked(1, 9), acked(2, 8)],
    [invoked(1, put(RED)), acked(1, 9), invoked(2, put(BLUE)), by(LATER, acked(2, 8), term=2)],
    # A bulk write of unknown outcome was applied completely or not at all. Newer writes may have
    # replaced a part of it.
    [*UNKNOWN_BULK, *both(row(BLUE, 6), row(GREEN, 7, OTHER))],
    [*UNKNOWN_BULK, *both(row(RED, 5))],
    [
        *UNKNOWN_BULK,
        invoked(3, put(RED, OTHER)),
        acked(3, 8),
        *both(row(BLUE, 6), row(RED, 8, OTHER)),
    ],
    [*UNKNOWN_BULK, invoked(3, delete(OTHER)), acked(3, 8), *both(row(BLUE, 6))],
    # Until its deadline, a write of unknown outcome may be applied after a newer write. If another
    # leader took the newer write, the older write may win at any time.
    [*FIRST_UNKNOWN, invoked(2, put(BLUE)), acked(2, 5), was_read(RED, 6)],
    [
        *(*FIRST_UNKNOWN, at(DEADLINE_NS + 11, 2, put(BLUE))),
        *(by(LATER, later(acked(2, 5), DEADLINE_NS + 20)), was_read(RED, 6)),
    ],
    # The second write has the same content as the first. So this content at two positions does not
    # show that a write was applied twice.
    [*ONE_PUT, was_read(RED, 5), invoked(2, put(RED)), acked(2, 6), was_read(RED, 6)],
    # A node may issue smaller stamps after its disk was replaced by an older one. Another node may
    # also issue smaller stamps.
    [Issued(1, "n1", ISSUER, 7, put(RED)), Issued(2, "n1", LATER, 6, put(BLUE), disk=1)],
    [Issued(1, "n1", ISSUER, 7, put(RED)), Issued(2, "n2", LATER, 6, put(BLUE))],
    [Measured(1, "n1", "writes in the queue", 10, 10), Measured(1, "", "frames", 10_000, 0)],
    [*FULL_RUN, Expected(("cut",), 1, 1), *both(row(RED, 5))],
]

assert KEY < OTHER, "both() keeps rows in the order of keys"
