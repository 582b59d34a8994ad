"""The checkers: functions that test whether the history of a run keeps the promises of
`kvp2p/docs/explanation/guarantees.md`.

Decides: which checkers judge a history.
Keeps true: a checker sees only the records of a history (`tests/simulator/history.py`). So the
same checkers judge simulated and real clusters.
In and out: records in; violations out. An empty list does not prove a promise. It only means that
this run did not break it.
"""

from collections import Counter
from collections.abc import Sequence

from tests.simulator.checkers.availability import (
    check_status_promises_only_safe_losses,
    check_status_reports_failing_writes,
    check_writes_go_on,
)
from tests.simulator.checkers.bounds import check_bounds_hold
from tests.simulator.checkers.branches import (
    check_final_branch_is_serializable,
    check_nothing_vanishes_in_silence,
    on_final_branch,
)
from tests.simulator.checkers.convergence import check_convergence
from tests.simulator.checkers.cursor_listings import (
    check_listings_are_complete,
    check_listings_are_in_order,
)
from tests.simulator.checkers.durability import (
    check_no_acknowledged_write_lost,
    check_no_resurrection,
)
from tests.simulator.checkers.expiry import (
    check_leader_clock_estimates,
    check_nothing_is_shown_after_its_expiry,
    check_watched_expiries_are_on_time,
)
from tests.simulator.checkers.invented_values import check_nothing_invented
from tests.simulator.checkers.log_positions import (
    check_positions_issued_once,
    check_stamps_grow,
    check_terms_have_one_leader,
)
from tests.simulator.checkers.repeated_writes import check_writes_are_applied_once
from tests.simulator.checkers.run_coverage import check_run_exercised_enough
from tests.simulator.checkers.run_statistics import Figures, figures
from tests.simulator.checkers.serializability import check_serializability
from tests.simulator.checkers.sessions import (
    check_sessions_go_forward,
    check_waiting_readers_see_all,
)
from tests.simulator.checkers.uncollected_garbage import (
    check_chunk_counts,
    check_garbage_is_collected,
)
from tests.simulator.checkers.violations import Checker, Violation
from tests.simulator.checkers.watches import (
    check_atomic_writes_are_one_group,
    check_skips_have_a_reason,
    check_watched_versions_rise,
    check_watched_writes_are_in_order,
    check_watchers_end_with_the_stored_keys,
    check_watchers_miss_no_write,
)
from tests.simulator.checkers.write_outcomes import check_no_alarm, check_outcomes_are_honest
from tests.simulator.history import Record

__all__ = ["CHECKERS", "VIOLATIONS_MAX", "Checker", "Figures", "Violation", "check", "figures"]

VIOLATIONS_MAX = 20  # `check` returns at most this many of each checker and verdict

CHECKERS: tuple[Checker, ...] = (
    check_convergence,
    on_final_branch(check_no_acknowledged_write_lost),
    on_final_branch(check_no_resurrection),
    check_sessions_go_forward,
    on_final_branch(check_waiting_readers_see_all),
    check_nothing_invented,
    check_writes_are_applied_once,
    check_nothing_is_shown_after_its_expiry,
    check_leader_clock_estimates,
    check_listings_are_in_order,
    check_listings_are_complete,
    check_serializability,
    check_final_branch_is_serializable,
    check_nothing_vanishes_in_silence,
    check_watched_versions_rise,
    check_watched_writes_are_in_order,
    on_final_branch(check_watchers_miss_no_write),
    on_final_branch(check_skips_have_a_reason),
    check_watchers_end_with_the_stored_keys,
    check_watched_expiries_are_on_time,
    check_atomic_writes_are_one_group,
    check_status_promises_only_safe_losses,
    check_status_reports_failing_writes,
    check_writes_go_on,
    check_bounds_hold,
    check_positions_issued_once,
    check_stamps_grow,
    check_terms_have_one_leader,
    check_garbage_is_collected,
    check_outcomes_are_honest,
    check_chunk_counts,
    check_no_alarm,
    check_run_exercised_enough,
)


def check(history: Sequence[Record]) -> list[Violation]:
    """Apply all checkers, and return the first violations of each verdict that each has found."""
    found = []
    for checker in CHECKERS:
        counts = Counter[str]()
        for violation in checker(history):
            counts[violation.verdict] += 1
            if counts[violation.verdict] <= VIOLATIONS_MAX:
                found.append(violation)
    return found
