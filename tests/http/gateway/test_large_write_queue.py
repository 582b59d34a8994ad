"""The queue for large writes: its order and limits, and what happens when clients leave."""

import os
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import pytest
import trio

from kvp2p.core.data.operations import Outcome, refused
from kvp2p.core.limits import CHUNK_BYTES, HTTP_LARGE_WRITE_BYTES_MAX, VALUE_BYTES_MAX
from kvp2p.http import uploads
from kvp2p.http.uploads import LargeWriteQueue, Upload, active_bytes_max
from kvp2p.runtime.config import HttpSettings
from kvp2p.runtime.ipc.messages import LocalOutcome, SubmitWrite
from tests.http.gateway.large_values import MIB, no_upload_is_left, submitted, upload_of
from tests.http.gateway.rig import ADMIN, WRITER, Reply, Rig, Wire, request, rig
from tests.waiting import until

KEYS = ("first", "second", "third")


def test_large_writes_start_in_order_within_the_limit() -> None:
    queue = LargeWriteQueue()
    started: list[str] = []
    for _ in range(4):
        assert queue.start(VALUE_BYTES_MAX)
    assert not queue.start(VALUE_BYTES_MAX)
    for name in ("fifth", "sixth"):
        queue.wait(VALUE_BYTES_MAX, partial(started.append, name))
    assert not queue.start(CHUNK_BYTES + 1), "other writes wait already"
    queue.finish(VALUE_BYTES_MAX)
    assert started == ["fifth"]
    queue.finish(VALUE_BYTES_MAX)
    assert started == ["fifth", "sixth"]
    for _ in range(4):
        queue.finish(VALUE_BYTES_MAX)
    assert queue.active_bytes == 0


@pytest.mark.parametrize(
    ("value_bytes", "before_bytes_max"),
    [(CHUNK_BYTES, 20 * MIB - CHUNK_BYTES), (MIB, 19 * MIB), (10 * MIB, 40 * MIB)],
)
def test_smaller_value_starts_with_fewer_active_bytes(
    value_bytes: int, before_bytes_max: int
) -> None:
    queue = LargeWriteQueue()
    started: list[str] = []
    assert queue.start(before_bytes_max + 1)
    assert not queue.start(value_bytes)
    queue.wait(value_bytes, partial(started.append, "it"))
    queue.wait(VALUE_BYTES_MAX, partial(started.append, "next"))
    assert not started, "the second write is within its limit, but must not pass the first"
    queue.finish(1)
    assert started == ["it", "next"]


def test_waiting_values_of_one_chunk_start_before_larger_ones() -> None:
    queue = LargeWriteQueue()
    started: list[str] = []
    for _ in range(4):
        assert queue.start(VALUE_BYTES_MAX)
    for name, value_bytes in (
        ("large", VALUE_BYTES_MAX),
        ("first", CHUNK_BYTES),
        ("second", CHUNK_BYTES),
    ):
        queue.wait(value_bytes, partial(started.append, name))
    for _ in range(3):
        queue.finish(VALUE_BYTES_MAX)
        assert not started, "the limit for small values is lower"
    assert not queue.start(1)
    queue.finish(VALUE_BYTES_MAX)
    assert started == ["first", "second", "large"]


def test_value_of_one_chunk_can_pass_a_waiting_larger_one() -> None:
    queue = LargeWriteQueue()
    started: list[str] = []
    assert queue.start(20 * MIB - CHUNK_BYTES)
    assert not queue.start(MIB)
    queue.wait(MIB, partial(started.append, "larger"))
    assert queue.start(CHUNK_BYTES)
    assert not started


def test_larger_value_does_not_pass_a_waiting_value_of_one_chunk() -> None:
    queue = LargeWriteQueue()
    started: list[str] = []
    assert queue.start(20 * MIB)
    queue.wait(CHUNK_BYTES, partial(started.append, "small"))
    assert not queue.start(10 * MIB), "it is within its limit, but must not pass"
    queue.finish(CHUNK_BYTES)
    assert started == ["small"]
    assert queue.start(10 * MIB)


