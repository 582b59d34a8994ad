"""Snapshots: copies of all rows of a peer, in parts."""

import pytest

from kvp2p.core.data.log_entry import EXPIRY_KEY_BYTES, LogEntry, Purge
from kvp2p.core.data.messages import Ack, Heartbeat, Pull, SnapshotPart, SnapshotRequest
from kvp2p.core.data.operations import Ending
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO
from kvp2p.core.limits import SNAPSHOT_PARTS_MAX
from kvp2p.core.member.gossip import snapshot_receiver
from kvp2p.core.state.batches import AppendBatch, ApplyBatch, SnapshotBatch
from tests.core.harness import (
    SETTINGS,
    Cluster,
    Node,
    all_rows,
    apply,
    digest_of,
    entry_with,
    first_request,
    log_entry,
    new_store,
    node_id,
    put,
    snapshot_part,
    tombstone_row,
    value_at,
    value_row,
    version,
)
from tests.core.logs import entry_at, keys_in, receive, store_with_space


def alone(*, bootstrapped: bool = True) -> Node:
    return Cluster().add("a", bootstrapped=bootstrapped)


def part(
    number: int,
    key: bytes | None,
    after: bytes | None = None,
    *,
    last: bool = False,
    position: int = 1,
) -> SnapshotPart:
    return snapshot_part(number, key, after, last=last, position=version(position))


def test_unbootstrapped_node_fetches_a_snapshot_and_ignores_entries_before() -> None:
    cluster = Cluster()
    a = cluster.add("a", leads=True)
    for n in range(3):
        a.write(put(b"%d" % n, bytes(100_000)))
    b = cluster.add("b", bootstrapped=False, knows="a")
    cluster.link("a", "b")
    assert len(b.sent_to("a", SnapshotRequest)) == 1, "it asks for several parts at a time"
    assert b.sent_to("a", Pull) == []
    cluster.assert_equal()
    assert "ready" in b.notices


def test_unbootstrapped_node_fetches_a_snapshot_only_from_a_bootstrapped_peer() -> None:
    a = alone(bootstrapped=False)
    a.connect_peer("z", digest_of(bootstrapped=False))
    assert a.sent_to("z", SnapshotRequest) == []
    a.receive("z", log_entry(0, 1))
    assert all_rows(a.store) == []
    a.receive("z", digest_of(1))
    a.receive("z", digest_of(1))
    assert a.sent_to("z", SnapshotRequest) == [SnapshotRequest(1, None, SNAPSHOT_PARTS_MAX)]


def test_snapshot_parts_that_were_not_requested_are_ignored() -> None:
    a = alone(bootstrapped=False)
    a.receive("z", part(1, b"k"))
    a.connect_peer("z", digest_of(1))
    a.connect_peer("y", digest_of())
    a.receive("z", part(2, b"k"))
    a.receive("y", part(1, b"k"))
    a.receive("z", part(1, b"k", after=b"j"))
    assert all_rows(a.store) == []
    a.receive("z", part(1, b"k", position=2))
    a.receive("z", part(1, b"l", after=b"k", position=1))
    assert keys_in(a.store) == [b"k"], "a part that is older than the first one is ignored"


def test_snapshot_starts_over_when_its_peer_disconnects() -> None:
    a = alone(bootstrapped=False)
    a.connect_peer("z", digest_of(1))
    a.receive("z", part(1, b"k"))
    a.connect_peer("y", digest_of(1))
    a.disconnect_peer("z")
    assert "snapshot_abandoned" in a.notices
    assert a.position == VERSION_ZERO
    assert a.sent_to("y", SnapshotRequest) == [first_request(a, 2)], (
        "the new snapshot starts at the first key [I6]"
    )
    a.disconnect_peer("y")
    a.connect_peer("z", digest_of(1))
    assert a.sent_to("z", SnapshotRequest)[-1] == first_request(a, 3)


