"""OFREP at a gateway: answers, permissions, ETags, events and limits."""

import json
import select
import time
import weakref
from base64 import urlsafe_b64decode, urlsafe_b64encode
from contextlib import AsyncExitStack
from hashlib import blake2b
from operator import xor
from pathlib import Path

import pytest
import trio

from kvp2p.core.data.operations import Delete, Put
from kvp2p.core.data.system_rows import Permission, StoredNamespace, encode_namespace, hash_token
from kvp2p.core.ids import SYSTEM_NAMESPACE, NamespaceId
from kvp2p.http.gateway import server
from kvp2p.http.gateway.flags import evaluation, ofrep
from kvp2p.runtime.config import HttpSettings
from kvp2p.runtime.secret_hiding import hide_secrets
from kvp2p.runtime.tokens.url_tokens import stream_token
from tests.core.data.samples import flag
from tests.http.flags.rig import ALL, BROWSER, HOSTILE, evaluate, flags_rig
from tests.http.gateway.event_streams import EventStream
from tests.http.gateway.rig import (
    ACCOUNT,
    NAMESPACE,
    OTHER_NAMESPACE,
    READER,
    RESTRICTED,
    WRITER,
    Reply,
    request,
)
from tests.waiting import until


def stream_path(reply: Reply) -> str:
    return str(reply.json["eventStreams"][0]["endpoint"]["requestUri"])


async def test_flag_is_evaluated_for_its_context_and_follows_writes(short_tmp_path: Path) -> None:
    async with flags_rig(short_tmp_path) as r:
        assert (await evaluate(r, "/web/staff", {"email": "a@secret.example"})).json == {
            "key": "web/staff",
            "value": True,
            "variant": "on",
            "reason": "TARGETING_MATCH",
            "metadata": {},
        }
        assert (await evaluate(r, "/web%2Fstaff", token=READER)).json["value"] is False
        r.writer.put(b"web/staff", b"5")
        assert (await evaluate(r, "/web/staff")).json["value"] == 5
        r.writer.write(Delete(NAMESPACE, b"web/staff"))
        r.writer.put(b"expired", b"5", expires_at=1_000)
        for path in ("/web/staff", "/expired"):
            missing = await evaluate(r, path)
            assert (missing.status, missing.json["errorCode"]) == (404, "FLAG_NOT_FOUND")
        (old,) = (await evaluate(r)).json["flags"]
        assert (old["errorCode"], "secret" in str(old)) == ("PARSE_ERROR", False)


async def test_invalid_context_is_refused_in_the_form_of_ofrep(short_tmp_path: Path) -> None:
    bodies = (b"{", b"[]", b'{"context":1}', b"[" * 8_000, b"{}".ljust(8_193), b'{"a":"\xff"}')
    async with flags_rig(short_tmp_path) as r:
        for body in (
            *bodies,
            b'{"context":{"targetingKey":5}}',
            b'{"a":NaN}',
            b"{} {}",
            b"9" * 5_000,
        ):
            for path in (ALL, f"{ALL}/web/staff"):
                reply = await r.ask("POST", path, body)
                assert (reply.status, reply.json["errorCode"]) == (400, "INVALID_CONTEXT")
        assert (await evaluate(r, "", {"email": 10**400, "$flagd": 1})).status == 200


@pytest.mark.parametrize(
    ("condition", "context", "value"),
    [
        ({"===": [{"var": "x"}, "1d"]}, {"x": "24h"}, False),
        ({">": [{"var": "x.length"}, 0]}, {"x": ["a"]}, True),
        ({"var": "x"}, {"x": 1, "name": "Ann \ud83d"}, True),
        ({"fractional": [[True]]}, {"targetingKey": "Ann \ud83d"}, True),
        ({"some": [{"var": "x"}, {"ends_with": [{"var": ""}, "😀"]}]}, {"x": ["a😀"]}, True),
    ],
)
async def test_rule_has_the_result_of_flagd(
    short_tmp_path: Path, condition: object, context: object, value: object
) -> None:
    async with flags_rig(short_tmp_path) as r:
        r.writer.put(b"k", flag({"if": [condition, "on"]}))
        assert (await evaluate(r, "/k", context)).json.get("value") is value