@pytest.mark.parametrize(
    ("value_bytes", "before"), [(MIB, 4), (MIB + 1, 5), (VALUE_BYTES_MAX, 100)]
)
def test_larger_value_is_passed_by_at_most_its_own_size(value_bytes: int, before: int) -> None:
    """A hundred clients write small values without a pause, while a larger value waits."""
    queue = LargeWriteQueue()
    started: list[str] = []

    def write_small() -> None:
        if queue.start(CHUNK_BYTES):
            started.append("small")
        else:
            queue.wait(CHUNK_BYTES, partial(started.append, "small"))

    for _ in range(100):
        write_small()
    started.clear()
    assert not queue.start(value_bytes)
    for name in ("larger", "next"):
        queue.wait(value_bytes, partial(started.append, name))
    started_before = 0
    for name in ("larger", "next"):
        for _ in range(400):
            if name in started:
                break
            queue.finish(CHUNK_BYTES)
            write_small()
        assert started.index(name) - started_before == before
        started_before = started.index(name) + 1
        queue.finish(value_bytes)


def test_value_of_one_chunk_waits_when_a_larger_one_is_due() -> None:
    queue = LargeWriteQueue()
    started: list[str] = []
    larger = partial(started.append, "larger")
    assert queue.start(19 * MIB + 1)
    queue.wait(MIB, larger)
    for _ in range(4):
        assert queue.start(CHUNK_BYTES - 1)
        queue.finish(CHUNK_BYTES - 1)
    assert queue.start(4)
    queue.finish(4)
    assert not queue.start(1), "it is within its limit, but must not pass"
    queue.wait(1, partial(started.append, "small"))
    queue.stop_waiting(larger)
    assert started == ["small"]


def test_next_larger_value_does_not_inherit_the_bytes_that_passed_the_first_one() -> None:
    queue = LargeWriteQueue()
    started: list[str] = []
    first = partial(started.append, "first")
    assert queue.start(19 * MIB + 1)
    for larger in (first, partial(started.append, "next")):
        queue.wait(MIB, larger)
    for _ in range(4):
        assert queue.start(CHUNK_BYTES)
        queue.finish(CHUNK_BYTES)
    assert not queue.start(CHUNK_BYTES), "the first larger value is due"
    queue.stop_waiting(first)
    assert queue.start(CHUNK_BYTES), "no byte has passed the next one yet"
    assert started == [], "neither larger value is within its limit"


def test_larger_value_does_not_pass_a_waiting_larger_one() -> None:
    queue = LargeWriteQueue()
    started: list[str] = []
    assert queue.start(20 * MIB)
    queue.wait(MIB, partial(started.append, "first"))
    assert not queue.start(10 * MIB), "it is within its limit, but must not pass"
    queue.finish(MIB)
    assert started == ["first"]


def test_value_of_any_size_starts_when_nothing_else_is_active() -> None:
    queue = LargeWriteQueue(bytes_max=1)
    assert queue.start(VALUE_BYTES_MAX)
    assert not queue.start(1)
    queue.finish(VALUE_BYTES_MAX)
    assert queue.start(1)


def test_next_write_starts_when_a_waiting_one_leaves_the_queue() -> None:
    queue = LargeWriteQueue()
    started: list[str] = []
    waiting = {name: partial(started.append, name) for name in ("small", "smaller", "large")}
    for _ in range(3):
        assert queue.start(VALUE_BYTES_MAX)
    for name, value_bytes in (("small", 2), ("smaller", 1), ("large", VALUE_BYTES_MAX)):
        queue.wait(value_bytes, waiting[name])
    queue.stop_waiting(waiting["smaller"])
    assert not started
    queue.stop_waiting(waiting["small"])
    assert started == ["large"]
    for _ in range(4):
        queue.finish(VALUE_BYTES_MAX)
    assert (queue.active_bytes, started) == (0, ["large"])


@pytest.mark.parametrize("gateways", [1, 2, 3, 8])
def test_gateways_of_a_node_share_the_limit_of_large_writes(gateways: int) -> None:
    assert (
        gateways * active_bytes_max(gateways)
        <= HTTP_LARGE_WRITE_BYTES_MAX
        < gateways * (active_bytes_max(gateways) + 1)
    )


async def answer(r: Rig, write: SubmitWrite, outcome: Outcome) -> None:
    """Send the outcome of a write that the fake node has left unanswered."""
    await r.node._send(r.node._streams[0], LocalOutcome(write.request, outcome))


