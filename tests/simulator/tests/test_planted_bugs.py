"""Each planted bug has a seed or a scenario in which the right checker gives the right verdict."""

import re
from collections.abc import Callable
from dataclasses import replace
from functools import cache
from pathlib import Path

import pytest

from kvp2p.core.state.batches import Batch
from tests.simulator import simulation as simulation_module
from tests.simulator.checkers.violations import worst_verdict
from tests.simulator.command.grading import checkers_with, finders_of
from tests.simulator.faults.nemesis import FaultPlan
from tests.simulator.planted_bugs import (
    ALL_PLANTED_BUGS,
    PLANTED_ARCHIVE_BUGS,
    PLANTED_BACKUP_BUGS,
    PLANTED_BUCKET_BUGS,
    PLANTED_BUGS,
    PLANTED_EDGE_BUGS,
    TRIGGERS,
    verdict_of,
)
from tests.simulator.run_plan import RunPlan, fit_to_thin_line
from tests.simulator.simulation import Simulation
from tests.simulator.tests import bug_scenarios as scenarios
from tests.simulator.tests.bug_runs import claim_of, needs, shows_bug, with_clients
from tests.simulator.tests.edge_runs import short_run
from tests.simulator.verdicts import Verdict
from tests.simulator.world.host import Host
from tests.simulator.world.network_links import NetworkProfile
from tests.tiers import sample

