"""The model of purging: plays pass with the real rules, and find each planted bug."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from kvp2p.core.data.messages import Frame
from kvp2p.core.data.operations import Delete, Put
from kvp2p.core.transaction import serve as serving
from kvp2p.core.transaction.purge_entry import Obstacle
from kvp2p.ids import SYSTEM_NAMESPACE, Issuer
from kvp2p.sim.planted_bugs.purge_bugs import BROKEN_RULES
from kvp2p.sim.planted_bugs.store_rules import StoreRules
from tests.core.harness import value_at
from tests.core.purge_model import Broken, Model, Node
from tests.core.purge_plays import PART_BYTES, run

FAILING = {  # the first seed whose play finds the planted bug
    "covered entry applied again": 3,
    "GC horizon above an open issuer": 3,
    "issuer below the GC horizon read as unknown": 2,
    "vector passes an unapplied purge": 30,
    "snapshot leaves the log start behind": 12,
    "snapshot ends at the vector of its last part": 13,
    "log indexed by row stamps": 11,
    "purge applied before its floor is reached": 25,
}
OBSTRUCTED = (24, 25, 27)  # seeds of plays with Purges that could not be applied at first


# --- scripted plays, for cases that random plays seldom contain


def put(number: int) -> tuple[Put]:
    return (Put(SYSTEM_NAMESPACE, b"k%d" % number, b"v"),)


def delete(number: int) -> tuple[Delete]:
    return (Delete(SYSTEM_NAMESPACE, b"k%d" % number),)


def issuer_of(node: Node) -> Issuer:
    assert node.issuer is not None
    return node.issuer


def pull(model: Model, node: Node, other: Node, leader: Node) -> list[Frame]:
    return model.pull(node, other, issuer_of(leader), leader.designation.term)[0]


def follow(model: Model, node: Node, leader: Node) -> list[Obstacle]:
    """Let a node pull the leader's log and apply it."""
    return [model.take(node, frame) for frame in pull(model, node, leader, leader)]


def purge(model: Model, leader: Node) -> None:
    model.mono_ms += 100
    before = model.purged
    model.run_schedules(leader)
    assert model.purged == before + 1


def play_row_removed_by_a_snapshot(model: Model) -> None:
    """An abandoned snapshot removes a row from c, but not its log position. Then b pulls from c."""
    a, b, c = model.nodes.values()
    model.write(a, put(1))
    follow(model, b, a)
    for number in range(2, 8):
        model.write(a, put(number))
    follow(model, c, a)
    model.write(a, delete(2))
    purge(model, a)
    while value_at(c.store, b"k2") is not None:
        model.advance_snapshot(c, a)
    assert c.snapshot is not None
    c.snapshot = None
    for frame in pull(model, b, c, a):
        model.take(b, frame)
    model.heal()


def give_unknown_entry(model: Model) -> tuple[Node, Node, Node]:
    """Give node b an entry of node c, a former leader. The present leader, node a, does not know
    this entry, and purges.
    """
    a, b, c = model.nodes.values()
    model.force_leader(c)
    model.write(c, put(3))
    model.mono_ms += 100
    model.force_leader(a)
    model.write(a, (*put(1), *put(2)))
    for frame in pull(model, b, c, c):
        model.take(b, frame)
    model.write(a, delete(2))
    follow(model, b, a)
    purge(model, a)
    return a, b, c


def play_unknown_entry_below_the_gc_horizon(model: Model) -> None:
    a, b, _ = give_unknown_entry(model)
    assert Obstacle.UNKNOWN_ENTRIES in follow(model, b, a) or model.rules is not PLAIN
    model.heal()


def play_abandoned_snapshot(model: Model) -> None:
    a, b, _ = give_unknown_entry(model)
    model.advance_snapshot(b, a)
    model.advance_snapshot(b, a)
    assert b.snapshot is not None
    b.snapshot = None
    follow(model, b, a)
    model.heal()


PLAIN = StoreRules()
PLAYS: dict[str, Callable[[Model], None]] = {
    "frame skips a missing row": play_row_removed_by_a_snapshot,
    "purge ignores rows of unknown leaders": play_unknown_entry_below_the_gc_horizon,
    "abandoned snapshot keeps the GC horizon of its peer": play_abandoned_snapshot,
}


