"""Snapshots: copies of all rows of a peer, in parts."""

from __future__ import annotations

import pytest

from kvp2p.core.data.messages import Pull, SnapshotPart, SnapshotRequest
from kvp2p.core.data.operations import Ending
from kvp2p.core.data.vector import EMPTY_VECTOR
from kvp2p.core.machine import snapshot_transfer
from kvp2p.core.transaction.batches import FrameBatch, SnapshotBatch
from kvp2p.ids import SYSTEM_NAMESPACE
from kvp2p.limits import SNAPSHOT_PARTS_MAX
from tests.core.harness import (
    SETTINGS,
    Cluster,
    Node,
    all_rows,
    apply,
    digest_of,
    frame_of,
    issuer_of,
    node_id,
    put,
    snapshot_part,
    vector,
)


def alone(*, bootstrapped: bool = True) -> Node:
    return Cluster().add("a", bootstrapped=bootstrapped)


def test_unbootstrapped_node_fetches_a_snapshot_and_ignores_frames_before() -> None:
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
    a.receive("z", frame_of(0, 1))
    assert all_rows(a.store) == []
    a.receive("z", digest_of(vector(x=1)))
    a.receive("z", digest_of(vector(x=1)))
    assert a.sent_to("z", SnapshotRequest) == [SnapshotRequest(1, None, SNAPSHOT_PARTS_MAX)]


def test_snapshot_parts_that_were_not_requested_are_ignored() -> None:
    a = alone(bootstrapped=False)
    a.receive("z", snapshot_part(1, b"k"))
    a.connect_peer("z", digest_of(vector(x=1)))
    a.connect_peer("y", digest_of())
    a.receive("z", snapshot_part(2, b"k"))
    a.receive("y", snapshot_part(1, b"k"))
    a.receive("z", snapshot_part(1, b"k", after=b"j"))
    assert all_rows(a.store) == []
    a.receive("z", snapshot_part(1, b"k"))
    a.receive("z", snapshot_part(1, b"j", after=b"k"))
    assert [key for _, key, _ in all_rows(a.store)] == [b"k"], (
        "a part before the current position is ignored"
    )


def test_snapshot_starts_over_when_its_peer_disconnects() -> None:
    a = alone(bootstrapped=False)
    a.connect_peer("z", digest_of(vector(x=1)))
    a.receive("z", snapshot_part(1, b"k"))
    a.connect_peer("y", digest_of(vector(x=1)))
    a.disconnect_peer("z")
    assert "snapshot_abandoned" in a.notices
    assert a.machine.shared.vector == EMPTY_VECTOR
    assert a.sent_to("y", SnapshotRequest) == [SnapshotRequest(2, None, SNAPSHOT_PARTS_MAX)], (
        "the new snapshot starts at the first key [I6]"
    )
    a.disconnect_peer("y")
    a.connect_peer("z", digest_of(vector(x=1)))
    assert a.sent_to("z", SnapshotRequest)[-1] == SnapshotRequest(3, None, SNAPSHOT_PARTS_MAX)


def test_snapshot_starts_over_when_its_peer_is_silent() -> None:
    a = alone(bootstrapped=False)
    a.connect_peer("z", digest_of(vector(x=1)))
    a.cluster.pass_ms(SETTINGS.snapshot_timeout_ms)
    assert a.sent_to("z", SnapshotRequest) == [
        SnapshotRequest(1, None, SNAPSHOT_PARTS_MAX),
        SnapshotRequest(2, None, SNAPSHOT_PARTS_MAX),
    ]


def test_snapshot_timeout_doubles_with_each_silent_peer_and_a_finished_snapshot_resets_it() -> None:
    a = alone(bootstrapped=False)
    a.connect_peer("z", digest_of(vector(x=1)))
    for snapshots, patience in enumerate((1, 2, 4, 8, 16, 32, 64, 64), 1):
        a.cluster.pass_ms(patience * SETTINGS.snapshot_timeout_ms - 1)
        assert len(a.sent_to("z", SnapshotRequest)) == snapshots
        a.cluster.pass_ms(1)
        assert a.sent_to("z", SnapshotRequest)[-1] == SnapshotRequest(
            snapshots + 1, None, SNAPSHOT_PARTS_MAX
        )
    a.receive("z", snapshot_part(9, b"k", last=True, has=vector(x=1)))
    assert a.machine.shared.bootstrapped
    a.receive("z", digest_of(vector(x=9), log_start=vector(x=9)))
    a.cluster.pass_ms(SETTINGS.pull_grace_ms)
    assert a.sent_to("z", SnapshotRequest)[-1] == SnapshotRequest(10, None, SNAPSHOT_PARTS_MAX)
    a.cluster.pass_ms(SETTINGS.snapshot_timeout_ms + SETTINGS.pull_grace_ms)
    assert a.sent_to("z", SnapshotRequest)[-1] == SnapshotRequest(11, None, SNAPSHOT_PARTS_MAX)


def test_bootstrapped_node_repeats_an_abandoned_snapshot_after_a_grace() -> None:
    a = alone()
    a.connect_peer("z", digest_of(vector(x=5), log_start=vector(x=5)))
    a.connect_peer("y", digest_of(vector(x=5), log_start=vector(x=5)))
    a.disconnect_peer("z")
    assert a.sent_to("y", SnapshotRequest) == []
    a.cluster.pass_ms(SETTINGS.pull_grace_ms)
    assert a.sent_to("y", SnapshotRequest) == [SnapshotRequest(2, None, SNAPSHOT_PARTS_MAX)]


