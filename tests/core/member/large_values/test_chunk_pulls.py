"""Chunk pulls: a few at a time, from the leader first, and each chunk only once."""

from random import Random

import pytest

from kvp2p.core.data.log_entry import LogEntry
from kvp2p.core.data.messages import ChunkMissing, ChunkPart, ChunkPull, ForwardOutcome
from kvp2p.core.data.operations import Ending, Put
from kvp2p.core.data.row import ChunkId, ChunkList, Kind, chunk_id, encode_chunk_list, encode_row
from kvp2p.core.limits import CHUNK_BYTES as CHUNK_BYTES_MAX
from kvp2p.core.member.large_values import chunk_pulls
from kvp2p.core.member.large_values.chunk_pulls import (
    CHUNK_PAUSE_MS_MAX,
    CHUNK_PULLS_BUSY_MAX,
    CHUNK_PULLS_MAX,
)
from kvp2p.core.state import chunk_rows
from kvp2p.core.state.batches import ChunkBatch
from kvp2p.core.state.serving.requests import serve
from tests.core.harness import (
    MS,
    PART_BYTES,
    SETTINGS,
    SPACE,
    Cluster,
    Node,
    acked,
    apply,
    chunked_row,
    chunks_in,
    chunks_of_value,
    digest_of,
    entry_with,
    large_put,
    log_entry,
    new_store,
    put,
    recounted_hash,
    shown_value,
    version,
)
from tests.core.logs import receive, store_with_space

VALUE = Random(1).randbytes(250)
LARGE = Random(2).randbytes(950)
HUGE = Random(3).randbytes(2_000)
IDS = tuple(chunk_id(content) for content in chunks_of_value(VALUE))
LARGE_IDS = tuple(chunk_id(content) for content in chunks_of_value(LARGE))


def follower(*peers: str) -> Node:
    """Start a follower. The test plays its leader z and `peers`, other bootstrapped nodes."""
    a = Cluster().add("a", store=store_with_space())
    a.connect_peer("z", digest_of(leader="z"))
    for peer in peers:
        a.connect_peer(peer, digest_of())
    return a


def follower_without_chunks(value: bytes, *peers: str) -> Node:
    a = follower(*peers)
    a.receive("z", entry_with(0, 1, key=b"k", row=chunked_row(1, value)))
    return a


def requested_chunks(a: Node, peer: str = "z") -> list[ChunkId]:
    return [pull.chunk for pull in a.sent_to(peer, ChunkPull)]


def answer(a: Node, peer: str, content: bytes, offset: int = 0, upto: int | None = None) -> None:
    """Send parts of a chunk to the node, as a peer that has the chunk."""
    chunk = chunk_id(content)
    for at in range(offset, len(content) if upto is None else upto, PART_BYTES):
        a.receive(peer, ChunkPart(chunk, at, len(content), content[at : at + PART_BYTES]))


def test_large_value_reaches_every_replica() -> None:
    cluster = Cluster()
    a, b, c = cluster.add("a", leads=True), cluster.add("b"), cluster.add("c")
    cluster.link("a", "b")
    cluster.link("a", "c")
    cluster.link("b", "c")
    a.make_space()
    cluster.settle()
    request = a.write_large(b"k", LARGE)
    cluster.settle()
    a.end_upload(request)
    for node in (a, b, c):
        assert shown_value(node.store, b"k") == LARGE
        assert set(chunks_in(node.store)) == set(LARGE_IDS)
        assert node.machine.shared.pending.since == ()
    assert b.machine.large_values.pulls.pulled == 10
    assert b.machine.large_values.pulls.received_bytes == len(LARGE)
    cluster.assert_equal()
    a.write(put(b"k", b"small", SPACE))
    cluster.settle()
    assert [chunks_in(node.store) for node in (a, b, c)] == [[], [], []]


def test_number_of_chunks_pulled_at_a_time_is_limited() -> None:
    a = follower_without_chunks(LARGE)
    assert requested_chunks(a) == list(LARGE_IDS[:CHUNK_PULLS_MAX])
    a.hold_disk()
    first, *rest = chunks_of_value(LARGE)
    answer(a, "z", first)
    assert len(requested_chunks(a)) == CHUNK_PULLS_MAX
    a.finish()
    assert requested_chunks(a)[CHUNK_PULLS_MAX:] == [LARGE_IDS[CHUNK_PULLS_MAX]]
    a.release_disk()
    for content in rest:
        answer(a, "z", content)
    assert shown_value(a.store, b"k") == LARGE
    assert len(requested_chunks(a)) == 10


