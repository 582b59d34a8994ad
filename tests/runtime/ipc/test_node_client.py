"""Requests over the unix socket: their outcomes when the node answers, ends, restarts or is
silent.
"""

import errno
import gc
import math
import socket
import sys
import time
from collections.abc import Sequence
from pathlib import Path

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from kvp2p.core import limits
from kvp2p.core.data.operations import Ending, Outcome, Put, refused
from kvp2p.core.errors import NodeUnavailable
from kvp2p.core.ids import NodeId
from kvp2p.runtime.ipc import node_client
from kvp2p.runtime.ipc.messages import (
    AwaitVersion,
    Hello,
    LocalDecoder,
    LocalMessage,
    LocalOutcome,
    LocalRejoin,
    Query,
    QueryAnswer,
    ReadinessReport,
    RecoverToken,
    Report,
    SubmitWrite,
    encode_local,
)
from kvp2p.runtime.ipc.node_client import LOCAL_QUEUE_BYTES_MAX, NodeClient
from tests.runtime.ipc.fake_node import (
    ACKED,
    VERSION,
    FakeNode,
    a_put,
    connected,
    running_client,
    stay_silent,
    stop_clock_while,
)
from tests.waiting import until


def acknowledge(message: LocalMessage) -> LocalMessage | None:
    match message:
        case (
            SubmitWrite(number) | AwaitVersion(number) | LocalRejoin(number) | RecoverToken(number)
        ):
            return LocalOutcome(number, ACKED)
        case Query(number, what):
            return QueryAnswer(number, b'{"asked":"%s"}' % what.encode())
    return None


async def test_node_answers_writes_version_waits_and_queries(
    short_tmp_path: Path,
) -> None:
    node = FakeNode(short_tmp_path / "node.sock", acknowledge)
    async with connected(node) as client:
        # Each deadline must count from the time of its request. One second of error is fine.
        began_ns = time.monotonic_ns() - 1_000_000_000
        assert await client.submit(a_put(), 5_000) == ACKED
        assert await client.await_version(VERSION, 500) == ACKED
        assert await client.query("status") == b'{"asked":"status"}'
        assert client.readiness == ReadinessReport(True, "")
        client.report({'requests_total{method="GET"}': 7})
        await until(lambda: bool(node.of_type(Report)))
    hello, write, wait, *_ = node.received
    assert isinstance(hello, Hello)
    assert hello.role == "gateway"
    assert isinstance(write, SubmitWrite)
    assert write.operations == a_put()
    assert began_ns < write.deadline_ns - 5_000 * 1_000_000 < time.monotonic_ns()
    assert isinstance(wait, AwaitVersion)
    assert wait.version == VERSION
    assert began_ns < wait.deadline_ns - 500 * 1_000_000 < time.monotonic_ns()
    assert node.of_type(Report) == [Report((('requests_total{method="GET"}', 7),))]


async def test_write_without_a_node_is_refused_and_never_sent(
    short_tmp_path: Path,
) -> None:
    node = FakeNode(short_tmp_path / "node.sock", acknowledge)
    async with running_client(node.path) as client:
        outcome = await client.submit(a_put(), 5_000)
        assert (outcome.ending, outcome.code) == (Ending.REFUSED, "node_unavailable")
        assert (await client.await_version(VERSION, 100)).code == "node_unavailable"
        with pytest.raises(NodeUnavailable):
            await client.query("status")
        assert not client.readiness.ready
        async with node.serving():
            await client.wait_connected()
            await client.query("status")
            assert node.of_type(SubmitWrite) == []


@pytest.mark.parametrize("large_ms", [0, 300])
async def test_sent_write_is_unknown_at_its_deadline_when_the_node_ends_and_is_not_repeated(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch, large_ms: int
) -> None:
    first = FakeNode(short_tmp_path / "node.sock", stay_silent)
    second = FakeNode(short_tmp_path / "node.sock", acknowledge)
    outcomes: list[tuple[Outcome, int]] = []
    async with running_client(first.path) as client:
        async with first.serving():
            await client.wait_connected()
            stop_clock_while(monkeypatch, lambda: not first.of_type(SubmitWrite))
            client.submit_nowait(
                a_put(b"lost"),
                500,
                lambda outcome: outcomes.append((outcome, time.monotonic_ns())),
                large_ms=large_ms,
            )
            await until(lambda: bool(first.of_type(SubmitWrite)))
        await until(lambda: not client.connected)
        assert client.readiness.ready  # reads need only the store, which is still complete
        async with second.serving():
            await client.wait_connected()
            assert await client.submit(a_put(b"after"), 5_000) == ACKED
        await until(lambda: bool(outcomes))  # a second lost connection does not end it either
    [(outcome, ended_ns)] = outcomes
    [lost, after] = [
        message for message in first.received + second.received if type(message) is SubmitWrite
    ]
    assert (outcome.ending, "connection" in outcome.message) == (Ending.UNKNOWN, True)
    assert ended_ns > lost.deadline_ns
    assert after.operations == a_put(b"after")


