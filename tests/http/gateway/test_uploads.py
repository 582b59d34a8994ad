"""Uploads of large values: checks, chunks, limits, errors, and the cleanup after each of them."""

import os
import time
from functools import partial
from pathlib import Path

import pytest
import trio

from kvp2p.core.data.operations import Acknowledge, Ending, Outcome, Put, refused, unknown
from kvp2p.core.data.system_rows import Permission
from kvp2p.core.limits import (
    CHUNK_BYTES,
    HTTP_BODY_BYTES_HELD_MAX,
    INLINE_VALUE_BYTES_MAX,
    VALUE_BYTES_MAX,
)
from kvp2p.http import uploads
from kvp2p.http.gateway import server
from kvp2p.http.gateway.connection.connection import Connection
from kvp2p.http.gateway.request.body import HTTP_DISCARDED_BODY_BYTES_MAX
from kvp2p.http.uploads import BUFFER_BYTES, HTTP_UPLOAD_BYTES_HELD_MAX, BodyMemory
from kvp2p.runtime.config import HttpSettings
from kvp2p.runtime.ipc.messages import LocalOutcome, encode_local
from tests.http.gateway.large_values import MIB, no_upload_is_left, submitted, upload_of
from tests.http.gateway.rig import NAMESPACE, READER, WRITER, Reply, Rig, request, rig
from tests.http.gateway.sample_writes import OUTCOMES, chunked_put
from tests.waiting import until

GET = request("GET", "/v1/words/k")
ACKED = Outcome(Ending.ACKED)
END_OF_CHUNKS = b"0\r\n\r\n"
IMPATIENT = HttpSettings(head_timeout_ms=800, body_timeout_ms=800, idle_timeout_ms=2_000)


