"""Large writes at the leader: they wait until all their chunks are stored."""

from random import Random

import pytest

from kvp2p.core.data.messages import ChunkMissing, ChunkPart, ChunkPull, Forward, ForwardOutcome
from kvp2p.core.data.operations import Ending, Operation
from kvp2p.core.data.row import chunk_id
from kvp2p.core.ids import SYSTEM_NAMESPACE, NamespaceId
from kvp2p.core.member.events import Stop
from kvp2p.core.member.large_values import large_values
from kvp2p.core.member.large_values.chunk_pulls import CHUNK_PULLS_MAX, WRITE_CHUNK_PULLS_MAX
from kvp2p.core.state.batches import ApplyBatch, ChunkBatch
from tests.core.harness import (
    CHUNK_BYTES,
    MS,
    SETTINGS,
    SPACE,
    Cluster,
    Node,
    chunks_in,
    chunks_of_value,
    digest_of,
    large_put,
    put,
    shown_value,
    staged_in,
)

VALUE = bytes(range(256)) + b"some more of it"
IDS = [chunk_id(content) for content in chunks_of_value(VALUE)]


def leading() -> Node:
    a = Cluster().add("a", leads=True)
    a.make_space()
    return a


def refusal(node: Node, request: int) -> tuple[str, str]:
    outcome = node.replies[request]
    assert outcome.ending is Ending.REFUSED
    return outcome.code, outcome.message


def forward(node: Node, request: int, *operations: Operation, left_ms: int = 5_000) -> None:
    node.receive("b", Forward(request, node.term, node.cluster.mono_ns + left_ms * MS, operations))


