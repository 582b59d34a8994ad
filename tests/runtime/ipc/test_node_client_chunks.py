"""The queue of chunks: order, limits, and what it releases."""

from kvp2p.core.data.operations import Outcome
from kvp2p.core.data.row import ChunkId
from kvp2p.runtime.ipc.messages import LocalEndUpload, LocalStageChunk
from kvp2p.runtime.ipc.pending_requests import (
    LOCAL_CHUNKS_IN_FLIGHT_MAX,
    LOCAL_CHUNKS_QUEUED_MAX,
    ChunkQueue,
    PendingRequest,
)

NAME = ChunkId(b"c" * 32)


def chunk(number: int, upload: int, outcomes: list[Outcome]) -> PendingRequest:
    return PendingRequest(
        LocalStageChunk(number, upload, NAME, b"content"), 10, 0, 7, outcomes.append
    )


def queue_with(*chunks: tuple[int, int]) -> tuple[ChunkQueue, list[Outcome]]:
    """Return a queue with waiting chunks. Each is given as a pair: its number, and its upload."""
    queue, outcomes = ChunkQueue(), list[Outcome]()
    for number, upload in chunks:
        queue.open(upload)
        assert queue.push(chunk(number, upload, outcomes), upload)
    return queue, outcomes


def sent_numbers(queue: ChunkQueue, now_ns: int = 0) -> list[int]:
    """Return the numbers of all chunks that the queue lets the client send now."""
    numbers = []
    while messages := queue.take_chunk(now_ns):
        (message,) = messages
        assert isinstance(message, LocalStageChunk)
        numbers.append(message.request)
    return numbers


def test_chunks_are_sent_in_order_across_uploads() -> None:
    queue, _ = queue_with((3, 1), (1, 2), (2, 1))
    assert sent_numbers(queue) == [3, 1, 2]
    assert not queue.has_next
    assert [request.number for request in queue.waiting] == [3, 1, 2]


def test_ended_upload_removes_its_chunks_from_the_queue() -> None:
    queue, outcomes = queue_with((1, 1), (2, 2), (3, 1))
    assert queue.end(1)
    assert queue.take_ended() == [LocalEndUpload(1)]
    assert list(queue._queue) == [2], (
        "the bytes of the dropped chunks are released even if nothing is sent"
    )
    assert sent_numbers(queue) == [2]
    assert [request.number for request in queue.waiting] == [2]
    assert not outcomes, "no callback after the end of the upload"


def test_chunk_that_ends_unsent_is_removed_from_the_queue() -> None:
    queue, _ = queue_with((1, 1), (2, 1))
    request = queue.pop(1)
    assert request is not None
    assert request.number == 1
    assert queue.pop(1) is None
    assert list(queue._queue) == [2]
    assert sent_numbers(queue) == [2]


def test_chunk_is_not_sent_after_its_deadline() -> None:
    queue, _ = queue_with((1, 1), (2, 1))
    assert sent_numbers(queue, now_ns=11) == []
    assert not queue.has_next
    assert [request.number for request in queue.waiting] == [1, 2]
    assert queue.pop(1) is not None
    assert queue.end(1)
    assert not queue.waiting
    assert queue._sent == 0


def test_sent_chunk_counts_until_the_node_answers() -> None:
    numbers = range(LOCAL_CHUNKS_IN_FLIGHT_MAX + 2)
    queue, outcomes = queue_with(*((number, number % 2) for number in numbers))
    assert sent_numbers(queue) == [*numbers][:-2]
    assert not queue.has_next
    assert queue.end(0)
    assert queue.take_ended() == [LocalEndUpload(0)]
    assert not queue.has_next, "the node has not answered yet"
    ended = queue.pop(0)
    assert ended is not None
    ended.end_unanswered()
    assert not outcomes, "no callback after the end of the upload"
    assert sent_numbers(queue) == [numbers[-1]]


def test_queue_is_limited_and_cleared_with_its_connection() -> None:
    queue, outcomes = queue_with(*((number, 1) for number in range(LOCAL_CHUNKS_QUEUED_MAX)))
    assert not queue.push(chunk(LOCAL_CHUNKS_QUEUED_MAX, 1, outcomes), 1)
    assert not queue.push(chunk(LOCAL_CHUNKS_QUEUED_MAX, 2, outcomes), 2)
    assert [outcome.code for outcome in outcomes] == ["overloaded", "node_unavailable"]
    assert len(sent_numbers(queue)) == LOCAL_CHUNKS_IN_FLIGHT_MAX
    assert [request.number for request in queue.clear()] == [*range(LOCAL_CHUNKS_QUEUED_MAX)]
    assert not queue.waiting
    assert not queue.has_next
    assert not queue.is_open(1)
    assert not queue.end(1), "the upload ended with the connection"
    assert queue._sent == 0
