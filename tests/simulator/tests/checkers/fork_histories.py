"""Bad and harmless histories in which a branch of the log was abandoned."""

from dataclasses import replace

from tests.simulator.checkers.branches import (
    check_final_branch_is_serializable,
    check_nothing_vanishes_in_silence,
)
from tests.simulator.checkers.durability import check_no_acknowledged_write_lost
from tests.simulator.history import Abandoned, Forked, LinearizableRead, Record, Reunited
from tests.simulator.tests.checkers.record_builders import (
    BLUE,
    KEY,
    NAMESPACE,
    ONE_PUT,
    RED,
    Bad,
    acked,
    delete,
    ended,
    invoked,
    position,
    put,
    row,
    state,
    version,
    was_read,
)


def abandoned(stamp: int, key: str = KEY) -> Abandoned:
    return Abandoned(version(stamp), version(stamp - 1), NAMESPACE, key)


def found_nothing(at_ns: int) -> LinearizableRead:
    return LinearizableRead(at_ns, at_ns, "n1", NAMESPACE, (), first=KEY, last=KEY)


# The first write is on the final branch, the second one is not.
FORK: list[Record] = [*ONE_PUT, Forked(16), Reunited(100)]
LEFT_PUT: list[Record] = [*FORK, invoked(2, put(BLUE)), acked(2, 6), was_read(BLUE, 6, "n2")]
LEFT_DELETE: list[Record] = [*FORK, invoked(2, delete()), acked(2, 6), abandoned(6)]
FINAL = state("n1", row(RED, 5))
PURGE = Abandoned(version(7), version(6), "", "", horizon=version(6))
SILENT = "neither in the log nor in a journal"

BAD: list[Bad] = [
    (check_nothing_vanishes_in_silence, SILENT, [*LEFT_PUT, abandoned(6), FINAL]),
    (check_nothing_vanishes_in_silence, SILENT, [*LEFT_DELETE, FINAL]),
    (check_nothing_vanishes_in_silence, SILENT, [*LEFT_DELETE, PURGE, FINAL]),
    # Neither a write of another key nor a Purge removes a value.
    (
        check_nothing_vanishes_in_silence,
        SILENT,
        [*LEFT_PUT, abandoned(6), abandoned(7, "6b32"), FINAL],
    ),
    (check_nothing_vanishes_in_silence, SILENT, [*LEFT_PUT, abandoned(6), PURGE, FINAL]),
    (check_no_acknowledged_write_lost, "at version None", [*FORK, state("n1")]),
    (check_final_branch_is_serializable, "does not exist", [*FORK, found_nothing(200)]),
    (
        check_final_branch_is_serializable,
        "does not exist",
        [*FORK, invoked(2, replace(put(BLUE), condition="absent")), acked(2, 6)],
    ),
]

HARMLESS: list[list[Record]] = [
    [*LEFT_PUT, abandoned(6), replace(FINAL, journal=(position(6),))],
    [*LEFT_PUT, replace(abandoned(6), has_disk=False), FINAL],
    # Its own branch has replaced the row, or has purged the tombstone. Then the journal has a
    # delete for the value that has come back, unless the final branch has written the key.
    [*LEFT_PUT, abandoned(6), abandoned(7), FINAL],
    [*LEFT_DELETE, PURGE, replace(FINAL, journal=(position(5),))],
    [*LEFT_DELETE, PURGE, invoked(3, put(BLUE)), acked(3, 8), state("n1", row(BLUE, 8))],
    # Before the reunion, an answer may be true on another branch.
    [*FORK, found_nothing(50)],
    [
        *FORK,
        invoked(2, replace(delete(), condition="present")),
        replace(ended(2, "refused"), code="precondition_failed"),
    ],
]
