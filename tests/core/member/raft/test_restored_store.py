"""The only voter finds that its disk is an older copy, or that it was restored [I2, I11]."""

import pytest

from kvp2p.core.data.messages import Pull
from kvp2p.core.data.operations import Ending
from kvp2p.core.ids import FIRST_EPOCH, DiskId, EpochId
from kvp2p.core.state.apply import mark_restored
from kvp2p.core.state.batches import AppendBatch, ApplyBatch, NodeStateBatch
from tests.core.harness import (
    SETTINGS,
    Cluster,
    Node,
    apply,
    digest_of,
    fix_voters,
    log_entry,
    new_store,
    put,
    shown_value,
)
from tests.core.plays import journal_of, mend, outcome_of, shown, started, stored

NEW_DISK = DiskId(b"new disk")


def epoch_of(node: Node) -> EpochId:
    return node.machine.shared.store.epoch.id


def set_back(*, is_marked: bool) -> tuple[Cluster, Node, Node]:
    """Give the only voter a disk that lacks the key "later". Its peer b has it, but no link."""
    cluster, (a, b) = started("a", "b")
    backup = a.store.copy()
    a.commit(stored(b"later"))
    cluster.crash(a)
    if is_marked:
        with backup.write() as txn:
            mark_restored(txn, NEW_DISK)
    return cluster, cluster.add("a", store=backup), b


def test_restored_store_has_a_new_disk_but_no_tail_and_no_clock_offset() -> None:
    store = new_store("a")
    apply(store, NodeStateBatch(clock_offset_ms=-1_234))
    apply(store, AppendBatch((log_entry(0, 1),), may_use_reserve=False))
    with store.write() as txn:
        mark_restored(txn, NEW_DISK)
    with store.read() as read:
        assert (read.disk, read.tail.entries, read.clock_offset_ms) == (NEW_DISK, (), 0)


def test_restored_only_voter_waits_for_a_peer_without_a_timeout_or_for_an_operator() -> None:
    cluster, a, _ = set_back(is_marked=True)
    a.connect_peer("c", digest_of(bootstrapped=False))
    cluster.pass_ms(20 * SETTINGS.first_contact_ms)
    refusal = outcome_of(a, put(b"k"))
    assert (refusal.code, "made by restore" in refusal.message) == ("no_leader", True)
    assert a.replies[a.force_leader()].ending is Ending.ACKED
    a.commit(put(b"k"))


@pytest.mark.parametrize("is_marked", [True, False])
def test_only_voter_with_an_old_disk_fetches_from_a_peer_and_starts_an_epoch(
    is_marked: bool,
) -> None:
    cluster, a, b = set_back(is_marked=is_marked)
    mend(cluster)
    b.commit(put(b"k"))
    assert shown(cluster, b"later") == {b"value"}
    assert epoch_of(a) == epoch_of(b) != FIRST_EPOCH
    cluster.assert_equal()


def test_restored_only_voter_waits_again_if_the_link_closes_while_it_fetches() -> None:
    cluster, a, _ = set_back(is_marked=True)
    cluster.lost = (Pull,)
    cluster.heal()
    cluster.cut("a", "b")
    cluster.lost = ()
    cluster.pass_ms(10_000)
    assert epoch_of(a) == FIRST_EPOCH
    mend(cluster)
    assert shown(cluster, b"later") == {b"value"}


def test_backup_from_the_time_of_a_single_voter_follows_the_voters_of_today() -> None:
    cluster, (a, b, c) = started("a", "bc")
    backup = a.store.copy()
    a.commit(fix_voters("abc")[0])
    cluster.pass_ms(3_000)
    cluster.crash(a)
    with backup.write() as txn:
        mark_restored(txn, NEW_DISK)
    cluster.add("a", store=backup)
    mend(cluster)
    assert cluster.leader() in (b, c)
    assert {epoch_of(node) for node in cluster.nodes.values()} == {FIRST_EPOCH}
    cluster.assert_equal()


@pytest.mark.parametrize("is_ahead", ["voter", "peer"])
def test_logs_that_an_unnoticed_old_disk_has_forked_are_never_mixed(is_ahead: str) -> None:
    cluster, a, b = set_back(is_marked=False)
    cluster.elect().commit(stored(b"other"))
    if is_ahead == "peer":
        cluster.crash(b)
        apply(b.store, ApplyBatch((log_entry(b.position, 1, term=9),), may_use_reserve=False))
        cluster.restart(b)
    mend(cluster)
    assert "log_forked" in (b if is_ahead == "voter" else a).notices
    assert epoch_of(a) != epoch_of(b)
    assert [shown_value(node.store, b"later") for node in (a, b)] == [None, b"value"]
    assert [shown_value(node.store, b"other") for node in (a, b)] == [b"value", None]
    a.commit(put(b"k"))
    b.rejoin("a")
    mend(cluster)
    assert b"later" in journal_of(b)
    cluster.assert_equal()


def test_only_voter_never_issues_a_version_twice_even_in_the_same_term_and_millisecond() -> None:
    cluster, (a,) = started("a")
    cluster.crash(a)
    backup, versions = a.store.copy(), []
    for store in (a.store, backup):
        a = cluster.add("a", store=store)
        versions.append(outcome_of(a, put(b"k")).version or b"")
        cluster.crash(a)
    assert versions[0][:12] == versions[1][:12]
    assert versions[0] != versions[1]


def restored_to_the_old_epoch() -> tuple[Cluster, Node, Node]:
    """Force b to lead, let a follow it, and restore b from a backup of the first epoch."""
    cluster, (a, b) = started("a", "b")
    backup = b.store.copy()
    a.commit(stored(b"before the fork"))
    cluster.crash(a)
    b.force_leader()
    cluster.pass_ms(100)
    cluster.restart(a)
    mend(cluster)
    b.commit(stored(b"later"))
    cluster.crash(b)
    with backup.write() as txn:
        mark_restored(txn, NEW_DISK)
    return cluster, a, cluster.add("b", store=backup)


def test_only_voter_that_is_restored_from_before_its_epoch_joins_it_and_leads_again() -> None:
    cluster, a, _ = restored_to_the_old_epoch()
    mend(cluster, 10_000)
    a.commit(put(b"k"))
    assert (shown(cluster, b"later"), journal_of(a)) == ({b"value"}, [])


def test_node_that_rejoins_a_peer_behind_the_fork_journals_all_that_this_peer_lacks() -> None:
    cluster, a, _ = restored_to_the_old_epoch()
    cluster.heal()
    a.rejoin("b")
    mend(cluster, 10_000)
    assert journal_of(a) == [b"before the fork", b"later"]
    a.commit(put(b"k"))