async def test_read_index_is_refused_at_once_when_the_node_ends(short_tmp_path: Path) -> None:
    node = FakeNode(short_tmp_path / "node.sock", acknowledge)
    outcomes: list[Outcome] = []

    async def read() -> None:
        outcomes.append(await client.read_index(600_000))

    async with running_client(node.path) as client, trio.open_nursery() as nursery, node.serving():
        await client.wait_connected()
        await read()
        node.answer = stay_silent
        nursery.start_soon(read)
        await until(lambda: len(node.of_type(SubmitWrite)) == 2)
    assert [(outcome.ending, outcome.code) for outcome in outcomes] == [
        (Ending.ACKED, ""),
        (Ending.REFUSED, "node_unavailable"),
    ]


async def test_queued_writes_are_sent_in_order_and_all_answered(
    short_tmp_path: Path,
) -> None:
    node = FakeNode(short_tmp_path / "node.sock", acknowledge)
    outcomes: list[Outcome] = []
    keys = [b"%d" % number for number in range(300)]
    async with connected(node) as client:
        for key in keys:
            client.submit_nowait(a_put(key, b"x" * 10_000), 5_000, outcomes.append)
        await until(lambda: len(outcomes) == len(keys))
    assert outcomes == [ACKED] * len(keys)
    writes = [write for write in node.received if isinstance(write, SubmitWrite)]
    assert [
        write.operations[0].key for write in writes if isinstance(write.operations[0], Put)
    ] == keys


async def test_full_queue_refuses_writes_as_overloaded(short_tmp_path: Path) -> None:
    node = FakeNode(short_tmp_path / "node.sock", stay_silent)
    outcomes: list[Outcome] = []
    async with connected(node) as client:
        value = b"x" * limits.ROW_VALUE_BYTES_MAX
        # The kernel takes some of the writes, and a part of one more. These do not count for the
        # limit of the queue.
        taken_max = math.ceil(LOCAL_QUEUE_BYTES_MAX / len(value)) + 8
        for _ in range(taken_max):
            client.submit_nowait(a_put(b"k", value), 5_000, outcomes.append)
        assert outcomes
        assert {(outcome.ending, outcome.code) for outcome in outcomes} == {
            (Ending.REFUSED, "overloaded")
        }


async def test_waiting_readers_do_not_block_writes(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_client, "LOCAL_VERSION_WAITS_MAX", 3)

    def answer_writes(message: LocalMessage) -> LocalMessage | None:
        return acknowledge(message) if isinstance(message, SubmitWrite) else None

    node = FakeNode(short_tmp_path / "node.sock", answer_writes)
    async with node.serving(), running_client(node.path) as client, trio.open_nursery() as nursery:
        await client.wait_connected()
        for _ in range(3):
            nursery.start_soon(client.await_version, VERSION, 60_000)
        await until(lambda: len(node.of_type(AwaitVersion)) == 3)
        assert (await client.await_version(VERSION, 60_000)).code == "overloaded"
        assert (await client.read_index()).code == "overloaded"
        monkeypatch.setattr(node_client, "FORWARDS_IN_FLIGHT_MAX", 1)
        assert await client.submit(a_put(), 5_000) == ACKED
        client.submit_nowait(a_put(), 5_000, lambda _: None)
        assert (await client.submit(a_put(), 5_000)).code == "overloaded"
        nursery.cancel_scope.cancel()


async def test_unanswered_version_wait_is_refused(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_client, "WAIT_GRACE_MS", 50)
    node = FakeNode(short_tmp_path / "node.sock", stay_silent)
    async with connected(node) as client:
        stop_clock_while(monkeypatch, lambda: not node.of_type(AwaitVersion))
        outcome = await client.await_version(VERSION, 50)
        assert (outcome.ending, outcome.code) == (Ending.REFUSED, "node_unavailable")


