"""POST of a namespace with `?batch`: many keys, each with its own outcome."""

import json
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
import trio

from kvp2p.core.data.operations import Acknowledge, Outcome, not_applied, unknown
from kvp2p.core.data.system_rows import Permission
from kvp2p.core.limits import (
    BATCH_BODY_BYTES_MAX,
    BATCH_OPERATIONS_MAX,
    HTTP_PIPELINED_WRITES_MAX,
    INLINE_VALUE_BYTES_MAX,
)
from kvp2p.runtime.audit.settings import AuditSettings
from kvp2p.runtime.ipc.messages import SubmitWrite
from tests.http.gateway.audit_lines import logged, summary
from tests.http.gateway.rig import NAMESPACE, READER, WRITER, Reply, Rig, request, rig
from tests.waiting import until

BY_ID = f"/v1/{NAMESPACE.hex()}?batch"
BY_TITLE = "/v1/words?batch"


def put(key: str, value: str = "v", **fields: object) -> dict[str, object]:
    return {"op": "put", "key": key, "value": value, **fields}


def puts(count: int, value: str = "v", **fields: object) -> list[dict[str, object]]:
    return [put(f"k{number:03}", value, **fields) for number in range(count)]


async def post(r: Rig, operations: Any, target: str = BY_ID, token: str = WRITER) -> Reply:
    return await r.ask("POST", target, json.dumps(operations).encode(), token=token)


def codes(reply: Reply) -> list[str]:
    """Return the error code of each key, or "" if it was written."""
    return [
        result["error"]["code"] if "error" in result else "" for result in reply.json["results"]
    ]


async def versions(r: Rig, title: str = "words") -> dict[str, str]:
    listed = (await r.ask("GET", f"/v1/{title}")).json["keys"]
    return {key["name"]: key["version"] for key in listed}


