"""Full disks: which batches may use the reserve, and what a node with a full disk reports."""

from __future__ import annotations

import pytest

from kvp2p.core.data.messages import Frame, KeyedRow, SnapshotPart
from kvp2p.core.data.operations import (
    Condition,
    CreateNamespace,
    Delete,
    DeleteNamespace,
    Ending,
    Operation,
)
from kvp2p.core.transaction.apply import apply_batch
from kvp2p.core.transaction.batches import (
    Batch,
    FrameBatch,
    NamespaceSweep,
    NodeStateBatch,
    SnapshotBatch,
    StampedWrite,
    WriteGroup,
)
from kvp2p.ids import SYSTEM_NAMESPACE, Stamp
from tests.core.harness import (
    ACCOUNT,
    EPOCH_MS,
    SETTINGS,
    SPACE,
    Cluster,
    Node,
    apply,
    designated,
    digest_of,
    frame_of,
    issuer_of,
    new_store,
    put,
    recounted_hash,
    tombstone_row,
    value_at,
    value_row,
    vector,
    version,
)

X = issuer_of("x")
DELETE = Delete(SYSTEM_NAMESPACE, b"k")
VALUE: KeyedRow = (SYSTEM_NAMESPACE, b"a", value_row(1))
TOMBSTONE: KeyedRow = (SYSTEM_NAMESPACE, b"b", tombstone_row(2))


def group(*writes: tuple[Operation, ...], first: int = 1) -> WriteGroup:
    stamped = tuple(
        StampedWrite(Stamp(first + 10 * number), write) for number, write in enumerate(writes)
    )
    return WriteGroup(1, X, stamped, EPOCH_MS)


def frame(*rows: KeyedRow) -> FrameBatch:
    positions = tuple((Stamp(index + 1), index) for index in range(len(rows)))
    return FrameBatch(Frame(1, X, Stamp(0), Stamp(len(rows)), positions, rows))


def snapshot(*rows: KeyedRow) -> SnapshotBatch:
    return SnapshotBatch(SnapshotPart(1, None, None, rows, vector(x=9)), None)


@pytest.mark.parametrize(
    ("batch", "may"),
    [
        (group((DELETE,), (put(b"l"),)), True),
        (group((DeleteNamespace(SPACE), DELETE)), True),
        (group((DELETE, put(b"l"))), False),
        (group((CreateNamespace(SPACE, ACCOUNT, "t"),)), False),
        (
            WriteGroup(
                2, X, (StampedWrite(Stamp(1), (put(b"leader"),)),), EPOCH_MS, designated("a", 2)
            ),
            True,
        ),
        (frame(TOMBSTONE), True),
        (frame(TOMBSTONE, VALUE), False),
        (snapshot(), True),
        (snapshot(TOMBSTONE), False),
        (NodeStateBatch(designated("a")), True),
        (NamespaceSweep(SPACE, 1), True),
    ],
)
def test_full_disk_stores_deletes_and_designations(batch: Batch, may: bool) -> None:
    assert batch.may_use_reserve is may


def test_group_on_a_full_disk_stores_its_deletes_and_refuses_its_puts() -> None:
    store = new_store()
    apply(store, group((put(b"k"),), (put(b"keep"),)))
    mixed = group(
        (put(b"l"),),
        (DELETE,),
        (DELETE, put(b"m")),
        (Delete(SYSTEM_NAMESPACE, b"n", Condition.PRESENT),),
        first=100,
    )
    with store.write() as txn:
        result = apply_batch(txn, mixed, is_full=True)
    endings = [(outcome.ending, outcome.code) for outcome in result.outcomes]
    assert endings == [
        (Ending.REFUSED, "disk_full"),
        (Ending.ACKED, ""),
        (Ending.REFUSED, "disk_full"),
        (Ending.REFUSED, "precondition_failed"),
    ]
    assert result.outcomes[1].version == version(110)
    assert result.frame is not None
    assert [stamp for stamp, _ in result.frame.positions] == [110]
    assert (result.vector, result.state_hash) == (vector(x=110), recounted_hash(store))
    assert [value_at(store, key) for key in (b"k", b"keep", b"l", b"m")] == [
        None,
        b"value",
        None,
        None,
    ]


def test_full_disk_stores_the_first_rows_of_a_new_term() -> None:
    store = new_store()
    begun = WriteGroup(
        2, X, (StampedWrite(Stamp(1), (put(b"leader"),)),), EPOCH_MS, designated("a", 2)
    )
    with store.write() as txn:
        result = apply_batch(txn, begun, is_full=True)
    assert [outcome.ending for outcome in result.outcomes] == [Ending.ACKED]
    assert value_at(store, b"leader") == b"value"


