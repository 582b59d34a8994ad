"""Histories in which writes stop, or `status` promises too much."""

from dataclasses import replace

from tests.simulator.checkers import Checker
from tests.simulator.checkers.availability import (
    check_status_promises_only_safe_losses,
    check_status_reports_failing_writes,
    check_writes_go_on,
)
from tests.simulator.history import Health, Record, StatusShown
from tests.simulator.tests.checkers.record_builders import RED, ended, invoked, put
from tests.simulator.world.virtual_time import SECOND

THREE = ("n1", "n2", "n3")
HEALTHY = Health(0, (THREE,))
TWO_BEHIND = replace(HEALTHY, behind=("n2", "n3"))
POOR_LINK = replace(HEALTHY, poor_links=(("n1", "n2"),))
SLOW_LEADER = replace(HEALTHY, poor_links=(("n1", "n3"), ("n2", "n3")))
FALLEN_BEHIND = replace(SLOW_LEADER, behind=("n2",), far_behind=("n2",))
WELL = StatusShown(0, THREE, is_well=True)
PROMISE = replace(WELL, voters=THREE, survives=1)


def each_second(record: Health | StatusShown, first: int = 1, last: int = 10) -> list[Record]:
    return [replace(record, at_ns=second * SECOND) for second in range(first, last + 1)]


def refused_writes(code: str = "no_leader", last: int = 10) -> list[Record]:
    """Return one refused write at n1 for each second."""
    records: list[Record] = []
    for second in range(1, last + 1):
        records.append(replace(invoked(second, put(RED)), at_ns=second * SECOND, node="n1"))
        records.append(replace(ended(second, "refused"), at_ns=second * SECOND + 1, code=code))
    return records


FAILING = refused_writes()
BAD: list[tuple[Checker, str, list[Record]]] = [
    # After the usual time, a run is slow. Long afterwards, it fails.
    (check_writes_go_on, "slow C20", FAILING + each_second(HEALTHY)),
    (check_writes_go_on, "stuck C20", refused_writes(last=70) + each_second(HEALTHY, last=70)),
    (check_status_reports_failing_writes, "slow C21", FAILING + each_second(WELL)),
    (
        check_status_reports_failing_writes,
        "unsafe C21",
        refused_writes(last=20) + each_second(WELL, last=20),
    ),
    (
        check_status_promises_only_safe_losses,
        "unsafe C21",
        each_second(replace(HEALTHY, down=("n3",)), last=20) + each_second(PROMISE, last=20),
    ),
    (check_writes_go_on, "n1, n2 had been", FAILING + each_second(replace(HEALTHY, down=("n3",)))),
    # A link that stays poor is one fault.
    (check_writes_go_on, "n1, n3 had been", FAILING + each_second(POOR_LINK)),
    (check_writes_go_on, "n1, n2 had been", [*FAILING, SLOW_LEADER, *each_second(FALLEN_BEHIND)]),
    # The loss of a voter that is far behind excuses nothing if the others are a majority.
    (
        check_writes_go_on,
        "n1, n2, n3 had been",
        [
            *FAILING,
            HEALTHY,
            *each_second(replace(TWO_BEHIND, far_behind=("n3",)), last=3),
            *each_second(replace(TWO_BEHIND, far_behind=("n3",), down=("n3",)), first=4),
        ],
    ),
    # The cluster itself has chosen voters that are behind.
    (
        check_writes_go_on,
        "although n1 had been",
        [*FAILING, replace(TWO_BEHIND, voters=(("n1",),)), *each_second(TWO_BEHIND)],
    ),
    # A new fault excuses nothing while most voters stay down.
    (
        check_status_reports_failing_writes,
        "exited with 0",
        [
            *FAILING,
            *(
                replace(
                    HEALTHY, at_ns=at_s * SECOND, down=("n2", "n3"), troubled=("n1",) * (at_s % 2)
                )
                for at_s in range(1, 11)
            ),
            *each_second(WELL),
        ],
    ),
    # A fault excuses `status` only for the time that it needs to notice it.
    (
        check_status_reports_failing_writes,
        "exited with 0 at 4.000 s",
        FAILING + each_second(replace(HEALTHY, down=("n2", "n3"))) + each_second(WELL),
    ),
    (
        check_status_promises_only_safe_losses,
        "['n3'] could not ack",
        each_second(replace(HEALTHY, far_behind=("n3",))) + each_second(PROMISE),
    ),
    (
        check_status_promises_only_safe_losses,
        "the loss of n1",
        each_second(replace(HEALTHY, cut_links=(("n2", "n3"),))) + each_second(PROMISE),
    ),
]
HARMLESS: list[list[Record]] = [
    each_second(HEALTHY) + each_second(PROMISE),  # no client writes
    refused_writes("bad_request") + each_second(HEALTHY) + each_second(WELL),
    FAILING + each_second(TWO_BEHIND) + each_second(replace(WELL, is_well=False)),
    [*FAILING, HEALTHY, *each_second(replace(HEALTHY, down=("n2", "n3")))],
    FAILING + each_second(replace(HEALTHY, down=("n3",), poor_links=(("n1", "n2"),))),
    # The only majority has fallen behind a slow leader, and then a cut parts it.
    [
        *FAILING,
        SLOW_LEADER,
        *each_second(FALLEN_BEHIND, last=3),
        *each_second(replace(FALLEN_BEHIND, cut_links=(("n1", "n2"),)), first=4),
    ],
    # After a new fault, the cluster has its time again.
    FAILING + each_second(HEALTHY, last=5) + each_second(replace(HEALTHY, down=("n3",)), first=6),
    [HEALTHY, *each_second(replace(HEALTHY, down=("n3",)), first=9), *each_second(PROMISE)],
]
