"""A node that has lost rows to damage: it harms no peer, takes writes, and gets the rows back."""

import pytest

from kvp2p.core.data.messages import ChunkPart, SnapshotPart, SnapshotRequest
from kvp2p.core.data.operations import Condition, Delete, DeleteNamespace, Ending, Put
from kvp2p.core.errors import RowsLost
from kvp2p.core.ids import FIRST_EPOCH, DiskId
from kvp2p.core.member.gossip.repair import RepairState
from kvp2p.core.state import key_range_hashes
from kvp2p.core.state.apply_purge import LOST_ROWS_WAIT_SECONDS
from kvp2p.core.state.batches import RepairBatch
from kvp2p.core.state.lost_ranges import require_not_lost
from tests.core.harness import (
    SETTINGS,
    SPACE,
    Node,
    all_rows,
    answer,
    apply,
    put,
    shown_value,
    value_at,
)
from tests.core.lost_rows import lose_row
from tests.core.member.gossip.repairs import LARGE, REPAIR_MS, assert_repaired, filled

PATIENCE_MS = 4 * (SETTINGS.snapshot_timeout_ms + REPAIR_MS)


def lose(node: Node, key: bytes, *, knows_key: bool = True) -> None:
    node.cluster.crash(node)
    lose_row(node.store, SPACE, key, knows_key=knows_key)
    node.cluster.restart(node)


@pytest.mark.long
@pytest.mark.parametrize("knows_key", [True, False])
@pytest.mark.parametrize("names", ["ab", "abc"])
def test_lost_row_comes_back_and_no_peer_doubts_its_own_store(
    names: str, *, knows_key: bool
) -> None:
    a, *others = filled(names)
    lose(a, b"key3", knows_key=knows_key)
    a.cluster.pass_ms(2 * REPAIR_MS)
    assert_repaired(a)
    assert not {"diverged", "repair_started"} & {kind for node in others for kind in node.notices}


@pytest.mark.parametrize("key", [b"key2", b"key4"], ids=["apart", "neighbours"])
def test_two_nodes_repair_each_other(key: bytes) -> None:
    a, b = filled("ab")
    lose(a, key, knows_key=False)
    lose(b, b"key5", knows_key=False)
    a.cluster.pass_ms(PATIENCE_MS)
    assert_repaired(a, b)


def test_majority_that_has_lost_the_same_row_gets_it_from_the_minority() -> None:
    a, b, c = filled()
    lose(b, b"plain")
    lose(c, b"plain")
    a.cluster.pass_ms(PATIENCE_MS)
    assert_repaired(b, c)
    assert value_at(c.store, b"plain", SPACE) == b"value"


@pytest.mark.long
def test_peer_that_is_behind_neither_fills_nor_skips_a_lost_row() -> None:
    a, b = filled("ab")
    a.cluster.crash(b)
    a.commit(Delete(SPACE, b"plain"))
    lose(a, b"plain")
    a.cluster.restart(b)
    a.cluster.pass_ms(PATIENCE_MS)
    with pytest.raises(RowsLost):
        value_at(a.store, b"plain", SPACE)
    assert b.machine.shared.position < a.machine.shared.position
    a.commit(put(b"plain", b"new", SPACE))
    a.cluster.pass_ms(10 * PATIENCE_MS)
    assert all_rows(a.store) == all_rows(b.store)
    assert a.machine.repair.state is RepairState.NONE


@pytest.mark.parametrize("key", [b"key3", b"key3 may be the damaged key"])
def test_leader_judges_no_condition_in_a_lost_range(key: bytes) -> None:
    a, _ = filled("ab")
    a.cluster.lost = (SnapshotRequest,)
    lose(a, b"key3", knows_key=False)
    a.cluster.pass_ms(REPAIR_MS)
    write = a.write(Put(SPACE, key, b"new", condition=Condition.ABSENT))
    a.cluster.settle()
    assert (a.replies[write].ending, a.replies[write].code) == (Ending.REFUSED, "unavailable")
    a.commit(Put(SPACE, b"key9", b"new", condition=Condition.ABSENT))
    with a.store.read() as txn:
        require_not_lost(txn, SPACE, b"key5")
        with pytest.raises(RowsLost):
            require_not_lost(txn, SPACE, b"k")
    a.commit(DeleteNamespace(SPACE))
    assert not a.machine.shared.store.has_lost_rows