def test_snapshot_that_is_abandoned_while_its_runs_are_hashed_sends_no_request() -> None:
    a = Cluster().add("a", store=receive(new_store(), log_entry(0, 1)))
    a.connect_peer("z", digest_of(1))
    a.hold_disk()
    a.receive("z", digest_of(9, log_start=version(9)))
    a.cluster.pass_ms(SETTINGS.pull_grace_ms + 2 * SETTINGS.snapshot_timeout_ms)
    assert "snapshot_abandoned" not in a.notices, "the peer is not to blame for the slow disk"
    a.disconnect_peer("z")
    a.release_disk()
    assert ("snapshot_abandoned" in a.notices, a.sent_to("z", SnapshotRequest)) == (True, [])


def test_snapshot_starts_over_when_its_peer_is_silent() -> None:
    a = alone(bootstrapped=False)
    a.connect_peer("z", digest_of(1))
    a.cluster.pass_ms(SETTINGS.snapshot_timeout_ms)
    assert a.sent_to("z", SnapshotRequest) == [
        SnapshotRequest(1, None, SNAPSHOT_PARTS_MAX),
        SnapshotRequest(2, None, SNAPSHOT_PARTS_MAX),
    ]


def test_snapshot_timeout_doubles_with_each_silent_peer_and_a_finished_snapshot_resets_it() -> None:
    a = alone(bootstrapped=False)
    a.connect_peer("z", digest_of(1))
    for snapshots, patience in enumerate((1, 2, 4, 8, 16, 32, 64, 64), 1):
        a.cluster.pass_ms(patience * SETTINGS.snapshot_timeout_ms - 1)
        assert len(a.sent_to("z", SnapshotRequest)) == snapshots
        a.cluster.pass_ms(1)
        assert a.sent_to("z", SnapshotRequest)[-1] == SnapshotRequest(
            snapshots + 1, None, SNAPSHOT_PARTS_MAX
        )
    a.receive("z", part(9, b"k", last=True))
    assert a.machine.shared.store.bootstrapped
    a.receive("z", digest_of(9, log_start=version(9)))
    a.cluster.pass_ms(SETTINGS.pull_grace_ms)
    assert a.sent_to("z", SnapshotRequest)[-1] == first_request(a, 10)
    a.cluster.pass_ms(SETTINGS.snapshot_timeout_ms + SETTINGS.pull_grace_ms)
    assert a.sent_to("z", SnapshotRequest)[-1] == first_request(a, 11)


def test_bootstrapped_node_repeats_an_abandoned_snapshot_after_a_grace() -> None:
    a = alone()
    a.connect_peer("z", digest_of(5, log_start=version(5)))
    a.connect_peer("y", digest_of(5, log_start=version(5)))
    a.disconnect_peer("z")
    assert a.sent_to("y", SnapshotRequest) == []
    a.cluster.pass_ms(SETTINGS.pull_grace_ms)
    assert a.sent_to("y", SnapshotRequest) == [SnapshotRequest(2, None, SNAPSHOT_PARTS_MAX)]


def test_slow_disk_slows_a_snapshot_down_and_does_not_end_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(snapshot_receiver, "_PARTS_IN_FLIGHT_MAX", 1)
    monkeypatch.setattr(snapshot_receiver, "SNAPSHOT_PARTS_MAX", 1)
    a = alone(bootstrapped=False)
    a.connect_peer("z", digest_of(1))
    a.hold_disk()
    a.receive("z", part(1, b"k"))
    a.cluster.pass_ms(2 * SETTINGS.snapshot_timeout_ms)
    assert len(a.sent_to("z", SnapshotRequest)) == 1
    assert "snapshot_abandoned" not in a.notices
    a.release_disk()
    assert a.sent_to("z", SnapshotRequest)[-1] == SnapshotRequest(1, (SYSTEM_NAMESPACE, b"k"))


def test_last_part_of_a_snapshot_waits_until_all_earlier_parts_are_durable() -> None:
    """The last part raises the position. If an earlier part had failed, it would then cover
    missing rows.
    """
    a = alone(bootstrapped=False)
    a.connect_peer("z", digest_of(1))
    a.hold_disk()
    a.receive("z", part(1, b"k"))
    a.receive("z", part(1, b"l", after=b"k", last=True))
    assert len(a.disk) == 1
    a.cluster.pass_ms(SETTINGS.snapshot_timeout_ms)
    a.fail()
    assert not a.machine.shared.store.bootstrapped
    assert not [persist for persist in a.disk if isinstance(persist.batch, SnapshotBatch)]
    a.release_disk()
    a.cluster.pass_ms(SETTINGS.digest_idle_ms - 1)
    assert len(a.sent_to("z", SnapshotRequest)) == 1, "a full disk causes a pause"
    a.cluster.pass_ms(1)
    a.receive("z", part(2, b"k"))
    a.receive("z", part(2, b"l", after=b"k", last=True))
    assert a.machine.shared.store.bootstrapped
    assert len(all_rows(a.store)) == 2


