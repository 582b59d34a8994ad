"""Full disks: which batches may use the reserve, and what a node with a full disk reports."""

from kvp2p.core.data.operations import Delete, Ending, Operation, Outcome
from kvp2p.core.member.settings import ReplicaSettings
from kvp2p.core.state.batches import SnapshotBatch
from tests.core.harness import (
    SETTINGS,
    SPACE,
    Cluster,
    Node,
    digest_of,
    log_entry,
    new_store,
    put,
    recounted_hash,
    snapshot_part,
    value_at,
    version,
)
from tests.core.logs import keys_in, receive
from tests.core.plays import fill_disk, started

DELETE = Delete(SPACE, b"k")
PUT = put(b"k", namespace=SPACE)


def outcome_of(node: Node, *operations: Operation) -> Outcome:
    request = node.write(*operations)
    node.cluster.settle()
    return node.replies[request]


def test_only_voter_with_a_full_disk_stores_the_deletes_of_a_group_and_refuses_its_puts() -> None:
    a = Cluster().add("a", leads=True)
    a.make_space()
    a.commit(PUT)
    a.hold_disk()
    a.is_disk_full = True
    requests = [a.write(*write) for write in ((PUT,), (DELETE,), (DELETE, PUT), ())]
    a.release_disk()
    assert [a.replies[request].code for request in requests] == ["disk_full", "", "disk_full", ""]
    assert value_at(a.store, b"k", SPACE) is None
    assert a.machine.readiness.is_ready
    a.is_disk_full = False
    a.commit(PUT)
    assert (a.notices.count("disk_full"), a.notices.count("disk_has_room")) == (1, 1)


def test_only_voter_with_a_full_disk_purges_and_takes_large_values_when_it_has_room_again() -> None:
    a = Cluster().add("a", leads=True, settings=ReplicaSettings(purge_after_ms=1))
    a.make_space()
    a.commit(DELETE)
    a.is_disk_full = True
    a.cluster.pass_ms(SETTINGS.purge_interval_ms)
    assert keys_in(a.store, SPACE) == []
    a.is_disk_full = False
    assert a.replies[a.write_large(b"k", bytes(250))].ending is Ending.ACKED


def test_cluster_with_full_disks_elects_a_leader_and_deletes_but_refuses_puts() -> None:
    cluster = Cluster()
    a, b, c = cluster.add_voters()
    a.make_space()
    a.commit(PUT)
    cluster.crash(a)
    b.is_disk_full = c.is_disk_full = True
    leader = cluster.elect()
    assert outcome_of(leader, PUT).code == "disk_full"
    leader.commit(DELETE)
    assert [value_at(node.store, b"k", SPACE) for node in (b, c)] == [None, None]
    b.is_disk_full = c.is_disk_full = False
    cluster.pass_ms(2_000)
    cluster.elect().commit(PUT)


def test_leader_takes_puts_while_a_majority_has_room() -> None:
    cluster = Cluster()
    a, b, c = cluster.add_voters()
    a.make_space()
    c.is_disk_full = True
    for _ in range(2):
        a.commit(PUT)
    b.is_disk_full = True
    last = a.write(PUT)
    cluster.pass_ms(1_000)
    assert last in a.replies, "a put that was accepted just before does not hold up deletes"
    assert outcome_of(a, PUT).code == "disk_full"
    b.is_disk_full = False
    cluster.pass_ms(2_000)
    a.commit(PUT)


def test_only_a_part_of_a_snapshot_without_rows_may_use_the_reserve() -> None:
    assert SnapshotBatch(snapshot_part(1, None), None).may_use_reserve
    assert not SnapshotBatch(snapshot_part(1, b"k"), None).may_use_reserve


# --- readiness


