"""Bad and harmless histories that end with the states of stores."""

from dataclasses import replace

from tests.simulator.checkers.convergence import check_convergence
from tests.simulator.checkers.durability import (
    check_no_acknowledged_write_lost,
    check_no_resurrection,
)
from tests.simulator.checkers.expiry import check_leader_clock_estimates
from tests.simulator.checkers.invented_values import check_nothing_invented
from tests.simulator.checkers.log_positions import check_positions_issued_once
from tests.simulator.checkers.uncollected_garbage import (
    check_chunk_counts,
    check_garbage_is_collected,
)
from tests.simulator.checkers.write_outcomes import check_no_alarm, check_outcomes_are_honest
from tests.simulator.history import Alarm, Issued, Purged, Record
from tests.simulator.tests.checkers.record_builders import (
    BLUE,
    CHUNK,
    EXPIRES_MS,
    EXPIRING,
    LATER,
    ONE_EXPIRING,
    ONE_PUT,
    PUT_AND_DELETE,
    PUT_AND_DROP,
    RED,
    STAMP,
    Bad,
    acked,
    both,
    delete,
    ended,
    expiring_row,
    invoked,
    position,
    purged,
    put,
    row,
    state,
    version,
    was_read,
    with_chunks,
)

BAD: list[Bad] = [
    (check_convergence, "was never bootstrapped", [replace(state("n1"), bootstrapped=False)]),
    (check_convergence, "its rows have", [replace(state("n1"), recount="00" * 16)]),
    (
        check_convergence,
        "differ in their position",
        [state("n1"), replace(state("n2"), position=version(8))],
    ),
    (check_convergence, "differ in their epoch", [state("n1"), replace(state("n2"), epoch=LATER)]),
    (
        check_convergence,
        "differ in their gc_horizon",
        [state("n1"), replace(state("n2"), gc_horizon=version(1))],
    ),
    (
        check_convergence,
        "state hashes of n1 and n2 differ",
        [state("n1"), replace(state("n2"), state_hash="00" * 16, recount="00" * 16)],
    ),
    (check_convergence, "live namespaces", [state("n1"), replace(state("n2"), namespaces=())]),
    (check_convergence, "None at n2", [state("n1", row(RED, 1)), state("n2")]),
    (check_convergence, "differs", [state("n1", row(RED, 1)), state("n2", row(BLUE, 1))]),
    (check_convergence, "differs", [state("n1"), state("n2"), state("n3", row(RED, 1))]),
    (check_convergence, "log position", [state("n1", log=(position(1),)), state("n2")]),
    (
        check_convergence,
        "log position",
        [state("n1", log=(position(1),)), state("n2", log=(position(1, "6b32"),))],
    ),
    (check_no_acknowledged_write_lost, "at version None", [*ONE_PUT, *both()]),
    (check_no_acknowledged_write_lost, "at version 00000001", [*ONE_PUT, *both(row(BLUE, 4))]),
    (check_no_acknowledged_write_lost, "n2 has", [*ONE_PUT, state("n1", row(RED, 5)), state("n2")]),
    (
        check_no_acknowledged_write_lost,
        "at version 00000001",
        [*PUT_AND_DELETE, *both(row(RED, 5))],
    ),
    (check_no_acknowledged_write_lost, "has namespace", [*PUT_AND_DROP, *both(row(RED, 5))]),
    (
        check_no_acknowledged_write_lost,  # no client deleted the namespace
        "at version None",
        [*ONE_PUT, replace(state("n1"), namespaces=())],
    ),
    (
        check_no_resurrection,
        "n1 has key 6b31 of aaaaaaaa again",
        [*PUT_AND_DELETE, *both(row(RED, 5))],
    ),
    (
        check_no_resurrection,
        "showed key 6b31 of aaaaaaaa again",
        [was_read("", 2), was_read(RED, 1)],
    ),
    (
        check_no_acknowledged_write_lost,
        "at version None",
        [
            *ONE_EXPIRING,
            Purged(2, version(STAMP + 1), EXPIRES_MS - 1),
            replace(state("n1"), clock_ms=EXPIRES_MS - 1),
        ],
    ),
    # A clock that was ahead before a write excuses nothing, and neither does that of a follower.
    (
        check_no_acknowledged_write_lost,
        "at version None",
        [Purged(0, version(STAMP - 1), 2 * EXPIRES_MS), *ONE_EXPIRING, state("n1")],
    ),
    (
        check_no_acknowledged_write_lost,
        "at version None",
        [*ONE_EXPIRING, state("n1"), replace(state("n2"), clock_ms=2 * EXPIRES_MS)],
    ),
    (
        check_no_acknowledged_write_lost,  # no disk has stored the write, so its expiry is unknown
        "at version None",
        [invoked(1, EXPIRING), acked(1, STAMP), replace(state("n1"), clock_ms=EXPIRES_MS)],
    ),
    (
        check_no_acknowledged_write_lost,  # the last acknowledged write does not expire
        "at version None",
        [
            *ONE_EXPIRING,
            invoked(2, put(BLUE)),
            acked(2, STAMP + 1),
            replace(state("n1"), clock_ms=EXPIRES_MS),
        ],
    ),
    (check_garbage_is_collected, "still has the tombstone of key", [purged(row("", 5))]),
    (check_garbage_is_collected, "still indexes 1 tombstones", [replace(purged(), tombstones=1)]),
    (
        check_garbage_is_collected,
        "still has the expired value",
        [replace(purged(expiring_row()), expiring=1)],
    ),
    (check_garbage_is_collected, "indexes 1 rows that expire", [replace(purged(), expiring=1)]),
    (check_leader_clock_estimates, "no node leads", [state("n2")]),
    (
        check_leader_clock_estimates,
        "n2 would hide expired values 1001 ms late",
        [
            replace(state("n1"), clock_ms=EXPIRES_MS),
            replace(state("n2"), clock_ms=EXPIRES_MS - 1_001),
        ],
    ),
    (check_nothing_invented, "no client wrote", [*ONE_PUT, *both(row(BLUE, 5))]),
    (check_nothing_invented, "no client wrote", [was_read(RED, 1)]),
    # The value was written to another key.
    (
        check_nothing_invented,
        "no client wrote",
        [invoked(1, put(RED, key="6b32")), was_read(RED, 1)],
    ),
    (
        check_nothing_invented,
        "was refused",
        [invoked(1, put(RED)), ended(1, "refused"), was_read(RED, 1)],
    ),
    (
        check_positions_issued_once,
        "and for",
        [Issued(1, "n1", version(7), put(RED)), Issued(2, "n1", version(7), put(BLUE))],
    ),
    (check_outcomes_are_honest, "never ended", [invoked(1, put(RED))]),
    (check_outcomes_are_honest, "ended twice", [*ONE_PUT, ended(1, "unknown")]),
    (
        check_outcomes_are_honest,
        "but does not have it",
        [invoked(1, put(RED)), replace(acked(1, 1), covered=False)],
    ),
    (check_chunk_counts, "keeps 2 chunks for writes that have ended", [with_chunks(staged=2)]),
    (check_chunk_counts, "has 1 rows that miss chunks", [with_chunks(pending=1)]),
    (
        check_chunk_counts,
        "counts 2 references to chunk dddd",
        [with_chunks(chunks=((CHUNK, 2, True),))],
    ),
    (check_chunk_counts, "counts 0 references to chunk dddd", [with_chunks(chunks=())]),
    (check_chunk_counts, "its rows have 0", [with_chunks(chunks_named=())]),
    (
        check_chunk_counts,
        "has lost or damaged chunk dddd",
        [with_chunks(chunks=((CHUNK, 1, False),))],
    ),
    # A store that is behind is stuck. One that has passed a write has lost it.
    (check_no_acknowledged_write_lost, "unsafe C2: n2", [*ONE_PUT, *both()]),
    (
        check_no_acknowledged_write_lost,
        "stuck C2: n2",
        [*ONE_PUT, state("n1", row(RED, 5)), replace(state("n2"), position=version(4))],
    ),
    (check_no_alarm, "diverged", [Alarm(1, "n1", "I7", "diverged")]),
]

