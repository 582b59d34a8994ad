"""POST of a namespace: several puts and deletes at once."""

import json
from pathlib import Path

import pytest

from kvp2p.core.data.operations import Acknowledge, unknown
from kvp2p.core.limits import ATOMIC_BODY_BYTES_MAX, ATOMIC_BYTES_MAX, ATOMIC_OPERATIONS_MAX
from tests.http.gateway.rig import READER, WRITER, Reply, Rig, request, rig

PUT = {"op": "put", "key": "a", "value": "1"}


async def post(r: Rig, *operations: object) -> Reply:
    return await r.ask("POST", "/v1/words", json.dumps(operations).encode(), token=WRITER)


async def test_atomic_write_gives_all_its_keys_one_version(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        old = r.writer.put(b"old", b"1")
        reply = await post(
            r,
            {"op": "put", "key": "a", "value": "/w==", "base64": True, "if_exists": False},
            {"op": "put", "key": "b/é", "value": "é", "metadata": [1], "expires_at": 2**40},
            {"op": "delete", "key": "old", "if_version": old},
        )
        version = reply.json["version"]
        assert (await r.ask("GET", "/v1/words")).json["keys"] == [
            {"name": "a", "version": version},
            {"name": "b/é", "version": version, "metadata": [1], "expires_at": 2**40},
        ]
        assert (await r.ask("GET", "/v1/words/a")).body == b"\xff"
        assert (await post(r, {**PUT, "if_version": version})).status == 200


async def test_failed_condition_stores_nothing(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        reply = await post(r, PUT, {"op": "delete", "key": "b", "if_exists": True})
        assert (reply.status, reply.error["applied"]) == (412, "no")
        assert "'b' does not exist" in reply.error["message"]
        assert (await r.ask("GET", "/v1/words/a")).status == 404


async def test_atomic_write_has_the_outcomes_and_the_order_of_other_writes(
    short_tmp_path: Path,
) -> None:
    body = json.dumps([PUT]).encode()
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        await wire.send(
            request("PUT", "/v1/words/a", b"0")
            + request("POST", "/v1/words", body, headers={"KV-Acknowledge": "all"})
            + request("GET", "/v1/words/a")
        )
        assert [(await wire.reply()).body for _ in range(3)][-1] == b"1"
        assert r.node.submitted[-1].acknowledge is Acknowledge.ALL
        r.node.answer = lambda _: unknown("the link has closed")
        assert (await post(r, PUT)).error["applied"] == "unknown"
        assert (await r.ask("POST", "/v1/words", body, token=READER)).status == 403


async def test_atomic_write_at_its_limits_is_stored(short_tmp_path: Path) -> None:
    value = "\0" * (ATOMIC_BYTES_MAX // ATOMIC_OPERATIONS_MAX - 3)  # six bytes each in JSON
    puts = [{"op": "put", "key": f"{n:03}", "value": value} for n in range(ATOMIC_OPERATIONS_MAX)]
    async with rig(short_tmp_path) as r:
        assert (await post(r, *puts)).status == 200
        assert (await post(r, *puts[1:], {**puts[0], "value": value + "x"})).status == 413
        assert (await post(r, *puts, PUT)).error["limit"] == ATOMIC_OPERATIONS_MAX
        assert (await r.ask("POST", "/v1/words", bytes(ATOMIC_BODY_BYTES_MAX + 1))).status == 413


@pytest.mark.long
@pytest.mark.parametrize(
    ("operation", "code"),
    [
        ("a", "bad_request"),
        ({**PUT, "op": ["put"]}, "bad_request"),
        ({**PUT, "key": "first"}, "bad_request"),
        ({**PUT, "ttl": 60}, "bad_request"),
        ({**PUT, "op": "delete"}, "bad_request"),
        ({**PUT, "value": 1}, "bad_request"),
        ({**PUT, "value": "?", "base64": True}, "bad_request"),
        ({**PUT, "key": ""}, "bad_key"),
        ({**PUT, "key": ".."}, "bad_key"),
        ({**PUT, "key": "\ud800"}, "bad_key"),
        ({**PUT, "key": "x" * 513}, "key_too_long"),
        ({**PUT, "metadata": "x" * 1023}, "metadata_too_large"),
        ({**PUT, "expires_in": 0}, "bad_expiry"),
        ({**PUT, "expires_at": True}, "bad_expiry"),
        ({**PUT, "if_version": "1"}, "bad_condition"),
        ({**PUT, "if_version": "0" * 40, "if_exists": True}, "bad_condition"),
        ({**PUT, "if_exists": "no"}, "bad_condition"),
    ],
)
async def test_error_names_the_invalid_operation(
    short_tmp_path: Path, operation: object, code: str
) -> None:
    async with rig(short_tmp_path) as r:
        reply = await post(r, {**PUT, "key": "first"}, operation)
        assert (reply.code, r.node.submitted) == (code, [])
    assert reply.error["message"].startswith("the operation at index 1: ")


async def test_invalid_body_and_headers_without_effect_are_rejected(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        for body in (b"", b"[]", b"{}", b"[", b"\xff", b"[" * 100_000):
            assert (await r.ask("POST", "/v1/words", body)).code == "bad_request"
        body = json.dumps([PUT]).encode()
        for name in ("If-Match", "KV-Expires-In"):
            assert (await r.ask("POST", "/v1/words", body, headers={name: "*"})).status == 400
        assert r.node.submitted == []


async def test_increment_returns_its_sum_to_a_token_that_may_read(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:

        async def add(**fields: object) -> Reply:
            body = json.dumps([PUT, {"op": "increment", "key": "é", **fields}]).encode()
            return await r.ask("POST", "/v1/words", body)

        assert (await add()).json["values"] == {"é": 1}
        assert (await add(by=-3)).json["values"] == {"é": -2}
        assert [(await add(by=by)).status for by in (1.5, "1", True, 2**53)] == [400] * 4
        assert (await add(by=1 - 2**53)).status == 409
        assert (await post(r, {"op": "increment", "key": "é"})).status == 403
        assert (await r.ask("GET", "/v1/words/%C3%A9")).body == b"-2"