async def acknowledge(r: Rig, write: SubmitWrite) -> None:
    """Apply a write that the fake node has left unanswered, and send its outcome."""
    await answer(r, write, r.node.writer.write(*write.operations))


async def fill_queue(r: Rig, wire: Wire) -> None:
    """Send a value that takes the whole limit. The fake node leaves its write unanswered."""
    r.gateway.context.large_writes.bytes_max = MIB
    r.node.answer = lambda _: None
    await wire.send(request("PUT", "/v1/words/first", os.urandom(MIB)))
    await until(lambda: len(submitted(r)) == 1)


def is_waiting(r: Rig, waiting: int) -> bool:
    return (len(submitted(r)), len(r.gateway.context.large_writes._larger)) == (1, waiting)


async def send_three(
    r: Rig, wires: Sequence[Wire], bodies: Sequence[bytes], token: str = ADMIN
) -> SubmitWrite:
    """Send three values, and return the write of the first one, for which the others wait.

    `token` is the token of the second request.
    """
    r.gateway.context.large_writes.bytes_max = MIB
    r.node.answer = lambda _: None
    for number, (wire, key, body) in enumerate(zip(wires, KEYS, bodies, strict=True)):
        await wire.send(
            request("PUT", f"/v1/words/{key}", body, token=token if key == "second" else ADMIN)
        )
        await until(partial(is_waiting, r, number))
    r.node.answer = None  # later writes are answered
    (write,) = r.node.submitted
    return write


@pytest.mark.slow
async def test_deadline_of_a_large_write_starts_after_its_wait(short_tmp_path: Path) -> None:
    async with (
        rig(short_tmp_path) as r,
        await r.connect() as first,
        await r.connect() as second,
        await r.connect() as third,
    ):
        bodies = [os.urandom(MIB) for _ in range(3)]
        write = await send_three(r, (first, second, third), bodies)
        await trio.sleep(0.3)
        assert [put.key for put in submitted(r)] == [b"first"], "the other two wait"
        await acknowledge(r, write)
        for wire in (first, second, third):
            assert (await wire.reply()).status == 200
        assert [put.key for put in submitted(r)] == [b"first", b"second", b"third"]
        assert (r.node.submitted[1].deadline_ns - write.deadline_ns) // 1_000_000 >= 300
        for key, body in zip(KEYS, bodies, strict=True):
            assert (await r.ask("GET", f"/v1/words/{key}")).body == body
        assert r.gateway.context.large_writes.active_bytes == 0
        await no_upload_is_left(r, 3 * 4)