async def test_full_batch_takes_few_writes_and_returns_the_version_of_each_key(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r:
        reply = await post(r, puts(BATCH_OPERATIONS_MAX, "v" * 300, if_exists=False))
        stored = list((await versions(r)).values())
        assert (reply.status, len(r.node.submitted)) == (200, 2)
    assert [result["version"] for result in reply.json["results"]] == stored
    assert (len(set(stored)), reply.headers["kv-version"]) == (BATCH_OPERATIONS_MAX, max(stored))


async def test_refused_key_does_not_stop_its_neighbours(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        r.writer.add_token("own", Permission.WRITE, prefixes=(b"k", b"."))
        old = r.writer.put(b"k-old", b"1")
        r.writer.put(b"k-gone", b"1")
        r.writer.wall_ms = 5_000
        cases: list[tuple[object, str]] = [
            (put("k-new", "é", metadata=[1], headers={"content-type": "text/css"}), ""),
            (put("k-old", if_exists=False), "precondition_failed"),
            ({"op": "delete", "key": "k-gone", "if_exists": True}, ""),
            ({"op": "delete", "key": "k-none", "if_version": old}, "precondition_failed"),
            (put("other"), "forbidden"),
            (put(".."), "bad_key"),
            (put("k\ud800"), "bad_key"),
            (put("k-late", expires_at=1), "bad_expiry"),
            (put("k-new"), "bad_request"),
            (put("k-large", "v" * (INLINE_VALUE_BYTES_MAX + 1)), "value_too_large"),
            ({"op": "increment", "key": "k-count"}, "bad_request"),
            ([], "bad_request"),
            *((operation, "") for operation in puts(900)),
        ]
        reply = await post(r, [operation for operation, _ in cases], BY_TITLE, "own")
        assert (reply.status, codes(reply)) == (207, [code for _, code in cases])
        assert reply.json["results"][1]["status"] == 412
        stored = await versions(r)
        assert (stored.pop("k-old"), len(stored)) == (old, 901)
        assert set(stored.values()) < {result.get("version") for result in reply.json["results"]}
        value = await r.ask("GET", "/v1/words/k-new")
        assert (value.body.decode(), value.headers["content-type"]) == ("é", "text/css")
        writes = [write for write in r.node.submitted if write.operations]
    assert len(writes) < 70
    assert len({write.deadline_ns for write in writes}) == 1


@pytest.mark.parametrize(
    ("failure", "applied"),
    [(unknown("the link has closed"), "unknown"), (not_applied("no_leader", "none"), "no")],
)
async def test_write_that_no_key_has_caused_to_fail_is_not_sent_again(
    short_tmp_path: Path, failure: Outcome, applied: str
) -> None:
    async with rig(short_tmp_path) as r:

        def answer(write: SubmitWrite) -> Outcome:
            return failure if len(r.node.submitted) == 1 else r.writer.write(*write.operations)

        r.node.answer = answer
        reply = await post(r, puts(10, "v" * 30_000))
        assert len(r.node.submitted) == 2
    ends = [result.get("error", {}).get("applied", "yes") for result in reply.json["results"]]
    assert ends == [applied] * 7 + ["yes"] * 3


async def test_batch_stays_in_its_namespace_when_the_title_moves(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:

        def swap_after_first_write(write: SubmitWrite) -> Outcome:
            outcome = r.writer.write(*write.operations)
            if write.operations:
                r.node.answer = None
                r.writer.swap_titles()
            return outcome

        r.node.answer = swap_after_first_write
        assert (await post(r, puts(10, "v" * 30_000), BY_TITLE)).status == 200
        assert (len(await versions(r, "other")), await versions(r)) == (10, {})


async def test_gateway_that_has_missed_a_swap_writes_nothing(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:

        def catch_up(write: SubmitWrite) -> Outcome:
            r.writer.swap_titles()
            return r.writer.write(*write.operations)

        r.node.answer = catch_up
        assert (await post(r, puts(2), BY_TITLE)).code == "title_changed"
        assert [write.operations for write in r.node.submitted] == [()]


async def test_each_key_counts_for_the_rate_of_its_token(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        r.writer.add_token("slow", Permission.WRITE, requests_per_second=5)
        reply = await post(r, puts(100), token="slow")
        written = len(await versions(r))
    assert 5 <= written < 20  # the rate goes on during a pause of this process
    assert codes(reply) == [""] * written + ["rate_limited"] * (100 - written)
    assert reply.headers["retry-after"] == "1"


@pytest.mark.long
async def test_token_has_a_share_of_the_open_batches(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        r.writer.add_token("other", Permission.WRITE)
        r.node.gate = trio.Event()
        statuses: list[int] = []

        async def send(token: str, count: int) -> None:
            statuses.append((await post(r, puts(count), token=token)).status)

        async with trio.open_nursery() as nursery:
            for _ in range(9):
                nursery.start_soon(send, WRITER, BATCH_OPERATIONS_MAX)
            await until(lambda: statuses == [429])
            nursery.start_soon(send, "other", BATCH_OPERATIONS_MAX)
            await until(lambda: len(r.node_port._requests) == 9)
            r.node.gate.set()
        await send(WRITER, BATCH_OPERATIONS_MAX)
    assert Counter(statuses) == {200: 10, 429: 1}


async def test_batch_limits_its_open_writes(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        open_counts = []

        def answer(write: SubmitWrite) -> Outcome:
            open_counts.append(len(r.node_port._requests))
            return not_applied("quota_exceeded", "full")

        r.node.answer = answer
        assert codes(await post(r, puts(300))) == ["quota_exceeded"] * 300
    assert max(open_counts) == HTTP_PIPELINED_WRITES_MAX


async def test_batch_has_the_order_and_the_headers_of_other_writes(short_tmp_path: Path) -> None:
    body = json.dumps([put("a", "1")]).encode()
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        await wire.send(
            request("PUT", "/v1/words/a", b"0")
            + request("POST", BY_TITLE, body, headers={"KV-Acknowledge": "all"})
            + request("GET", "/v1/words/a")
        )
        assert [(await wire.reply()).body for _ in range(3)][-1] == b"1"
        assert r.node.submitted[-1].acknowledge is Acknowledge.ALL


async def test_invalid_request_writes_nothing(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        bodies: list[object] = [[], {}, puts(BATCH_OPERATIONS_MAX + 1)]
        for operations in bodies:
            assert (await post(r, operations)).code == "bad_request"
        assert (await post(r, puts(1, "v" * BATCH_BODY_BYTES_MAX))).status == 413
        assert (await post(r, puts(1), token=READER)).status == 403
        assert (await post(r, puts(1), f"{BY_ID}&prefix=a")).code == "bad_query"
        body = json.dumps(puts(1)).encode()
        assert (await r.ask("POST", BY_ID, body, headers={"If-Match": "*"})).status == 400
        assert (await r.ask("DELETE", BY_ID)).status == 405
        assert r.node.submitted == []


async def test_keys_are_refused_while_the_node_process_is_down(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path, node_runs=False) as r:
        assert codes(await post(r, puts(10, "v" * 30_000))) == ["node_unavailable"] * 10
        assert (await post(r, puts(1), BY_TITLE)).code == "node_unavailable"


async def test_audit_log_has_the_outcome_of_each_key(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path, audit=AuditSettings(keys="writes")) as r:
        reply = await post(r, [put("a"), put("b", if_exists=True), {"op": "delete", "key": "c"}])
        lines = await logged(r, short_tmp_path / "audit.log", 3)
    assert list(map(summary, lines)) == [
        ("key.put", "a", "done", 200),
        ("key.put", "b", "refused", 412),
        ("key.delete", "c", "done", 200),
    ]
    assert [line.get("version") for line in lines] == [
        result.get("version") for result in reply.json["results"]
    ]