async def test_deleted_flag_leaves_the_memory_of_the_gateway(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    alive: weakref.WeakSet[object] = weakref.WeakSet()

    class CountedFlag(evaluation.Flag):
        def __init__(self, key: bytes, value: bytes) -> None:
            super().__init__(key, value)
            alive.add(self)

    monkeypatch.setattr(evaluation, "Flag", CountedFlag)
    monkeypatch.setattr(evaluation, "FLAGS_CACHED_SECONDS", 0.0)
    monkeypatch.setattr(server, "TICK_SECONDS", 0.02)
    async with flags_rig(short_tmp_path) as r:
        assert (await evaluate(r, "/web/staff")).status == 200
        r.writer.write(Delete(NAMESPACE, b"web/staff"))
        await until(lambda: not alive)


async def test_path_needs_no_namespace_if_the_token_has_one_of_flags(short_tmp_path: Path) -> None:
    short = "/ofrep/v1/evaluate/flags"
    async with flags_rig(short_tmp_path) as r, await r.connect() as wire:
        r.writer.add_token("api", Permission.EVALUATE, prefixes=(b"api/",))
        for token, status in ((BROWSER, 200), ("api", 403), (WRITER, 403), (None, 401)):
            assert (await r.ask("POST", f"{short}/web%2Fstaff", token=token)).status == status
        everything = await r.ask("POST", short, token=BROWSER)
        assert everything.json["flags"] == (await evaluate(r)).json["flags"]
        await wire.send(request("GET", stream_path(everything), token=None))
        stream = EventStream(wire, (await wire.reply(is_head=True)).headers)
        assert (await stream.next()).data["type"] == "refetchEvaluation"
        second = StoredNamespace(OTHER_NAMESPACE, ACCOUNT, "other", 1, has_flags=True)
        r.writer.write(Put(SYSTEM_NAMESPACE, *encode_namespace(second)))
        unclear = await r.ask("POST", f"{short}/web/staff", token=BROWSER)
        assert (unclear.status, "exactly one" in unclear.json["errorDetails"]) == (400, True)
        assert (await r.ask("POST", f"{short}/web/staff", token=RESTRICTED)).status == 200


async def test_token_evaluates_only_flags_with_its_prefixes(short_tmp_path: Path) -> None:
    async with flags_rig(short_tmp_path) as r:
        r.writer.add_token("web", Permission.EVALUATE, prefixes=(b"web/", b"web/s"))
        listed = (await evaluate(r, token="web")).json["flags"]
        assert [flag["key"] for flag in listed] == ["web/staff"]
        assert (await evaluate(r, "/web/staff", token="web")).status == 200
        for token, status in (("web", 403), (WRITER, 403), (None, 401)):
            assert (await evaluate(r, "/old", token=token)).status == status
        other = await r.ask("POST", ALL.replace("words", "other"), token=BROWSER)
        assert "not a namespace of flags" in other.json["errorDetails"]


async def test_etag_holds_until_a_write_or_the_context_changes_an_answer(
    short_tmp_path: Path,
) -> None:
    async with flags_rig(short_tmp_path) as r:
        known = {"If-None-Match": (await evaluate(r)).headers["etag"]}
        assert (await evaluate(r, "", {"email": "a@b"}, headers=known)).status == 304
        assert (await evaluate(r, "", {"email": "@secret.example"}, headers=known)).status == 200
        r.writer.put(b"new", b"1")
        assert (await evaluate(r, headers=known)).status == 200


async def test_stream_names_only_versions_and_ends_with_its_token(short_tmp_path: Path) -> None:
    async with flags_rig(short_tmp_path) as r, await r.connect() as wire:
        began = time.monotonic()
        await wire.send(request("GET", stream_path(await evaluate(r)), token=None))
        stream = EventStream(wire, (await wire.reply(is_head=True)).headers)
        assert (await stream.next()).data["type"] == "refetchEvaluation"
        versions = [r.writer.put(b"k", value) for value in (b"1", b"2")]
        assert (await stream.next()).data == {"type": "refetchEvaluation", "etag": versions[1]}
        assert time.monotonic() - began > 0.05, "the web provider needs this pause"
        r.writer.revoke(BROWSER)
        assert await stream.summaries(1) == ["end unauthorized"]


@pytest.mark.parametrize("token", [BROWSER, RESTRICTED])
async def test_stream_follows_its_title_if_its_token_permits(
    short_tmp_path: Path, token: str
) -> None:
    async with flags_rig(short_tmp_path) as r, await r.connect() as wire:
        marked = StoredNamespace(OTHER_NAMESPACE, ACCOUNT, "other", 1, has_flags=True)
        r.writer.write(Put(SYSTEM_NAMESPACE, *encode_namespace(marked)))
        path = stream_path(await evaluate(r, token=token))
        await wire.send(request("GET", path, token=None))
        stream = EventStream(wire, (await wire.reply(is_head=True)).headers)
        await stream.next()
        r.writer.swap_titles()
        event = await stream.next()
        if token == RESTRICTED:
            assert event.summary == "end namespace_not_found"
        else:
            with r.writer.store.read() as txn:
                assert event.data == {"type": "refetchEvaluation", "etag": txn.position.hex()}
        assert (await r.ask("GET", path.replace("/words/", "/other/"), token=None)).status == 404


async def test_stream_is_silent_about_keys_outside_its_prefixes(short_tmp_path: Path) -> None:
    async with flags_rig(short_tmp_path) as r, await r.connect() as wire:
        r.writer.add_token("two", Permission.EVALUATE, prefixes=(b"a/", b"b/"))
        await wire.send(request("GET", stream_path(await evaluate(r, token="two")), token=None))
        stream = EventStream(wire, (await wire.reply(is_head=True)).headers)
        await stream.next()
        own, _ = (r.writer.put(key, b"1") for key in (b"b/1", b"secret"))
        assert (await stream.next()).data["etag"] == own


async def test_streams_leave_places_for_the_evaluations_that_follow(short_tmp_path: Path) -> None:
    async with (
        flags_rig(short_tmp_path, HttpSettings(connections_max=16)) as r,
        AsyncExitStack() as stack,
    ):
        opening, statuses = request("GET", stream_path(await evaluate(r)), token=None), []
        for _ in range(8):
            wire = await stack.enter_async_context(await r.connect())
            await wire.send(opening)
            statuses.append((await wire.reply(is_head=True)).status)
        assert statuses == [200] * 4 + [429] * 4
        assert (await evaluate(r, f"?flagConfigEtag={'7' * 40}")).status == 200


async def test_stream_token_opens_nothing_but_its_stream(short_tmp_path: Path) -> None:
    async with flags_rig(short_tmp_path) as r:
        reply = await evaluate(r, token=READER, headers={"X-Forwarded-Prefix": "/kv"})
        path, _, token = stream_path(reply).partition("?token=")
        assert (path, hide_secrets(token)) == (
            "/kv/flags/words/events",
            "kvf_(hidden)",
        )
        for method, target, status in (
            ("GET", f"/v1/words/old?token={token}", 403),
            ("GET", f"/v1/words?watch&token={token}", 403),
            ("POST", f"{ALL}?token={token}", 401),
            ("GET", f"/flags/other/events?token={token}", 404),
            ("GET", f"/flags/words/events?token={token[:-8]}AAAAAAAA", 401),
        ):
            assert (await r.ask(method, target, token=None)).status == status, target


async def test_stored_hash_makes_no_stream_token_and_uses_no_rate(short_tmp_path: Path) -> None:
    async with flags_rig(short_tmp_path) as r:
        r.writer.add_token("victim", Permission.EVALUATE, requests_per_second=1)
        stored, name = hash_token("victim"), blake2b(b"words", digest_size=16).digest()
        forged = [stream_token(b"Bearer " + stored, NamespaceId(name), "words")]
        for size in (24, 32):
            mask = blake2b(name, key=stored, digest_size=size, person=b"stream token").digest()
            for proof in (mask, bytes(map(xor, mask, stored, strict=False))):
                digits = urlsafe_b64encode(stored[:8] + name + proof)
                forged.append(b"kvf_" + digits.rstrip(b"="))
        for token in forged:
            reply = await r.ask("GET", f"/v1/words/old?token={token.decode()}", token=None)
            assert reply.status == 401  # a valid stream token gets 403 here
        assert (await evaluate(r, token="victim")).status == 200


async def test_stream_token_cannot_be_changed_to_another_title(short_tmp_path: Path) -> None:
    async with flags_rig(short_tmp_path) as r:
        content = urlsafe_b64decode(stream_path(await evaluate(r)).partition("kvf_")[2] + "=")
        own, other = (blake2b(title, digest_size=16).digest() for title in (b"words", b"other"))
        token = urlsafe_b64encode(content.replace(own, other)).rstrip(b"=").decode()
        reply = await r.ask("GET", f"/flags/other/events?token=kvf_{token}", token=None)
        assert reply.status == 401


async def test_evaluation_after_an_event_waits_for_its_version(short_tmp_path: Path) -> None:
    async with flags_rig(short_tmp_path) as r, await r.connect() as wire:
        r.node.gate = trio.Event()
        await wire.send(request("POST", f"{ALL}?flagConfigEtag={'7' * 40}"))
        await until(lambda: r.node.awaited)
        r.writer.put(b"late", b"1")
        r.node.gate.set()
        assert (await wire.reply()).json["flags"][0]["key"] == "late"


async def test_invalid_flag_does_not_fail_the_puts_beside_it(short_tmp_path: Path) -> None:
    async with flags_rig(short_tmp_path) as r, await r.connect() as wire:
        await wire.send(
            b"".join(request("PUT", "/v1/words/k", value) for value in (b"1", b"x", b"2"))
        )
        assert [(await wire.reply()).status for _ in range(3)] == [200, 400, 200]


@pytest.mark.long
async def test_slow_flags_let_other_requests_run_and_end_at_their_limits(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ofrep, "FLAGS_SECONDS_MAX", 0.3)
    slow, body = flag(HOSTILE["a test for each item"]), json.dumps({"context": {"x": [1] * 2_000}})
    async with flags_rig(short_tmp_path) as r, await r.connect() as wire:
        r.writer.write(*(Put(NAMESPACE, b"%d" % number, slow) for number in range(800)))
        await wire.send(request("POST", ALL, body.encode(), token=BROWSER))
        for _ in range(2):
            assert (await evaluate(r, "/web/staff")).status == 200
        assert not select.select([wire.stream.socket], [], [], 0)[0]
        assert "take over 0.3 s" in (await wire.reply()).json["errorDetails"]
        for number in range(32):
            r.writer.put(b"large%d" % number, b"1".ljust(32_768))
        assert "1048576 bytes" in (await evaluate(r)).json["errorDetails"]
