"""A store restored from a backup: it leads only after it has caught up with a peer [I2]."""

from __future__ import annotations

import pytest

from kvp2p.core.data.operations import Ending
from kvp2p.core.transaction.apply import mark_restored
from kvp2p.core.transaction.batches import NodeStateBatch
from kvp2p.ids import DiskId
from tests.core.harness import (
    SETTINGS,
    Cluster,
    Node,
    apply,
    designated,
    digest_of,
    frame_of,
    new_store,
    put,
    vector,
)

NEW_DISK = DiskId(b"new disk")


def restored(*, knows: str = "", leads: bool = True) -> Node:
    """Start a node on a restored store. By default it is the designated leader."""
    store = new_store("a", designation=designated("a") if leads else designated("b"))
    with store.write() as txn:
        mark_restored(txn, NEW_DISK)
    return Cluster().add("a", store=store, knows=knows)


def is_marked(node: Node) -> bool:
    with node.store.read() as txn:
        return txn.restored


def test_restored_store_has_no_clock_offset_and_is_marked_if_it_has_other_members() -> None:
    store = new_store("a")
    for leads_alone in (False, True, False):
        apply(store, NodeStateBatch(clock_offset_ms=-1_234, restored=leads_alone))
        with store.write() as txn:
            mark_restored(txn, NEW_DISK, leads_alone=leads_alone)
        with store.read() as txn:
            assert (txn.restored, txn.clock_offset_ms) == (not leads_alone, 0)


@pytest.mark.parametrize("knows", ["", "b"])
def test_restored_leader_waits_for_a_peer_without_a_timeout(knows: str) -> None:
    a = restored(knows=knows)
    assert a.role == "hearing"
    a.cluster.pass_ms(SETTINGS.first_contact_ms)
    assert a.notices.count("leader_waits_restored") == 1
    a.connect_peer("c", digest_of(bootstrapped=False))
    a.cluster.pass_ms(20 * SETTINGS.first_contact_ms)
    assert (a.role, is_marked(a)) == ("hearing", True)
    refusal = a.replies[a.write(put(b"k"))]
    assert (refusal.code, "made by restore" in refusal.message) == ("no_leader", True)
    a.start()
    a.cluster.pass_ms(SETTINGS.first_contact_ms)
    assert a.role == "hearing", "the mark survives a restart"


def test_restored_leader_catches_up_with_a_peer_and_loses_its_mark() -> None:
    a = restored(knows="b")
    a.cluster.pass_ms(10 * SETTINGS.first_contact_ms)
    a.connect_peer("b", digest_of(vector(x=2)))
    assert (a.role, is_marked(a)) == ("catching_up", True)
    assert not a.machine.leadership.candidature.waiting
    a.receive("b", frame_of(0, 1, 2))
    assert (a.role, is_marked(a)) == ("leading", False)
    designation = a.machine.shared.designation
    assert designation is not None
    assert designation.term == 2, "a new term is above any GC horizon that the backup has lost [I8]"
    a.start()
    a.cluster.pass_ms(SETTINGS.first_contact_ms)
    assert a.role == "leading", "without the mark, the node relies on its own store"


def test_restored_leader_that_lacks_nothing_leads_after_the_first_digest() -> None:
    a = restored(knows="b")
    a.connect_peer("b", digest_of())
    assert (a.role, is_marked(a), a.machine.shared.restored) == ("leading", False, False)


def test_restored_leader_leads_alone_after_a_forced_leader() -> None:
    a = restored(knows="b")
    a.cluster.pass_ms(SETTINGS.first_contact_ms)
    assert a.role == "hearing"
    request = a.force_leader()
    a.cluster.pass_ms(SETTINGS.first_contact_ms)
    assert (a.replies[request].ending, a.role, is_marked(a)) == (Ending.ACKED, "leading", False)


def test_restored_leader_leads_at_once_if_an_operator_has_confirmed_it() -> None:
    """`kvp2p restore` can be told that no other node has newer writes."""
    store = new_store("a", designation=designated("a"))
    with store.write() as txn:
        mark_restored(txn, NEW_DISK, leads_alone=True)
    a = Cluster().add("a", store=store, knows="b")
    assert (a.role, a.machine.shared.leads_alone) == ("leading", False)


def test_restored_follower_keeps_its_mark_until_it_has_everything() -> None:
    a = restored(knows="b", leads=False)
    a.connect_peer("b", digest_of(vector(x=1), designation=designated("b")))
    a.disconnect_peer("b")
    assert is_marked(a), "it still lacks an entry"
    a.connect_peer("b", digest_of(vector(x=1), designation=designated("b")))
    a.receive("b", frame_of(0, 1))
    a.receive("b", digest_of(vector(x=1), designation=designated("b")))
    assert not is_marked(a)


def test_mark_is_removed_after_a_full_disk() -> None:
    a = restored(knows="b")
    a.hold_disk()
    a.connect_peer("b", digest_of())
    assert [type(persist.batch).__name__ for persist in a.disk] == ["WriteGroup"]
    a.finish()
    assert [type(persist.batch).__name__ for persist in a.disk] == ["NodeStateBatch"]
    a.fail()
    a.release_disk()
    assert is_marked(a)
    a.cluster.pass_ms(SETTINGS.digest_idle_ms)
    assert not is_marked(a)