# --- readiness


def replica_with_a_full_disk() -> Node:
    """Start a ready replica whose disk is too full for a new entry of its leader z."""
    a = Cluster().add("a", knows="z")
    a.connect_peer("z", digest_of(vector(x=1), designation=designated("z")))
    a.receive("z", frame_of(0, 1))
    assert a.machine.readiness.is_ready
    a.hold_disk()
    finds_no_room(a, 1, 2)
    return a


def finds_no_room(a: Node, *stamps: int) -> None:
    a.receive("z", frame_of(*stamps))
    a.fail()


def test_replica_with_a_full_disk_becomes_unready_when_a_digest_shows_entries_that_it_lacks() -> (
    None
):
    a = replica_with_a_full_disk()
    readiness = a.machine.readiness
    assert readiness.is_ready, "no peer has shown the entry in a digest yet"
    a.receive("z", digest_of(vector(x=2)))
    assert (readiness.is_ready, readiness.has_fallen_behind) == (False, True)
    assert a.notices.count("fallen_behind") == 1
    assert value_at(a.store, b"key1") == b"value", "reads go on"


def test_replica_whose_disk_has_room_again_is_ready_when_it_has_caught_up() -> None:
    a = replica_with_a_full_disk()
    readiness = a.machine.readiness
    for stamp in (3, 4):
        finds_no_room(a, 1, 2)
        a.receive("z", digest_of(vector(x=stamp)))
        a.cluster.pass_ms(SETTINGS.digest_idle_ms)
    a.release_disk()
    a.receive("z", frame_of(1, 2))
    assert (a.machine.shared.disk_full_reason, readiness.is_ready) == ("", False)
    a.receive("z", digest_of(vector(x=9)))
    a.receive("z", frame_of(2, 3, 4))
    assert (readiness.is_ready, readiness.has_fallen_behind) == (True, False), (
        "later entries do not count"
    )
    assert (a.notices.count("disk_full"), a.notices.count("disk_has_room")) == (1, 1)


def test_new_node_that_cannot_store_a_snapshot_has_not_fallen_behind() -> None:
    a = Cluster().add("a", bootstrapped=False, knows="z")
    a.connect_peer("z", digest_of(vector(x=2)))
    a.connect_peer("y", digest_of(vector(x=7), bootstrapped=False))
    a.hold_disk()
    a.receive("z", SnapshotPart(1, None, (SYSTEM_NAMESPACE, b"a"), (VALUE,), vector(x=2)))
    a.fail()
    assert (a.machine.readiness.is_ready, a.machine.readiness.has_fallen_behind) == (False, False)


def test_leader_with_a_full_disk_stays_ready_and_reports_why_it_refuses_writes() -> None:
    a = Cluster().add("a", leads=True)
    a.connect_peer("b", digest_of())
    a.hold_disk()
    requests = []
    for _ in range(3):
        requests.append(a.write(put(b"k")))
        a.fail()
    a.receive("b", digest_of())
    assert a.machine.readiness.is_ready
    assert {a.replies[request].code for request in requests} == {"disk_full"}
    assert a.machine.shared.disk_full_reason == "disk full"
    a.release_disk()
    a.write(DELETE)
    assert a.machine.shared.disk_full_reason, (
        "a stored delete does not prove that the disk has room: it may use the reserve"
    )
    a.write(put(b"k"))
    assert a.machine.shared.disk_full_reason == ""
    assert (a.notices.count("disk_full"), a.notices.count("disk_has_room")) == (1, 1)


def test_only_voter_leads_when_its_disk_has_room_for_a_new_term_again() -> None:
    """Not even the reserve of the disk has room when the node starts."""
    cluster = Cluster()
    a = cluster.add("a", leads=True)
    a.hold_disk()
    a.start()
    while a.disk:
        a.fail()
    assert a.role == "hearing"
    a.release_disk()
    cluster.pass_ms(SETTINGS.digest_idle_ms)
    assert a.role == "leading"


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
    a.hold_disk()
    request = a.write(put(b"k"))
    a.fail()
    a.release_disk()
    assert a.replies[request].code == "disk_full"
    cluster.pass_ms(2_000)
    leader = cluster.leader()
    assert leader is not None
    assert leader is not a
    request = leader.write(put(b"k"))
    cluster.settle()
    assert leader.replies[request].ending == Ending.ACKED