def test_range_is_filled_by_several_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_range_hashes, "RUN_ROWS_MAX", 1)
    monkeypatch.setattr(key_range_hashes, "RUNS_MAX", 1)
    a, b, _ = filled()
    lose(b, b"key3", knows_key=False)
    a.commit(put(b"key2a", namespace=SPACE), put(b"key3a", namespace=SPACE))
    a.cluster.pass_ms(2 * REPAIR_MS)
    assert_repaired(b)


def test_key_stays_lost_until_its_new_large_value_has_arrived() -> None:
    a, b = filled("ab")
    a.cluster.lost = (ChunkPart,)
    lose(b, b"plain")
    a.write_large(b"plain", LARGE[::-1])
    a.cluster.pass_ms(2 * REPAIR_MS)
    with pytest.raises(RowsLost):
        shown_value(b.store, b"plain")
    a.cluster.lost = ()
    a.cluster.isolate(b)
    a.cluster.heal()
    a.cluster.pass_ms(PATIENCE_MS)
    assert shown_value(b.store, b"plain") == LARGE[::-1]


def pass_a_purge(node: Node) -> None:
    node.cluster.mono_ns += 2 * SETTINGS.purge_after_ms * 1_000_000
    node.cluster.pass_ms(2 * SETTINGS.purge_interval_ms)


@pytest.mark.parametrize("is_deleted_meanwhile", [False, True])
def test_peer_that_needs_a_snapshot_gives_back_a_lost_row(*, is_deleted_meanwhile: bool) -> None:
    a, b = filled("ab")
    a.cluster.crash(b)
    a.commit(Delete(SPACE, b"key2"))
    pass_a_purge(a)
    lose(a, b"key3", knows_key=False)
    a.cluster.pass_ms(REPAIR_MS)
    a.commit(Delete(SPACE, b"key3" if is_deleted_meanwhile else b"key7"))
    pass_a_purge(a)
    a.cluster.restart(b)
    a.cluster.pass_ms(PATIENCE_MS)
    a.cluster.assert_equal()
    assert not value_at(b.store, b"key2", SPACE)
    assert bool(value_at(b.store, b"key3", SPACE)) != is_deleted_meanwhile


def test_old_part_does_not_bring_back_a_lost_row_that_was_deleted_and_purged() -> None:
    a, b = filled("ab")
    (old_part,) = answer(a.store, SnapshotRequest(1, None))
    assert isinstance(old_part, SnapshotPart)
    a.cluster.lost = (SnapshotRequest,)
    lose(b, b"key3", knows_key=False)
    a.commit(Delete(SPACE, b"key3"))
    pass_a_purge(a)
    assert apply(b.store, RepairBatch(old_part, has_majority=False)).state.has_lost_rows


def test_purges_go_on_if_no_peer_returns() -> None:
    a, b = filled("ab")
    a.cluster.crash(b)
    lose(a, b"key3")
    a.cluster.pass_ms(REPAIR_MS)
    a.cluster.mono_ns += LOST_ROWS_WAIT_SECONDS * 1_000_000_000
    pass_a_purge(a)
    assert a.machine.shared.store.garbage.tombstones == 0


def test_restored_only_voter_repairs_its_store_before_it_starts_an_epoch() -> None:
    a, _ = filled("ab")
    a.cluster.lost = (SnapshotPart,)
    with a.store.write() as txn:
        txn.set_disk(DiskId(b"z" * len(txn.disk)))
    lose(a, b"key3")
    a.cluster.pass_ms(SETTINGS.first_contact_ms + 1_000)
    assert a.machine.shared.store.epoch.id == FIRST_EPOCH
    a.cluster.lost = ()
    a.cluster.pass_ms(PATIENCE_MS)
    assert (a.role, a.machine.shared.store.has_lost_rows) == ("leader", False)
