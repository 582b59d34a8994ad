"""Each planted bug has a seed or a scenario in which the right checker finds it."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from kvp2p.core.transaction.batches import Batch
from scripts.programs.simulate.grading import GRADE_SEEDS, find, finders_of
from scripts.simulator import simulation as simulation_module
from scripts.simulator.checkers import CHECKERS
from scripts.simulator.faults.nemesis import FaultPlan
from scripts.simulator.host import Host
from scripts.simulator.planted_bugs import (
    PLANTED_ARCHIVE_BUGS,
    PLANTED_BACKUP_BUGS,
    PLANTED_BUCKET_BUGS,
    PLANTED_BUGS,
    PLANTED_EDGE_BUGS,
)
from scripts.simulator.run_plan import draw_plan
from scripts.simulator.seeds import Seeds
from scripts.simulator.simulation import Simulation
from tests.scripts.simulator import bug_scenarios as scenarios
from tests.scripts.simulator.edge_runs import BUG_RUNS, short_run

DESIGN = Path(simulation_module.__file__).parent / "planted_bugs/DESIGN.md"
ALONE, AMONG_OTHERS = True, False
# For each bug: the seed of a short run, the checker that must find the bug, and whether no other
# checker does. After a change of the simulator, a seed may miss its bug. Then the test tries other
# seeds.
SEEDS: dict[str, tuple[int, str, bool]] = {
    "entry shown before its commit": (195, "check_no_alarm", ALONE),
    "conditions ignore the tail": (1, "check_serializability", AMONG_OTHERS),
    "linearizable read without the leader": (195, "check_serializability", ALONE),
    "two votes in one term": (44, "check_no_alarm", AMONG_OTHERS),
    "restored disk votes twice": (77, "check_no_acknowledged_write_lost", AMONG_OTHERS),
    "log gap ignored": (167, "check_convergence", AMONG_OTHERS),
    "acknowledge before persist": (323, "check_sessions_go_forward", AMONG_OTHERS),
    "position stored before its rows": (323, "check_outcomes_are_honest", AMONG_OTHERS),
    "unbounded queue to a slow peer": (11, "check_bounds_hold", ALONE),
    "write applied in part": (327, "check_nothing_invented", AMONG_OTHERS),
    "condition checked against a cache": (327, "check_serializability", AMONG_OTHERS),
    "reply with a version too low": (167, "check_serializability", AMONG_OTHERS),
    "forwarded write retried as new": (167, "check_writes_are_applied_once", AMONG_OTHERS),
    "write reported visible too early": (167, "check_outcomes_are_honest", AMONG_OTHERS),
    "relay refuses a write that it has sent": (86, "check_writes_are_applied_once", AMONG_OTHERS),
    "relay pushes nothing": (86, "check_no_alarm", AMONG_OTHERS),
    "chunk freed while referenced": (323, "check_chunk_counts", AMONG_OTHERS),
    "chunk counted twice": (327, "check_chunk_counts", ALONE),
    "value shown before its chunks arrive": (196, "check_nothing_invented", AMONG_OTHERS),
    "wait ends before the chunks arrive": (196, "check_waiting_readers_see_all", AMONG_OTHERS),
    "ended upload keeps its chunks": (327, "check_chunk_counts", ALONE),
    "waiting reader never woken": (167, "check_no_alarm", ALONE),
    "waiting reader gets an old view": (167, "check_waiting_readers_see_all", ALONE),
    "one gateway shows the previous value": (327, "check_sessions_go_forward", AMONG_OTHERS),
    "one gateway shows a deleted value": (327, "check_no_resurrection", ALONE),
    "cursor skips a key after a delete": (167, "check_listings_are_complete", ALONE),
    "cursor repeats its key": (167, "check_listings_are_in_order", ALONE),
    "watch ignores the log start": (54, "check_watchers_miss_no_write", AMONG_OTHERS),
    "watch ignores the history": (196, "check_skips_have_a_reason", ALONE),
    "watch ignores expiries": (124, "check_watchers_end_with_the_stored_keys", ALONE),
    "watch reports expiries early": (190, "check_watched_expiries_are_on_time", ALONE),
    "watch repeats its events": (327, "check_watched_versions_rise", AMONG_OTHERS),
    "watch splits an atomic write": (327, "check_atomic_writes_are_one_group", ALONE),
    "watch always resets": (327, "check_run_exercised_enough", ALONE),
    "entry cut inside an atomic write": (167, "check_no_alarm", ALONE),
    "expiry by the node's own clock": (371, "check_leader_clock_estimates", ALONE),
    "expiry five seconds late": (340, "check_leader_clock_estimates", ALONE),
    "expiry ignored by a gateway": (190, "check_nothing_is_shown_after_its_expiry", ALONE),
    "value purged before it expires": (2, "check_no_acknowledged_write_lost", ALONE),
    "tombstones never purged": (327, "check_garbage_is_collected", ALONE),
    "snapshot removes nothing": (54, "check_convergence", AMONG_OTHERS),
}
# The same for bugs that few seeds find.
SCENARIOS: dict[str, tuple[scenarios.Scenario, str, bool]] = {
    "clock trusted at the start": (
        scenarios.leader_boots_with_a_wrong_clock,
        "check_no_alarm",
        ALONE,
    ),
    "reset by an earlier Purge": (
        scenarios.purge_follows_the_cure_of_a_clock,
        "check_no_alarm",
        ALONE,
    ),
    "old term committed by counting": (
        scenarios.old_entry_reaches_a_majority,
        "check_no_alarm",
        AMONG_OTHERS,
    ),
    "restart drops the tail": (
        scenarios.voter_restarts_with_a_tail,
        "check_no_acknowledged_write_lost",
        AMONG_OTHERS,
    ),
    "committed entry drops the whole tail": (
        scenarios.follower_learns_of_one_commit,
        "check_no_acknowledged_write_lost",
        AMONG_OTHERS,
    ),
    "vote for an older log": (
        scenarios.voter_without_a_write_stands,
        "check_no_acknowledged_write_lost",
        AMONG_OTHERS,
    ),
    "deposed leader goes on": (scenarios.deposed_leader_returns, "check_convergence", ALONE),
    "voter added before it can ack": (
        scenarios.voters_grow_over_thin_links,
        "check_writes_go_on",
        AMONG_OTHERS,
    ),
    "late voter counts as a spare one": (
        scenarios.voter_has_a_thin_link,
        "check_status_promises_only_safe_losses",
        ALONE,
    ),
    "restart loses tombstones": (
        scenarios.node_restarts_after_a_delete,
        "check_no_alarm",  # the node notices the loss, and repairs it
        ALONE,
    ),
    "condition checked by a replica": (
        scenarios.lagging_node_gets_a_condition,
        "check_serializability",
        ALONE,
    ),
    "title not checked by the leader": (
        scenarios.lagging_node_gets_a_title,
        "check_serializability",
        ALONE,
    ),
    "write applied after its deadline": (
        scenarios.write_arrives_late,
        "check_serializability",
        ALONE,
    ),
    "snapshot leaves the log start behind": (
        scenarios.snapshot_is_passed_on,
        "check_no_acknowledged_write_lost",
        AMONG_OTHERS,
    ),
    "snapshot ends at its last position": (
        scenarios.writes_go_on_during_a_snapshot,
        "check_no_acknowledged_write_lost",
        AMONG_OTHERS,
    ),
    "repair keeps a greater version": (
        scenarios.damaged_node_has_a_slow_disk,
        "check_convergence",
        AMONG_OTHERS,
    ),
    "repair from a peer without a majority": (
        scenarios.damaged_node_has_a_slow_disk,
        "check_no_alarm",
        AMONG_OTHERS,
    ),
}


def is_found(finders: tuple[str, ...], checker: str, *, is_alone: bool) -> bool:
    return finders == (checker,) if is_alone else checker in finders


def test_every_planted_bug_has_a_seed_or_a_scenario() -> None:
    assert sorted([*SEEDS, *SCENARIOS]) == sorted(PLANTED_BUGS)
    assert list(BUG_RUNS) == list(PLANTED_EDGE_BUGS)


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("name", BUG_RUNS)
def test_planted_bug_of_edges_breaks_its_promise(name: str) -> None:
    kinds, claim = BUG_RUNS[name]
    runs = (short_run(seed, kinds, PLANTED_EDGE_BUGS[name]) for seed in range(10))
    assert any(one.claim == claim for run in runs for one in run.violations)


@pytest.mark.slow
@pytest.mark.parametrize("name", SEEDS)
@pytest.mark.long
def test_planted_bug_is_found(name: str, record_property: Callable[[str, object], None]) -> None:
    seed, checker, is_alone = SEEDS[name]
    seeds = iter((seed, *range(GRADE_SEEDS)))
    found = find(name, seeds)
    while found.seeds and not is_found(found.finders, checker, is_alone=is_alone):
        found = find(name, seeds)
    assert found.seeds, f"no seed finds the bug {name!r} by {checker}"
    record_property(
        "planted bug", f"{name}: found by seed {found.seed}, by {', '.join(found.finders)}"
    )


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("seed", sorted({seed for seed, _, _ in SEEDS.values()}))
def test_seed_shows_no_violation_without_its_bugs(seed: int) -> None:
    assert Simulation(seed).run().violations == ()


@pytest.mark.slow
@pytest.mark.parametrize("name", SCENARIOS)
def test_scenario_breaks_a_promise_only_with_its_bug(name: str) -> None:
    scenario, checker, is_alone = SCENARIOS[name]
    assert scenario(Host).violations() == []
    sim = scenario(PLANTED_BUGS[name])
    assert sim.violations()
    finders = tuple(one.__name__ for one in CHECKERS if any(one(sim.cluster.history)))
    assert is_found(finders, checker, is_alone=is_alone), finders


@pytest.mark.slow
def test_ledger_finds_that_a_counted_entry_of_an_old_term_is_replaced() -> None:
    sim = scenarios.old_entry_reaches_a_majority(PLANTED_BUGS["old term committed by counting"])
    assert any("but the log of its epoch went to" in one.text for one in sim.violations())


class NeverFull(Host):
    """A node whose disk is never full, although the nemesis fills it."""

    def persist(self, ticket: int, batch: Batch) -> None:
        self.disk.is_full = False
        super().persist(ticket, batch)


@pytest.mark.long
def test_only_the_coverage_check_finds_a_fault_without_effect(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(simulation_module, "SAFETY_S_MAX", 20.0)
    plan = replace(draw_plan(Seeds(2)), faults=(FaultPlan("disk_full", 3.0),), safety_s=10.0)
    assert finders_of(Simulation(2, plan=plan, host_type=NeverFull).run()) == (
        "check_run_exercised_enough",
    )


def test_every_planted_bug_is_documented() -> None:
    rows = []
    for name, host_type in PLANTED_BUGS.items():
        summary = (host_type.__doc__ or "").splitlines()[0]
        assert re.search(r"\[[IC]\d+a?\]\.$", summary), f"{name}: {summary}"
        _, checker, is_alone = SEEDS[name] if name in SEEDS else SCENARIOS[name]
        run, alone = "seed" if name in SEEDS else "scenario", "yes" if is_alone else "no"
        finder = checker.removeprefix("check_").replace("_", " ")
        rows.append(f"| {name} | {summary} | {run} | {finder} | {alone} |")
    for name, bug in PLANTED_EDGE_BUGS.items():
        summary = (bug.__doc__ or "").splitlines()[0]
        assert summary.endswith(f"[{BUG_RUNS[name][1]}].")
        rows.append(f"| {name} | {summary} | scenario | no alarm | no |")
    for name, host in (PLANTED_ARCHIVE_BUGS | PLANTED_BUCKET_BUGS | PLANTED_BACKUP_BUGS).items():
        rows.append(f"| {name} | {host.__doc__} | scenario | no alarm | no |")
    assert [line for line in DESIGN.read_text().splitlines() if line.startswith("|")][2:] == rows