@pytest.mark.parametrize(
    "admin_command", [LocalRejoin(0, NodeId(b"p" * 16)), RecoverToken(0, bytes(32))]
)
async def test_unanswered_admin_command_is_unknown(
    short_tmp_path: Path, admin_command: LocalRejoin | RecoverToken
) -> None:
    node = FakeNode(short_tmp_path / "node.sock", acknowledge)
    outcomes: list[Outcome] = []

    async def send() -> None:
        outcomes.append(
            await client.admin_command(
                lambda number: replace(admin_command, request=number), 60_000
            )
        )

    async with running_client(node.path) as client, trio.open_nursery() as nursery, node.serving():
        await client.wait_connected()
        await send()
        node.answer = stay_silent
        nursery.start_soon(send)
        await until(lambda: len(node.of_type(type(admin_command))) == 2)
    assert [outcome.ending for outcome in outcomes] == [Ending.ACKED, Ending.UNKNOWN]
    sent = [message for message in node.received if isinstance(message, LocalRejoin | RecoverToken)]
    assert sent
    assert all(replace(command, request=0) == admin_command for command in sent)


async def test_sent_write_releases_its_value(short_tmp_path: Path) -> None:
    value = bytes(range(100))
    references = sys.getrefcount(value)
    node = FakeNode(short_tmp_path / "node.sock", stay_silent)
    async with connected(node) as client:
        client.submit_nowait(a_put(b"k", value), 5_000, lambda _: None)
        await until(lambda: bool(node.of_type(SubmitWrite)))
        gc.collect()
        assert sys.getrefcount(value) == references


async def test_lost_ms_returns_how_long_the_node_is_disconnected(short_tmp_path: Path) -> None:
    node = FakeNode(short_tmp_path / "node.sock", acknowledge)
    async with running_client(node.path) as client:
        async with node.serving():
            await client.wait_connected()
            assert client.lost_ms() == 0
        await until(lambda: client.lost_ms() >= 30)
        async with node.serving():
            await client.wait_connected()
            assert client.lost_ms() == 0


