"""Bulk requests in Cloudflare's REST API."""

import json
import time
from collections import Counter
from functools import partial
from itertools import islice, product
from pathlib import Path
from typing import Any

import httpx
import pytest
import trio
import trio.testing

from kvp2p.core.data.operations import Ending, Outcome, Put, refused, unknown
from kvp2p.core.errors import RequestError, StoreError
from kvp2p.core.limits import VALUE_BYTES_MAX
from kvp2p.http.api.cloudflare_rest.bulk import _put_of, checked_operations, split_array
from kvp2p.http.api.cloudflare_rest.call import BulkBodyMemory
from kvp2p.http.uploads import LargeWriteQueue
from kvp2p.runtime.cache.value_stream import ValueStream
from kvp2p.runtime.ipc.messages import LocalOutcome, SubmitWrite
from kvp2p.schema.error_statuses import unknown_outcome_text
from tests.http.api.cloudflare_rest.rig import NAMESPACE, Rest, in_parts, serving_rest
from tests.http.gateway.large_values import receive_row
from tests.http.gateway.rig import request
from tests.waiting import until


def value_of(rest: Rest, key: str) -> bytes | None:
    return rest.replica.get(bytes(NAMESPACE), key)


async def put_one(rest: Rest, key: str, value: str) -> None:
    await rest.result("PUT", f"{rest.here}/bulk", json=[{"key": key, "value": value}])


async def test_bulk_put_stores_every_kind_of_item_in_one_write(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path) as rest:
        items = [
            {"key": "b1", "value": "v1"},
            {
                "key": "b2",
                "value": "dj\r\nI=\n",
                "base64": True,
                "expiration_ttl": 120.0,
                "metadata": {"a": 1},
            },
            {
                "key": "b/3",
                "value": "é\ud800",
                "expiration": time.time() + 3_600.5,
                "base64": False,
                "expiration_ttl": None,
            },
            {"key": "\0\n", "value": "\0\n", "metadata": "\ud800"},
        ]
        stored = await rest.result("PUT", f"{rest.here}/bulk", content=json.dumps(items).encode())
        assert stored == {"successful_key_count": 4, "unsuccessful_keys": []}
        assert [value_of(rest, key) for key in ("b1", "b2", "b/3")] == [
            b"v1",
            b"v2",
            "é\ufffd".encode(),
        ]
        assert value_of(rest, "\0\n") == b"\0\n"
        assert await rest.result("GET", f"{rest.here}/metadata/b2") == {"a": 1}
        assert await rest.result("GET", f"{rest.here}/metadata/%00%0A") == "\ud800", (
            "JSON may contain half a surrogate pair"
        )
        assert len(rest.node.submitted) == 1


async def test_last_of_several_items_with_the_same_key_counts(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path) as rest:
        items = [
            {"key": "k", "value": "1"},
            {"key": "other", "value": "x"},
            {"key": "k", "value": "2"},
        ]
        stored = await rest.result("PUT", f"{rest.here}/bulk", json=items)
        assert stored["successful_key_count"] == 2
        assert value_of(rest, "k") == b"2"


async def test_both_routes_of_bulk_delete_accept_missing_keys(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path) as rest:
        for method, path in (("DELETE", "bulk"), ("POST", "bulk/delete")):
            rest.put(b"b1", b"v")
            removed = await rest.result(method, f"{rest.here}/{path}", json=["b1", "nope"])
            assert removed == {"successful_key_count": 2, "unsuccessful_keys": []}
            assert value_of(rest, "b1") is None


async def test_large_bulk_put_becomes_several_writes_and_large_values_become_chunks(
    short_tmp_path: Path,
) -> None:
    async with serving_rest(short_tmp_path) as rest:
        items = [{"key": f"k{number}", "value": "x" * 30_000} for number in range(20)]
        items.insert(3, {"key": "large", "value": "y" * 300_000})
        stored = await rest.result("PUT", f"{rest.here}/bulk", json=items)
        assert stored == {"successful_key_count": 21, "unsuccessful_keys": []}
        assert value_of(rest, "large") == b"y" * 300_000
        assert value_of(rest, "k19") == b"x" * 30_000
        assert len(rest.node.submitted) == 4
        assert len(rest.node.staged) == 2


