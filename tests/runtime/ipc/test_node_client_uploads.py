"""Uploads over the unix socket: limits, order, timeouts, and lost connections."""

import math
import time
from pathlib import Path

import pytest
import trio
import trio.testing

from kvp2p.core.data.operations import Ending, Outcome
from kvp2p.core.data.row import ChunkId, chunk_id
from kvp2p.core.limits import CHUNK_BYTES
from kvp2p.runtime.ipc import node_client, pending_requests
from kvp2p.runtime.ipc.messages import (
    LocalDecoder,
    LocalEndUpload,
    LocalMessage,
    LocalOutcome,
    LocalStageChunk,
    ReadinessReport,
    SubmitWrite,
    encode_local,
)
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.runtime.ipc.pending_requests import MS
from tests.runtime.ipc.fake_node import (
    ACKED,
    FakeNode,
    a_put,
    connected,
    running_client,
    stay_silent,
    stop_clock_while,
)
from tests.waiting import until

CONTENT = b"c" * CHUNK_BYTES
NAME = chunk_id(CONTENT)


def store(message: LocalMessage) -> LocalMessage | None:
    match message:
        case LocalStageChunk(number) | SubmitWrite(number):
            return LocalOutcome(number, ACKED)
    return None


def stage(
    client: NodeClient, upload: int, outcomes: list[Outcome], content: bytes = CONTENT
) -> None:
    client.stage_nowait(upload, ChunkId(chunk_id(content)), content, outcomes.append)


async def test_upload_connects_without_waiting_for_the_next_attempt(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_client, "RECONNECT_INTERVAL_S", math.inf)
    node = FakeNode(short_tmp_path / "node.sock", store)
    outcomes: list[Outcome] = []
    async with running_client(node.path) as client, node.serving():
        stage(client, client.open_upload(), outcomes)
        await until(lambda: bool(outcomes))
    assert outcomes == [ACKED]


async def test_upload_stores_its_chunks_and_reports_its_end(
    short_tmp_path: Path,
) -> None:
    node = FakeNode(short_tmp_path / "node.sock", store)
    outcomes: list[Outcome] = []
    async with connected(node) as client:
        upload = client.open_upload()
        for _ in range(3):
            stage(client, upload, outcomes)
        await until(lambda: len(outcomes) == 3)
        client.submit_nowait(a_put(), 5_000, outcomes.append, upload=upload)
        await until(lambda: len(outcomes) == 4)
        client.end_upload(upload)
        client.end_upload(upload)
        await until(lambda: bool(node.of_type(LocalEndUpload)))
        client.submit_nowait(a_put(), 5_000, outcomes.append, upload=upload)
    assert outcomes[:4] == [ACKED] * 4
    assert (outcomes[4].ending, outcomes[4].code) == (Ending.REFUSED, "node_unavailable")
    numbers = [message.request for message in node.received if isinstance(message, LocalStageChunk)]
    assert node.received[1:-2] == [
        LocalStageChunk(number, upload, NAME, CONTENT) for number in numbers
    ]
    assert node.received[-1] == LocalEndUpload(upload)


async def test_small_write_overtakes_waiting_chunks(short_tmp_path: Path) -> None:
    path = short_tmp_path / "node.sock"
    listener = trio.socket.socket(trio.socket.AF_UNIX)
    await listener.bind(str(path))
    listener.listen()
    outcomes: list[Outcome] = []
    async with running_client(path) as client:
        # The test does not read yet, so the kernel's buffer fills.
        accepted, _ = await listener.accept()
        await client.wait_connected()
        upload = client.open_upload()
        for _ in range(10):
            stage(client, upload, outcomes)
        client.submit_nowait(a_put(), 5_000, outcomes.append)
        decoder, received = LocalDecoder(), list[LocalMessage]()
        while len(received) < 12:
            received += decoder.feed(await accepted.recv(1 << 16))
        kinds = [type(message) for message in received]
        # Before the write come only the chunks that the kernel had accepted, and the chunk that was
        # being sent.
        assert kinds.index(SubmitWrite) <= 3
        assert kinds.count(LocalStageChunk) == 10
        accepted.close()
    listener.close()


async def test_number_of_chunks_at_the_node_is_limited(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pending_requests, "LOCAL_CHUNKS_IN_FLIGHT_MAX", 3)
    monkeypatch.setattr(node_client, "ANSWER_GRACE_MS", 50)
    node = FakeNode(short_tmp_path / "node.sock", stay_silent)
    outcomes: list[Outcome] = []
    async with connected(node) as client:
        uploads = [client.open_upload() for _ in range(5)]
        for upload in uploads:
            stage(client, upload, outcomes, b"small")
        await until(lambda: len(node.of_type(LocalStageChunk)) >= 3)
        # While this write waits for its timeout, the client could send more chunks.
        assert await client.submit(a_put(), 100) is not None
        staged = node.of_type(LocalStageChunk)
        assert [
            message.upload for message in staged if isinstance(message, LocalStageChunk)
        ] == uploads[:3]
        # The limit counts a sent chunk until the node answers, even if its upload has ended. Unsent
        # chunks of an ended upload are dropped.
        client.end_upload(uploads[0])
        client.end_upload(uploads[3])
        await until(lambda: len(node.of_type(LocalEndUpload)) == 2)
        assert len(node.of_type(LocalStageChunk)) == 3
        for message in staged:
            assert isinstance(message, LocalStageChunk)
            await node.streams[0].send_all(encode_local([LocalOutcome(message.request, ACKED)]))
        await until(lambda: len(node.of_type(LocalStageChunk)) == 4)
        last = node.of_type(LocalStageChunk)[-1]
        assert isinstance(last, LocalStageChunk)
        assert last.upload == uploads[4]
    assert outcomes[:2] == [ACKED, ACKED], "no callback for the upload that had ended"
    assert [outcome.code for outcome in outcomes[2:]] == ["node_unavailable"]