def test_leader_stores_a_large_value_of_its_own_client() -> None:
    a = leading()
    request = a.write_large(b"k", VALUE)
    assert a.replies[request].ending == Ending.ACKED
    a.end_upload(request)
    assert staged_in(a.store) == []
    assert len(chunks_in(a.store)) == -(-len(VALUE) // CHUNK_BYTES)
    assert shown_value(a.store, b"k") == VALUE
    a.write(put(b"k", b"small", SPACE))
    assert chunks_in(a.store) == []
    assert shown_value(a.store, b"k") == b"small"


def test_large_write_takes_two_batches() -> None:
    a = leading()
    value = Random(1).randbytes(250)
    for content in chunks_of_value(value):
        a.stage(1, content)
    a.hold_disk()
    request = a.write(large_put(b"k", value))
    assert [type(persist.batch) for persist in a.disk] == [ChunkBatch]
    a.finish()
    assert [type(persist.batch) for persist in a.disk] == [ApplyBatch]
    a.finish()
    assert a.replies[request].ending == Ending.ACKED


def test_chunks_of_a_waiting_write_stay_when_their_upload_ends_and_other_rows_are_deleted() -> None:
    a = leading()
    upload = a.write_large(b"k", VALUE)
    a.hold_disk()
    request = a.write(large_put(b"l", VALUE))
    a.finish()
    a.end_upload(upload)
    a.write(put(b"k", b"small", SPACE))
    a.release_disk()
    assert a.replies[request].ending == Ending.ACKED
    assert shown_value(a.store, b"l") == VALUE
    assert len(chunks_in(a.store)) == 3
    assert staged_in(a.store) == []


def test_chunks_of_a_refused_write_are_removed() -> None:
    a = leading()
    upload = a.next_request + 3
    for content in chunks_of_value(VALUE):
        a.stage(upload, content)
    request = a.write(large_put(b"k", VALUE, NamespaceId(b"no such space !!")))
    assert a.replies[request].code == "namespace_not_found"
    a.end_upload(upload)
    assert chunks_in(a.store) == staged_in(a.store) == []


def test_write_whose_chunks_were_not_uploaded_is_refused() -> None:
    a = leading()
    why = "3 chunks of the write are missing here; nothing was applied"
    assert refusal(a, a.write(large_put(b"k", VALUE))) == ("bad_request", why)
    assert chunks_in(a.store) == staged_in(a.store) == []


def test_large_value_in_the_system_namespace_is_refused() -> None:
    a = leading()
    request = a.write_large(b"k", VALUE, SYSTEM_NAMESPACE)
    why = "a value of the system namespace cannot be in chunks; nothing was applied"
    assert refusal(a, request) == ("bad_request", why)


def test_large_write_is_refused_when_the_disk_is_full() -> None:
    a = leading()
    a.hold_disk()
    request = a.write(large_put(b"k", VALUE))
    a.fail()
    assert refusal(a, request) == ("disk_full", "the leader could not store the write: disk full")
    a.release_disk()
    assert staged_in(a.store) == []


@pytest.mark.parametrize("ended_while", ["staging", "waiting in the queue"])
def test_large_write_past_its_deadline_is_refused(ended_while: str) -> None:
    a = leading()
    upload = a.write_large(b"k", VALUE)
    a.hold_disk()
    request = a.write(large_put(b"l", VALUE), deadline_ms=100)
    if ended_while == "waiting in the queue":
        a.write(put(b"other"))
        a.finish()
        a.cluster.mono_ns += 101 * MS
        a.finish()
    else:
        a.cluster.pass_ms(101)
    code, why = refusal(a, request)
    assert code == "deadline_passed"
    assert why.startswith(
        "the write's chunks did not reach the leader before its deadline; nothing was applied"
        if ended_while == "staging"
        else "the write's deadline passed at the leader; nothing was applied"
    )
    a.end_upload(upload)
    a.write(put(b"k", b"small", SPACE))
    a.release_disk()
    assert shown_value(a.store, b"l") is None
    assert chunks_in(a.store) == staged_in(a.store) == []


@pytest.mark.parametrize("is_staged", [True, False])
def test_stopping_leader_refuses_waiting_large_writes(is_staged: bool) -> None:
    a = leading()
    upload = a.write_large(b"k", VALUE)
    a.hold_disk()
    request = a.write(large_put(b"l", VALUE))
    if is_staged:
        a.write(put(b"other"))
        a.finish()
    a.handle(Stop())
    assert refusal(a, request) == ("no_leader", "the leader is stopping; nothing was applied")
    late = a.write(large_put(b"m", VALUE))
    assert refusal(a, late) == ("no_leader", "this node is stopping; nothing was applied")
    a.release_disk()
    a.end_upload(upload)
    assert staged_in(a.store) == []


def test_deposed_leader_refuses_waiting_large_writes() -> None:
    a = leading()
    a.write_large(b"k", VALUE)
    a.connect_peer("b", digest_of())
    a.hold_disk()
    request = a.write(large_put(b"l", VALUE))
    a.receive("b", digest_of(leader="b", term=9))
    assert refusal(a, request) == (
        "no_leader",
        "a later term has begun; nothing was applied",
    )
    a.release_disk()
    assert shown_value(a.store, b"l") is None


def test_number_of_large_writes_and_of_their_chunks_is_limited(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(large_values, "LARGE_WRITES_MAX", 1)
    monkeypatch.setattr(large_values, "CHUNKS_PER_WRITE_MAX", 3)
    a = leading()
    a.write_large(b"k", VALUE)
    a.hold_disk()
    request = a.write(large_put(b"l", VALUE))
    why = "too many large writes wait at the leader; nothing was applied"
    assert refusal(a, a.write(large_put(b"m", VALUE))) == ("overloaded", why)
    why = "the write has 4 chunks; the limit is 3; nothing was applied"
    assert refusal(a, a.write(large_put(b"m", VALUE), large_put(b"n", b"another"))) == (
        "bad_request",
        why,
    )
    a.release_disk()
    assert a.replies[request].ending == Ending.ACKED
    assert a.replies[a.write(large_put(b"m", VALUE))].ending == Ending.ACKED


def test_closed_link_drops_its_large_writes_and_a_new_link_gets_no_old_answers() -> None:
    a = leading()
    upload = a.write_large(b"k", VALUE)
    a.connect_peer("b", digest_of())
    a.hold_disk()
    forward(a, 1, large_put(b"l", VALUE))
    forward(a, 2, large_put(b"m", VALUE))
    a.write(put(b"other"))
    a.finish()
    a.disconnect_peer("b")
    a.connect_peer("b", digest_of())
    a.release_disk()
    a.end_upload(upload)
    assert a.sent_to("b", ForwardOutcome) == []
    assert shown_value(a.store, b"l") is shown_value(a.store, b"m") is None
    assert staged_in(a.store) == []
    forward(a, 1, large_put(b"l", VALUE))
    assert a.sent_to("b", ForwardOutcome)[0].outcome.ending == Ending.ACKED


# --- forwarded writes


def test_leader_pulls_the_chunks_of_a_forwarded_write_from_the_forwarding_node() -> None:
    a = leading()
    a.connect_peer("b", digest_of())
    a.connect_peer("c", digest_of())
    forward(a, 1, large_put(b"k", VALUE))
    assert [pull.chunk for pull in a.sent_to("b", ChunkPull)] == IDS[:2], (
        "two chunks at a time from each peer"
    )
    for content in chunks_of_value(VALUE):
        assert a.sent_to("b", ForwardOutcome) == []
        send_chunk(a, "b", content)
    assert a.sent_to("b", ForwardOutcome)[0].outcome.ending == Ending.ACKED
    assert a.sent_to("c", ChunkPull) == []
    assert shown_value(a.store, b"k") == VALUE
    assert staged_in(a.store) == []


def test_leader_pulls_only_the_missing_chunks() -> None:
    a = leading()
    a.connect_peer("b", digest_of())
    a.write_large(b"k", VALUE[:200])
    forward(a, 1, large_put(b"l", VALUE))
    assert [pull.chunk for pull in a.sent_to("b", ChunkPull)] == IDS[2:]


def test_write_that_ended_before_its_batch_failed_is_answered_once() -> None:
    a = leading()
    a.connect_peer("b", digest_of())
    a.hold_disk()
    forward(a, 1, large_put(b"k", VALUE))
    a.disconnect_peer("b")
    a.fail()
    a.release_disk()
    assert a.sent_to("b", ForwardOutcome) == []
    assert staged_in(a.store) == []


def test_small_values_in_a_large_write_are_stored_with_it() -> None:
    a = leading()
    upload = a.write_large(b"k", VALUE)
    a.end_upload(upload)
    request = a.write(large_put(b"l", VALUE), put(b"m", b"small", SPACE))
    assert a.replies[request].ending == Ending.ACKED
    assert (shown_value(a.store, b"l"), shown_value(a.store, b"m")) == (VALUE, b"small")


def test_two_writes_with_the_same_chunk_wait_for_one_pull() -> None:
    a = leading()
    a.connect_peer("b", digest_of())
    a.connect_peer("c", digest_of())
    forward(a, 1, large_put(b"k", VALUE[:100]))
    a.receive(
        "c", Forward(1, a.term, a.cluster.mono_ns + 100 * MS, (large_put(b"l", VALUE[:100]),))
    )
    assert (len(a.sent_to("b", ChunkPull)), len(a.sent_to("c", ChunkPull))) == (1, 0)
    a.cluster.pass_ms(100)
    assert a.sent_to("c", ForwardOutcome)[0].outcome.code == "deadline_passed"
    a.receive(
        "c", Forward(2, a.term, a.cluster.mono_ns + 1_000 * MS, (large_put(b"l", VALUE[:100]),))
    )
    send_chunk(a, "b", VALUE[:100])
    assert a.sent_to("b", ForwardOutcome)[0].outcome.ending == Ending.ACKED
    assert a.sent_to("c", ForwardOutcome)[1].outcome.ending == Ending.ACKED


def test_pull_for_two_writes_continues_at_the_other_node_when_one_disconnects() -> None:
    a = leading()
    a.connect_peer("b", digest_of())
    a.connect_peer("c", digest_of())
    forward(a, 1, large_put(b"k", VALUE[:100]))
    a.receive(
        "c", Forward(1, a.term, a.cluster.mono_ns + 100 * MS, (large_put(b"l", VALUE[:100]),))
    )
    a.disconnect_peer("b")
    assert len(a.sent_to("c", ChunkPull)) == 1
    send_chunk(a, "c", VALUE[:100])
    assert shown_value(a.store, b"l") == VALUE[:100]
    assert shown_value(a.store, b"k") is None


def test_write_that_waits_for_chunks_ends_with_its_link_or_deadline() -> None:
    a = leading()
    a.connect_peer("b", digest_of())
    forward(a, 1, large_put(b"k", VALUE), left_ms=100)
    a.cluster.pass_ms(100)
    assert a.sent_to("b", ForwardOutcome)[0].outcome.code == "deadline_passed"
    forward(a, 2, large_put(b"l", VALUE))
    a.disconnect_peer("b")
    a.connect_peer("b", digest_of())
    for content in chunks_of_value(VALUE):
        send_chunk(a, "b", content)
    assert len(a.sent_to("b", ForwardOutcome)) == 1
    assert chunks_in(a.store) == staged_in(a.store) == []
    assert shown_value(a.store, b"k") is shown_value(a.store, b"l") is None


def test_deposed_leader_refuses_writes_that_wait_for_chunks() -> None:
    a = leading()
    a.connect_peer("b", digest_of())
    a.connect_peer("c", digest_of())
    forward(a, 1, large_put(b"k", VALUE))
    a.receive("c", digest_of(leader="c", term=9))
    assert a.sent_to("b", ForwardOutcome)[0].outcome.code == "no_leader"
    assert staged_in(a.store) == []
    send_chunk(a, "b", VALUE[:100])
    assert chunks_in(a.store) == []


@pytest.mark.parametrize("why", ["missing", "wrong", "disk full"])
def test_write_whose_chunks_are_not_available_is_refused(why: str) -> None:
    a = leading()
    a.connect_peer("b", digest_of())
    forward(a, 1, large_put(b"k", VALUE))
    other = large_put(b"l", VALUE)
    forward(a, 2, other)
    if why == "missing":
        a.receive("b", ChunkMissing(IDS[0]))
    elif why == "wrong":
        a.receive("b", ChunkPart(IDS[0], 0, 2, b"no"))
    else:
        a.hold_disk()
        send_chunk(a, "b", VALUE[:100])
        a.fail()
        a.release_disk()
    told = {
        "missing": (
            "bad_request",
            "the node that forwarded the write lacks one of its chunks; nothing was applied",
        ),
        "wrong": (
            "bad_request",
            "the content of one of the write's chunks does not match its id; nothing was applied",
        ),
        "disk full": ("disk_full", "the leader's disk is full; nothing was applied"),
    }
    outcomes = [answer.outcome for answer in a.sent_to("b", ForwardOutcome)]
    assert [(outcome.code, outcome.message) for outcome in outcomes] == 2 * [told[why]]
    assert staged_in(a.store) == chunks_in(a.store) == []
    for content in chunks_of_value(VALUE)[1:2]:
        send_chunk(a, "b", content)
    forward(a, 3, large_put(b"k", VALUE))
    for content in chunks_of_value(VALUE):
        send_chunk(a, "b", content)
    assert a.sent_to("b", ForwardOutcome)[2].outcome.ending == Ending.ACKED, (
        "the node may retry at once"
    )


def test_leader_waits_for_chunks_until_the_deadline_of_the_write() -> None:
    a = leading()
    a.connect_peer("b", digest_of())
    forward(a, 1, large_put(b"k", VALUE[:100]), left_ms=4 * SETTINGS.pull_timeout_ms)
    a.cluster.pass_ms(3 * SETTINGS.pull_timeout_ms)
    assert len(a.sent_to("b", ChunkPull)) == 1
    send_chunk(a, "b", VALUE[:100])
    assert a.sent_to("b", ForwardOutcome)[0].outcome.ending == Ending.ACKED


def test_number_of_open_chunk_requests_at_one_peer_is_limited() -> None:
    a = leading()
    a.connect_peer("b", digest_of())
    for request in range(8):
        value = b"value %d" % request
        forward(a, request, large_put(b"k", value), left_ms=10)
        a.cluster.pass_ms(10)
    forward(a, 9, large_put(b"k", b"last"), left_ms=60_000)
    assert len(a.sent_to("b", ChunkPull)) == CHUNK_PULLS_MAX + WRITE_CHUNK_PULLS_MAX
    send_chunk(a, "b", b"value 0")
    assert a.sent_to("b", ChunkPull)[-1].chunk == chunk_id(b"last")


def send_chunk(a: Node, peer: str, content: bytes) -> None:
    """Send a chunk to the leader. The leader keeps it only if it has asked this peer for it."""
    a.receive(peer, ChunkPart(chunk_id(content), 0, len(content), content))