def replica_with_a_full_disk() -> Node:
    """Start a ready replica whose disk is too full for a new entry of its leader z."""
    a = Cluster().add("a", knows="z")
    state_hash = recounted_hash(receive(new_store(), log_entry(0, 1)))
    a.connect_peer("z", digest_of(1, leader="z", state_hash=state_hash))
    a.receive("z", log_entry(0, 1))
    assert a.machine.readiness.is_ready
    a.is_disk_full = True
    a.receive("z", log_entry(1, 2, namespace=SPACE))
    return a


def test_replica_with_a_full_disk_becomes_unready_when_a_digest_shows_entries_that_it_lacks() -> (
    None
):
    a = replica_with_a_full_disk()
    readiness = a.machine.readiness
    assert readiness.is_ready, "no peer has shown the entry in a digest yet"
    a.receive("z", digest_of(2))
    assert (readiness.is_ready, readiness.has_fallen_behind) == (False, True)
    assert a.notices.count("fallen_behind") == 1
    assert value_at(a.store, b"key1") == b"value", "reads go on"


def test_replica_whose_disk_has_room_again_is_ready_when_it_has_caught_up() -> None:
    a = replica_with_a_full_disk()
    readiness = a.machine.readiness
    for stamp in (3, 4):
        a.receive("z", digest_of(stamp))
        a.cluster.pass_ms(SETTINGS.digest_idle_ms)
    a.is_disk_full = False
    a.receive("z", log_entry(1, 2))
    assert (a.machine.shared.disk_full_reason, readiness.is_ready) == ("", False)
    a.receive("z", digest_of(9))
    a.receive("z", log_entry(2, 3, 4))
    assert (readiness.is_ready, readiness.has_fallen_behind) == (True, False), (
        "later entries do not count"
    )
    assert (a.notices.count("disk_full"), a.notices.count("disk_has_room")) == (1, 1)


def test_new_node_that_cannot_store_a_snapshot_has_not_fallen_behind() -> None:
    a = Cluster().add("a", bootstrapped=False, knows="z")
    a.connect_peer("z", digest_of(2))
    a.connect_peer("y", digest_of(7, bootstrapped=False))
    a.hold_disk()
    a.receive("z", snapshot_part(1, b"a", position=version(2)))
    a.fail()
    assert (a.machine.readiness.is_ready, a.machine.readiness.has_fallen_behind) == (False, False)


def test_only_voter_leads_when_its_disk_has_room_for_a_new_term_again() -> None:
    """Not even the reserve of the disk has room when the node starts."""
    cluster = Cluster()
    a = cluster.add("a", leads=True)
    a.hold_disk()
    a.start()
    while a.disk:
        a.fail()
    assert a.role != "leader"
    a.release_disk()
    cluster.pass_ms(SETTINGS.digest_idle_ms)
    assert a.role == "leader"


def test_force_is_refused_when_the_disk_has_no_room_for_a_new_term() -> None:
    cluster = Cluster()
    a, b, c = cluster.add_voters()
    cluster.crash(a)
    cluster.crash(c)
    b.hold_disk()
    request = b.force_leader()
    while b.disk:
        b.fail()
    assert (b.replies[request].ending, b.replies[request].code) == (Ending.REFUSED, "disk_full")
    b.release_disk()
    cluster.pass_ms(10_000)
    assert b.role == "follower"
    request = b.force_leader()
    cluster.pass_ms(SETTINGS.first_contact_ms)
    assert b.replies[request].ending is Ending.ACKED


def test_leader_with_a_full_disk_hands_over_to_another_voter() -> None:
    cluster = Cluster()
    a, *_ = cluster.add_voters()
    a.is_disk_full = True
    a.commit(put(b"k"))
    cluster.pass_ms(2_000)
    leader = cluster.elect()
    assert leader is not a
    leader.commit(put(b"k"))


def test_digest_of_the_leader_says_whether_it_accepts_puts() -> None:
    cluster, (a, b, c) = started()
    for node, has_room in ((b, True), (c, False)):
        fill_disk(node)
        cluster.pass_ms(3_000)
        assert dict(b.machine.shared.digests())[a.id].has_room == has_room
