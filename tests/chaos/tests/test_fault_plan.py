"""The faults that a seed draws for `scripts/chaos`."""

import random
from collections import Counter

import pytest

from tests.chaos.faults.fault_plan import (
    ALL_KINDS,
    EDGE_KINDS,
    KINDS,
    LEADER,
    last_partition,
    no_node,
    plan,
)
from tests.chaos.presets import PRESETS

NAMES = ("n1", "n2", "n3", "n4", "n5")


def test_seed_always_gives_the_same_plan() -> None:
    random.seed(1)
    first = plan(NAMES, 600, 7, KINDS, 3)
    random.seed(2)
    assert plan(NAMES, 600, 7, KINDS, 3) == first
    assert plan(NAMES, 600, 8, KINDS, 3) != first


def test_leaving_a_kind_out_changes_nothing_about_the_others() -> None:
    some = {name: kind for name, kind in KINDS.items() if name not in {"kill", "cut"}}
    assert plan(NAMES, 600, 7, some, 3) == [
        strike for strike in plan(NAMES, 600, 7, KINDS, 3) if strike.kind in some
    ]


def test_each_kind_strikes_more_often_than_required_and_at_least_once_in_a_short_run() -> None:
    counts = Counter(strike.kind for strike in plan(NAMES, 600, 7, KINDS, 3))
    assert counts.keys() == KINDS.keys()
    assert min(counts.values()) > 3
    assert {strike.kind for strike in plan(NAMES, 6, 7, KINDS, 1)} == set(KINDS)


@pytest.mark.parametrize("seed", range(20))
def test_strikes_are_possible(seed: int) -> None:
    strikes = plan(NAMES, 600, seed, KINDS, 3)
    assert [strike.at_s for strike in strikes] == sorted(strike.at_s for strike in strikes)
    for strike in strikes:
        assert 0 <= strike.at_s < 600
        assert set(strike.nodes) <= {*NAMES, LEADER}
        assert len(set(strike.nodes)) == len(strike.nodes)
        assert bool(strike.nodes) == (KINDS[strike.kind].nodes is not no_node)
    lost = {name for strike in strikes if strike.kind == "lose" for name in strike.nodes}
    assert lost > {LEADER}


def test_faults_of_edges_strike_only_edges_and_leave_the_others_as_they_are() -> None:
    strikes = plan(NAMES, 600, 7, ALL_KINDS, 3, edges=("e1", "e2"))
    assert [strike for strike in strikes if strike.kind in KINDS] == plan(NAMES, 600, 7, KINDS, 3)
    assert {name for strike in strikes if strike.kind in EDGE_KINDS for name in strike.nodes} == {
        "e1",
        "e2",
    }


def test_leader_is_killed_first_and_every_second_time_in_the_presets_for_it() -> None:
    for preset, kind in (("kill-leader", "kill"), ("sleeping-leader", "pause")):
        kinds = PRESETS[preset].kinds
        nodes = [strike.nodes for strike in plan(NAMES, 300, 7, {kind: kinds[kind]}, 1)]
        assert set(nodes[::2]) == {(LEADER,)}
    killed = {
        strike.nodes[0]
        for seed in range(20)
        for strike in plan(NAMES, 60, seed, PRESETS["kill-leader"].kinds, 1)
    }
    assert killed == {*NAMES, LEADER}


def test_last_partition_begins_during_the_load_and_ends_after_its_last_write() -> None:
    for seed in range(50):
        for seconds in (2, 60):
            strike = last_partition(NAMES, seconds, seed)
            assert 1 <= strike.at_s < seconds
            assert strike.at_s + strike.hold_s > seconds + 5
            assert 0 < len(strike.nodes) < len(NAMES)