@pytest.fixture
def _small_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(serving, "FRAME_BYTES_MAX", PART_BYTES)


@pytest.mark.usefixtures("_small_parts")
@pytest.mark.parametrize("name", PLAYS)
def test_scripted_play_passes_with_the_rule_and_fails_without_it(name: str) -> None:
    PLAYS[name](Model(1, PLAIN, voters="a"))
    with pytest.raises(Broken):
        PLAYS[name](Model(1, BROKEN_RULES[name], voters="a"))


@pytest.fixture
def _parts_of_a_row(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(serving, "FRAME_BYTES_MAX", 150)


def fetch_snapshot_until_removed(model: Model, node: Node, other: Node, key: bytes) -> None:
    """Let a node snapshot until the snapshot has removed the row of a key. Leave the snapshot
    unfinished.
    """
    while value_row(node, key) is not None:
        model.advance_snapshot(node, other)
    assert node.snapshot is not None


def value_row(node: Node, key: bytes) -> bytes | None:
    with node.store.read() as txn:
        return txn.row(SYSTEM_NAMESPACE, key)


@pytest.mark.usefixtures("_parts_of_a_row")
def test_late_frame_does_not_restore_a_deleted_key_during_a_snapshot() -> None:
    model = Model(1, voters="a")
    a, b, c = model.nodes.values()
    for number in range(1, 6):
        model.write(a, put(number))
    follow(model, b, a)
    follow(model, c, a)
    model.write(a, put(1))
    follow(model, b, a)
    late_frames = pull(model, c, b, a)
    model.write(a, delete(1))
    purge(model, a)
    fetch_snapshot_until_removed(model, c, a, b"k1")
    assert [model.take(c, frame) for frame in late_frames] == [Obstacle.MAYBE_DELETED]
    assert value_row(c, b"k1") is None
    model.heal()


@pytest.mark.usefixtures("_parts_of_a_row")
def test_late_frame_does_not_restore_a_key_whose_tombstone_an_abandoned_snapshot_removed() -> None:
    """Node c has the new leader's tombstone of a key, but has never received the deleted entry."""
    model = Model(1, voters="ab")
    a, b, c = model.nodes.values()
    model.write(a, put(1))
    for number in range(2, 6):
        model.write(a, put(number))
    follow(model, b, a)
    late_frames = pull(model, c, a, a)
    model.force_leader(b)
    model.write(b, delete(1))
    follow(model, c, b)
    while value_row(b, b"k1") is not None:
        model.mono_ms += 100
        model.hear(a, b)
        model.catch_up(a, b)
        model.hear(b, a)
        model.run_schedules(b)
    fetch_snapshot_until_removed(model, c, b, b"k1")
    c.snapshot = None
    assert model.take(c, late_frames[0]) is Obstacle.MAYBE_DELETED
    assert value_row(c, b"k1") is None
    model.heal()


# --- random plays


@pytest.mark.slow
@pytest.mark.parametrize(
    "seeds", [range(5), pytest.param(range(5, 30), marks=pytest.mark.long)], ids=str
)
def test_stores_match_the_ledger_in_random_plays(seeds: range) -> None:
    models = [run(seed) for seed in seeds]
    assert sum(model.purged for model in models) > len(seeds), "the plays include Purges"
    assert sum(model.snapshots for model in models) > len(seeds), "the plays include snapshots"


@pytest.mark.slow
def test_random_plays_include_purges_that_cannot_be_applied_yet() -> None:
    assert sum(run(seed).obstacles for seed in OBSTRUCTED) >= len(OBSTRUCTED)


@pytest.mark.slow
@pytest.mark.parametrize("name", FAILING)
def test_random_play_fails_without_the_rule(name: str) -> None:
    run(FAILING[name])
    with pytest.raises(Broken):
        run(FAILING[name], BROKEN_RULES[name])


def test_every_planted_bug_has_a_play_that_finds_it() -> None:
    assert {*FAILING, *PLAYS} == set(BROKEN_RULES)