def test_restarted_node_pulls_only_the_missing_chunks() -> None:
    a = follower_without_chunks(VALUE)
    first, second, third = chunks_of_value(VALUE)
    answer(a, "z", second)
    answer(a, "z", first, upto=PART_BYTES)
    a.start()
    a.connect_peer("z", digest_of(1, leader="z"))
    assert requested_chunks(a) == [IDS[0], IDS[2]]
    answer(a, "z", first)
    answer(a, "z", third)
    assert shown_value(a.store, b"k") == VALUE


def test_pulls_for_an_overwritten_value_stop_and_late_parts_are_dropped() -> None:
    a = follower_without_chunks(VALUE)
    first = chunks_of_value(VALUE)[0]
    answer(a, "z", first, upto=PART_BYTES)
    a.receive("z", entry_with(1, 2, key=b"k", row=chunked_row(2, LARGE)))
    assert requested_chunks(a) == [*IDS, *LARGE_IDS[:5]], (
        "the limit of open requests at one peer is reached"
    )
    for content in chunks_of_value(VALUE):
        answer(a, "z", content, offset=PART_BYTES if content is first else 0)
    assert chunks_in(a.store) == []
    assert requested_chunks(a)[8:] == [LARGE_IDS[5]]
    answer(a, "z", chunks_of_value(LARGE)[0])
    assert chunks_in(a.store) == [LARGE_IDS[0]]


def test_peer_without_a_chunk_is_asked_again_only_after_a_pause() -> None:
    a = follower_without_chunks(b"content", "y")
    chunk = chunk_id(b"content")
    assert (requested_chunks(a), requested_chunks(a, "y")) == ([chunk], [])
    a.receive("z", ChunkMissing(chunk))
    a.receive("z", ChunkMissing(chunk))
    assert (requested_chunks(a), requested_chunks(a, "y")) == ([chunk], [chunk])
    a.receive("y", ChunkMissing(chunk))
    a.cluster.pass_ms(SETTINGS.pull_timeout_ms - 1)
    assert len(requested_chunks(a)) == 1
    a.cluster.pass_ms(1)
    assert len(requested_chunks(a)) == 2
    answer(a, "z", b"content")
    assert shown_value(a.store, b"k") == b"content"


def test_chunk_is_requested_from_a_new_peer_when_no_other_has_it() -> None:
    a = follower_without_chunks(b"content")
    a.receive("z", ChunkMissing(chunk_id(b"content")))
    a.connect_peer("x", digest_of(bootstrapped=False))
    a.connect_peer("y", digest_of())
    assert requested_chunks(a, "x") == []
    assert requested_chunks(a, "y") == [chunk_id(b"content")]


def test_pull_of_a_chunk_continues_at_another_peer_when_its_link_closes() -> None:
    a = follower_without_chunks(VALUE[:100], "y")
    answer(a, "z", VALUE[:100], upto=2 * PART_BYTES)
    a.disconnect_peer("z")
    (pull,) = a.sent_to("y", ChunkPull)
    assert (pull.chunk, pull.offset, pull.part_bytes) == (IDS[0], 2 * PART_BYTES, PART_BYTES)
    answer(a, "y", VALUE[:100], offset=2 * PART_BYTES)
    assert shown_value(a.store, b"k") == VALUE[:100]


def test_rest_of_a_chunk_that_no_connected_peer_has_is_requested_when_a_peer_connects() -> None:
    a = follower_without_chunks(VALUE[:100])
    answer(a, "z", VALUE[:100], upto=PART_BYTES)
    a.disconnect_peer("z")
    a.connect_peer("y", digest_of())
    assert [pull.offset for pull in a.sent_to("y", ChunkPull)] == [PART_BYTES]


def test_request_of_a_peer_whose_first_digest_was_dropped_gets_an_answer() -> None:
    a = follower_without_chunks(VALUE[:100])
    a.connect_peer("y", None)
    a.receive("y", ChunkPull(IDS[0], 0, PART_BYTES))
    assert a.sent_to("y", ChunkMissing) == [ChunkMissing(IDS[0])]


