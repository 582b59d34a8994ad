"""PUT and DELETE of the native API, and their outcomes."""

import json
from pathlib import Path

import pytest
import trio
from msgspec import structs

from kvp2p.core.data.operations import (
    Acknowledge,
    Condition,
    CreateNamespace,
    Delete,
    DeleteNamespace,
    Ending,
    Outcome,
    Put,
    refused,
)
from kvp2p.core.data.system_rows import Permission
from kvp2p.core.ids import Version
from kvp2p.core.limits import VALUE_BYTES_MAX
from kvp2p.runtime.ipc.messages import LocalOutcome, ReadinessReport, encode_local
from tests.http.gateway.rig import (
    ADMIN,
    NAMESPACE,
    OTHER_NAMESPACE,
    READER,
    RESTRICTED,
    TITLE,
    WRITER,
    Rig,
    Wire,
    hex_version,
    request,
    rig,
    version_of,
)
from tests.http.gateway.sample_writes import OUTCOMES, chunked_put
from tests.waiting import until


async def test_put_returns_its_version_and_can_be_read_at_once(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        reply = await wire.ask(request("PUT", "/v1/words/a%2Fb", b"\x00value"))
        assert (reply.status, reply.headers["content-type"]) == (200, "application/json")
        version = reply.json["version"]
        assert reply.json == {"version": version}
        assert (reply.headers["etag"], reply.headers["kv-version"]) == (f'"{version}"', version)
        assert "kv-visible" not in reply.headers
        assert r.node.submitted[-1].operations == (
            Put(NAMESPACE, b"a/b", b"\x00value", by_title="words"),
        )
        got = await wire.ask(request("GET", "/v1/words/a/b"))
        assert (got.body, got.headers["kv-version"]) == (b"\x00value", version)


async def test_delete_of_a_missing_key_is_204(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.writer.put(b"k", b"v")
        for key in ("k", "never"):
            reply = await wire.ask(request("DELETE", f"/v1/words/{key}"))
            assert (reply.status, len(reply.headers["kv-version"])) == (204, 40)
            # RFC 9110 section 8.6 forbids this header with status 204.
            assert "content-length" not in reply.headers
        assert (await wire.ask(request("GET", "/v1/words/k"))).status == 404


async def test_write_that_is_not_visible_yet_is_pending(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        version = version_of(hex_version(5))
        r.node.answer = lambda _: Outcome(Ending.ACKED, version=version, visible=False)
        reply = await r.ask("PUT", "/v1/words/k", b"v")
        assert (reply.status, reply.headers["kv-visible"]) == (200, "pending")
        assert (await r.ask("DELETE", "/v1/words/k")).headers["kv-visible"] == "pending"


async def test_conditions_are_sent_to_the_leader(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:

        async def put(value: bytes, name: str, condition: str) -> tuple[int, str | None]:
            reply = await wire.ask(request("PUT", "/v1/words/k", value, headers={name: condition}))
            return reply.status, reply.headers.get("kv-version")

        status, first = await put(b"1", "If-None-Match", "*")
        assert status == 200
        assert await put(b"2", "If-None-Match", "*") == (412, first)
        assert await put(b"2", "If-Match", f'"{hex_version(3)}"') == (412, first)
        status, second = await put(b"2", "If-Match", f'"{first}"')
        assert status == 200
        assert second != first
        assert (await put(b"3", "If-Match", "*"))[0] == 200
        reply = await wire.ask(
            request("DELETE", "/v1/words/k", headers={"If-Match": f'"{second}"'})
        )
        assert (reply.status, reply.code, reply.error["applied"]) == (
            412,
            "precondition_failed",
            "no",
        )
        reply = await wire.ask(request("DELETE", "/v1/words/none", headers={"If-Match": "*"}))
        assert (reply.status, "kv-version" in reply.headers) == (412, False)
        conditions = [
            write.operations[0].condition
            for write in r.node.submitted
            if isinstance(write.operations[0], Put | Delete)
        ]
        is_, present = Condition.VERSION_IS, Condition.PRESENT
        assert conditions == [Condition.ABSENT, Condition.ABSENT, is_, is_, present, is_, present]


@pytest.mark.parametrize(
    ("method", "headers"),
    [
        ("PUT", {"If-Match": "abc"}),
        ("PUT", {"If-Match": '"abc"'}),
        ("PUT", {"If-Match": f'"{"A" * 40}"'}),
        ("PUT", {"If-Match": f'"{"a" * 40}", "{"b" * 40}"'}),
        ("PUT", {"If-Match": f'W/"{"a" * 40}"'}),
        ("PUT", {"If-None-Match": f'"{"a" * 40}"'}),
        ("PUT", {"If-None-Match": "*", "If-Match": "*"}),
        ("DELETE", {"If-None-Match": "*"}),
    ],
)
async def test_invalid_condition_is_rejected(
    short_tmp_path: Path, method: str, headers: dict[str, str]
) -> None:
    async with rig(short_tmp_path) as r:
        reply = await r.ask(method, "/v1/words/k", b"", headers=headers)
        assert (reply.status, reply.code) == (400, "bad_condition")
        assert not r.node.submitted


@pytest.mark.parametrize(
    ("sent", "stored"),
    [
        (b'{ "a" : [1, 2.50, true] }', b'{"a":[1,2.5,true]}'),
        ('{"é":"😀"}'.encode(), '{"é":"😀"}'.encode()),
        (rb'{"\u00e9":"\ud83d\ude00"}', '{"é":"😀"}'.encode()),
        (b'"x"', b'"x"'),
        (b"null", None),
        (b'"' + b"m" * 1022 + b'"', b'"' + b"m" * 1022 + b'"'),
        (b'"' + rb"\u00e9" * 511 + b'"', b'"' + "é".encode() * 511 + b'"'),
    ],
)
async def test_metadata_is_stored_as_compact_utf8(
    short_tmp_path: Path, sent: bytes, stored: bytes | None
) -> None:
    async with rig(short_tmp_path) as r:
        assert (
            await r.ask("PUT", "/v1/words/k", b"v", headers={"KV-Metadata": sent})
        ).status == 200
        operation = r.node.submitted[-1].operations[0]
        assert isinstance(operation, Put)
        assert operation.metadata == stored
        got = await r.ask("GET", "/v1/words/k")
        assert json.loads(got.headers.get("kv-metadata", "null")) == json.loads(sent)


@pytest.mark.parametrize(
    ("sent", "status", "code"),
    [
        (b"", 400, "bad_metadata"),
        (b"{", 400, "bad_metadata"),
        (b"NaN", 400, "bad_metadata"),
        (b"1e999", 400, "bad_metadata"),
        (b'"\xff"', 400, "bad_metadata"),
        (b"[" * 8000, 400, "bad_metadata"),
        (b"9" * 5000, 400, "bad_metadata"),
        (b'"' + b"m" * 1023 + b'"', 413, "metadata_too_large"),
        ('"' + "é" * 512 + '"', 413, "metadata_too_large"),
    ],
)
async def test_bad_metadata_is_rejected(
    short_tmp_path: Path, sent: bytes | str, status: int, code: str
) -> None:
    async with rig(short_tmp_path) as r:
        raw = sent if isinstance(sent, bytes) else sent.encode()
        reply = await r.ask("PUT", "/v1/words/k", b"v", headers={"KV-Metadata": raw})
        assert (reply.status, reply.code, reply.error["applied"]) == (status, code, "no")
        assert reply.error.get("limit") == (1024 if status == 413 else None)
        assert not r.node.submitted


@pytest.mark.long
@pytest.mark.parametrize("chunk_bytes", [1, 7, 1000, 3_000_000])
async def test_value_in_http_chunks_is_stored(short_tmp_path: Path, chunk_bytes: int) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        value = bytes(range(256)) * (12_000 if chunk_bytes > 7 else 20)
        assert (await wire.ask(chunked_put(value, chunk_bytes))).status == 200
        assert (await wire.ask(request("GET", "/v1/words/k"))).body == value


async def test_huge_content_length_is_rejected_before_the_body(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        await wire.send(
            request("PUT", "/v1/words/k", headers={"Content-Length": "99999999999"}) + b"some"
        )
        reply = await wire.reply()
        assert (reply.status, reply.code, reply.headers["connection"]) == (
            413,
            "value_too_large",
            "close",
        )
        assert await wire.is_closed()


async def test_expect_100_continue_gets_a_response_before_the_body(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        await wire.send(
            request("PUT", "/v1/words/k", headers={"Expect": "100-continue", "Content-Length": "5"})
        )
        assert (await wire.reply()).status == 100
        await wire.send(b"value")
        assert (await wire.reply()).status == 200
        length = str(VALUE_BYTES_MAX + 1)
        await wire.send(
            request(
                "PUT", "/v1/words/k", headers={"Expect": "100-continue", "Content-Length": length}
            )
        )
        assert (await wire.reply()).status == 413
        assert await wire.is_closed()


async def test_continue_is_sent_after_earlier_responses(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.node.gate = trio.Event()
        await wire.send(request("PUT", "/v1/words/a", b"1"))
        await wire.send(
            request("PUT", "/v1/words/b", headers={"Expect": "100-continue", "Content-Length": "1"})
        )
        await until(lambda: len(r.node.submitted) == 1)
        r.node.gate.set()
        assert (await wire.reply()).status == 200
        assert (await wire.reply()).status == 100
        await wire.send(b"2")
        assert (await wire.reply()).status == 200


@pytest.mark.parametrize(("outcome", "status", "code", "retryable", "applied"), OUTCOMES)
async def test_response_repeats_the_outcome_of_a_write(
    short_tmp_path: Path, outcome: Outcome, status: int, code: str, retryable: bool, applied: str
) -> None:
    async with rig(short_tmp_path) as r:
        r.node.answer = lambda _: outcome
        reply = await r.ask("PUT", "/v1/words/k", b"v")
        assert (reply.status, reply.code) == (status, code)
        assert (reply.error["retryable"], reply.error["applied"]) == (retryable, applied)
        assert outcome.message in reply.error["message"]
        assert ("retry-after" in reply.headers) == (status in {429, 503})


async def test_gateway_without_a_node_serves_reads_and_rejects_writes(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.writer.put(b"k", b"v")
        r.node.stop()
        await until(lambda: not r.node_port.connected)
        assert (await wire.ask(request("GET", "/v1/words/k"))).body == b"v"
        # The gateway repeats the last state that the node reported.
        assert (await wire.ask(request("GET", "/readyz"))).status == 200
        reply = await wire.ask(request("PUT", "/v1/words/k", b"w"))
        assert (reply.status, reply.code, reply.error["applied"]) == (503, "node_unavailable", "no")
        assert reply.headers["retry-after"] == "1"
        await r.restart_node()
        assert (await wire.ask(request("PUT", "/v1/words/k", b"w"))).status == 200


@pytest.mark.long
async def test_write_is_unknown_when_the_node_dies(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.node.answer = lambda _: None
        await wire.send(request("PUT", "/v1/words/k", b"w"))
        await until(lambda: len(r.node.submitted) == 1)
        r.node.stop()
        reply = await wire.reply()
        assert (reply.status, reply.code, reply.error["applied"]) == (
            504,
            "outcome_unknown",
            "unknown",
        )


async def test_readyz_repeats_the_state_of_the_node(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        await r.node.push_readiness(ReadinessReport(ready=False, reason="catching up"))
        await until(lambda: not r.node_port.readiness.ready)
        reply = await r.ask("GET", "/readyz", token=None)
        assert (reply.status, reply.json) == (503, {"ready": False, "reason": "catching up"})
        assert reply.headers["retry-after"] == "1"


async def test_readyz_for_writes_says_whether_the_node_accepts_writes(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        assert (await r.ask("GET", "/readyz?for=writes", token=None)).status == 200
        reason = "there is no leader, because this node cannot reach n1 and n2"
        await r.node.push_readiness(ReadinessReport(ready=True, reason="", write_refusal=reason))
        await until(lambda: bool(r.node_port.readiness.write_refusal))
        reply = await r.ask("GET", "/readyz?for=writes", token=None)
        assert (reply.status, reply.json) == (503, {"ready": False, "reason": reason})
        assert (await r.ask("GET", "/readyz", token=None)).status == 200, "reads still work"
        for query in ("for=write", "for", "of=writes"):
            reply = await r.ask("GET", f"/readyz?{query}", token=None)
            assert (reply.status, reply.code) == (400, "bad_query"), query
        r.node.stop()
        await until(lambda: not r.node_port.connected)
        reply = await r.ask("GET", "/readyz?for=writes", token=None)
        assert (reply.status, "is not running" in reply.json["reason"]) == (503, True)


async def test_write_says_when_it_is_to_be_acknowledged(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        values = ("majority", "all")
        for method in ("PUT", "DELETE"):
            lines = [{"KV-Acknowledge": value} for value in values]
            await wire.send(
                b"".join(request(method, "/v1/words/k", headers=line) for line in lines)
                + request(method, "/v1/words/k")
            )
            assert {(await wire.reply()).status for _ in range(3)} <= {200, 204}
            assert [write.acknowledge for write in r.node.submitted[-3:]] == [
                Acknowledge.MAJORITY,
                Acknowledge.ALL,
                Acknowledge.DEFAULT,
            ]
        sent = len(r.node.submitted)
        for value in ("leader", "most", "", "All"):
            reply = await wire.ask(
                request("PUT", "/v1/words/k", b"v", headers={"KV-Acknowledge": value})
            )
            assert (reply.status, reply.code) == (400, "bad_request")
            assert "must be majority or all" in reply.error["message"]
        assert len(r.node.submitted) == sent


async def test_time_without_a_node_counts_as_lag(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path, ready_lag_ms_max=60_000) as r, await r.connect() as wire:
        r.node.stop()
        await until(lambda: not r.node_port.connected)
        # The node has been gone for less than the limit of a minute.
        assert (await wire.ask(request("GET", "/readyz"))).status == 200
        r.node_port._lost_at -= 61  # as if a minute had passed
        reply = await wire.ask(request("GET", "/readyz"))
        assert (reply.status, reply.json["ready"]) == (503, False)
        assert "the limit is 60000" in reply.json["reason"]
        await r.restart_node()
        assert (await wire.ask(request("GET", "/readyz"))).status == 200


async def test_gateway_that_never_reached_its_node_is_not_ready(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path, node_runs=False) as r:
        assert (await r.ask("GET", "/readyz", token=None)).status == 503
        assert (await r.ask("GET", "/healthz", token=None)).status == 200


# --- pipelines


@pytest.mark.usefixtures("no_slow_requests")
async def test_pipelined_writes_run_together_and_are_answered_in_order(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.node.gate = trio.Event()
        await wire.send(b"".join(request("PUT", f"/v1/words/k{n}", b"%d" % n) for n in range(5)))
        # The fake node reads nothing while its gate is closed. So count the requests that the
        # gateway has sent to it.
        await until(lambda: len(r.node_port._requests) == 1)
        await wire.send(request("DELETE", "/v1/words/k0") + request("PUT", "/v1/words/%zz", b""))
        r.node.gate.set()
        versions = [(await wire.reply()).json["version"] for _ in range(5)]
        assert versions == sorted(versions)
        assert (await wire.reply()).status == 204
        assert (await wire.reply()).code == "bad_key"
        puts, deletes = [write.operations for write in r.node.submitted]
        assert puts[0] == Put(NAMESPACE, b"k0", b"0", by_title="words")
        assert puts[1:] == tuple(Put(NAMESPACE, b"k%d" % n, b"%d" % n) for n in range(1, 5))
        assert deletes == (Delete(NAMESPACE, b"k0", by_title="words"),)


async def test_second_write_in_another_packet_does_not_wait_for_the_first(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.node.gate = trio.Event()
        first_gate = r.node.gate
        await wire.send(request("PUT", "/v1/words/a", b"1"))
        await until(lambda: len(r.node.submitted) == 1)
        await wire.send(request("PUT", "/v1/words/b", b"2"))
        await until(lambda: len(r.node_port._requests) == 2)
        first_gate.set()
        assert [(await wire.reply()).status for _ in range(2)] == [200, 200]


async def test_outcomes_in_another_order_are_sorted(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.node.answer = lambda _: None
        # Puts with a condition are not merged into one write.
        headers = {"If-None-Match": "*"}
        puts = [request("PUT", f"/v1/words/k{n}", b"", headers=headers) for n in range(3)]
        await wire.send(b"".join(puts))
        await until(lambda: len(r.node.submitted) == 3)
        for submitted in reversed(r.node.submitted):
            version = Version(submitted.request.to_bytes(20, "big"))
            await r.node._streams[0].send_all(
                encode_local(
                    [LocalOutcome(submitted.request, Outcome(Ending.ACKED, version=version))]
                )
            )
            await trio.sleep(0.01)
        replies = [(await wire.reply()).json["version"] for _ in range(3)]
        assert replies == [write.request.to_bytes(20, "big").hex() for write in r.node.submitted]


async def test_pipelined_read_sees_the_write_before_it(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        await wire.ask(request("GET", "/v1/words/k"))
        for n in range(20):
            value = b"%d" % n
            await wire.send(
                request("PUT", "/v1/words/k", value)
                + request("GET", "/v1/words/k")
                + request("DELETE", "/v1/words/k")
                + request("GET", "/v1/words/k")
                + request("GET", "/v1/words")
            )
            assert (await wire.reply()).status == 200
            assert (await wire.reply()).body == value
            assert (await wire.reply()).status == 204
            assert (await wire.reply()).status == 404
            assert (await wire.reply()).json["keys"] == []


@pytest.mark.slow
async def test_long_pipeline_of_writes_gets_all_responses(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        count = 500

        async def send() -> None:
            await wire.send(
                b"".join(request("PUT", f"/v1/words/k{n}", b"v" * 1000) for n in range(count))
            )

        async with trio.open_nursery() as nursery:
            nursery.start_soon(send)
            assert {(await wire.reply()).status for _ in range(count)} == {200}
        puts = [structs.astuple(put)[:3] for write in r.node.submitted for put in write.operations]
        assert puts == [(NAMESPACE, b"k%d" % n, b"v" * 1000) for n in range(count)]


async def test_outcome_for_a_client_that_left_is_dropped(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        r.node.gate = trio.Event()
        wire = await r.connect()
        await wire.send(request("PUT", "/v1/words/k", b"v"))
        await until(lambda: len(r.node.submitted) == 1)
        await trio.aclose_forcefully(wire.stream)
        r.node.gate.set()
        assert (await r.ask("PUT", "/v1/words/l", b"v")).status == 200
        assert (await r.ask("GET", "/v1/words/k")).body == b"v"


async def test_client_that_stops_sending_still_gets_its_responses(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        await wire.send(request("PUT", "/v1/words/k", b"v") + request("GET", "/v1/words/k"))
        await wire.stream.send_eof()
        assert (await wire.reply()).status == 200
        assert (await wire.reply()).body == b"v"
        assert await wire.is_closed()


# --- KV-Min-Version


async def min_version(wire: Wire, version: str, target: str = "/v1/words/k") -> tuple[int, bytes]:
    reply = await wire.ask(request("GET", target, headers={"KV-Min-Version": version}))
    return reply.status, reply.body


async def test_read_with_a_covered_version_does_not_wait(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        version = r.writer.put(b"k", b"v")
        assert await min_version(wire, version) == (200, b"v")
        assert not r.node.awaited


async def test_read_waits_until_the_node_covers_the_version(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:

        def catch_up(_: object) -> Outcome:
            r.writer.put(b"k", b"new")
            return Outcome(Ending.ACKED)

        r.writer.put(b"k", b"old")
        r.node.await_answer = catch_up
        version = hex_version(r.writer.stamp)
        await wire.send(
            request("GET", "/v1/words/k", headers={"KV-Min-Version": version})
            + request("GET", "/v1/words/k")
        )
        assert [(await wire.reply()).body for _ in range(2)] == [b"new", b"new"]
        assert [wait.version.hex() for wait in r.node.awaited] == [version]


async def test_read_is_503_when_the_version_does_not_arrive(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.node.await_answer = lambda _: refused("not_caught_up", "behind")
        for target in ("/v1/words/k", "/v1/words", "/v1"):
            reply = await wire.ask(
                request("GET", target, headers={"KV-Min-Version": hex_version(1 << 60)})
            )
            assert (reply.status, reply.code, reply.headers["retry-after"]) == (
                503,
                "not_caught_up",
                "1",
            )
        r.node.stop()
        await until(lambda: not r.node_port.connected)
        assert (await min_version(wire, hex_version(1 << 60)))[0] == 503


@pytest.mark.parametrize("version", ["", "1", "G" * 40, "A" * 40, '"' + "a" * 40 + '"'])
async def test_malformed_version_is_400(short_tmp_path: Path, version: str) -> None:
    async with rig(short_tmp_path) as r:
        reply = await r.ask("GET", "/v1/words/k", headers={"KV-Min-Version": version})
        assert (reply.status, reply.code) == (400, "bad_version")


async def test_read_without_permission_does_not_wait_for_a_version(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        reply = await r.ask(
            "GET", "/v1/words/k", token="none", headers={"KV-Min-Version": hex_version(1 << 60)}
        )
        assert reply.status == 401
        assert not r.node.awaited


# --- namespaces


async def test_namespace_can_be_created_used_and_deleted(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        made = await wire.ask(request("PUT", "/v1/caf%C3%A9%20%2F+"))
        assert made.status == 201
        assert made.json["title"] == "café /+"
        again = await wire.ask(request("PUT", "/v1/caf%C3%A9%20%2F+"))
        assert (again.status, again.json) == (200, made.json)
        assert (await wire.ask(request("PUT", f"/v1/{made.json['id']}/k", b"v"))).status == 200
        assert (await wire.ask(request("GET", "/v1/caf%C3%A9%20%2F+/k"))).body == b"v"
        assert (await wire.ask(request("GET", "/v1/caf%C3%A9%20%2F+/k"))).body == b"v"
        gone = await wire.ask(request("DELETE", "/v1/caf%C3%A9%20%2F+?recursive"))
        assert gone.status == 204
        for target in (
            "/v1/caf%C3%A9%20%2F+/k",
            "/v1/caf%C3%A9%20%2F+",
            f"/v1/{made.json['id']}/k",
        ):
            assert (await wire.ask(request("GET", target))).code == "namespace_not_found"
        assert isinstance(r.node.submitted[-1].operations[0], DeleteNamespace)


async def test_write_that_has_lost_its_key_changes_no_namespace(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        r.writer.put(b"k", b"v")
        for query in ("", "?", "?recursive=false"):
            reply = await r.ask("DELETE", f"/v1/words{query}")
            assert (reply.status, reply.code) == (409, "namespace_not_empty")
        assert (await r.ask("DELETE", "/v1/words?recursive=")).code == "bad_query"
        for target in ("/v1/words", "/v1/new"):
            for value in (b"v", bytes(1 << 20)):
                assert (await r.ask("PUT", target, value)).status == 400
            assert (await r.ask("PUT", target, headers={"KV-Metadata": "1"})).status == 400
        assert (await r.ask("GET", "/v1/new")).code == "namespace_not_found"
        assert (await r.ask("DELETE", "/v1/words/k", headers={"If-Match": ""})).status == 400
        assert (await r.ask("GET", "/v1/words/k")).body == b"v"
        await r.ask("DELETE", "/v1/words/k")
        assert (await r.ask("DELETE", "/v1/words")).status == 204


async def test_pipelined_requests_wait_for_the_write_of_a_namespace(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        await wire.send(
            request("PUT", "/v1/fresh")
            + request("PUT", "/v1/fresh/k", b"v")
            + request("DELETE", "/v1/fresh?recursive=true")
            + request("PUT", "/v1/fresh/k", b"v")
        )
        assert [(await wire.reply()).status for _ in range(4)] == [201, 200, 204, 404]


@pytest.mark.parametrize(
    "segment",
    ["", "a" * 32, "A" * 32, "%2e", "..", "%ff", "%zz", "t" * 513, "a#b"],
    ids=lambda text: text[:8],
)
async def test_invalid_title_is_rejected(short_tmp_path: Path, segment: str) -> None:
    async with rig(short_tmp_path) as r:
        reply = await r.ask("PUT", f"/v1/{segment}")
        assert (reply.status, reply.code) == (400, "bad_namespace")
        assert not r.node.submitted


async def test_title_of_512_characters_is_accepted(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        assert (await r.ask("PUT", "/v1/" + "%C3%A9" * 512)).status == 201


async def test_each_namespace_gets_a_new_id(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        ids = {(await r.ask("PUT", f"/v1/title{n}")).json["id"] for n in range(3)}
        drawn = {
            write.operations[0].namespace.hex()
            for write in r.node.submitted
            if isinstance(write.operations[0], CreateNamespace)
        }
        assert len(ids) == 3
        assert ids == drawn


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
async def test_condition_on_a_namespace_is_rejected(short_tmp_path: Path, method: str) -> None:
    async with rig(short_tmp_path) as r:
        reply = await r.ask(method, f"/v1/{TITLE}", headers={"If-Match": "*"})
        assert (reply.status, reply.code) == (400, "bad_condition")


# --- permissions


async def test_each_permission_allows_its_own_requests(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        r.writer.put(b"k", b"v")
        r.writer.add_token("read-other", Permission.READ, namespaces=frozenset({OTHER_NAMESPACE}))

        async def statuses(token: str | None) -> list[int]:
            asked = [
                ("GET", "/v1/words/k", None),
                ("PUT", "/v1/words/l", b"v"),
                ("DELETE", "/v1/words/l", None),
                ("GET", "/v1/other/k", None),
                ("PUT", "/v1/made", None),
                ("DELETE", "/v1/nothing", None),
            ]
            return [
                (await r.ask(method, target, body, token=token)).status
                for method, target, body in asked
            ]

        assert await statuses(ADMIN) == [200, 200, 204, 404, 201, 404]
        assert await statuses(READER) == [200, 403, 403, 404, 403, 404]
        assert await statuses(WRITER) == [403, 200, 204, 403, 403, 404]
        assert await statuses(RESTRICTED) == [200, 200, 204, 404, 403, 404]
        assert await statuses("read-other") == [404, 404, 404, 404, 403, 404]
        assert await statuses("nobody") == [401] * 6
        assert await statuses(None) == [401] * 6


async def test_hidden_namespace_looks_like_a_missing_one(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        assert (await r.ask("GET", "/v1/other/k")).code == "key_not_found"
        assert (await r.ask("GET", "/v1/other/k", token=RESTRICTED)).code == "namespace_not_found"


async def warm(r: Rig, wire: Wire, token: str) -> int:
    return (await wire.ask(request("GET", "/v1/words/k", token=token))).status


async def test_revoked_token_is_rejected_at_once(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.writer.put(b"k", b"v")
        assert [await warm(r, wire, READER) for _ in range(3)] == [200] * 3
        r.writer.revoke(READER)
        reply = await wire.ask(request("GET", "/v1/words/k", token=READER))
        assert (reply.status, reply.code, reply.headers["www-authenticate"]) == (
            401,
            "unauthorized",
            "Bearer",
        )


async def test_deleted_namespace_is_missing_at_once(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.writer.put(b"k", b"v")
        assert [await warm(r, wire, ADMIN) for _ in range(3)] == [200] * 3
        r.writer.write(DeleteNamespace(NAMESPACE))
        assert await warm(r, wire, ADMIN) == 404


async def test_expired_token_is_rejected_at_once(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        now = [1_000.0]
        r.gateway.token_checker._wall_s = lambda: now[0]
        r.writer.put(b"k", b"v")
        r.writer.add_token("short-lived", Permission.READ, expires_at=2_000)
        assert [await warm(r, wire, "short-lived") for _ in range(2)] == [200, 200]
        now[0] = 2_000.0
        reply = await wire.ask(request("GET", "/v1/words/k", token="short-lived"))
        assert (reply.status, reply.error["message"]) == (401, "the token has expired")


async def test_expired_token_does_not_clear_the_cache_of_other_tokens(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        access = r.gateway.token_checker
        r.writer.put(b"k", b"v")
        r.writer.add_token("expired", Permission.READ, expires_at=2_000)
        assert await warm(r, wire, READER) == 200
        assert [await warm(r, wire, "expired") for _ in range(2)] == [401, 401]
        assert len(access.permitted) == 1
        assert list(access._tokens) == [f"Bearer {READER}".encode()]


@pytest.mark.parametrize(
    "authorization", ["", "Bearer", "Bearer ", "Basic abc", "admin-token", "Bearer admin-tokenx"]
)
async def test_only_known_bearer_tokens_are_accepted(
    short_tmp_path: Path, authorization: str
) -> None:
    async with rig(short_tmp_path) as r:
        reply = await r.ask(
            "GET", "/v1/words/k", token=None, headers={"Authorization": authorization}
        )
        assert (reply.status, reply.code) == (401, "unauthorized")


async def test_scheme_is_case_insensitive(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        assert (
            await r.ask("GET", "/v1", token=None, headers={"Authorization": f"bEARER {ADMIN}"})
        ).status == 200


@pytest.mark.parametrize(
    ("populated", "bootstrapped"), [(False, True), (True, False), (False, False)]
)
async def test_node_without_system_rows_returns_503_and_not_401(
    short_tmp_path: Path, populated: bool, bootstrapped: bool
) -> None:
    async with rig(short_tmp_path, populated=populated, bootstrapped=bootstrapped) as r:
        for method, token in (("GET", ADMIN), ("PUT", ADMIN), ("GET", None)):
            reply = await r.ask(method, "/v1/words/k", b"v", token=token)
            assert (reply.status, reply.code, reply.error["applied"]) == (503, "not_ready", "no")
            assert reply.error["message"].endswith(f"The reason: {r.node_port.readiness.reason}")
