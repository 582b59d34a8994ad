"""The leader's log: which writes share a group, and which are refused."""

from __future__ import annotations

import pytest

from kvp2p.core.data.messages import Forward, ForwardOutcome, Frame
from kvp2p.core.data.operations import Ending
from kvp2p.core.machine import leader_writer
from kvp2p.core.machine.events import Stop
from kvp2p.core.transaction.batches import WriteGroup
from kvp2p.limits import GROUP_OPS_MAX, OPS_PER_WRITE_MAX, WRITE_BYTES_MAX
from tests.core.harness import (
    MS,
    SPACE,
    Cluster,
    Node,
    digest_of,
    put,
    value_at,
)


def leading() -> Node:
    return Cluster().add("a", leads=True)


def test_writes_that_arrive_during_a_sync_share_the_next_group() -> None:
    a = leading()
    a.hold_disk()
    requests = [a.write(put(b"%d" % n)) for n in range(4)]
    assert len(a.disk) == 1
    assert a.replies == {}
    a.finish()
    assert list(a.replies) == requests[:1], "the client gets no reply before the write is durable"
    (persist,) = a.disk
    assert isinstance(persist.batch, WriteGroup)
    assert len(persist.batch.writes) == 3
    a.finish()
    assert list(a.replies) == requests
    assert all(outcome.ending == Ending.ACKED for outcome in a.replies.values())


def test_number_of_operations_in_a_group_is_limited() -> None:
    a = leading()
    a.hold_disk()
    a.write(put(b"first"))
    many = tuple(put(b"%d" % n, b"") for n in range(GROUP_OPS_MAX // 2 + 1))
    a.write(*many)
    a.write(*many)
    a.finish()
    assert [
        len(persist.batch.writes) for persist in a.disk if isinstance(persist.batch, WriteGroup)
    ] == [1]
    a.release_disk()
    assert len(a.replies) == 3


def test_frames_are_sent_to_bootstrapped_peers_when_the_group_is_durable() -> None:
    a = leading()
    a.connect_peer("b", digest_of())
    a.connect_peer("c", digest_of(bootstrapped=False))
    a.connect_peer("d")
    a.hold_disk()
    a.write(put(b"k"))
    assert a.sent_to("b", Frame) == []
    a.release_disk()
    assert len(a.sent_to("b", Frame)) == 1
    assert a.sent_to("c", Frame) == a.sent_to("d", Frame) == []


def test_write_that_waits_past_its_deadline_is_refused() -> None:
    a = leading()
    a.hold_disk()
    a.write(put(b"k"))
    late, in_time = a.write(put(b"l"), deadline_ms=10), a.write(put(b"m"), deadline_ms=1_000)
    a.cluster.mono_ns += 10 * MS
    a.release_disk()
    assert a.replies[late].code == "deadline_passed"
    assert a.replies[in_time].ending == Ending.ACKED
    assert value_at(a.store, b"l") is None


def test_group_of_late_writes_is_not_stored() -> None:
    a = leading()
    a.hold_disk()
    a.write(put(b"k"))
    a.write(put(b"l"), deadline_ms=10)
    a.cluster.mono_ns += 10 * MS
    a.finish()
    assert not a.disk


@pytest.mark.parametrize("limit", ["WRITE_QUEUE_MAX", "WRITE_QUEUE_BYTES_MAX"])
def test_full_queue_refuses_writes(monkeypatch: pytest.MonkeyPatch, limit: str) -> None:
    monkeypatch.setattr(leader_writer, limit, 1 if limit == "WRITE_QUEUE_MAX" else 80)
    a = leading()
    a.hold_disk()
    a.write(put(b"k"))
    queued, refused = a.write(put(b"l")), a.write(put(b"m"))
    assert a.replies[refused].code == "overloaded"
    a.release_disk()
    assert a.replies[queued].ending == Ending.ACKED


@pytest.mark.parametrize("limit", ["WRITE_QUEUE_MAX", "WRITE_QUEUE_BYTES_MAX"])
def test_unacked_writes_count_towards_the_limit_of_the_queue(
    monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    a, b, c = Cluster().add_voters()
    b.pause()
    c.pause()
    monkeypatch.setattr(leader_writer, limit, 1 if limit == "WRITE_QUEUE_MAX" else 80)
    stored, refused = a.write(put(b"k")), a.write(put(b"l"))
    assert a.replies[refused].code == "overloaded"
    assert stored not in a.replies


def test_writes_on_a_full_disk_are_refused_and_later_ones_are_tried() -> None:
    a = leading()
    a.hold_disk()
    full, later = a.write(put(b"k")), a.write(put(b"l"))
    a.fail()
    assert a.replies[full].code == "disk_full"
    assert "disk_full" in a.notices
    a.release_disk()
    assert a.replies[later].ending == Ending.ACKED
    assert value_at(a.store, b"k") is None


def test_group_of_refused_writes_causes_no_frame() -> None:
    a = leading()
    a.connect_peer("b", digest_of())
    assert a.replies[a.write(put(b"k", namespace=SPACE))].code == "namespace_not_found"
    assert a.sent_to("b", Frame) == []


def test_closed_link_drops_its_waiting_writes_and_a_new_link_gets_no_old_answers() -> None:
    """A restarted peer numbers its requests from 1 again. So it could take an old answer for the
    answer to a new request.
    """
    a = leading()
    a.connect_peer("b", digest_of())
    a.hold_disk()
    a.receive("b", Forward(1, a.cluster.mono_ns + 1_000 * MS, (put(b"k"),)))
    a.receive("b", Forward(2, a.cluster.mono_ns + 1_000 * MS, (put(b"l"),)))
    mine = a.write(put(b"m"))
    a.disconnect_peer("b")
    a.connect_peer("b", digest_of())
    a.release_disk()
    assert a.sent_to("b", ForwardOutcome) == []
    assert value_at(a.store, b"k") == b"value"
    assert value_at(a.store, b"l") is None
    assert a.replies[mine].ending == Ending.ACKED
    a.receive("b", Forward(1, a.cluster.mono_ns + 1_000 * MS, (put(b"n"),)))
    (answer,) = a.sent_to("b", ForwardOutcome)
    assert answer.outcome.ending == Ending.ACKED


def test_malformed_write_is_refused_from_clients_and_peers() -> None:
    a = leading()
    a.connect_peer("b", digest_of())
    assert a.replies[a.write()].code == "bad_request"
    assert a.replies[a.write(*[put(b"k", b"")] * (OPS_PER_WRITE_MAX + 1))].code == "bad_request"
    assert a.replies[a.write(put(b"k", bytes(WRITE_BYTES_MAX)))].code == "bad_request"
    a.receive("b", Forward(1, a.cluster.mono_ns + 1_000 * MS, ()))
    assert a.sent_to("b", ForwardOutcome)[0].outcome.code == "bad_request"


def test_stopping_leader_refuses_waiting_writes_and_finishes_those_being_stored() -> None:
    a = leading()
    a.hold_disk()
    persisting, waiting = a.write(put(b"k")), a.write(put(b"l"))
    a.handle(Stop())
    assert a.replies[waiting].code == "no_leader"
    assert a.replies[a.write(put(b"m"))].code == "no_leader"
    a.release_disk()
    assert a.replies[persisting].ending == Ending.ACKED
