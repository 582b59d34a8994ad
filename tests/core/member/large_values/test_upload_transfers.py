"""Over a slow line, the chunks of an upload reach the next hop before they are acknowledged."""

from random import Random

import pytest

from kvp2p.core.data.messages import (
    ChunkPart,
    ChunkPull,
    ChunksStaged,
    Forward,
    ForwardOutcome,
    ReleaseChunks,
    StageChunks,
)
from kvp2p.core.data.operations import Ending, Put, refused
from kvp2p.core.data.row import chunk_id
from kvp2p.core.limits import LEADERLESS_MS_MAX
from kvp2p.core.member.events import StageChunk, Stop
from kvp2p.core.member.large_values import staging
from tests.core.harness import (
    SPACE,
    Cluster,
    Node,
    chunks_in,
    chunks_of_value,
    digest_of,
    follower,
    large_put,
    shown_value,
    staged_in,
)

VALUE = Random(1).randbytes(250)
CHUNKS = chunks_of_value(VALUE)
IDS = tuple(map(chunk_id, CHUNKS))
UPLOAD = 7


def leader_and_follower() -> tuple[Cluster, Node, Node]:
    cluster = Cluster()
    a, b = cluster.add_voters("a", "b")
    a.make_space()
    return cluster, a, b


def answer_last(node: Node, after_ms: int, *, is_stored: bool = True) -> None:
    """Play a leader that pulls the chunks of the last request, and needs this time for them."""
    request = node.sent_to("z", StageChunks)[-1]
    for chunk in request.chunks:
        node.receive("z", ChunkPull(chunk, 0, 256))
    node.cluster.mono_ns += after_ms * 1_000_000
    node.receive("z", ChunksStaged(request.request, is_stored))


def test_chunk_is_acknowledged_when_the_leader_has_it_and_the_write_pulls_nothing() -> None:
    cluster, a, b = leader_and_follower()
    requests = [b.stage(UPLOAD, content) for content in CHUNKS]
    assert not b.replies
    cluster.settle()
    assert [b.replies[request].ending for request in requests] == [Ending.ACKED] * 3
    assert set(chunks_in(a.store)) == set(IDS)
    b.commit(large_put(b"k", VALUE))
    assert len(a.sent_to("b", ChunkPull)) == len(IDS)
    b.end_upload(UPLOAD)
    cluster.settle()
    assert (shown_value(a.store, b"k"), staged_in(a.store)) == (VALUE, [])


def test_upload_waits_for_as_long_as_its_link_lasts() -> None:
    cluster, _, b = leader_and_follower()
    cluster.lost = (ChunkPart,)
    request = b.stage(UPLOAD, CHUNKS[0])
    cluster.pass_ms(3 * LEADERLESS_MS_MAX)
    assert request not in b.replies


def test_link_that_has_proved_fast_needs_no_further_round_trips() -> None:
    a = follower()
    a.stage(UPLOAD, CHUNKS[0])
    answer_last(a, after_ms=900)  # so it carries two chunks in the time that a write can spare
    assert [a.stage(UPLOAD + 1, content) in a.replies for content in CHUNKS] == [True, True, False]
    assert [request.chunks for request in a.sent_to("z", StageChunks)] == [IDS[:1], IDS]


def test_chunks_that_the_leader_had_already_prove_no_rate() -> None:
    a = follower()
    first = a.stage(UPLOAD, CHUNKS[0])
    a.receive("z", ChunkPull(IDS[1], 0, 256))
    a.receive("z", ChunksStaged(1))
    assert first not in a.replies
    a.receive("z", ChunksStaged(a.sent_to("z", StageChunks)[0].request))
    assert (first in a.replies, a.stage(UPLOAD, CHUNKS[1]) in a.replies) == (True, False)


def test_write_that_misses_its_deadline_makes_the_next_upload_wait() -> None:
    a = follower()
    a.stage(UPLOAD, CHUNKS[0])
    answer_last(a, after_ms=1)
    request = a.write(large_put(b"k", CHUNKS[0]), deadline_ms=100)
    assert a.sent_to("z", Forward)
    a.cluster.pass_ms(100)
    assert a.replies[request].ending is Ending.UNKNOWN
    assert a.stage(UPLOAD + 1, CHUNKS[1]) not in a.replies