async def test_unanswered_write_is_unknown_after_deadline_and_grace(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvp2p.runtime.ipc.node_client.ANSWER_GRACE_MS", 150)
    node = FakeNode(short_tmp_path / "node.sock", stay_silent)
    async with connected(node) as client:
        start = trio.current_time()
        stop_clock_while(monkeypatch, lambda: not node.of_type(SubmitWrite))
        outcome = await client.submit(a_put(), 100)
        assert outcome.ending is Ending.UNKNOWN
        assert trio.current_time() - start >= 0.25
        assert client.connected


@pytest.mark.slow
async def test_write_submitted_in_a_timeout_callback_has_its_own_timeout(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvp2p.runtime.ipc.node_client.ANSWER_GRACE_MS", 50)
    node = FakeNode(short_tmp_path / "node.sock", stay_silent)
    ended: list[Outcome] = []
    following = [a_put(b"second")]
    async with connected(node) as client:

        def go_on() -> None:  # an HTTP connection does the same with the next pipelined write
            if len(ended) == 1 and following:
                client.submit_nowait(following.pop(), 50, ended.append)

        client.on_ended = go_on
        stop_clock_while(monkeypatch, lambda: len(node.of_type(SubmitWrite)) == len(ended))
        client.submit_nowait(a_put(b"first"), 50, ended.append)
        await until(lambda: len(ended) == 2)
    assert [outcome.ending for outcome in ended] == [Ending.UNKNOWN, Ending.UNKNOWN]


async def test_unsent_write_is_refused_at_its_deadline_and_never_sent(
    short_tmp_path: Path,
) -> None:
    path = short_tmp_path / "node.sock"
    listener = trio.socket.socket(trio.socket.AF_UNIX)
    await listener.bind(str(path))
    listener.listen()
    sent: list[Outcome] = []
    async with running_client(path) as client:
        # The test does not read from this connection yet. So the buffer of the kernel fills, and
        # then the queue.
        accepted, _ = await listener.accept()
        await client.wait_connected()
        filler = a_put(b"filler", b"x" * limits.ROW_VALUE_BYTES_MAX)
        for _ in range(16):
            client.submit_nowait(filler, 60_000, sent.append)
        outcome = await client.submit(a_put(b"late"), 200)
        assert (outcome.ending, outcome.code) == (Ending.REFUSED, "deadline_passed")
        decoder = LocalDecoder()
        keys: list[bytes] = []
        while len(keys) < 16:
            writes = [
                message
                for message in decoder.feed(await accepted.recv(1 << 20))
                if isinstance(message, SubmitWrite)
            ]
            keys += [
                operation.key
                for write in writes
                for operation in write.operations
                if isinstance(operation, Put)
            ]
        assert set(keys) == {b"filler"}
        accepted.close()
    listener.close()


class CountTaskSteps(trio.abc.Instrument):
    """Counts how often any task wakes up."""

    def __init__(self) -> None:
        self.steps = 0

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self.steps += 1


@pytest.mark.slow
async def test_idle_client_does_not_wake_up(short_tmp_path: Path) -> None:
    node = FakeNode(short_tmp_path / "node.sock", acknowledge)
    async with connected(node) as client:
        await client.submit(a_put(), 60_000)
        await trio.testing.wait_all_tasks_blocked()
        counter = CountTaskSteps()
        trio.lowlevel.add_instrument(counter)
        await trio.sleep(0.35)
        trio.lowlevel.remove_instrument(counter)
        assert counter.steps == 1, "only the test itself wakes up"


async def test_write_with_an_expired_deadline_is_refused(short_tmp_path: Path) -> None:
    node = FakeNode(short_tmp_path / "node.sock", acknowledge)
    async with connected(node) as client:
        outcome = await client.submit(a_put(b"late"), -1)
        assert (outcome.ending, outcome.code) == (Ending.REFUSED, "deadline_passed")
        assert await client.submit(a_put(b"next"), 5_000) == ACKED
    writes = [write for write in node.received if isinstance(write, SubmitWrite)]
    assert [write.operations for write in writes] == [a_put(b"next")]


async def test_too_large_write_is_refused_by_the_client(short_tmp_path: Path) -> None:
    node = FakeNode(short_tmp_path / "node.sock", acknowledge)
    async with connected(node) as client:
        outcome = await client.submit(2 * a_put(b"k", b"x" * limits.ROW_VALUE_BYTES_MAX), 5_000)
        assert (outcome.ending, outcome.code) == (Ending.REFUSED, "bad_request")
        assert client.connected


async def test_counters_are_reported_after_changes_and_to_each_new_node(
    short_tmp_path: Path,
) -> None:
    first = FakeNode(short_tmp_path / "node.sock", acknowledge)
    second = FakeNode(short_tmp_path / "node.sock", acknowledge)
    async with running_client(first.path) as client:
        async with first.serving():
            await client.wait_connected()
            for count in (1, 1, 2, 2):
                client.report({"requests_total": count})
                await client.query("status")
        await until(lambda: not client.connected)
        async with second.serving():
            await client.wait_connected()
            client.report({"requests_total": 2})
            await client.query("status")
    assert first.of_type(Report) == [
        Report((("requests_total", 1),)),
        Report((("requests_total", 2),)),
    ]
    assert second.of_type(Report) == [Report((("requests_total", 2),))]


async def test_on_ended_is_called_once_for_outcomes_that_arrive_together(
    short_tmp_path: Path,
) -> None:
    messages: list[LocalMessage] = []

    def answer_the_last(message: LocalMessage) -> LocalMessage | None:
        messages.append(message)
        return None

    node = FakeNode(short_tmp_path / "node.sock", answer_the_last)
    outcomes: list[Outcome] = []
    ended: list[int] = []
    async with node.serving(), running_client(node.path) as client:
        await until(lambda: client.readiness.ready)
        client.on_ended = lambda: ended.append(len(outcomes))
        for number in range(24):
            client.submit_nowait(a_put(b"%d" % number), 5_000, outcomes.append)
        await until(lambda: len(node.of_type(SubmitWrite)) == 24)
        answers = [
            LocalOutcome(message.request, ACKED)
            for message in messages
            if isinstance(message, SubmitWrite)
        ]
        await node.streams[0].send_all(encode_local(answers))
        await until(lambda: bool(outcomes))
    assert ended[0] == len(outcomes) == 24


async def test_writes_in_quick_succession_share_a_send(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sends: list[int] = []

    def encode_and_count(messages: Sequence[LocalMessage]) -> bytes:
        sends.append(len(messages))
        return encode_local(messages)

    monkeypatch.setattr("kvp2p.runtime.ipc.node_client.encode_local", encode_and_count)
    monkeypatch.setattr(node_client, "SHARED_SEND_NS", 10**9)  # long enough for a slow machine
    node = FakeNode(short_tmp_path / "node.sock", stay_silent)
    async with connected(node) as client:
        await until(lambda: bool(node.received))
        for number in range(80):
            client.submit_nowait(a_put(b"%d" % number), 5_000, lambda _: None)
        await until(lambda: len(node.of_type(SubmitWrite)) == 80)
    assert len(list(filter(None, sends))) == 3, (
        "the hello, the first write, and all other writes together"
    )


async def test_write_cancelled_before_sending_is_never_sent(short_tmp_path: Path) -> None:
    node = FakeNode(short_tmp_path / "node.sock", acknowledge)
    async with connected(node) as client:
        with trio.CancelScope() as scope:
            scope.cancel()
            await client.submit(a_put(b"abandoned"), 5_000)
        assert scope.cancelled_caught
        assert await client.submit(a_put(b"next"), 5_000) == ACKED
    writes = [write for write in node.received if isinstance(write, SubmitWrite)]
    assert [write.operations for write in writes] == [a_put(b"next")]


async def test_write_cancelled_while_the_node_does_not_read_is_never_sent(
    short_tmp_path: Path,
) -> None:
    path = short_tmp_path / "node.sock"
    listener = trio.socket.socket(trio.socket.AF_UNIX)
    await listener.bind(str(path))
    listener.listen()
    async with running_client(path) as client:
        # The test does not read from this connection yet. So the buffer of the kernel fills, and
        # then the queue.
        accepted, _ = await listener.accept()
        await client.wait_connected()
        for _ in range(8):
            client.submit_nowait(
                a_put(b"filler", b"x" * limits.ROW_VALUE_BYTES_MAX), 60_000, lambda _: None
            )
        with trio.move_on_after(0.05) as scope:
            await client.submit(a_put(b"abandoned"), 60_000)
        assert scope.cancelled_caught
        client.submit_nowait(a_put(b"last"), 60_000, lambda _: None)
        decoder = LocalDecoder()
        keys: list[bytes] = []
        while b"last" not in keys:
            writes = [
                message
                for message in decoder.feed(await accepted.recv(1 << 20))
                if isinstance(message, SubmitWrite)
            ]
            keys += [
                operation.key
                for write in writes
                for operation in write.operations
                if isinstance(operation, Put)
            ]
        assert keys == [b"filler"] * 8 + [b"last"]
        accepted.close()
    listener.close()


async def test_write_connects_without_waiting_for_the_next_attempt(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_client, "RECONNECT_INTERVAL_S", math.inf)
    node = FakeNode(short_tmp_path / "node.sock", acknowledge)
    async with running_client(node.path) as client:
        assert (await client.submit(a_put(), 5_000)).code == "node_unavailable"
        async with node.serving():
            assert await client.submit(a_put(), 5_000) == ACKED
    assert [type(message) for message in node.received] == [Hello, SubmitWrite]


async def test_write_is_refused_if_the_process_has_no_file_descriptor_left(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> socket.socket:
        raise OSError(errno.EMFILE, "Too many open files")

    async with running_client(short_tmp_path / "node.sock") as client:
        with monkeypatch.context() as patch:
            patch.setattr(socket, "socket", fail)
            outcome = await client.submit(a_put(), 5_000)
    assert (outcome.ending, outcome.code) == (Ending.REFUSED, "node_unavailable")


async def test_stopping_client_closes_a_new_connection_and_opens_no_other(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_client, "RECONNECT_INTERVAL_S", math.inf)
    path = str(short_tmp_path / "node.sock")
    client = NodeClient(path, "gateway")
    outcomes: list[Outcome] = []
    with socket.socket(socket.AF_UNIX) as listener:
        async with trio.open_nursery() as nursery:
            await nursery.start(client.run)
            await trio.testing.wait_all_tasks_blocked()
            listener.bind(path)
            listener.listen()
            nursery.cancel_scope.cancel()
            client.submit_nowait(a_put(), 5_000, outcomes.append)
            assert client.connected
        client.submit_nowait(a_put(), 5_000, outcomes.append)
    assert not client.connected
    assert [outcome.ending for outcome in outcomes] == [Ending.UNKNOWN, Ending.REFUSED]


async def test_client_reconnects_after_invalid_bytes(short_tmp_path: Path) -> None:
    answers = iter([b"\x00\x00\x00\x02\xff\xff", None, None])

    node = FakeNode(short_tmp_path / "node.sock", acknowledge)
    original = node._serve

    async def serve(stream: trio.abc.Stream) -> None:
        nonsense = next(answers)
        if nonsense is None:
            await original(stream)
        else:
            async with stream:
                await stream.send_all(nonsense)
                await stream.receive_some(1)

    node._serve = serve
    async with node.serving(), running_client(node.path) as client:
        await until(lambda: client.readiness.ready)
        assert await client.submit(a_put(), 5_000) == ACKED


async def test_refusal_of_the_node_is_returned_unchanged(short_tmp_path: Path) -> None:
    refusal = refused("precondition_failed", "the key has another version", VERSION)

    def refuse(message: LocalMessage) -> LocalMessage | None:
        return LocalOutcome(message.request, refusal) if isinstance(message, SubmitWrite) else None

    node = FakeNode(short_tmp_path / "node.sock", refuse)
    async with connected(node) as client:
        assert await client.submit(a_put(), 5_000) == refusal