def chunk_count(value: bytes) -> int:
    return -(-len(value) // CHUNK_BYTES)


SIZES = [
    INLINE_VALUE_BYTES_MAX + 1,
    CHUNK_BYTES - 1,
    CHUNK_BYTES,
    CHUNK_BYTES + 1,
    2 * CHUNK_BYTES,
    3 * MIB + 5,
]


@pytest.mark.long
@pytest.mark.parametrize("value_bytes", SIZES)
@pytest.mark.parametrize("is_chunked", [False, True])
async def test_large_value_is_stored_in_chunks_and_read_back(
    short_tmp_path: Path, value_bytes: int, is_chunked: bool
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        value = os.urandom(value_bytes)
        message = chunked_put(value, 10_007) if is_chunked else request("PUT", "/v1/words/k", value)
        for _ in range(2):
            reply = await wire.ask(message)
            assert (reply.status, reply.json["version"]) == (200, reply.headers["kv-version"])
            got = await wire.ask(GET)
            assert (got.body, got.headers["kv-version"]) == (value, reply.headers["kv-version"])
        assert [staged.content for staged in r.node.staged[: chunk_count(value)]] == [
            value[at : at + CHUNK_BYTES] for at in range(0, value_bytes, CHUNK_BYTES)
        ]
        await no_upload_is_left(r, chunk_count(value))
        assert len(set(r.node.ended_uploads)) == 2
        assert (await wire.ask(request("DELETE", "/v1/words/k"))).status == 204
        await no_upload_is_left(r)


async def test_small_value_is_sent_with_its_write(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        value = os.urandom(INLINE_VALUE_BYTES_MAX)
        for message in (request("PUT", "/v1/words/k", value), chunked_put(value, 1_000)):
            assert (await wire.ask(message)).status == 200
            assert submitted(r)[-1] == Put(NAMESPACE, b"k", value, by_title="words")
        assert not r.node.staged


async def test_write_of_a_large_value_has_its_metadata_expiry_and_condition(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        value = os.urandom(MIB)
        headers = {
            "KV-Metadata": '{"a": 1}',
            "KV-Expires-In": "77",
            "If-None-Match": "*",
            "KV-Acknowledge": "all",
        }
        began_ns = time.monotonic_ns()
        assert (await wire.ask(request("PUT", "/v1/words/k", value, headers=headers))).status == 200
        (put,) = submitted(r)
        assert (put.metadata, put.expires_in, put.condition.name, put.is_chunked) == (
            b'{"a":1}',
            77,
            "ABSENT",
            True,
        )
        assert r.node.submitted[0].acknowledge is Acknowledge.ALL
        counted_from_ns = r.node.submitted[0].deadline_ns - 6 * 10**9
        assert began_ns <= counted_from_ns <= time.monotonic_ns(), "5 s, and one more for the MiB"
        reply = await wire.ask(
            request("PUT", "/v1/words/k", os.urandom(MIB), headers={"If-None-Match": "*"})
        )
        assert (reply.status, reply.code, reply.error["applied"]) == (
            412,
            "precondition_failed",
            "no",
        )
        await no_upload_is_left(r, 4)


async def test_value_that_is_much_too_large_ends_the_connection_without_an_error(
    short_tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        head = request("PUT", "/v1/words/k", headers={"Content-Length": str(30 * MIB)})
        await wire.send(head + bytes(60_000))
        assert (await wire.reply()).status == 413
    assert "connection_failed" not in capsys.readouterr().out


@pytest.mark.long
@pytest.mark.parametrize("is_chunked", [False, pytest.param(True, marks=pytest.mark.long)])
async def test_value_at_the_limit_is_stored_and_a_larger_one_is_413(
    short_tmp_path: Path, is_chunked: bool
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        value = os.urandom(MIB) * 25 + b"!"
        assert len(value) == VALUE_BYTES_MAX + 1

        def put(body: bytes) -> bytes:
            return chunked_put(body, 100_000) if is_chunked else request("PUT", "/v1/words/k", body)

        assert (await wire.ask(put(value[:-1]))).status == 200
        await no_upload_is_left(r, 4)
        writes, staged = len(r.node.submitted), len(r.node.staged)
        reply = await wire.ask(put(value))
        assert (reply.status, reply.code, reply.error["limit"]) == (
            413,
            "value_too_large",
            VALUE_BYTES_MAX,
        )
        assert f"is {VALUE_BYTES_MAX + 1} bytes;" in reply.error["message"]
        assert len(r.node.submitted) == writes
        assert is_chunked or len(r.node.staged) == staged
        # The rest of the body was dropped, so the connection stays usable.
        got = await wire.ask(GET)
        assert got.body == value[:-1]
        await no_upload_is_left(r, 4)


@pytest.mark.long
async def test_endless_body_is_413_and_ends_the_connection(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shut, received = Connection._shut, []

    def count_and_shut(connection: Connection) -> None:
        """From now on, the gateway only drains the socket for a second."""
        received.append(connection._context.counters.bytes_received)
        shut(connection)

    monkeypatch.setattr(Connection, "_shut", count_and_shut)
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        head = request("PUT", "/v1/words/k", headers={"Transfer-Encoding": "chunked"})

        async def send() -> None:
            try:
                await wire.send(head)
                while True:
                    await wire.send(b"10000\r\n" + bytes(65_536) + b"\r\n")
            except trio.BrokenResourceError, trio.ClosedResourceError:
                pass

        async with trio.open_nursery() as nursery:
            nursery.start_soon(send)
            reply = await wire.reply()
            assert (reply.status, reply.code, reply.headers["connection"]) == (
                413,
                "value_too_large",
                "close",
            )
            assert "bytes or more" in reply.error["message"]
            nursery.cancel_scope.cancel()
        await no_upload_is_left(r)
        assert not r.node.submitted
        assert received[0] < HTTP_DISCARDED_BODY_BYTES_MAX + 2 * MIB


REJECTED: list[tuple[str, str | None, dict[str, str], int, str]] = [
    ("/v1/words/k", "nobody", {}, 401, "unauthorized"),
    ("/v1/words/k", READER, {}, 403, "forbidden"),
    ("/v1/other/k", "elsewhere", {}, 404, "namespace_not_found"),
    ("/v1/nowhere/k", WRITER, {}, 404, "namespace_not_found"),
    ("/v1/words/" + "k" * 513, WRITER, {}, 414, "key_too_long"),
    ("/v1/words/%zz", WRITER, {}, 400, "bad_key"),
    ("/v1/words/k?x", WRITER, {}, 400, "bad_query"),
    ("/v1/words/k", WRITER, {"KV-Metadata": "{"}, 400, "bad_metadata"),
    ("/v1/words/k", WRITER, {"KV-Expires-In": "0"}, 400, "bad_expiry"),
    ("/v1/words/k", WRITER, {"If-Match": "odd"}, 400, "bad_condition"),
    ("/v1/words/k", WRITER, {"KV-Acknowledge": "most"}, 400, "bad_request"),
    ("/v1/words", WRITER, {}, 403, "forbidden"),
    ("/healthz", WRITER, {}, 405, "method_not_allowed"),
]


@pytest.mark.long
@pytest.mark.parametrize(("target", "token", "headers", "status", "code"), REJECTED)
async def test_rejected_large_value_sends_no_chunks(
    short_tmp_path: Path, target: str, token: str, headers: dict[str, str], status: int, code: str
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.writer.add_token("elsewhere", Permission.WRITE, namespaces=frozenset({NAMESPACE}))
        replies = [
            await wire.ask(request("PUT", target, value, token=token, headers=headers))
            for value in (b"v", bytes(MIB))
        ]
        for reply in replies:
            assert (reply.status, reply.code, "connection" in reply.headers) == (
                status,
                code,
                False,
            )
        assert replies[0].body == replies[1].body
        # With "Expect: 100-continue", the client gets the error before it sends the body.
        expecting = {**headers, "Expect": "100-continue", "Content-Length": str(MIB)}
        if target.startswith("/v1/words/"):
            reply = await wire.ask(request("PUT", target, token=token, headers=expecting))
            assert (reply.status, reply.code, reply.headers["connection"]) == (
                status,
                code,
                "close",
            )
            assert await wire.is_closed()
        assert not r.node.staged
        assert not r.node.submitted
        await no_upload_is_left(r)


async def test_continue_is_sent_after_the_request_was_checked(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        value = os.urandom(MIB)
        r.node.gate = trio.Event()
        await wire.send(request("PUT", "/v1/words/a", b"1"))
        await wire.send(
            request(
                "PUT",
                "/v1/words/k",
                headers={"Expect": "100-continue", "Content-Length": str(len(value))},
            )
        )
        await until(lambda: len(r.node.submitted) == 1)
        r.node.gate.set()
        assert (await wire.reply()).status == 200
        assert (await wire.reply()).status == 100
        await wire.send(value)
        assert (await wire.reply()).status == 200
        assert (await wire.ask(GET)).body == value


@pytest.mark.long
async def test_client_is_not_read_while_its_chunks_wait_for_the_node(
    short_tmp_path: Path,
) -> None:
    value = os.urandom(20 * MIB)
    async with rig(short_tmp_path, IMPATIENT) as r, await r.connect() as wire:
        r.node.stage_answer = lambda _: None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(wire.send, request("PUT", "/v1/words/k", value))
            await until(lambda: len(r.node.staged) == 2)
            # This is longer than the timeout for a client that sends nothing.
            await trio.sleep(1.5)
            assert len(r.node.staged) == 2
            assert r.gateway.context.body_memory.buffers == 3
            assert r.gateway.context.counters.bytes_received < 4 * CHUNK_BYTES
            r.node.stage_answer = None
            for staged in r.node.staged:
                r.node.uploads.setdefault(staged.upload, []).append(staged.chunk)
                r.writer.stage((staged.chunk, staged.content))
                await r.node._streams[0].send_all(
                    encode_local([LocalOutcome(staged.request, ACKED)])
                )
            assert (await wire.reply()).status == 200
        assert (await wire.ask(GET)).body == value


@pytest.mark.slow
async def test_unfinished_large_value_is_408_and_leaves_no_chunks(short_tmp_path: Path) -> None:
    async with (
        rig(short_tmp_path, IMPATIENT) as r,
        await r.connect() as slow,
        await r.connect() as stuck,
    ):
        value = os.urandom(MIB)
        message = request("PUT", "/v1/words/k", value)
        await stuck.send(message[:-1])
        for at in range(0, len(message), 100_000):
            await slow.send(message[at : at + 100_000])
            await trio.sleep(0.12)
        assert (await slow.reply()).status == 200
        reply = await stuck.reply()
        assert (reply.status, reply.code, reply.headers["connection"]) == (
            408,
            "request_timeout",
            "close",
        )
        assert await stuck.is_closed()
        await no_upload_is_left(r, 4)
        assert len(r.node.submitted) == 1


@pytest.mark.parametrize("is_eof", [False, True])
async def test_client_that_leaves_during_an_upload_leaves_no_chunks(
    short_tmp_path: Path, is_eof: bool
) -> None:
    async with rig(short_tmp_path) as r:
        message = request("PUT", "/v1/words/k", os.urandom(MIB))
        async with await r.connect() as wire:
            await wire.send(request("PUT", "/v1/words/small", b"v") + message[:700_000])
            await until(lambda: len(r.node.staged) == 2)
            if is_eof:
                await wire.stream.send_eof()
                assert (await wire.reply()).status == 200
                assert await wire.is_closed()
        await no_upload_is_left(r)
        assert len(r.node.submitted) == 1


async def test_client_that_leaves_during_a_second_value_gets_the_first_response(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.node.gate = trio.Event()
        await wire.send(request("PUT", "/v1/words/k", bytes(40_000)))
        await until(lambda: len(r.node.staged) == 1)
        # The second value gets no memory. So it fails, and the gateway drops the rest of its bytes.
        r.gateway.context.body_memory.bytes_max = r.gateway.context.body_memory.held_bytes
        await wire.send(request("PUT", "/v1/words/l", bytes(MIB))[:100_000])
        await wire.stream.send_eof()
        (connection,) = r.gateway._connections
        await until(lambda: len(connection.pipeline.pending) == 2)
        await until(lambda: len(connection.pipeline.pending) == 1)
        r.node.gate.set()
        assert (await wire.reply()).status == 200
        assert await wire.is_closed()
        await no_upload_is_left(r, 1)


async def test_malformed_large_body_is_rejected_and_leaves_no_chunks(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        message = chunked_put(os.urandom(MIB), 50_000)
        await wire.send(message[:800_000] + b"nonsense" * 20_000)
        reply = await wire.reply()
        assert (reply.status, reply.code, reply.headers["connection"]) == (
            400,
            "malformed_request",
            "close",
        )
        assert await wire.is_closed()
        await no_upload_is_left(r)
        assert not r.node.submitted


@pytest.mark.long
@pytest.mark.parametrize(
    ("outcome", "status", "code"),
    [
        (refused("disk_full", "no room"), 507, "disk_full"),
        (refused("overloaded", "too much"), 429, "overloaded"),
        (refused("no_leader", "nobody leads"), 503, "no_leader"),
        (unknown("odd"), 503, "unavailable"),
    ],
)
async def test_rejected_chunk_ends_the_upload_but_not_the_connection(
    short_tmp_path: Path, outcome: Outcome, status: int, code: str
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        value = os.urandom(5 * MIB)
        r.node.stage_answer = lambda message: outcome if len(r.node.staged) == 3 else ACKED
        reply = await wire.ask(request("PUT", "/v1/words/k", value))
        assert (reply.status, reply.code, reply.error["applied"]) == (status, code, "no")
        # The gateway may answer before the node reads that the upload has ended.
        await until(lambda: len(r.node.ended_uploads) == 1)
        assert len(r.node.staged) <= 4
        r.node.stage_answer = None
        assert (await wire.ask(GET)).code == "key_not_found"
        assert (await wire.ask(request("PUT", "/v1/words/k", value))).status == 200
        assert (await wire.ask(GET)).body == value
        await no_upload_is_left(r, 20)


@pytest.mark.long
@pytest.mark.parametrize(("outcome", "status", "code", "retryable", "applied"), OUTCOMES)
async def test_response_to_a_large_write_repeats_its_outcome(
    short_tmp_path: Path, outcome: Outcome, status: int, code: str, retryable: bool, applied: str
) -> None:
    async with rig(short_tmp_path) as r:
        r.node.answer = lambda _: outcome
        reply = await r.ask("PUT", "/v1/words/k", bytes(MIB))
        assert (reply.status, reply.code) == (status, code)
        assert (reply.error["retryable"], reply.error["applied"]) == (retryable, applied)
        await no_upload_is_left(r)


async def test_upload_fails_when_the_node_dies_before_the_write(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        message = request("PUT", "/v1/words/k", os.urandom(MIB))
        await wire.send(message[:700_000])
        await until(lambda: len(r.node.staged) == 2)
        r.node.stop()
        await until(lambda: not r.node_port.connected)
        await wire.send(message[700_000:])
        reply = await wire.reply()
        assert (reply.status, reply.code, reply.error["applied"]) == (503, "node_unavailable", "no")
        await r.restart_node()
        assert (await wire.ask(message)).status == 200
        assert len(submitted(r)) == 1


async def test_upload_fails_when_the_node_restarts_before_the_write(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        message = request("PUT", "/v1/words/k", os.urandom(MIB))
        await wire.send(message[:700_000])
        await until(lambda: len(r.node.staged) == 2)
        r.node.stop()
        await until(lambda: not r.node_port.connected)
        await r.restart_node()
        await wire.send(message[700_000:])
        reply = await wire.reply()
        assert (reply.status, reply.code, reply.error["applied"]) == (503, "node_unavailable", "no")
        assert len(r.node.staged) == 2
        assert not r.node.submitted


@pytest.mark.long
async def test_submitted_large_write_is_unknown_when_the_node_dies(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.node.answer = lambda _: None
        await wire.send(request("PUT", "/v1/words/k", os.urandom(MIB)))
        await until(lambda: len(r.node.submitted) == 1)
        r.node.stop()
        reply = await wire.reply()
        assert (reply.status, reply.code, reply.error["applied"]) == (
            504,
            "outcome_unknown",
            "unknown",
        )
        assert r.gateway.context.body_memory.held_bytes == 0


async def test_submitted_large_write_continues_when_its_client_leaves(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r:
        value = os.urandom(MIB)
        r.node.answer = lambda _: None
        async with await r.connect() as wire:
            await wire.send(request("PUT", "/v1/words/k", value))
            await until(lambda: len(r.node.submitted) == 1)
        assert (await r.ask("GET", "/v1/words/k")).status == 404
        assert not r.node.ended_uploads
        (write,) = r.node.submitted
        outcome = r.writer.write(*write.operations)
        await r.node._streams[0].send_all(encode_local([LocalOutcome(write.request, outcome)]))
        await no_upload_is_left(r, 4)
        assert (await r.ask("GET", "/v1/words/k")).body == value


async def test_token_that_is_revoked_during_an_upload_writes_nothing(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        message = request("PUT", "/v1/words/k", os.urandom(MIB), token=WRITER)
        await wire.send(message[:700_000])
        await until(lambda: len(r.node.staged) == 2)
        r.writer.revoke(WRITER)
        await wire.send(message[700_000:])
        reply = await wire.reply()
        assert (reply.status, reply.code, reply.error["applied"]) == (401, "unauthorized", "no")
        assert not r.node.submitted
        await no_upload_is_left(r)


# --- pipelines


@pytest.mark.slow
async def test_requests_behind_a_large_value_wait_for_it(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        large, other = os.urandom(2 * MIB), os.urandom(MIB)
        message = (
            request("PUT", "/v1/words/k", b"first")
            + request("PUT", "/v1/words/k", large)
            + request("PUT", "/v1/words/k", b"second")
            + GET
            + request("PUT", "/v1/words/k", other)
            + request("PUT", "/v1/words/o", large)
            + GET
            + request("DELETE", "/v1/words/k")
            + GET
        )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(wire.send, message)
            versions = [(await wire.reply()).json["version"] for _ in range(3)]
            assert versions == sorted(versions)
            assert (await wire.reply()).body == b"second"
            assert [(await wire.reply()).status for _ in range(2)] == [200, 200]
            assert (await wire.reply()).body == other
            assert (await wire.reply()).status == 204
            assert (await wire.reply()).status == 404
        assert [put.is_chunked for put in submitted(r)] == [False, True, False, True, True]


async def test_small_write_is_not_sent_before_the_large_one_ended(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.node.answer = lambda _: None
        await wire.send(
            request("PUT", "/v1/words/k", os.urandom(MIB)) + request("PUT", "/v1/words/k", b"small")
        )
        await until(lambda: len(r.node.submitted) == 1)
        await trio.sleep(0.1)
        assert len(r.node.submitted) == 1
        r.node.answer = None
        (write,) = r.node.submitted
        outcome = r.writer.write(*write.operations)
        await r.node._streams[0].send_all(encode_local([LocalOutcome(write.request, outcome)]))
        assert [(await wire.reply()).status for _ in range(2)] == [200, 200]
        assert (await wire.ask(GET)).body == b"small"


async def test_large_value_can_use_a_namespace_created_just_before(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        value = os.urandom(2 * MIB)
        message = (
            request("PUT", "/v1/fresh")
            + request("PUT", "/v1/fresh/k", value)
            + request("GET", "/v1/fresh/k")
        )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(wire.send, message)
            assert [(await wire.reply()).status for _ in range(2)] == [201, 200]
            assert (await wire.reply()).body == value


async def test_large_body_without_a_meaning_is_dropped(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        large = bytes(5 * MIB)
        assert (await wire.ask(request("PUT", "/v1/made", large))).status == 400
        assert (await wire.ask(request("DELETE", "/v1/words/k", large))).status == 204
        assert (await wire.ask(request("GET", "/v1/words/k", large))).status == 404
        assert not r.node.staged


# --- simultaneous uploads


async def put_slowly(r: Rig, key: str, value: bytes, replies: list[Reply]) -> None:
    async with await r.connect() as wire:
        message = request("PUT", f"/v1/words/{key}", value)
        for at in range(0, len(message), 50_000):
            await wire.send(message[at : at + 50_000])
        replies.append(await wire.reply())


@pytest.mark.long
@pytest.mark.parametrize("buffers_max", [1, 3, 150])
async def test_many_simultaneous_uploads_share_the_buffers(
    short_tmp_path: Path, buffers_max: int
) -> None:
    async with rig(short_tmp_path) as r:
        memory = r.gateway.context.body_memory
        memory.buffers_max = buffers_max
        most = 0

        def record_buffers(_: object) -> Outcome | None:
            nonlocal most
            most = max(most, memory.buffers)
            return ACKED

        r.node.stage_answer = record_buffers
        r.node.answer = lambda _: refused("overloaded", "nothing was stored")
        replies: list[Reply] = []
        async with trio.open_nursery() as nursery:
            for number in range(50):
                nursery.start_soon(put_slowly, r, f"k{number}", os.urandom(600_000), replies)
        assert [reply.status for reply in replies] == [429] * 50
        assert len(r.node.submitted) == 50
        assert len(r.node.staged) == 150
        assert 1 <= most <= buffers_max
        await no_upload_is_left(r)


def test_buffers_suffice_for_fifty_uploads_and_leave_memory_for_small_bodies() -> None:
    memory = BodyMemory()
    buffers = 0
    while memory.take_buffer():
        buffers += 1
    assert buffers >= 50 * 3
    assert memory.held_bytes <= HTTP_UPLOAD_BYTES_HELD_MAX
    assert memory.reserve(HTTP_BODY_BYTES_HELD_MAX - HTTP_UPLOAD_BYTES_HELD_MAX)


def test_buffers_are_given_in_the_order_of_waiting() -> None:
    memory = BodyMemory(10 * BUFFER_BYTES, buffers_max=2)
    served: list[str] = []
    assert memory.take_buffer()
    assert memory.take_buffer()

    def first() -> None:
        served.append("first")

    def second() -> None:
        served.append("second")

    def gone() -> None:
        served.append("gone")

    for waiter in (first, gone, second):
        memory.wait_for_buffer(waiter)
    memory.stop_waiting(gone)
    memory.return_buffer()
    assert served == ["first"]
    assert not memory.take_buffer()
    memory.return_buffer()
    assert served == ["first", "second"]
    assert not memory.take_buffer()
    memory.return_buffer()
    assert memory.take_buffer()


# While the upload waits, a value of 2 MiB is still arriving, but 40 kB have arrived completely.
@pytest.mark.slow
@pytest.mark.parametrize("value_bytes", [2 * MIB, 40_000])
async def test_upload_that_waits_too_long_for_a_buffer_is_429(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch, value_bytes: int
) -> None:
    monkeypatch.setattr(uploads, "HTTP_BUFFER_WAIT_SECONDS", 0.5)
    settings = HttpSettings(body_timeout_ms=400, idle_timeout_ms=20_000)
    async with (
        rig(short_tmp_path, settings) as r,
        await r.connect() as slow,
        await r.connect() as waiting,
    ):
        r.gateway.context.body_memory.buffers_max = 1
        large = request("PUT", "/v1/words/k", bytes(MIB))
        value = os.urandom(value_bytes)
        await slow.send(large[:100_000])
        await until(lambda: r.gateway.context.body_memory.buffers == 1)
        began = trio.current_time()

        async def drip() -> None:
            for at in range(100_000, 100_030):
                await slow.send(large[at : at + 1])
                await trio.sleep(0.05)
            await slow.send(large[100_030:])

        async with trio.open_nursery() as nursery:
            nursery.start_soon(drip)
            reply = await waiting.ask(request("PUT", "/v1/words/w", value))
            assert (reply.status, reply.code, reply.error["applied"]) == (429, "overloaded", "no")
            assert trio.current_time() - began >= 0.5
            assert (await waiting.ask(request("PUT", "/v1/words/s", b"small"))).status == 200
            assert (await slow.reply()).status == 200
        assert (await waiting.ask(request("PUT", "/v1/words/w", value))).status == 200
        assert (await waiting.ask(request("GET", "/v1/words/w"))).body == value
        assert r.gateway.context.counters.connections_timed_out == 0


@pytest.mark.slow
@pytest.mark.parametrize("is_eof", [False, True])
async def test_view_is_closed_after_an_upload_gave_up_waiting(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_eof: bool
) -> None:
    if not is_eof:
        monkeypatch.setattr(uploads, "HTTP_BUFFER_WAIT_SECONDS", 0.2)
    async with rig(short_tmp_path) as r, await r.connect() as waiting:
        r.gateway.context.body_memory.buffers_max = 0
        await waiting.send(request("PUT", "/v1/words/w", bytes(40_000)) + GET)
        if is_eof:
            await waiting.stream.send_eof()
        assert (await waiting.reply()).status == 429
        assert (await waiting.reply()).code == "key_not_found"
        r.writer.put(b"k", b"new")
        assert (await r.ask("GET", "/v1/words/k")).body == b"new"


async def test_buffer_of_a_client_that_left_is_free_at_once(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The gateway checks no deadlines during this test, so only the end of the connection can free
    # the buffer.
    monkeypatch.setattr(server, "TICK_SECONDS", 60)
    patient = HttpSettings(
        head_timeout_ms=300_000, body_timeout_ms=300_000, idle_timeout_ms=300_000
    )
    async with (
        rig(short_tmp_path, patient) as r,
        await r.connect() as waiting,
        await r.connect() as leaving,
    ):
        r.gateway.context.body_memory.buffers_max = 1
        await leaving.send(request("PUT", "/v1/words/k", bytes(MIB))[:100_000])
        await until(lambda: r.gateway.context.body_memory.buffers == 1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(waiting.send, request("PUT", "/v1/words/w", os.urandom(MIB)))
            await until(
                lambda: any(
                    connection.pipeline._receiving is not None
                    for connection in r.gateway._connections
                )
            )
            await trio.sleep(0.05)
            await trio.aclose_forcefully(leaving.stream)
            assert (await waiting.reply()).status == 200


async def test_buffer_is_not_given_to_a_client_that_left(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as first:
        r.gateway.context.body_memory.buffers_max = 1
        large = request("PUT", "/v1/words/k", os.urandom(MIB))
        await first.send(large[:100_000])
        await until(lambda: r.gateway.context.body_memory.buffers == 1)
        async with await r.connect() as leaving:
            await leaving.send(request("PUT", "/v1/words/k", bytes(MIB))[:100_000])
            await until(lambda: len(r.gateway.context.body_memory._waiting) == 1)
        await first.send(large[100_000:])
        assert (await first.reply()).status == 200
        await until(lambda: len(r.gateway._connections) == 1)
        await no_upload_is_left(r, 4)


@pytest.mark.parametrize("value_bytes", [INLINE_VALUE_BYTES_MAX + 1, 2 * CHUNK_BYTES, 600_000])
async def test_upload_over_a_slow_line_is_not_written_after_its_client_has_left(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch, value_bytes: int
) -> None:
    monkeypatch.setattr("kvp2p.http.uploads.WRITE_DEADLINE_MS", 0)
    async with rig(short_tmp_path) as r, await r.connect() as leaving:

        def has_chunk_or_has_ended(count: int) -> bool:
            return len(r.node.staged) > count or bool(r.node.ended_uploads)

        r.node.stage_answer = lambda _: None
        await leaving.send(request("PUT", "/v1/words/k", os.urandom(value_bytes)))
        await leaving.stream.send_eof()
        for count in range(-(-value_bytes // CHUNK_BYTES)):
            await trio.sleep(0.05)  # the line
            await until(partial(has_chunk_or_has_ended, count))
            for staged in r.node.staged[count : count + 1]:
                await r.node._send(r.node._streams[0], LocalOutcome(staged.request, ACKED))
        reply = await leaving.reply()
        assert (reply.status, reply.error["applied"], submitted(r)) == (429, "no", [])


@pytest.mark.parametrize("value_bytes", [INLINE_VALUE_BYTES_MAX + 1, 150_000])
async def test_upload_that_waits_for_a_buffer_ends_when_its_client_stops_sending(
    short_tmp_path: Path, value_bytes: int
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as first, await r.connect() as leaving:
        r.gateway.context.body_memory.buffers_max = 1
        large = request("PUT", "/v1/words/k", os.urandom(MIB))
        await first.send(large[:100_000])
        await until(lambda: r.gateway.context.body_memory.buffers == 1)
        await leaving.send(request("PUT", "/v1/words/k", os.urandom(value_bytes)))
        await leaving.stream.send_eof()
        # The gateway reads a small value to its end at once, and then notices that the client has
        # stopped sending. It reads the end of a larger value only when the upload has a buffer.
        is_whole = value_bytes < 150_000
        if not is_whole:
            await until(lambda: len(r.gateway.context.body_memory._waiting) == 1)
            await first.send(large[100_000:])
            assert (await first.reply()).status == 200
        reply = await leaving.reply()
        assert (reply.status, reply.code, reply.error["applied"]) == (429, "overloaded", "no")
        assert "the client closed its side" in reply.error["message"], (
            "the reason is not the time limit"
        )
        if is_whole:
            await first.send(large[100_000:])
            assert (await first.reply()).status == 200
        assert len(submitted(r)) == 1
        await no_upload_is_left(r, 4)


async def test_finished_upload_returns_its_unused_buffer(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire, await r.connect() as other:
        r.gateway.context.body_memory.buffers_max = 1
        # The queue for large writes is full, so the write of this upload must wait.
        r.gateway.context.large_writes.active_bytes = r.gateway.context.large_writes.bytes_max
        body = os.urandom(2 * CHUNK_BYTES)
        message = chunked_put(body, CHUNK_BYTES)
        assert message.endswith(END_OF_CHUNKS)
        await wire.send(message[: -len(END_OF_CHUNKS)])
        await until(lambda: sum(len(staged.content) for staged in r.node.staged) == len(body))
        upload = upload_of(r, b"k")
        await until(lambda: upload._unanswered == 0)
        assert r.gateway.context.body_memory.buffers == 1
        await other.send(request("PUT", "/v1/words/other", os.urandom(100_000)))
        await until(lambda: len(r.gateway.context.body_memory._waiting) == 1)
        await wire.send(END_OF_CHUNKS)
        await until(lambda: len(r.node.staged) == 3)
        assert not submitted(r)
        r.gateway.context.large_writes.finish(r.gateway.context.large_writes.bytes_max)
        for uploader in (wire, other):
            assert (await uploader.reply()).status == 200
        await no_upload_is_left(r, 3)


async def test_bodies_without_a_buffer_count_as_small_bodies(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.gateway.context.body_memory.bytes_max = 20_000
        r.node.answer = lambda _: None
        await wire.send(
            request("PUT", "/v1/fresh") + request("PUT", "/v1/words/k", bytes(MIB))[:60_000]
        )
        await until(lambda: len(r.node.submitted) == 1)
        assert r.gateway.context.body_memory.held_bytes <= 20_000
        (write,) = r.node.submitted
        outcome = r.writer.write(*write.operations)
        await r.node._streams[0].send_all(encode_local([LocalOutcome(write.request, outcome)]))
        assert (await wire.reply()).status == 201
        await wire.send(bytes(MIB + len(request("PUT", "/v1/words/k", bytes(MIB))) - MIB - 60_000))
        assert (await wire.reply()).code == "overloaded"
        assert r.gateway.context.body_memory.held_bytes == 0


async def test_upload_finishes_while_the_gateway_drains(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        value = os.urandom(MIB)
        message = request("PUT", "/v1/words/k", value)
        await wire.send(message[:700_000])
        await until(lambda: len(r.node.staged) == 2)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(r.gateway.drain)
            await until(lambda: r.gateway.context.is_draining)
            await wire.send(message[700_000:])
            reply = await wire.reply()
            assert (reply.status, reply.headers["connection"]) == (200, "close")
            assert await wire.is_closed()
            await trio.aclose_forcefully(wire.stream)
        assert len(submitted(r)) == 1


@pytest.mark.long
async def test_small_requests_work_during_uploads(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as large, await r.connect() as small:
        message = request("PUT", "/v1/words/k", os.urandom(20 * MIB))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(large.send, message[:-1])
            await until(lambda: len(r.node.staged) >= 1)
            for number in range(20):
                assert (
                    await small.ask(request("PUT", "/v1/words/s", b"%d" % number))
                ).status == 200
                assert (await small.ask(request("GET", "/v1/words/s"))).body == b"%d" % number
        await large.send(message[-1:])
        assert (await large.reply()).status == 200