@pytest.mark.slow
async def test_bulk_put_that_fails_in_part_is_an_error_that_lists_the_keys(
    short_tmp_path: Path,
) -> None:
    async with serving_rest(short_tmp_path) as rest:
        items = [{"key": f"k{number}", "value": "x" * 30_000} for number in range(15)]

        def fail_the_second(write: SubmitWrite) -> Outcome:
            if len(rest.node.submitted) > 1:
                return unknown("the link has ended")
            return rest.writer.write(*write.operations)

        rest.node.answer = fail_the_second
        response = await rest.client.put(f"{rest.here}/bulk", json=items)
        assert (response.status_code, response.headers["x-should-retry"]) == (504, "false")
        (error,), stored = response.json()["errors"], response.json()["result"]
        assert unknown_outcome_text("the link has ended") in error["message"]
        assert stored["successful_key_count"] == 7
        assert stored["unsuccessful_keys"] == [f"k{number}" for number in range(7, 15)]
        assert len(rest.node.submitted) == 2

        rest.node.answer = lambda _: refused("no_leader", "no node leads")
        assert await rest.refusal("PUT", f"{rest.here}/bulk", json=items) == (
            503,
            10001,
            "put: 'no node leads'",
        )


async def test_two_writes_of_many_keys_overlap_and_none_is_sent_after_a_failure(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvp2p.http.write_groups.OPS_PER_WRITE_MAX", 100)
    async with serving_rest(short_tmp_path) as rest:
        keys = [f"k{number}" for number in range(400)]
        items = [{"key": key, "value": "v"} for key in keys]
        node = rest.node
        node.answer = lambda _: None

        async def answer_two(*outcomes: Outcome) -> None:
            await until(lambda: len(node.submitted) == 2)
            for write, outcome in zip(node.submitted, outcomes, strict=True):
                await node._send(node._streams[0], LocalOutcome(write.request, outcome))
                await trio.testing.wait_all_tasks_blocked()

        async def put(*outcomes: Outcome) -> Any:
            node.submitted.clear()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(answer_two, *outcomes)
                response = await rest.client.put(f"{rest.here}/bulk", json=items)
            assert len(node.submitted) == 2
            return response.json()

        refusal = refused("overloaded", "the queue is full")
        assert (await put(refusal, Outcome(Ending.ACKED)))["result"] == {
            "successful_key_count": 100,
            "unsuccessful_keys": keys[:100] + keys[200:],
        }
        (error,) = (await put(refusal, unknown("the link has ended")))["errors"]
        assert unknown_outcome_text("the link has ended") in error["message"]


@pytest.mark.slow
async def test_bulk_put_ends_after_the_current_write_if_the_client_disconnects(
    short_tmp_path: Path,
) -> None:
    async with serving_rest(short_tmp_path) as rest:
        items = [{"key": f"k{number}", "value": "x" * 30_000} for number in range(15)]
        rest.node.gate = trio.Event()
        with trio.move_on_after(30) as request_scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(lambda: rest.client.put(f"{rest.here}/bulk", json=items))
                await until(lambda: len(rest.node.submitted) == 1)
                request_scope.cancel()
        await trio.testing.wait_all_tasks_blocked(0.01)  # the server notices the disconnect
        rest.node.gate.set()
        await put_one(rest, "later", "v")
        assert len(rest.node.submitted) == 2, "one write of the bulk put, and the later put"
        assert (value_of(rest, "k0") is None, value_of(rest, "k14")) == (False, None)


@pytest.mark.slow
async def test_waiting_large_value_is_not_written_if_its_client_disconnects(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    large_writes = LargeWriteQueue(VALUE_BYTES_MAX)
    monkeypatch.setattr(
        "kvp2p.http.api.cloudflare_rest.value_writer.LargeWriteQueue", lambda _: large_writes
    )
    async with serving_rest(short_tmp_path) as rest:
        body = json.dumps([{"key": "k", "value": "x" * 100_000}]).encode()
        assert large_writes.start(VALUE_BYTES_MAX), "this write makes the value wait"
        async with rest.wire() as wire:
            # The header must not hide the disconnect from hypercorn.
            upgrade = {"Connection": "Upgrade", "Upgrade": "h2c"}
            put = request("PUT", f"{rest.here}/bulk", body, token=rest.token, headers=upgrade)
            await wire.send(put)
            await until(lambda: bool(large_writes._small))
        await until(lambda: not large_writes._small)
        large_writes.finish(VALUE_BYTES_MAX)
        await put_one(rest, "later", "v")
        assert len(rest.node.submitted) == 1


@pytest.mark.slow
async def test_slow_bulk_put_gets_408_even_if_no_part_is_late(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvp2p.http.api.cloudflare_rest.call.HTTP_BODY_TIMEOUT_SECONDS", 1)
    async with (
        serving_rest(short_tmp_path) as rest,
        rest.wire() as wire,
        trio.open_nursery() as nursery,
    ):

        async def drip() -> None:
            while True:
                await wire.send(b" ")
                await trio.sleep(0.1)

        length = {"Content-Length": "1000000"}
        await wire.send(request("PUT", f"{rest.here}/bulk", token=rest.token, headers=length))
        nursery.start_soon(drip)
        assert (await wire.reply()).status == 408
        nursery.cancel_scope.cancel()


BAD_ITEMS: list[tuple[Any, int, str]] = [
    ("k", 400, 'an item must be an object: {"key": "...", "value": "..."}'),
    ({"value": "v"}, 400, "a key must be a string"),
    ({"key": "k"}, 400, "value must be a string"),
    ({"key": "k", "value": 1}, 400, "value must be a string"),
    ({"key": "k", "value": "v2=", "base64": True}, 400, "value is not valid base64"),
    ({"key": "k", "value": "djI", "base64": True}, 400, "value is not valid base64"),
    ({"key": "k", "value": "__8=", "base64": True}, 400, "value is not valid base64"),
    ({"key": "k", "value": "djI=", "base64": "false"}, 400, "base64 must be true or false"),
    ({"key": "k", "value": "djI=", "base64": 1}, 400, "base64 must be true or false"),
    ({"key": "k", "value": "djI=", "base64": [0]}, 400, "base64 must be true or false"),
    ({"key": "", "value": "v"}, 400, "Key names must not be empty"),
    ({"key": "\ud800", "value": "v"}, 400, "Could not URL-decode key name"),
    (
        {"key": "k" * 513, "value": "v"},
        414,
        "UTF-8 encoded length of 513 exceeds key length limit of 512.",
    ),
    (
        {"key": "k", "value": "v", "metadata": "x" * 1_023},
        413,
        "Metadata length of 1025 exceeds limit of 1024.",
    ),
    (
        {"key": "k", "value": "v", "expiration_ttl": 30},
        400,
        "Invalid expiration_ttl of 30. Expiration TTL must be at least 60.",
    ),
    (
        {"key": "k", "value": "v", "expiration": 1_000},
        400,
        (
            "Invalid expiration of 1000. Please specify integer greater than "
            "the current number of seconds since the UNIX epoch."
        ),
    ),
    (
        {"key": "k", "value": "v" * (VALUE_BYTES_MAX + 1)},
        413,
        f"Value length of {VALUE_BYTES_MAX + 1} exceeds limit of {VALUE_BYTES_MAX}.",
    ),
]


@pytest.mark.long
async def test_one_invalid_item_rejects_the_whole_request_and_the_error_has_its_number(
    short_tmp_path: Path,
) -> None:
    async with serving_rest(short_tmp_path) as rest:
        for item, status, text in BAD_ITEMS:
            body = json.dumps([{"key": "first", "value": "v"}, item]).encode()
            refusal = await rest.refusal("PUT", f"{rest.here}/bulk", content=body)
            assert (refusal[0], refusal[2]) == (status, f"put: 'Item 2: {text}'")
        not_an_array = (400, 10001, "put: 'The body must be a JSON array'")
        for body in (
            b"",
            b"{}",
            b"[",
            b"[1,]",
            b"[,]",
            b'["a" "b"]',
            b"[]]",
            b"[}",
            b'["',
            b'[{"key":"k","value":"v"}',
            b'[{"key":"k","value":"v","more":[%b]}]' % b",".join([b"[]"] * 5_000),
        ):
            refusal = await rest.refusal("PUT", f"{rest.here}/bulk", content=body)
            assert refusal[:2] == not_an_array[:2], body
        many = [{"key": str(number), "value": ""} for number in range(10_001)]
        text = "put: 'You can send a maximum of 10000 keys'"
        assert await rest.refusal("PUT", f"{rest.here}/bulk", json=many) == (400, 10001, text)
        names = [item["key"] for item in many]
        for method, path in (("DELETE", "bulk"), ("POST", "bulk/delete")):
            refusal = await rest.refusal(method, f"{rest.here}/{path}", json=names)
            assert refusal == (400, 10001, text.replace("put", "remove key"))
        assert (await rest.refusal("DELETE", f"{rest.here}/bulk", json=[1]))[2] == (
            "remove key: 'Item 1: a key must be a string'"
        )
        assert rest.node.submitted == []
        assert await rest.result("PUT", f"{rest.here}/bulk", json=many[1:]) == {
            "successful_key_count": 10_000,
            "unsuccessful_keys": [],
        }


@pytest.mark.exhaustive
@pytest.mark.deadline_s(300)
async def test_invalid_body_of_100_mb_writes_nothing_and_does_not_block_other_requests(
    short_tmp_path: Path,
) -> None:
    item = json.dumps({"key": "%05d", "value": "x" * 20_000}).encode() + b","
    items = [item.replace(b"%05d", b"%05d" % number) for number in range(5_000)]
    async with serving_rest(short_tmp_path) as rest:
        waits: list[float] = []

        async def read_beside() -> None:
            while True:
                began = time.process_time()
                assert (await rest.client.get("/healthz")).status_code == 200
                waits.append(time.process_time() - began)
                await trio.sleep(0.02)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(read_beside)
            body = in_parts(b"[", *items, b'{"key":"last","value":"v"')
            refusal = await rest.refusal("PUT", f"{rest.here}/bulk", content=body)
            nursery.cancel_scope.cancel()
        assert refusal == (400, 10001, "put: 'The body must be a JSON array'")
        assert rest.node.submitted == []
        assert sorted(waits)[len(waits) // 2] < 0.5


async def test_bulk_body_over_the_limit_is_413(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvp2p.http.api.cloudflare_rest.bulk.BULK_BODY_BYTES_MAX", 1_000_000)
    async with serving_rest(short_tmp_path) as rest:
        body = in_parts(b"[", bytes(1_000_000))
        assert (await rest.refusal("PUT", f"{rest.here}/bulk", content=body))[0] == 413


def test_memory_for_bulk_bodies_is_limited_over_all_requests() -> None:
    memory = BulkBodyMemory(10)
    with memory.reserving() as reserve, memory.reserving() as reserve_other:
        reserve(6)
        with pytest.raises(RequestError, match="too many bulk requests"):
            reserve_other(5)
        reserve_other(4)
    with memory.reserving() as reserve:
        reserve(10)


def test_array_is_split_into_its_items_whatever_they_contain() -> None:
    items: list[Any] = ["a,]", {"b": [1, {"c": '\\"]'}]}, [], 5, None, "\\"]
    for text in (
        json.dumps(items),
        json.dumps(items, indent=2),
        " \n" + json.dumps(items) + "\r\n",
    ):
        body = text.encode()
        places = [place for place in split_array(body) if place is not None]
        assert [json.loads(body[begin:end]) for begin, end in places] == items
    assert list(split_array(b" [ ] ")) == []


PARSE_PUT = partial(_put_of, NAMESPACE, 0)
# Texts that look like the end of an item, and texts that msgspec and json might read differently.
UNUSUAL_ITEMS = (
    rb'{"key":"a","value":"},{","metadata":[{"key":1},{"key":2},{"value":"\"},{\"key"}]}',
    rb'{"key":"b","value":"\ud800"}',
    rb'{"key":"c","value":"v","other":1}',
    rb'{"value":"dg==","base64":true,"key":"d","expiration_ttl":1.2e2}',
    rb'{"key":"e","value":"","metadata":[-0,-0.0,1e22,0.1,1E-400,123456789012345678901234567890]}',
    rb'{"key":"x","key":"f","value":"\u00e9\ud83d\ude00","metadata":{"a":1,"b":2,"a":3}}',
    b'{"key":"g","value":"%b"}' % (b"v" * 1_000),
)


def no_memory(_: int) -> None:
    raise RequestError("overloaded", "no memory")


@pytest.fixture
def short_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvp2p.http.api.cloudflare_rest.bulk._RUN_BYTES_MIN", 40)
    monkeypatch.setattr("kvp2p.http.api.cloudflare_rest.bulk._RUN_BYTES_MAX", 200)


@pytest.mark.usefixtures("short_runs")
async def test_items_that_are_parsed_in_runs_equal_those_that_are_parsed_alone() -> None:
    usual = [b'{"key":"%d","value":"%d"}' % (number % 9, number) for number in range(12)]
    for unusual, at, comma in product(UNUSUAL_ITEMS, range(13), (b",", b" ,\n ")):
        items = [*usual[:at], unusual, *usual[at:]]
        expected = {put.key: put for put in (PARSE_PUT(json.loads(item)) for item in items)}
        for reserve in (lambda _: None, no_memory):
            body = bytearray(b" [%b] " % comma.join(items))
            assert Counter((await checked_operations(body, PARSE_PUT, reserve))[1]) == Counter(
                expected.values()
            )


@pytest.mark.usefixtures("short_runs")
async def test_error_after_several_runs_has_its_text_and_the_number_of_its_item() -> None:
    for count in range(1, 20):
        start = b"[" + b'{"key":"k","value":"v"},' * count
        for end, text in (
            (b'{"key":"","value":"v"}]', f"Item {count + 1}: Key names must not be empty"),
            (b"]", "must be a JSON array"),
            (b'{"key":"k","value":"v"}]]', "must be a JSON array"),
            (b'{"key":"k","value":"\xff"}]', "must be a JSON array"),
            (b'{"key":"k","value":"v","metadata":1e999}]', "must be a JSON array"),
        ):
            with pytest.raises(RequestError, match=text):
                await checked_operations(bytearray(start + end), PARSE_PUT, no_memory)


async def test_items_are_parsed_once_only_if_there_is_memory_for_their_operations() -> None:
    body = bytearray(b'[{"key":"k","value":"v"}]')
    reserved: list[int] = []
    parsed: list[object] = []

    def parse(item: object) -> Put:
        parsed.append(item)
        return PARSE_PUT(item)

    list((await checked_operations(body, parse, reserved.append))[1])
    assert (reserved, len(parsed)) == ([len(body)], 1)
    list((await checked_operations(body, parse, no_memory))[1])
    assert len(parsed) == 3


def test_item_with_too_many_parts_is_refused_before_its_end_is_read() -> None:
    body = b'[{"key":"k","value":"v","metadata":[' + b"{}," * 1_000_000
    with pytest.raises(RequestError, match="Its metadata may have 1024 bytes"):
        list(islice(split_array(body), 3))


@pytest.mark.slow
async def test_check_of_a_bulk_write_stops_when_its_client_leaves(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun, ended = trio.Event(), trio.Event()

    async def check_for_ever(*_: object) -> None:
        begun.set()
        try:
            await trio.sleep_forever()
        finally:
            ended.set()

    monkeypatch.setattr("kvp2p.http.api.cloudflare_rest.bulk.checked_operations", check_for_ever)
    async with serving_rest(short_tmp_path) as rest:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(rest.client.put, f"{rest.here}/bulk", json=[]))
            await begun.wait()
            nursery.cancel_scope.cancel()
        await ended.wait()


def test_splitting_an_unterminated_string_takes_linear_time() -> None:
    body = b'["' + b'\\"' * 2_000_000
    began = time.process_time()
    with pytest.raises(ValueError, match="does not end"):
        list(split_array(body))
    assert time.process_time() - began < 2


@pytest.mark.slow
async def test_bulk_get_returns_values_with_metadata_and_expiry_and_null_for_missing_keys(
    short_tmp_path: Path,
) -> None:
    async with serving_rest(short_tmp_path) as rest:
        expires_at = int(time.time()) + 3_600
        rest.put(b"q1", b'{"n":1}', b'{"a":1}', expires_at)
        rest.put(b"q2", b"0")
        path = f"{rest.here}/bulk/get"
        assert await rest.result("POST", path, json={"keys": ["q1", "no"]}) == {
            "values": {"q1": '{"n":1}', "no": None}
        }
        asked = {"keys": ["q1", "q2", "no"], "type": "json", "withMetadata": True}
        assert await rest.result("POST", path, json=asked) == {
            "values": {
                "q1": {"value": {"n": 1}, "metadata": {"a": 1}, "expiration": expires_at},
                "q2": {"value": 0, "metadata": None},
                "no": None,
            }
        }
        rest.put(b"mark", b'\xef\xbb\xbf"a\xffb"')
        assert await rest.result("POST", path, json={"keys": ["mark"], "type": "json"}) == {
            "values": {"mark": "a\ufffdb"}
        }
        large = "é" * 200_000
        await put_one(rest, "large", large)
        assert await rest.result("POST", path, json={"keys": ["large"]}) == {
            "values": {"large": large}
        }


@pytest.mark.long
async def test_invalid_bulk_get_gets_cloudflares_error_text(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path) as rest:
        rest.put(b"binary", b"\xff\xfe")
        rest.put(b"text", b"no json")
        asked: list[tuple[Any, str]] = [
            (
                {"keys": [str(number) for number in range(101)]},
                "You can request a maximum of 100 keys",
            ),
            ({"keys": []}, "You must request a minimum of 1 key"),
            ({"keys": ["text"], "withMetadata": "false"}, "withMetadata must be true or false"),
            (
                {"keys": ["k"], "type": "stream"},
                '"stream" is not a valid type. Use "json" or "text"',
            ),
            (
                {"keys": ["binary"]},
                "At least one of the requested keys corresponds to a non-text value",
            ),
            (
                {"keys": ["text"], "type": "json"},
                "At least one of the requested keys corresponds to a non-json value",
            ),
        ]
        for body, text in asked:
            refusal = await rest.refusal("POST", f"{rest.here}/bulk/get", json=body)
            assert refusal == (400, 10029, f"bulk get keys: '{text}'")
        for number in range(2):
            await put_one(rest, f"half {number}", "x" * (VALUE_BYTES_MAX // 2 + number))
        refusal = await rest.refusal(
            "POST", f"{rest.here}/bulk/get", json={"keys": ["half 0", "half 1"]}
        )
        assert refusal == (
            413,
            10022,
            "bulk get keys: 'Total size of request exceeds the limit of 25MB'",
        )


@pytest.mark.slow
async def test_bulk_get_of_a_value_that_is_still_arriving_gets_503_and_not_null(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvp2p.store.reads.arriving_values.ARRIVING_WAIT_SECONDS", 0.01)
    async with serving_rest(short_tmp_path) as rest:
        receive_row(rest.writer, NAMESPACE)
        answer = await rest.client.post(f"{rest.here}/bulk/get", json={"keys": ["big"]})
        assert (answer.status_code, answer.headers["retry-after"]) == (503, "1")


async def test_bulk_get_that_cannot_be_completed_ends_its_connection(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(_stream: object) -> bytes:
        raise StoreError("the value is damaged")

    async with serving_rest(short_tmp_path) as rest:
        keys = ["a", "b", "c"]
        for key in keys:
            rest.writer.write(Put(NAMESPACE, key.encode(), b"x" * 30_000))
        monkeypatch.setattr(ValueStream, "read_ahead", lambda _: None)  # so the head is sent
        monkeypatch.setattr(ValueStream, "next_chunk", fail)
        with trio.fail_after(30), pytest.raises((httpx.RemoteProtocolError, httpx.ReadError)):
            await rest.client.post(f"{rest.here}/bulk/get", json={"keys": keys})