@pytest.mark.slow
async def test_large_write_that_waits_too_long_is_429_and_leaves_no_chunks(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(uploads, "HTTP_LARGE_WRITE_WAIT_SECONDS", 0.9)
    # In the queue, a client waits for longer than these timeouts. They must not end its connection.
    settings = HttpSettings(body_timeout_ms=500, idle_timeout_ms=600)
    async with rig(short_tmp_path, settings) as r, await r.connect() as first:
        await fill_queue(r, first)
        for key in ("second", "third"):
            began = trio.current_time()
            reply = await r.ask("PUT", f"/v1/words/{key}", os.urandom(MIB))
            assert (reply.status, reply.code, reply.error["applied"]) == (429, "overloaded", "no")
            assert reply.headers["retry-after"] == "1"
            assert trio.current_time() - began >= 0.9
        await until(lambda: len(r.node.uploads) == 1)
        (write,) = r.node.submitted
        await acknowledge(r, write)
        assert (await first.reply()).status == 200
        assert [put.key for put in submitted(r)] == [b"first"]
        assert r.gateway.context.counters.connections_timed_out == 0
        await no_upload_is_left(r, 4)


@pytest.mark.slow
async def test_large_write_starts_when_one_with_the_same_deadline_expires(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as second, await r.connect() as third:
        r.gateway.context.large_writes.bytes_max = 60 * MIB
        active_bytes = 14 * MIB
        # The limit for active bytes is lower for small values. Here a value of one chunk must wait.
        # A larger value could start, but it also waits, because it must not pass the small value.
        r.gateway.context.large_writes.active_bytes = active_bytes
        await second.send(request("PUT", "/v1/words/second", os.urandom(CHUNK_BYTES)))
        await until(lambda: len(r.gateway.context.large_writes._small) == 1)
        await third.send(request("PUT", "/v1/words/third", os.urandom(8 * MIB)))
        await until(lambda: len(r.gateway.context.large_writes._larger) == 1)
        both = sorted(
            (
                (connection, upload)
                for connection in r.gateway._connections
                if connection.pipeline._uploading
                and isinstance(upload := connection.pipeline._uploading.upload, Upload)
            ),
            key=lambda pair: pair[1].value_bytes,
        )
        for _, upload in both:
            upload.wait_deadline = trio.current_time()
        for connection, _ in both:  # the gateway's own task for deadlines does the same
            connection.expire()
        assert (await second.reply()).status == 429
        assert (await third.reply()).status == 200
        assert r.gateway.context.counters.connections_timed_out == 0
        r.gateway.context.large_writes.finish(active_bytes)
        await no_upload_is_left(r, 32)


@pytest.mark.parametrize("is_reset", [False, True])
async def test_value_of_a_client_that_left_the_queue_is_not_written(
    short_tmp_path: Path, is_reset: bool
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as first, await r.connect() as third:
        async with await r.connect() as second:
            write = await send_three(r, (first, second, third), [os.urandom(MIB) for _ in range(3)])
            if is_reset:
                second.reset_at_close()
        await until(lambda: len(r.gateway.context.large_writes._larger) == 1)
        await answer(r, write, refused("no_leader", "nobody leads"))
        assert (await first.reply()).status == 503
        assert (await third.reply()).status == 200
        assert [put.key for put in submitted(r)] == [b"first", b"third"]
        await no_upload_is_left(r, 4)


async def test_value_of_a_client_that_left_does_not_replace_a_newer_one(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as first:
        await fill_queue(r, first)
        async with await r.connect() as leaving:
            await leaving.send(request("PUT", "/v1/words/k", os.urandom(MIB)))
            await until(lambda: len(r.gateway.context.large_writes._larger) == 1)
        r.node.answer = None
        assert (await r.ask("PUT", "/v1/words/k", b"newer")).status == 200
        (write, _) = r.node.submitted
        await acknowledge(r, write)
        assert (await first.reply()).status == 200
        await no_upload_is_left(r, 4)
        assert (await r.ask("GET", "/v1/words/k")).body == b"newer"


@pytest.mark.parametrize("is_in_line_first", [False, True])
async def test_value_that_must_wait_is_429_when_its_client_stops_sending(
    short_tmp_path: Path, is_in_line_first: bool
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as first, await r.connect() as second:
        await fill_queue(r, first)
        if not is_in_line_first:
            r.node.gate = trio.Event()  # the client stops sending before its chunks are stored
        await second.send(request("PUT", "/v1/words/second", os.urandom(CHUNK_BYTES)))
        if is_in_line_first:
            await until(lambda: len(r.gateway.context.large_writes._small) == 1)
        await second.stream.send_eof()
        if not is_in_line_first:
            await until(lambda: len(r.node.staged) == 5)
            upload = upload_of(r, b"second")
            await until(lambda: upload._wait_refusal is not None)
            r.node.gate.set()
        reply = await second.reply()
        assert (reply.status, reply.code, reply.error["applied"]) == (429, "overloaded", "no")
        assert await second.is_closed()
        assert not r.gateway.context.large_writes._small
        assert [put.key for put in submitted(r)] == [b"first"]


async def test_value_that_need_not_wait_is_written_when_its_client_stops_sending(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.node.gate = trio.Event()
        await wire.send(request("PUT", "/v1/words/k", os.urandom(CHUNK_BYTES)))
        await wire.stream.send_eof()
        await until(lambda: len(r.node.staged) == 1)
        upload = upload_of(r, b"k")
        await until(lambda: upload._wait_refusal is not None)
        r.node.gate.set()
        assert (await wire.reply()).status == 200


async def test_next_write_starts_when_the_client_of_a_ready_one_left(
    short_tmp_path: Path,
) -> None:
    async with (
        rig(short_tmp_path) as r,
        await r.connect() as first,
        await r.connect() as second,
        await r.connect() as third,
    ):
        await send_three(r, (first, second, third), [os.urandom(MIB) for _ in range(3)])
        upload = upload_of(r, b"second")
        r.gateway.context.large_writes.finish(MIB)  # as if the write of the first value had ended
        assert upload.is_ready
        upload.client_finished()
        assert upload.failure is not None
        assert (await second.reply()).status == 429
        assert (await third.reply()).status == 200
        assert [put.key for put in submitted(r)] == [b"first", b"third"]
        r.gateway.context.large_writes.active_bytes += MIB


@pytest.mark.slow
async def test_submitted_write_stays_active_after_its_client_left(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as second, await r.connect() as third:
        async with await r.connect() as first:
            write = await send_three(r, (first, second, third), [os.urandom(MIB) for _ in range(3)])
            first.reset_at_close()
        await until(lambda: len(r.gateway._connections) == 2)
        await trio.sleep(0.1)
        assert len(submitted(r)) == 1
        await acknowledge(r, write)
        for wire in (second, third):
            assert (await wire.reply()).status == 200
        assert r.gateway.context.large_writes.active_bytes == 0


async def test_next_write_starts_when_the_token_of_a_waiting_one_was_revoked(
    short_tmp_path: Path,
) -> None:
    async with (
        rig(short_tmp_path) as r,
        await r.connect() as first,
        await r.connect() as second,
        await r.connect() as third,
    ):
        write = await send_three(
            r, (first, second, third), [os.urandom(MIB) for _ in range(3)], WRITER
        )
        r.writer.revoke(WRITER)
        await answer(r, write, refused("no_leader", "nobody leads"))
        assert (await first.reply()).status == 503
        assert (await second.reply()).status == 401
        assert (await third.reply()).status == 200
        assert [put.key for put in submitted(r)] == [b"first", b"third"]
        await no_upload_is_left(r, 4)


async def test_drain_rejects_values_that_wait_for_others(
    short_tmp_path: Path,
) -> None:
    async with (
        rig(short_tmp_path) as r,
        await r.connect() as first,
        await r.connect() as second,
        await r.connect() as third,
        await r.connect() as fourth,
    ):
        await fill_queue(r, first)
        await second.send(request("PUT", "/v1/words/second", os.urandom(MIB)))
        await until(lambda: len(r.gateway.context.large_writes._larger) == 1)
        third_message = request("PUT", "/v1/words/third", os.urandom(MIB))
        await third.send(third_message[:-1])
        await until(lambda: len(r.node.staged) == 4 + 4 + 3)
        fourth_message = request("PUT", "/v1/words/fourth", os.urandom(MIB))
        await fourth.send(fourth_message[:100])  # a part of the head
        await until(
            lambda: (
                len(
                    [connection for connection in r.gateway._connections if connection._parser.rest]
                )
                == 1
            )
        )
        (write,) = r.node.submitted
        async with trio.open_nursery() as nursery:
            nursery.start_soon(r.gateway.drain)
            assert_unavailable(await second.reply())
            for wire, rest in ((third, third_message[-1:]), (fourth, fourth_message[100:])):
                await wire.send(rest)
                assert_unavailable(await wire.reply())
            await acknowledge(r, write)
            assert (await first.reply()).status == 200
            for wire in (first, second, third, fourth):
                assert await wire.is_closed()
                await trio.aclose_forcefully(wire.stream)
        assert len(submitted(r)) == 1
        await no_upload_is_left(r, 4)


async def test_drain_rejects_a_value_that_waits_for_a_buffer(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.gateway.context.body_memory.buffers_max = 0
        message = request("PUT", "/v1/words/k", os.urandom(MIB))
        await wire.send(message[:100_000])
        await until(lambda: len(r.gateway.context.body_memory._waiting) == 1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(r.gateway.drain)
            await wire.send(message[100_000:])  # the gateway drops this
            assert_unavailable(await wire.reply())
            assert await wire.is_closed()
            await trio.aclose_forcefully(wire.stream)
        await no_upload_is_left(r)


def assert_unavailable(reply: Reply) -> None:
    assert (reply.status, reply.code, reply.error["applied"]) == (503, "unavailable", "no")
    assert reply.headers["connection"] == "close"