async def test_chunks_beyond_the_queue_limit_are_refused(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pending_requests, "LOCAL_CHUNKS_QUEUED_MAX", 2)
    node = FakeNode(short_tmp_path / "node.sock", stay_silent)
    outcomes: list[Outcome] = []
    async with connected(node) as client:
        upload = client.open_upload()
        for _ in range(3):
            stage(client, upload, outcomes, b"small")
        assert [(outcome.ending, outcome.code) for outcome in outcomes] == [
            (Ending.REFUSED, "overloaded")
        ]


async def test_upload_ends_with_its_connection(
    short_tmp_path: Path,
) -> None:
    first = FakeNode(short_tmp_path / "node.sock", stay_silent)
    second = FakeNode(short_tmp_path / "node.sock", store)
    outcomes: list[Outcome] = []
    async with running_client(first.path) as client:
        early = client.open_upload()
        stage(client, early, outcomes)
        assert [(outcome.ending, outcome.code) for outcome in outcomes] == [
            (Ending.REFUSED, "node_unavailable")
        ]
        async with first.serving():
            await client.wait_connected()
            upload = client.open_upload()
            stage(client, upload, outcomes)
            await until(lambda: bool(first.of_type(LocalStageChunk)))
        await until(lambda: not client.connected)
        async with second.serving():
            await client.wait_connected()
            stage(client, upload, outcomes)
            client.submit_nowait(a_put(), 5_000, outcomes.append, upload=upload)
            client.end_upload(upload)
            fresh = client.open_upload()
            stage(client, fresh, outcomes)
            await until(lambda: len(outcomes) == 5)
        assert [(outcome.ending, outcome.code) for outcome in outcomes[1:4]] == [
            (Ending.REFUSED, "node_unavailable")
        ] * 3
        assert outcomes[4] == ACKED
    seen = [
        message
        for message in second.received
        if isinstance(message, LocalStageChunk | LocalEndUpload | SubmitWrite)
    ]
    assert [message.upload for message in seen if not isinstance(message, SubmitWrite)] == [fresh]
    assert len(seen) == 1


@pytest.mark.slow
async def test_chunk_that_is_not_stored_in_time_is_refused(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_client, "CHUNK_ANSWER_TIMEOUT_MS", 200)
    monkeypatch.setattr(node_client, "WAIT_GRACE_MS", 40)
    monkeypatch.setattr(pending_requests, "LOCAL_CHUNKS_IN_FLIGHT_MAX", 1)
    node = FakeNode(short_tmp_path / "node.sock", stay_silent)
    # There are two lists, because either of the two chunks may time out first.
    sent_outcomes, unsent_outcomes = list[Outcome](), list[Outcome]()
    async with connected(node) as client:
        upload = client.open_upload()
        began_ns = time.monotonic_ns()
        stop_clock_while(monkeypatch, lambda: not node.of_type(LocalStageChunk))
        stage(client, upload, sent_outcomes, b"sent")
        stage(client, upload, unsent_outcomes, b"never sent")
        await until(lambda: bool(sent_outcomes))
        assert time.monotonic_ns() - began_ns >= 240 * MS, (
            "a sent chunk has extra time for the node's answer"
        )
        await until(lambda: bool(unsent_outcomes))
        assert [(outcome.ending, outcome.code) for outcome in sent_outcomes] == [
            (Ending.REFUSED, "node_unavailable")
        ]
        assert [(outcome.ending, outcome.code) for outcome in unsent_outcomes] == [
            (Ending.REFUSED, "deadline_passed")
        ]
        assert len(node.of_type(LocalStageChunk)) == 1
        assert client.connected


@pytest.mark.slow
async def test_large_write_has_a_longer_deadline(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_client, "ANSWER_GRACE_MS", 10)
    node = FakeNode(short_tmp_path / "node.sock", stay_silent)
    outcomes: list[Outcome] = []
    async with connected(node) as client:
        began_ns = time.monotonic_ns()
        stop_clock_while(monkeypatch, lambda: not node.of_type(SubmitWrite))
        client.submit_nowait(a_put(), 100, outcomes.append, large_ms=200)
        submitted_ns = time.monotonic_ns()
        await until(lambda: bool(outcomes))
        assert outcomes[0].ending is Ending.UNKNOWN
        (write,) = node.of_type(SubmitWrite)
        assert isinstance(write, SubmitWrite)
        assert began_ns <= write.deadline_ns - 300 * MS <= submitted_ns
        assert write.deadline_ns + 10 * MS <= time.monotonic_ns()


async def test_client_keeps_the_clock_offset_of_the_node(short_tmp_path: Path) -> None:
    node = FakeNode(short_tmp_path / "node.sock", stay_silent)
    async with connected(node) as client:
        await until(lambda: client.readiness.ready)
        await trio.testing.wait_all_tasks_blocked()  # the fake node has finished its own send
        await node.streams[0].send_all(encode_local([ReadinessReport(True, "", 12_345)]))
        await until(lambda: client.readiness.clock_ahead_ms == 12_345)