def test_second_peer_is_asked_when_the_first_is_silent_and_the_first_answer_counts() -> None:
    a = follower_without_chunks(VALUE[:100], "y")
    a.cluster.pass_ms(SETTINGS.pull_timeout_ms - 1)
    answer(a, "z", VALUE[:100], upto=PART_BYTES)
    a.cluster.pass_ms(SETTINGS.pull_timeout_ms - 1)
    assert requested_chunks(a, "y") == []
    a.cluster.pass_ms(1)
    assert [pull.offset for pull in a.sent_to("y", ChunkPull)] == [PART_BYTES]
    a.cluster.pass_ms(2 * SETTINGS.pull_timeout_ms)
    assert len(requested_chunks(a)) + len(requested_chunks(a, "y")) == 2, (
        "each peer is asked once: it answers, or its link closes"
    )
    answer(a, "z", VALUE[:100], offset=PART_BYTES, upto=2 * PART_BYTES)
    a.receive("y", ChunkPart(IDS[0], 70, 100, VALUE[70:100]))
    assert shown_value(a.store, b"k") == VALUE[:100]
    answer(a, "z", VALUE[:100], offset=2 * PART_BYTES)


def test_chunk_with_a_missing_part_is_requested_again() -> None:
    a = follower_without_chunks(VALUE[:100], "y")
    a.cluster.pass_ms(SETTINGS.pull_timeout_ms)
    answer(a, "z", VALUE[:100], upto=2 * PART_BYTES)
    a.receive("y", ChunkPart(IDS[0], 90, 100, VALUE[90:100]))
    assert len(requested_chunks(a, "y")) == 1, "the other peer has yet to answer"
    a.disconnect_peer("z")
    assert [pull.offset for pull in a.sent_to("y", ChunkPull)] == [0, 2 * PART_BYTES]


def test_parts_that_were_not_requested_change_nothing() -> None:
    a = follower_without_chunks(VALUE, "y")
    answer(a, "y", VALUE[:100])
    answer(a, "z", b"something else")
    assert chunks_in(a.store) == []
    assert a.machine.large_values.pulls.pulled == 0


def test_chunk_with_wrong_content_is_logged_and_requested_from_another_peer() -> None:
    a = follower_without_chunks(b"content", "y")
    chunk = chunk_id(b"content")
    a.receive("z", ChunkPart(chunk, 0, 7, b"c0ntent"))
    assert "chunk_refused" in a.notices
    assert a.machine.large_values.pulls.refused == 1
    assert requested_chunks(a, "y") == [chunk]
    answer(a, "y", b"content")
    assert shown_value(a.store, b"k") == b"content"


def test_peers_with_contradicting_parts_are_both_avoided_for_a_while() -> None:
    a = follower_without_chunks(VALUE[:100], "y", "x")
    a.cluster.pass_ms(SETTINGS.pull_timeout_ms)
    second = "y" if requested_chunks(a, "y") else "x"
    third = "x" if second == "y" else "y"
    answer(a, second, VALUE[:100], upto=PART_BYTES)
    a.receive("z", ChunkPart(IDS[0], PART_BYTES, 99, VALUE[40:80]))
    assert a.machine.large_values.pulls.refused == 1
    assert requested_chunks(a, third) == [IDS[0]]
    answer(a, second, VALUE[:100], offset=PART_BYTES)
    assert chunks_in(a.store) == [], "parts from an avoided peer are dropped"
    answer(a, third, VALUE[:100])
    assert shown_value(a.store, b"k") == VALUE[:100]


def test_full_disk_pauses_chunk_pulls() -> None:
    a = follower_without_chunks(LARGE)
    a.hold_disk()
    for content in chunks_of_value(LARGE)[:2]:
        answer(a, "z", content)
    a.fail()
    a.fail()
    assert len(requested_chunks(a)) == CHUNK_PULLS_MAX
    a.release_disk()
    a.cluster.pass_ms(SETTINGS.digest_idle_ms)
    assert requested_chunks(a)[CHUNK_PULLS_MAX:] == list(LARGE_IDS[:2])


def test_fewer_chunks_are_pulled_and_their_slots_rest_while_other_entries_arrive() -> None:
    a = follower_without_chunks(HUGE)
    contents = chunks_of_value(HUGE)
    assert len(requested_chunks(a)) == CHUNK_PULLS_MAX
    a.cluster.mono_ns += 20 * MS
    a.receive("z", log_entry(1, 2))
    for content in contents[:CHUNK_PULLS_MAX]:
        answer(a, "z", content)
    a.cluster.pass_ms(19)
    assert len(requested_chunks(a)) == CHUNK_PULLS_MAX, "a slot rests as long as its chunk took"
    a.cluster.pass_ms(1)
    assert len(requested_chunks(a)) == CHUNK_PULLS_MAX + CHUNK_PULLS_BUSY_MAX
    a.cluster.mono_ns += 4_000 * MS
    a.receive("z", log_entry(2, 3))
    answer(a, "z", contents[CHUNK_PULLS_MAX])
    assert len(requested_chunks(a)) == CHUNK_PULLS_MAX + CHUNK_PULLS_BUSY_MAX
    a.cluster.pass_ms(CHUNK_PAUSE_MS_MAX)
    assert len(requested_chunks(a)) == CHUNK_PULLS_MAX + CHUNK_PULLS_BUSY_MAX + 1, "not for ever"
    answer(a, "z", contents[CHUNK_PULLS_MAX + CHUNK_PULLS_BUSY_MAX])
    assert len(requested_chunks(a)) == 2 * CHUNK_PULLS_MAX + 2, (
        "slots do not rest when no other entries arrive"
    )


