"""The chunks of a large value are durable on a majority before its row is committed [I3]."""

from random import Random

import pytest
from msgspec import structs

from kvp2p.core.data.messages import (
    Append,
    ChunkPart,
    ChunksStaged,
    Digest,
    Heartbeat,
    Message,
    ReleaseChunks,
    StageChunks,
)
from kvp2p.core.data.operations import Condition, Delete, Ending, Put
from kvp2p.core.data.row import chunk_id
from kvp2p.core.ids import NodeId
from kvp2p.core.member.large_values import staging
from tests.core.harness import (
    SPACE,
    Cluster,
    Node,
    chunks_in,
    chunks_of_value,
    follower,
    large_put,
    put,
    shown_value,
    staged_in,
)
from tests.core.plays import ending_of, fill_disk, outcome_of, started, stored

VALUE = Random(1).randbytes(250)
IDS = tuple(map(chunk_id, chunks_of_value(VALUE)))


def voters() -> tuple[Cluster, Node, Node, Node]:
    cluster = Cluster()
    a, b, c = cluster.add_voters()
    a.make_space()
    a.commit(put(b"k", b"old", SPACE))
    return cluster, a, b, c


def test_small_writes_overtake_a_large_one_whose_chunks_are_on_their_way() -> None:
    cluster, a, b, c = voters()
    cluster.lost = (ChunkPart,)
    large = a.write_large(b"k", VALUE)
    b.commit(put(b"small"))
    assert (large in a.replies, a.machine.log.tail.entries) == (False, ())
    cluster.pass_ms(5_000)
    assert "did not reach a majority of the voters" in a.replies[large].message
    a.end_upload(large)
    for node in (a, b, c):
        assert (shown_value(node.store, b"k"), staged_in(node.store)) == (b"old", [])


def test_voter_that_connects_again_is_asked_for_the_chunks_again() -> None:
    cluster, a, b, c = voters()
    cluster.crash(c)
    cluster.lost = (ChunksStaged,)
    request = a.write_large(b"k", VALUE)
    cluster.settle()
    assert set(chunks_in(b.store)) == set(IDS)
    cluster.lost = ()
    cluster.cut("a", "b")
    assert chunks_in(b.store) == []
    cluster.link("a", "b")
    assert a.replies[request].ending is Ending.ACKED
    cluster.pass_ms(10)
    assert (shown_value(b.store, b"k"), staged_in(b.store)) == (VALUE, [])


def test_acknowledged_value_survives_its_leader_and_a_restart_of_its_only_other_holder() -> None:
    cluster, a, b, c = voters()
    cluster.crash(c)
    cluster.lost = (Heartbeat, Digest)  # b does not learn of the commit
    request = a.write_large(b"k", VALUE)
    cluster.settle()
    assert a.replies[request].ending is Ending.ACKED
    cluster.crash(a)
    cluster.crash(b)
    cluster.lost = ()
    cluster.restart(b)
    assert (shown_value(b.store, b"k"), set(chunks_in(b.store))) == (b"old", set(IDS))
    cluster.restart(c)
    cluster.elect().commit(put(b"later"))
    for node in (b, c):
        assert (shown_value(node.store, b"k"), staged_in(node.store)) == (VALUE, [])


def test_old_value_stays_when_the_leader_dies_before_a_majority_has_the_new_chunks() -> None:
    cluster, a, b, c = voters()
    cluster.lost = (ChunkPart,)
    a.write_large(b"k", VALUE)
    cluster.settle()
    cluster.crash(a)
    old = cluster.elect().commit(
        structs.replace(put(b"k", b"next", SPACE), condition=Condition.PRESENT)
    )
    for node in (b, c):
        assert node.wait_for(old) in node.replies
        assert (shown_value(node.store, b"k"), staged_in(node.store)) == (b"next", [])


def test_chunks_of_an_entry_are_released_when_another_leader_replaces_it() -> None:
    cluster, a, _, _ = voters()
    cluster.lost = (Append,)
    a.write_large(b"k", VALUE)
    cluster.settle()
    cluster.crash(a)
    cluster.lost = ()
    assert set(chunks_in(a.store)) == set(IDS)
    cluster.elect()
    cluster.restart(a)
    cluster.pass_ms(1_000)
    assert (shown_value(a.store, b"k"), chunks_in(a.store)) == (b"old", [])