def test_slow_disk_slows_a_snapshot_down_and_does_not_end_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(snapshot_transfer, "PERSIST_BYTES_IN_FLIGHT_MAX", 80)
    monkeypatch.setattr(snapshot_transfer, "SNAPSHOT_PARTS_MAX", 1)
    a = alone(bootstrapped=False)
    a.connect_peer("z", digest_of(vector(x=1)))
    a.hold_disk()
    a.receive("z", snapshot_part(1, b"k"))
    a.cluster.pass_ms(2 * SETTINGS.snapshot_timeout_ms)
    assert len(a.sent_to("z", SnapshotRequest)) == 1
    assert "snapshot_abandoned" not in a.notices
    a.release_disk()
    assert a.sent_to("z", SnapshotRequest)[-1] == SnapshotRequest(1, (SYSTEM_NAMESPACE, b"k"))


def test_last_part_of_a_snapshot_waits_until_all_earlier_parts_are_durable() -> None:
    """The last part raises the vector. If an earlier part had failed, the vector would then cover
    missing rows.
    """
    a = alone(bootstrapped=False)
    a.connect_peer("z", digest_of(vector(x=1)))
    a.hold_disk()
    a.receive("z", snapshot_part(1, b"k", has=vector(x=1)))
    a.receive("z", snapshot_part(1, b"l", after=b"k", last=True, has=vector(x=1)))
    assert len(a.disk) == 1
    a.cluster.pass_ms(SETTINGS.snapshot_timeout_ms)
    a.fail()
    assert not a.machine.shared.bootstrapped
    assert not [persist for persist in a.disk if isinstance(persist.batch, SnapshotBatch)]
    assert a.sent_to("z", SnapshotRequest)[-1] == SnapshotRequest(2, None, SNAPSHOT_PARTS_MAX)
    a.release_disk()
    a.receive("z", snapshot_part(2, b"k", has=vector(x=1)))
    a.receive("z", snapshot_part(2, b"l", after=b"k", last=True, has=vector(x=1)))
    assert a.machine.shared.bootstrapped
    assert len(all_rows(a.store)) == 2


def test_snapshot_starts_over_when_its_last_part_fails() -> None:
    a = alone(bootstrapped=False)
    a.connect_peer("z", digest_of(vector(x=1)))
    a.hold_disk()
    a.receive("z", snapshot_part(1, None, has=vector(x=1)))
    a.receive("z", digest_of(vector(x=1)))
    assert len(a.sent_to("z", SnapshotRequest)) == 1, "the last part is on its way to the disk"
    a.fail()
    a.receive("z", digest_of(vector(x=1)))
    assert a.sent_to("z", SnapshotRequest)[-1] == SnapshotRequest(2, None, SNAPSHOT_PARTS_MAX)


def test_snapshot_ends_at_the_vector_of_its_first_part_even_if_that_is_empty() -> None:
    a = alone(bootstrapped=False)
    a.connect_peer("z", digest_of())
    a.receive("z", snapshot_part(1, b"k", has=EMPTY_VECTOR))
    a.receive("z", snapshot_part(1, b"l", after=b"k", last=True, has=vector(x=9)))
    assert a.machine.shared.bootstrapped
    assert a.machine.shared.vector == EMPTY_VECTOR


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
    """The vector rises only when the last part is stored. Until then, rows seem to be missing."""
    a = Cluster().add("a")
    apply(a.store, FrameBatch(frame_of(0, 1)))
    a.start()
    a.connect_peer("z", digest_of(vector(x=9), log_start=vector(x=9)))
    assert a.sent_to("z", SnapshotRequest) == [SnapshotRequest(1, None, SNAPSHOT_PARTS_MAX)]
    a.hold_disk()
    a.receive("z", SnapshotPart(1, None, None, (), vector(x=9)))
    a.connect_peer("y", digest_of(vector(x=9), log_start=vector(x=9)))
    if says == "gap":
        a.receive("y", frame_of(8, 9))
    assert (a.sent_to("y", SnapshotRequest), a.sent_to("y", Pull)) == ([], [])
    a.release_disk()
    assert a.machine.shared.vector == vector(x=9)
    a.cluster.pass_ms(2 * SETTINGS.pull_grace_ms)
    assert (a.sent_to("y", SnapshotRequest), a.sent_to("z", SnapshotRequest)) == (
        [],
        [SnapshotRequest(1, None, SNAPSHOT_PARTS_MAX)],
    )


def test_positions_that_a_snapshot_did_not_bring_are_pulled_after_its_end() -> None:
    a = Cluster().add("a")
    apply(a.store, FrameBatch(frame_of(0, 1)))
    a.start()
    a.connect_peer("z", digest_of(vector(x=9), log_start=vector(x=9)))
    a.hold_disk()
    a.receive("z", SnapshotPart(1, None, None, (), vector(x=9)))
    a.connect_peer("y", digest_of(vector(x=12), log_start=vector(x=9)))
    assert a.sent_to("y", Pull) == []
    a.release_disk()
    assert [(pull.issuer, pull.after) for pull in a.sent_to("y", Pull)] == [(issuer_of("x"), 9)]
