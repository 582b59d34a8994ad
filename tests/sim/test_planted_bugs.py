"""Each planted bug has a seed that finds it, and each checker rejects a run that all others
accept.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from kvp2p.core.transaction.batches import Batch
from kvp2p.sim import simulation as simulation_module
from kvp2p.sim.checkers import CHECKERS, watches
from kvp2p.sim.faults.nemesis import FaultPlan
from kvp2p.sim.host import Host
from kvp2p.sim.planted_bugs import PLANTED_BUGS
from kvp2p.sim.run_plan import draw_plan
from kvp2p.sim.seeds import Seeds
from kvp2p.sim.simulation import Simulation
from scripts.programs.simulate.grading import GRADE_SEEDS, find, finders_of

DESIGN = Path(simulation_module.__file__).parent / "planted_bugs/DESIGN.md"
# For each bug, a seed that finds it in a short run. If a checker is named, no other checker finds
# the bug in this run, which shows that the checker is needed. After a change of the simulator, a
# seed may miss its bug. Then the test tries other seeds.
SEEDS: dict[str, tuple[int, str]] = {
    "stamps restart below the last ones": (9, "check_stamps_grow"),
    "expiry by the node's own clock": (10, ""),
    "acknowledge before persist": (121, ""),
    "chunk counted twice": (170, "check_chunk_counts"),
    "chunk freed while referenced": (40, ""),
    "condition checked against a cache": (124, "check_conditions_held"),
    "condition checked by a replica": (4, "check_refusals_were_right"),
    "covered entry applied again": (32, ""),
    "wait ends before the chunks arrive": (170, ""),
    "cursor repeats its key": (125, "check_listings_are_in_order"),
    "cursor skips a key after a delete": (202, "check_listings_are_complete"),
    "one gateway shows a deleted value": (118, "check_no_resurrection"),
    "deposed leader keeps its log open": (9, "check_issuers_are_closed"),
    "issuer below the GC horizon read as unknown": (117, ""),
    "expiry ignored by a gateway": (10, "check_nothing_is_shown_after_its_expiry"),
    "expiry five seconds late": (33, "check_leader_clock_estimates"),
    "abandoned snapshot keeps the GC horizon of its peer": (7, ""),
    "GC horizon above an open issuer": (848, ""),
    "snapshot leaves the log start behind": (195, "check_convergence"),
    "forwarded write retried as new": (41, "check_writes_are_applied_once"),
    "repeated frame counted twice in H": (18, ""),
    "frame skips a missing row": (44, ""),
    "log gap ignored": (41, ""),
    "one gateway shows the previous value": (4, "check_sessions_go_forward"),
    "write applied in part": (118, "check_nothing_invented"),
    "issuer reused after restart": (35, ""),
    "all leaders share one issuer": (1, "check_positions_issued_once"),
    "last arrival wins": (77, ""),
    "write applied after its deadline": (15, "check_no_write_applied_after_its_deadline"),
    "log indexed by row stamps": (195, ""),
    "waiting reader never woken": (118, "check_no_alarm"),
    "crash leaves part of a write": (0, "check_unknown_writes_are_atomic"),
    "purge applied before its floor is reached": (43, ""),
    "purge ignores rows of unknown leaders": (7, ""),
    "waiting reader gets an old view": (118, "check_waiting_readers_see_all"),
    "value shown before its chunks arrive": (170, ""),
    "deposed leader accepts writes": (129, ""),
    "two leaders of one term both go on": (18, ""),
    "write reported visible too early": (195, "check_outcomes_are_honest"),
    "restart loses tombstones": (195, ""),
    "tombstones never purged": (33, "check_garbage_is_collected"),
    "vector passes an unapplied purge": (117, ""),
    "unbounded queue to a slow peer": (197, "check_bounds_hold"),
    "ended upload keeps its chunks": (40, ""),
    "value purged before it expires": (2, "check_no_acknowledged_write_lost"),
    "snapshot ends at the vector of its last part": (15, ""),
    "vector stored before its rows": (181, ""),
    "vote told before persist": (1115, "check_terms_have_one_leader"),
    "voter acks for its old leader": (79, ""),
    "elected node leads without catching up": (111, ""),
    "restarted node votes at once": (86, ""),
    "restored disk votes twice": (1, ""),
    "voters replaced in one step": (74, ""),
    "acknowledge before a majority has it": (86, ""),
    "reply with a version too low": (15, "check_versions_follow_real_time"),
    "watch ignores the log start": (33, "check_watchers_miss_no_write"),
    "watch ignores purges": (41, ""),
    "watch does not wait for the previous log": (927, "check_watched_writes_are_in_order"),
    "watch ignores the history": (147, "check_skips_have_a_reason"),
    "watch ignores expiries": (45, "check_watchers_end_with_the_stored_keys"),
    "watch reports expiries early": (45, "check_watched_expiries_are_on_time"),
    "watch delivers a late write": (574, "check_watched_versions_rise"),
    "watch splits an atomic write": (33, "check_atomic_writes_are_one_group"),
    "watch always resets": (33, ""),
    "frame cut inside an atomic write": (41, ""),
}
WATCH_CHECKERS = {
    "check_watched_expiries_are_on_time",
    *(checker.__name__ for checker in CHECKERS if checker.__module__ == watches.__name__),
}

# The default run tests only these bugs. They concern durability, reading and purging.
QUICK = {
    "acknowledge before persist",
    "one gateway shows the previous value",
    "restart loses tombstones",
}


def test_every_planted_bug_has_a_seed_and_every_checker_has_its_bug() -> None:
    assert set(SEEDS) == set(PLANTED_BUGS)
    needed = {checker for _, checker in SEEDS.values() if checker}
    assert {checker.__name__ for checker in CHECKERS} == {*needed, "check_run_exercised_enough"}


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=() if name in QUICK else pytest.mark.long) for name in SEEDS],
)
def test_planted_bug_is_found(name: str, record_property: Callable[[str, object], None]) -> None:
    seed, only_checker = SEEDS[name]
    seeds = iter((seed, *range(GRADE_SEEDS)))
    found = find(name, seeds)
    # Some runs have no watchers, so their checkers do not make another checker unnecessary.
    ignored = set() if only_checker in WATCH_CHECKERS else WATCH_CHECKERS
    while found.seeds and only_checker and set(found.finders) - ignored != {only_checker}:
        found = find(name, seeds)
    by_whom = f"by {only_checker} alone" if only_checker else ""
    assert found.seeds, f"no seed finds the bug {name!r} {by_whom}"
    record_property(
        "planted bug", f"{name}: found by seed {found.seed}, by {', '.join(found.finders)}"
    )


class NeverFull(Host):
    """A node whose disk is never full, although the nemesis fills it."""

    def persist(self, ticket: int, batch: Batch) -> None:
        self.disk.is_full = False
        super().persist(ticket, batch)


@pytest.mark.slow
def test_only_the_coverage_check_finds_a_fault_without_effect(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(simulation_module, "SAFETY_S_MAX", 20.0)
    plan = replace(draw_plan(Seeds(2)), faults=(FaultPlan("disk_full", 3.0),), safety_s=10.0)
    assert finders_of(Simulation(2, plan=plan, host_type=NeverFull).run()) == (
        "check_run_exercised_enough",
    )


def test_every_planted_bug_is_documented() -> None:
    design = DESIGN.read_text()
    for name, host_type in PLANTED_BUGS.items():
        summary = (host_type.__doc__ or "").splitlines()[0]
        assert re.search(r"\[[IC]\d+a?\]\.$", summary), f"{name}: {summary}"
        assert f"| {name} | {summary} |" in design