DESIGN = Path(simulation_module.__file__).parent / "planted_bugs/DESIGN.md"
ALONE, AMONG_OTHERS = True, False
TRIES = 20
CALM = needs("conditions", "atomic_writes")
VOTING = needs("conditions", nodes=3, voters=3)
CRASHES = needs("crash_leader", "atomic_writes", nodes=1, sync_ms=60.0)
LARGE = needs("large_values")
EXPIRY = needs("expiry", nodes=1)
THIN = fit_to_thin_line(needs("thin_line", nodes=3))
FLIPS = replace(VOTING, faults=(FaultPlan("flip_bits", 0.3),))
# For each bug: what it needs, the checker that must find it, and whether no other checker does.
SEEDS: dict[str, tuple[RunPlan, str, bool]] = {
    "entry shown before its commit": (VOTING, "check_no_alarm", ALONE),
    "conditions ignore the tail": (VOTING, "check_serializability", AMONG_OTHERS),
    "linearizable read without the leader": (needs("slow"), "check_serializability", ALONE),
    "two votes in one term": (needs("votes_are_split"), "check_no_alarm", AMONG_OTHERS),
    "restored disk votes twice": (
        needs("voter_forgets_its_acks"),
        "check_no_acknowledged_write_lost",
        AMONG_OTHERS,
    ),
    "log gap ignored": (needs("drop"), "check_convergence", AMONG_OTHERS),
    "acknowledge before persist": (CRASHES, "check_sessions_go_forward", AMONG_OTHERS),
    "position stored before its rows": (
        needs("crash_replica", sync_ms=60.0),
        "check_no_alarm",
        AMONG_OTHERS,
    ),
    "unbounded queue to a slow peer": (
        needs("slow", "cut", network=NetworkProfile(queue_messages_max=4)),
        "check_bounds_hold",
        ALONE,
    ),
    "write applied in part": (CALM, "check_nothing_invented", AMONG_OTHERS),
    "condition checked against a cache": (CALM, "check_serializability", AMONG_OTHERS),
    "every deletion is recursive": (
        with_clients(needs(nodes=1), contend_ms=40.0),
        "check_no_alarm",
        ALONE,
    ),
    "reply with a version too low": (CALM, "check_serializability", AMONG_OTHERS),
    "forwarded write retried as new": (
        needs("reset"),
        "check_writes_are_applied_once",
        AMONG_OTHERS,
    ),
    "write reported visible too early": (needs("drop"), "check_outcomes_are_honest", AMONG_OTHERS),
    "transit member refuses a write that it has sent": (
        needs("members_without_leader_link"),
        "check_writes_are_applied_once",
        AMONG_OTHERS,
    ),
    "transit member pushes nothing": (
        needs("members_without_leader_link"),
        "check_no_alarm",
        AMONG_OTHERS,
    ),
    "increment forgets its counter": (needs("counters"), "check_no_alarm", ALONE),
    "quota checked against an old usage": (
        needs("quotas", "atomic_writes"),
        "check_no_alarm",
        ALONE,
    ),
    "full namespace blocks the others": (needs("quotas"), "check_no_alarm", ALONE),
    "chunk freed while referenced": (LARGE, "check_chunk_counts", AMONG_OTHERS),
    "chunk counted twice": (LARGE, "check_chunk_counts", ALONE),
    "value shown before its chunks arrive": (LARGE, "check_nothing_invented", AMONG_OTHERS),
    "wait ends before the chunks arrive": (LARGE, "check_waiting_readers_see_all", AMONG_OTHERS),
    "ended upload keeps its chunks": (LARGE, "check_chunk_counts", ALONE),
    "arriving bytes are no progress": (THIN, "check_no_alarm", AMONG_OTHERS),
    "waiting reader never woken": (CALM, "check_no_alarm", ALONE),
    "waiting reader gets an old view": (CALM, "check_waiting_readers_see_all", ALONE),
    "one gateway shows the previous value": (
        with_clients(needs(nodes=1), sessions=1, think_ms=20.0),
        "check_sessions_go_forward",
        AMONG_OTHERS,
    ),
    "one gateway shows a deleted value": (needs(nodes=1), "check_no_resurrection", ALONE),
    "cursor skips a key after a delete": (CALM, "check_listings_are_complete", ALONE),
    "cursor repeats its key": (CALM, "check_listings_are_in_order", ALONE),
    "watch ignores the log start": (
        needs("return_after_purge"),
        "check_watchers_miss_no_write",
        AMONG_OTHERS,
    ),
    "watch ignores the history": (CALM, "check_skips_have_a_reason", ALONE),
    "watch ignores expiries": (EXPIRY, "check_watchers_end_with_the_stored_keys", ALONE),
    "watch reports expiries early": (EXPIRY, "check_watched_expiries_are_on_time", ALONE),
    "watch repeats its events": (CALM, "check_watched_versions_rise", AMONG_OTHERS),
    "watch splits an atomic write": (CALM, "check_atomic_writes_are_one_group", ALONE),
    "watch always resets": (needs(nodes=1), "check_no_alarm", ALONE),
    "entry cut inside an atomic write": (CALM, "check_no_alarm", ALONE),
    "expiry by the node's own clock": (
        with_clients(needs(drifts_ppm=(0, -200_000)), expiry_share=0.01),
        "check_leader_clock_estimates",
        ALONE,
    ),
    "expiry five seconds late": (CALM, "check_leader_clock_estimates", ALONE),
    "expiry ignored by a gateway": (EXPIRY, "check_nothing_is_shown_after_its_expiry", ALONE),
    "value purged before it expires": (
        with_clients(EXPIRY, keys=60, expires_in_s_max=150),
        "check_no_acknowledged_write_lost",
        AMONG_OTHERS,
    ),
    "tombstones never purged": (CALM, "check_garbage_is_collected", ALONE),
    "snapshot removes nothing": (needs("return_after_purge"), "check_no_alarm", AMONG_OTHERS),
    "version without a checksum": (FLIPS, "check_no_alarm", AMONG_OTHERS),
    "value checked only by a scrub": (FLIPS, "check_no_alarm", AMONG_OTHERS),
}
# One for each verdict.
SEEDS_IN_CI = (
    "write applied in part",
    "waiting reader never woken",
    "transit member pushes nothing",
)
# The same for bugs that few seeds find.
SCENARIOS: dict[str, tuple[scenarios.Scenario, str, bool]] = {
    "clock trusted at the start": (
        scenarios.leader_boots_with_a_wrong_clock,
        "check_no_alarm",
        ALONE,
    ),
    "jump settles at once": (scenarios.only_voter_boots_ahead, "check_no_alarm", ALONE),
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
        "check_convergence",
        ALONE,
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
    assert TRIGGERS.keys() <= ALL_PLANTED_BUGS.keys()


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize(
    "name",
    sample(
        PLANTED_EDGE_BUGS,
        in_ci=["edge ignores a gap", "batch sent in reverse order", "leader ignores the record"],
    ),
)
def test_planted_bug_of_edges_breaks_its_promise(name: str) -> None:
    bug = PLANTED_EDGE_BUGS[name]
    runs = (short_run(seed, TRIGGERS.get(name, ()), bug) for seed in range(10))
    assert any(shows_bug(run, name, claim_of(bug)) for run in runs)


@pytest.mark.slow
@pytest.mark.parametrize("name", sample(SEEDS, in_ci=SEEDS_IN_CI))
@pytest.mark.long
def test_planted_bug_is_found(name: str, record_property: Callable[[str, object], None]) -> None:
    plan, checker, is_alone = SEEDS[name]
    for seed in range(TRIES):
        report = Simulation(seed, plan=plan, host_type=PLANTED_BUGS[name]).run()
        finders = finders_of(report, verdict_of(name))
        if is_found(finders, checker, is_alone=is_alone):
            assert worst_verdict(report.violations) is verdict_of(name)
            record_property("planted bug", f"{name}: found by seed {seed}, by {', '.join(finders)}")
            assert is_good_without_a_bug(seed, plan)
            return
    pytest.fail(f"none of {TRIES} seeds finds the bug {name!r} by {checker}")


@cache
def is_good_without_a_bug(seed: int, plan: RunPlan) -> bool:
    return not Simulation(seed, plan=plan).run().violations


@pytest.mark.long
@pytest.mark.parametrize("name", SCENARIOS)
def test_scenario_breaks_a_promise_only_with_its_bug(name: str) -> None:
    scenario, checker, is_alone = SCENARIOS[name]
    assert scenario(Host).violations() == []
    sim = scenario(PLANTED_BUGS[name])
    assert worst_verdict(sim.violations()) is verdict_of(name)
    finders = checkers_with(sim.cluster.history, verdict_of(name))
    assert is_found(finders, checker, is_alone=is_alone), finders


@pytest.mark.long
def test_ledger_finds_that_a_counted_entry_of_an_old_term_is_replaced() -> None:
    sim = scenarios.old_entry_reaches_a_majority(PLANTED_BUGS["old term committed by counting"])
    assert any(
        "but the log of its epoch went to" in violation.text for violation in sim.violations()
    )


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
    plan = needs("disk_full", nodes=1)
    report = Simulation(2, plan=plan, host_type=NeverFull).run()
    assert worst_verdict(report.violations) is Verdict.IDLE
    assert finders_of(report, Verdict.IDLE) == ("check_run_exercised_enough",)


def test_every_planted_bug_is_documented() -> None:
    rows = []
    for name, host_type in PLANTED_BUGS.items():
        summary = (host_type.__doc__ or "").splitlines()[0]
        assert re.search(r"\[[IC]\d+a?\]\.$", summary), f"{name}: {summary}"
        _, checker, is_alone = SEEDS[name] if name in SEEDS else SCENARIOS[name]
        run, alone = "seed" if name in SEEDS else "scenario", "yes" if is_alone else "no"
        finder = checker.removeprefix("check_").replace("_", " ")
        rows.append(f"| {name} | {summary} | {verdict_of(name)} | {run} | {finder} | {alone} |")
    for name, bug in PLANTED_EDGE_BUGS.items():
        summary = (bug.__doc__ or "").splitlines()[0]
        rows.append(f"| {name} | {summary} | {verdict_of(name)} | scenario | no alarm | no |")
    for name, host in (PLANTED_ARCHIVE_BUGS | PLANTED_BUCKET_BUGS | PLANTED_BACKUP_BUGS).items():
        rows.append(f"| {name} | {host.__doc__} | {verdict_of(name)} | scenario | no alarm | no |")
    assert [line for line in DESIGN.read_text().splitlines() if line.startswith("|")][2:] == rows