def test_snapshot_starts_over_when_its_last_part_fails() -> None:
    a = alone(bootstrapped=False)
    a.connect_peer("z", digest_of(1))
    a.hold_disk()
    a.receive("z", part(1, None))
    a.receive("z", digest_of(1))
    assert len(a.sent_to("z", SnapshotRequest)) == 1, "the last part is on its way to the disk"
    a.fail()
    a.release_disk()
    a.cluster.pass_ms(SETTINGS.digest_idle_ms)
    assert a.sent_to("z", SnapshotRequest)[-1] == SnapshotRequest(2, None, SNAPSHOT_PARTS_MAX)


def test_snapshot_ends_at_the_position_of_its_first_part() -> None:
    a = alone(bootstrapped=False)
    a.connect_peer("z", digest_of(1))
    a.receive("z", part(1, b"k"))
    a.receive("z", part(1, b"l", after=b"k", last=True, position=9))
    assert a.machine.shared.store.bootstrapped
    assert (a.position, a.machine.shared.store.uncovered) == (version(1), version(9))


def test_new_node_has_all_writes_that_were_made_during_its_snapshot() -> None:
    cluster = Cluster()
    a, b = cluster.add("a", leads=True), cluster.add("b", bootstrapped=False)
    a.write(put(b"k"))
    b.hold_disk()
    cluster.link("a", "b")
    request = a.write(put(b"l"))
    cluster.settle()
    assert a.replies[request].ending == Ending.ACKED
    b.release_disk()
    cluster.settle()
    cluster.pass_ms(SETTINGS.digest_idle_ms + SETTINGS.pull_grace_ms)
    cluster.assert_equal()
    assert node_id("b") in a.machine.shared.peers


@pytest.mark.parametrize("says", ["digest", "gap"])
def test_digest_causes_no_second_snapshot_while_the_last_part_is_being_stored(says: str) -> None:
    """The position rises only when the last part is stored. Until then, rows seem to be missing."""
    a = Cluster().add("a")
    receive(a.store, log_entry(0, 1))
    a.start()
    a.connect_peer("z", digest_of(9, log_start=version(9)))
    request = first_request(a, 1)
    assert a.sent_to("z", SnapshotRequest) == [request]
    a.hold_disk()
    a.receive("z", SnapshotPart(1, None, None, (), version(9)))
    a.connect_peer("y", digest_of(9, log_start=version(9)))
    if says == "gap":
        a.receive("y", log_entry(8, 9))
    assert (a.sent_to("y", SnapshotRequest), a.sent_to("y", Pull)) == ([], [])
    a.release_disk()
    assert a.position == version(9)
    a.cluster.pass_ms(2 * SETTINGS.pull_grace_ms)
    assert (a.sent_to("y", SnapshotRequest), a.sent_to("z", SnapshotRequest)) == ([], [request])


def test_positions_that_a_snapshot_did_not_bring_are_pulled_after_its_end() -> None:
    a = Cluster().add("a")
    receive(a.store, log_entry(0, 1))
    a.start()
    a.connect_peer("z", digest_of(9, log_start=version(9)))
    a.hold_disk()
    a.receive("z", SnapshotPart(1, None, None, (), version(9)))
    a.connect_peer("y", digest_of(12, log_start=version(9)))
    assert a.sent_to("y", Pull) == []
    a.release_disk()
    a.cluster.pass_ms(SETTINGS.pull_grace_ms)
    assert [pull.after for pull in a.sent_to("y", Pull)] == [version(9)]