# These histories look like violations, but they are allowed.
HARMLESS: list[list[Record]] = [
    # A write of unknown outcome may be applied, and may then replace an older acknowledged write.
    [*ONE_PUT, invoked(2, put(BLUE)), ended(2, "unknown"), was_read(BLUE, 6), *both(row(BLUE, 6))],
    [*ONE_PUT, invoked(2, put(BLUE)), ended(2, "lost"), *both(row(BLUE, 6))],
    # After a purge, nothing is left of a delete. A newer value may have replaced a delete.
    [*PUT_AND_DELETE, *both()],
    [*PUT_AND_DELETE, *both(row("", 6))],
    [
        *PUT_AND_DELETE,
        invoked(3, put(BLUE)),
        acked(3, 7),
        was_read("", 6),
        was_read(BLUE, 7),
        *both(row(BLUE, 7)),
    ],
    # A value may be gone if it has expired. It may also be gone after a write of unknown outcome
    # that deletes it, or replaces it by a value that has expired since.
    [*ONE_EXPIRING, replace(state("n1"), clock_ms=EXPIRES_MS)],
    [*ONE_EXPIRING, Purged(2, version(STAMP + 1), EXPIRES_MS), state("n1")],
    [*ONE_PUT, invoked(2, delete()), ended(2, "unknown"), *both()],
    [*ONE_PUT, invoked(2, replace(put(BLUE), expires_in_s=60)), ended(2, "lost"), *both()],
    [replace(state("n1"), clock_ms=EXPIRES_MS), replace(state("n2"), clock_ms=EXPIRES_MS - 1_000)],
    [replace(state("n2"), clock_ms=EXPIRES_MS), replace(state("n1"), clock_ms=EXPIRES_MS - 9_000)],
    # A store that had time to purge has only live rows. Other stores may still have tombstones.
    [*ONE_PUT, replace(purged(row(RED, 5)))],
    [*PUT_AND_DELETE, replace(state("n1", row("", 6)), tombstones=1)],
    # A deleted namespace has no keys any more.
    [*PUT_AND_DROP, *(replace(store, namespaces=()) for store in (state("n1"), state("n2")))],
    # A deleted key may still be shown by a node that is behind, or by a node with an older disk.
    [*PUT_AND_DELETE, was_read("", 6), was_read(RED, 5, node="n2"), *both(row("", 6))],
    [*PUT_AND_DELETE, was_read("", 6), was_read(RED, 5, disk=1), *both(row("", 6))],
    # A node that received rows by a snapshot has no log positions for them. They are below its log
    # start.
    [
        state("n1", log=(position(1), position(9))),
        replace(state("n2", log=(position(9),)), log_start=version(8)),
    ],
    # A store has exactly the chunks that its rows name.
    [*ONE_PUT, with_chunks()],
    # The node need not have the write yet, because it reported the write as not visible.
    [invoked(1, put(RED)), replace(acked(1, 5), visible=False, covered=False), *both(row(RED, 5))],
]