def test_chunk_that_the_leader_cannot_store_is_left_to_the_write() -> None:
    a = follower()
    request = a.stage(UPLOAD, CHUNKS[0])
    answer_last(a, after_ms=1, is_stored=False)
    assert a.replies[request].ending is Ending.ACKED


def test_chunk_for_the_bucket_stays_on_its_node() -> None:
    a = follower()
    a.handle(StageChunk(1, UPLOAD, IDS[0], CHUNKS[0], is_for_bucket=True))
    assert (a.replies[1].ending, a.sent_to("z", StageChunks)) == (Ending.ACKED, [])


def test_upload_goes_on_over_a_new_link_and_no_chunk_crosses_twice() -> None:
    cluster, a, b = leader_and_follower()
    cluster.lost = (ChunksStaged,)
    requests = [b.stage(UPLOAD, content) for content in (*CHUNKS, CHUNKS[0])]
    cluster.settle()
    cluster.cut("a", "b")
    cluster.pass_ms(LEADERLESS_MS_MAX // 2)
    assert not b.replies
    cluster.lost = ()
    cluster.link("a", "b")
    assert b.replies.keys() == set(requests)
    assert len(a.sent_to("b", ChunkPull)) == len(IDS)


@pytest.mark.parametrize("returns", [False, True])
def test_upload_without_a_link_ends_and_the_leader_releases_its_chunks_later(returns: bool) -> None:
    cluster, a, b = leader_and_follower()
    cluster.lost = (ChunksStaged,)
    request = b.stage(UPLOAD, CHUNKS[0])
    cluster.settle()
    cluster.cut("a", "b")
    cluster.pass_ms(LEADERLESS_MS_MAX)
    assert (request in b.replies, staged_in(a.store)) == (True, [IDS[0]])
    a.connect_peer("y", digest_of())
    cluster.pass_ms(staging._RETURNED_MS)
    assert staged_in(a.store) == [IDS[0]]
    if returns:
        cluster.link("a", "b")
    cluster.pass_ms(staging._RETURNED_MS if returns else staging.LOST_UPLOAD_MS)
    assert staged_in(a.store) == []


def test_leader_keeps_a_limited_number_of_lost_uploads(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(staging, "_REQUESTED_MAX", 1)
    a = Cluster().add("a", leads=True)
    for chunk in IDS:
        a.connect_peer("z", digest_of())
        a.receive("z", StageChunks(1, (chunk,), is_upload=True))
        a.disconnect_peer("z")
    assert staged_in(a.store) == [IDS[-1]]


def test_upload_that_ends_or_whose_node_stops_gets_its_replies() -> None:
    a = follower()
    ended, stopped = a.stage(UPLOAD, CHUNKS[0]), a.stage(UPLOAD + 1, CHUNKS[1])
    a.end_upload(UPLOAD)
    assert (set(a.replies), len(a.sent_to("z", ReleaseChunks))) == ({ended}, 1)
    a.handle(Stop())
    assert stopped in a.replies


def test_request_of_a_peer_whose_first_digest_was_dropped_gets_an_answer() -> None:
    a = follower()
    a.connect_peer("y")
    a.receive("y", StageChunks(1, IDS, is_upload=True))
    assert a.sent_to("y", ChunksStaged) == [ChunksStaged(1, is_stored=False)]


def test_write_that_the_leader_finds_too_late_makes_the_next_upload_wait() -> None:
    cluster, _, b = leader_and_follower()
    b.write_large(b"k", VALUE)
    cluster.settle()
    cluster.lost = (Forward, StageChunks)
    b.write(Put(SPACE, b"late", b"v"))
    request = b.sent_to("a", Forward)[-1].request
    b.receive("a", ForwardOutcome(request, refused("deadline_passed", "too late")))
    staged = b.stage(UPLOAD, b"another chunk")
    cluster.settle()
    assert staged not in b.replies