def test_large_value_arrives_during_a_steady_stream_of_small_writes() -> None:
    a = follower_without_chunks(HUGE)
    contents = {chunk_id(content): content for content in chunks_of_value(HUGE)}
    took_ms = 10
    asked_at = [(0, chunk) for chunk in requested_chunks(a)]
    ms = answered = 0
    while shown_value(a.store, b"k") is None:
        ms += 1
        a.receive("z", log_entry(ms, ms + 1))
        a.cluster.pass_ms(1)
        while answered < len(asked_at) and asked_at[answered][0] + took_ms <= ms:
            answer(a, "z", contents[asked_at[answered][1]])
            answered += 1
        asked_at += [(ms, chunk) for chunk in requested_chunks(a)[len(asked_at) :]]
        assert ms < 1_000
    others = len(contents) - CHUNK_PULLS_MAX
    assert ms == took_ms + 2 * took_ms * others // CHUNK_PULLS_BUSY_MAX, (
        "slots rest for half of the time"
    )


def test_pulls_continue_for_chunks_that_a_full_list_of_missing_ones_omits(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for module in (chunk_rows, chunk_pulls):
        monkeypatch.setattr(module, "MISSING_CHUNKS_FIRST_MAX", 2)
    monkeypatch.setattr(chunk_rows, "MISSING_CHUNKS_MAX", 2)
    a = follower()
    a.receive("z", entry_with(0, 1, key=b"k", row=chunked_row(3, VALUE)))
    assert requested_chunks(a) == list(IDS[:2])
    a.receive("z", entry_with(1, 2, key=b"l", row=chunked_row(2, LARGE)))
    assert a.machine.shared.pending.wanted == LARGE_IDS[:2]
    answer(a, "z", chunks_of_value(VALUE)[0])
    assert chunks_in(a.store) == [IDS[0]]
    assert requested_chunks(a) == [*IDS[:2], *LARGE_IDS[:2]]


def test_value_whose_chunks_are_lost_does_not_hold_up_later_ones(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for module in (chunk_rows, chunk_pulls):
        monkeypatch.setattr(module, "MISSING_CHUNKS_FIRST_MAX", len(LARGE_IDS) // 2)
    monkeypatch.setattr(chunk_rows, "MISSING_CHUNKS_MAX", len(LARGE_IDS))
    a = follower_without_chunks(LARGE)
    contents = {chunk_id(content): content for content in chunks_of_value(VALUE)}
    a.receive("z", entry_with(1, 2, key=b"l", row=chunked_row(2, VALUE)))
    answered = 0
    for _ in range(2 * len(IDS)):
        while answered < len(requested_chunks(a)):
            chunk = requested_chunks(a)[answered]
            answered += 1
            if chunk in contents:
                answer(a, "z", contents[chunk])
            else:
                a.receive("z", ChunkMissing(chunk))
        a.cluster.pass_ms(SETTINGS.pull_timeout_ms)
    assert shown_value(a.store, b"l") == VALUE
    assert shown_value(a.store, b"k") is None


# --- waiting until values have all chunks


def test_readers_wait_for_all_chunks_up_to_their_version() -> None:
    a = follower_without_chunks(VALUE)
    a.receive("z", entry_with(1, 2, key=b"l", row=chunked_row(2, VALUE[:100])))
    first, second, third = chunks_of_value(VALUE)
    early, late = a.wait_for(version(1)), a.wait_for(version(2))
    answer(a, "z", first)
    assert shown_value(a.store, b"l") == VALUE[:100]
    assert a.replies == {}
    answer(a, "z", second)
    answer(a, "z", third)
    assert a.replies[early].ending == a.replies[late].ending == Ending.ACKED


def test_new_node_is_ready_when_its_values_have_all_chunks() -> None:
    a = Cluster().add("a", knows="z", store=store_with_space())
    entry = entry_with(0, 1, key=b"k", row=chunked_row(1, VALUE))
    state_hash = recounted_hash(receive(store_with_space(), entry))
    a.connect_peer("z", digest_of(1, leader="z", state_hash=state_hash))
    a.receive("z", entry)
    assert not a.machine.readiness.is_ready
    for content in chunks_of_value(VALUE):
        assert not a.machine.readiness.is_ready
        assert a.machine.readiness.lacks_chunks
        answer(a, "z", content)
    assert a.machine.readiness.is_ready
    assert not a.machine.readiness.lacks_chunks


# --- serving


def test_chunk_is_served_in_parts_from_an_offset_on() -> None:
    store = new_store()
    apply(store, ChunkBatch(stage=IDS, contents=((IDS[0], VALUE[:100]),)))
    with store.read() as txn:
        parts = list(serve(txn, ChunkPull(IDS[0], 10, 40)))
        assert parts == [
            ChunkPart(IDS[0], 10, 100, VALUE[10:50]),
            ChunkPart(IDS[0], 50, 100, VALUE[50:90]),
            ChunkPart(IDS[0], 90, 100, VALUE[90:100]),
        ]
        for pull in (ChunkPull(IDS[0], 100, 40), ChunkPull(IDS[1], 0, 40)):
            assert list(serve(txn, pull)) == [ChunkMissing(pull.chunk)]


def test_writer_of_a_large_value_gets_its_reply_when_its_own_node_shows_it() -> None:
    cluster = Cluster()
    a, b = cluster.add("a", leads=True), cluster.add("b")
    cluster.link("a", "b")
    a.make_space()
    cluster.settle()
    request = b.write_large(b"k", LARGE)
    cluster.settle()
    assert b.replies[request].visible
    assert b.replies[request].ending == Ending.ACKED
    assert shown_value(b.store, b"k") == LARGE
    assert b.machine.large_values.pulls.pulled == 0, "it had staged all chunks"
    assert a.machine.large_values.pulls.pulled == 10
    assert sum(len(row) for entry in a.sent_to("b", LogEntry) for _, _, row in entry.rows) < 1_000
    b.end_upload(request)
    assert set(chunks_in(b.store)) == set(LARGE_IDS)


def test_writer_waits_only_for_its_own_rows() -> None:
    a = follower_without_chunks(LARGE)
    small = a.write(put(b"small"))
    large = a.write(large_put(b"l", VALUE[:100]), put(b"with it"))
    a.receive("z", log_entry(1, 2))
    a.receive("z", ForwardOutcome(small, acked(2)))
    assert a.replies[small].visible, "the large value of another client does not delay it"
    a.receive("z", ForwardOutcome(large, acked(4)))
    a.receive("z", entry_with(2, 3, key=b"l", row=chunked_row(3, VALUE[:100])))
    a.receive("z", log_entry(3, 4))
    assert large not in a.replies
    for content in chunks_of_value(LARGE)[:5]:
        answer(a, "z", content)
    assert large not in a.replies
    for content in [*chunks_of_value(LARGE)[5:], VALUE[:100]]:
        answer(a, "z", content)
    assert a.replies[large].visible


def test_reply_to_a_large_write_is_held_for_longer_but_not_for_ever() -> None:
    a = follower()
    value_bytes = 3 * 1024 * 1024
    body = encode_chunk_list(ChunkList(value_bytes, CHUNK_BYTES_MAX, IDS * 4))
    request = a.write(Put(SPACE, b"k", body, is_chunked=True))
    a.receive("z", ForwardOutcome(request, acked(1)))
    a.receive(
        "z", entry_with(0, 1, key=b"k", row=encode_row(Kind.CHUNKED, body, None, 0, version(1)))
    )
    a.cluster.pass_ms(SETTINGS.hold_ms + 3 * SETTINGS.hold_ms_per_mib - 1)
    assert request not in a.replies
    a.cluster.pass_ms(2)
    assert (a.replies[request].ending, a.replies[request].visible) == (Ending.ACKED, False)


def test_no_version_counts_as_visible_while_the_list_of_pending_rows_is_incomplete(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(chunk_rows, "PENDING_VERSIONS_MAX", 1)
    a = follower_without_chunks(VALUE[:100])
    a.receive("z", entry_with(1, 2, key=b"l", row=chunked_row(2, VALUE[100:200])))
    request = a.write(put(b"small"))
    a.receive("z", log_entry(2, 3))
    a.receive("z", ForwardOutcome(request, acked(3)))
    assert request not in a.replies
    answer(a, "z", VALUE[:100])
    assert a.replies[request].visible
