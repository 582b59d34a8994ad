"""Held replies: they wait until a version is visible on this node."""

from dataclasses import replace

import pytest

from kvp2p.core.data.messages import ForwardOutcome
from kvp2p.core.data.operations import Ending
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO, EpochId
from kvp2p.core.limits import HELD_REPLY_MS
from kvp2p.core.member.writes import held_replies
from tests.core.harness import (
    SETTINGS,
    Cluster,
    acked,
    digest_of,
    entry_with,
    follower,
    log_entry,
    put,
    value_at,
    value_row,
    version,
)


def test_reply_to_a_forwarded_write_waits_until_the_node_has_stored_it() -> None:
    cluster = Cluster()
    a, b = cluster.add("a", leads=True), cluster.add("b")
    cluster.link("a", "b")
    b.hold_disk()
    request = b.write(put(b"k"))
    cluster.settle()
    assert value_at(a.store, b"k") == b"value"
    assert request not in b.replies
    b.release_disk()
    assert b.replies[request].ending == Ending.ACKED
    assert b.replies[request].visible
    assert value_at(b.store, b"k") == b"value"


def test_acknowledgement_is_marked_as_not_visible_when_the_hold_ends() -> None:
    a = follower()
    request = a.write(put(b"k"))
    a.receive("z", ForwardOutcome(request, acked(1)))
    a.cluster.pass_ms(SETTINGS.hold_ms - 1)
    assert request not in a.replies
    a.cluster.pass_ms(2)
    assert (a.replies[request].ending, a.replies[request].visible) == (Ending.ACKED, False)


def test_reader_that_was_refused_gets_no_second_reply_when_its_version_arrives() -> None:
    a = follower()
    late, patient = a.wait_for(version(1), deadline_ms=10), a.wait_for(version(1))
    a.cluster.pass_ms(10)
    a.receive("z", log_entry(0, 1))
    assert (a.replies[late].code, a.replies[patient]) == ("not_caught_up", acked(1))


def test_reply_is_not_held_for_longer_than_the_client_waits() -> None:
    a = Cluster().add("a", settings=replace(SETTINGS, hold_ms=60_000))
    a.connect_peer("z", digest_of(leader="z"))
    request = a.write(put(b"k"), deadline_ms=5_000)
    a.receive("z", ForwardOutcome(request, acked(1)))
    a.cluster.pass_ms(5_000 + HELD_REPLY_MS - 1)
    assert request not in a.replies
    a.cluster.pass_ms(2)
    assert (a.replies[request].ending, a.replies[request].visible) == (Ending.ACKED, False)


def test_reader_waits_for_a_version() -> None:
    a = follower()
    first, second, other = (
        a.wait_for(version(1)),
        a.wait_for(version(2)),
        a.wait_for(version(1, term=2)),
    )
    a.receive("z", log_entry(0, 1))
    assert list(a.replies) == [first]
    a.receive("z", log_entry(1, 2))
    assert a.replies[second] == acked(2)
    a.cluster.pass_ms(5_000)
    assert a.replies[other].code == "not_caught_up"
    assert "all writes up to the requested version" in a.replies[other].message
    assert a.replies[a.wait_for(VERSION_ZERO)].ending == Ending.ACKED, (
        "everything before the first version is visible"
    )


def test_number_of_waiting_readers_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(held_replies, "HELD_REPLIES_MAX", 1)
    a = follower()
    a.wait_for(version(1))
    assert a.replies[a.wait_for(version(1))].code == "not_caught_up"
    assert len(a.machine.held_replies) == 1


def test_readers_of_versions_that_never_come_are_removed() -> None:
    a = follower()
    kept = a.wait_for(version(1), deadline_ms=60_000)
    for _ in range(100):
        a.wait_for(version(5, term=9), deadline_ms=10)
    a.cluster.pass_ms(200)
    assert len(a.machine.held_replies._ahead) == 1
    a.receive("z", log_entry(0, 1, 5))
    assert a.replies[kept].ending == Ending.ACKED
    assert a.position == version(5)


def test_linearizable_read_waits_while_the_node_has_uncovered_rows() -> None:
    """Such a row may be a part of an atomic write."""
    a = follower()
    a.receive("z", entry_with(0, 1, key=b"k", row=value_row(2), namespace=SYSTEM_NAMESPACE))
    read, local = a.write(), a.wait_for(version(1))
    a.receive("z", ForwardOutcome(read, acked(1)))
    assert list(a.replies) == [local]
    a.receive("z", entry_with(1, 2, key=b"k", row=value_row(2), namespace=SYSTEM_NAMESPACE))
    assert a.replies[read] == acked(1)


def test_reader_of_a_version_of_another_epoch_is_refused() -> None:
    a = follower()
    a.receive("z", log_entry(0, 5))
    request = a.wait_for(version(1, epoch=EpochId(b"else")), deadline_ms=10)
    a.cluster.pass_ms(10)
    assert a.replies[request].code == "not_caught_up"