def test_voter_acks_nothing_beyond_a_value_whose_chunks_it_lacks() -> None:
    cluster, a, b, c = voters()
    cluster.crash(c)
    request = a.write_large(b"k", VALUE)
    cluster.settle()
    assert a.replies[request].ending is Ending.ACKED
    cluster.crash(b)
    cluster.lost = (ChunkPart,)
    cluster.restart(c)
    small = a.write(put(b"small"))
    cluster.pass_ms(1_000)
    assert (small in a.replies, shown_value(c.store, b"k")) == (False, b"old")
    cluster.lost = ()
    cluster.cut("a", "c")
    cluster.link("a", "c")
    cluster.pass_ms(1_000)
    assert (a.replies[small].ending, shown_value(c.store, b"k")) == (Ending.ACKED, VALUE)


def test_waiting_large_write_is_refused_when_the_voters_report_full_disks() -> None:
    cluster, a, b, c = voters()
    b.is_disk_full = c.is_disk_full = True
    request = a.write_large(b"k", VALUE)
    cluster.settle()
    assert a.replies[request].code == "disk_full"
    assert a.replies[a.write(large_put(b"k", VALUE))].code == "disk_full"


def test_voter_keeps_a_limited_number_of_stagings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(staging, "_REQUESTED_MAX", 2)
    a = follower()
    for request, chunk in ((1, IDS[0]), (1, IDS[2]), (2, IDS[1]), (3, IDS[2])):
        a.receive("z", StageChunks(request, (chunk,)))
    assert set(staged_in(a.store)) == set(IDS[:2])
    assert a.sent_to("z", ChunksStaged) == [ChunksStaged(3, is_stored=False)]
    for request in (1, 3):
        a.receive("z", ReleaseChunks(request))
    assert staged_in(a.store) == [IDS[1]]


def test_write_that_waits_for_the_voters_is_dropped_when_the_link_of_its_client_closes() -> None:
    cluster, a, b, c = voters()
    cluster.lost = (ChunksStaged,)
    b.write_large(b"k", VALUE)
    cluster.settle()
    assert set(staged_in(c.store)) == set(IDS)
    cluster.cut("a", "b")
    assert staged_in(a.store) == staged_in(c.store) == []


def test_small_write_does_not_wait_for_two_large_ones_that_different_voters_have(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster, (a, b, c) = started()
    values = {c.id: bytes(range(200)), b.id: bytes(range(50, 250))[::-1]}  # each lacks its value
    post = cluster.post

    def lose_chunks(sender: Node, peer: NodeId, message: Message) -> None:
        lacking = map(chunk_id, chunks_of_value(values.get(peer, b"")))
        if not (isinstance(message, ChunkPart) and message.chunk in lacking):
            post(sender, peer, message)

    monkeypatch.setattr(cluster, "post", lose_chunks)
    large = [a.write_large(b"%d" % n, value) for n, value in enumerate(values.values())]
    cluster.pass_ms(300)
    assert outcome_of(a, stored(b"small")).ending is Ending.ACKED
    assert [ending_of(a, request) for request in large].count(Ending.ACKED) == 1


def test_chunks_staged_for_a_write_that_has_ended_is_ignored() -> None:
    _, (a, *_) = started()
    a.sent.clear()
    a.receive("b", ChunksStaged(1))
    assert a.sent == []


def test_large_write_whose_chunks_filled_the_disks_of_the_voters_does_not_hold_up_deletes() -> None:
    cluster, a, b, c = voters()
    a.commit(Put(SPACE, b"l", b"v"))
    cluster.lost = (Append,)
    requests = [a.write_large(b"k", VALUE)]
    cluster.settle()
    assert a.machine.log.tail.entries
    fill_disk(b)
    fill_disk(c)
    cluster.lost = ()
    requests.append(a.write(Delete(SPACE, b"l")))
    cluster.pass_ms(2_000)
    assert [ending_of(a, request) for request in requests] == [Ending.ACKED] * 2