def test_snapshot_comes_only_from_a_covered_peer_that_has_all_rows_of_this_node() -> None:
    """Any other peer could bring back an older value."""
    a = Cluster().add(
        "a", store=receive(store_with_space(), entry_with(0, 1, key=b"k", row=value_row(7)))
    )
    a.connect_peer("x", digest_of(6, log_start=version(6)))
    a.connect_peer("y", digest_of(7, log_start=version(7), uncovered=version(8)))
    a.connect_peer("z", digest_of(7, log_start=version(7)))
    assert [len(a.sent_to(peer, SnapshotRequest)) for peer in "xyz"] == [0, 0, 1]


def test_node_whose_snapshot_has_removed_a_key_takes_no_entry_that_brings_it_back() -> None:
    """The key is written at 2 and deleted at 3. z has purged it, and y has stopped at 2."""
    a, key = (
        Cluster().add("a", store=receive(new_store(), log_entry(0, 1))),
        (SYSTEM_NAMESPACE, b"key1"),
    )
    a.connect_peer("z", digest_of(4, log_start=version(3)))
    a.receive("z", SnapshotPart(1, None, key, (), version(4), gc_horizon=version(3)))
    a.disconnect_peer("z")
    a.start()
    a.connect_peer("y", digest_of(2))
    a.receive("y", entry_at(1, (*key, value_row(2))))
    a.cluster.pass_ms(SETTINGS.pull_timeout_ms)
    assert (keys_in(a.store), a.sent_to("y", Pull), a.sent_to("y", SnapshotRequest)) == ([], [], [])
    a.connect_peer("z", digest_of(4, log_start=version(3)))
    a.receive("z", SnapshotPart(1, None, None, (), version(4), gc_horizon=version(3)))
    assert (keys_in(a.store), a.position) == ([], version(4))


def test_voter_keeps_its_tail_through_a_snapshot_and_acks_nothing_while_it_is_uncovered() -> None:
    store, entries = new_store(), (log_entry(0, 1), log_entry(1, 2), log_entry(2, 3))
    apply(store, AppendBatch(entries, may_use_reserve=False))
    a = Cluster().add("a", store=store)
    a.connect_peer("z", digest_of(leader="z"))
    a.receive("z", Heartbeat(1, 1, VERSION_ZERO, is_healthy=True))
    assert a.sent_to("z", Ack)[-1].position == version(3)
    apply(store, SnapshotBatch(part(1, b"key1", position=4), None))
    apply(store, SnapshotBatch(part(1, b"key2", after=b"key1", last=True, position=4), version(1)))
    a.start()
    a.connect_peer("z", digest_of(leader="z"))
    a.receive("z", Heartbeat(1, 2, VERSION_ZERO, is_healthy=True))
    assert {ack.position for ack in a.sent_to("z", Ack)} == {VERSION_ZERO}
    assert value_at(a.store, b"key3") == b"value", "the tail was kept, and is committed"
    a.receive("z", log_entry(3, 4))
    assert a.sent_to("z", Ack)[-1].position == version(4)


def test_tail_is_applied_all_at_once_after_a_snapshot_has_removed_a_key() -> None:
    """The tail writes the key at 2, deletes it at 3, and purges it at 4."""
    store, key = receive(new_store(), log_entry(0, 1)), (SYSTEM_NAMESPACE, b"key1")
    entries = (entry_at(1, (*key, value_row(2))), entry_at(2, (*key, tombstone_row(3))))
    apply(store, AppendBatch(entries, may_use_reserve=False))
    apply(
        store,
        SnapshotBatch(SnapshotPart(1, None, key, (), version(4), gc_horizon=version(3)), None),
    )
    a = Cluster().add("a", store=store)
    assert (a.position, keys_in(store)) == (version(1), [])
    purge = LogEntry(version(3), version(4), purge=Purge(version(3), bytes(EXPIRY_KEY_BYTES)))
    apply(store, AppendBatch((purge,), may_use_reserve=False))
    a.hold_disk()
    a.start()
    applied = [persist.batch for persist in a.disk if isinstance(persist.batch, ApplyBatch)]
    assert ((*entries, purge), True) in [
        (batch.entries, batch.may_use_reserve) for batch in applied
    ]
    a.release_disk()
    assert (a.position, keys_in(store)) == (version(4), [])
