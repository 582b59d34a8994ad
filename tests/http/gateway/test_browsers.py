"""What browsers need of the data port: CORS, URL tokens, and lists as a tree."""

import time
from pathlib import Path
from urllib.parse import urlencode

import pytest

from kvp2p.core.data.edges import SIGNING_KEY, Enrolment
from kvp2p.core.data.operations import Delete, Put
from kvp2p.core.data.system_rows import Permission
from kvp2p.core.errors import ConfigError
from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.core.limits import LIST_ROWS_SCANNED_MAX
from kvp2p.runtime.config import HttpSettings
from kvp2p.runtime.ipc.messages import ReadinessReport
from kvp2p.runtime.secret_hiding import hide_secrets
from tests.http.gateway.event_streams import watching
from tests.http.gateway.rig import NAMESPACE, READER, WRITER, request, rig
from tests.http.gateway.tokens import set_signing_key, url_token
from tests.waiting import until

APP = "https://app.example"
SETTINGS = HttpSettings(cors_origins=(APP,))
ALLOW = "access-control-allow-origin"


@pytest.mark.parametrize(
    ("origin", "is_allowed"),
    [
        (APP, True),
        ("http://localhost:3000", False),
        ("https://app.example.evil.example", False),
        ("null", False),
    ],
)
async def test_only_named_origins_may_read_responses(
    short_tmp_path: Path, origin: str, is_allowed: bool
) -> None:
    headers, allowed = {"Origin": origin}, origin if is_allowed else None
    async with rig(short_tmp_path, SETTINGS) as r, await r.connect() as wire:
        r.writer.put(b"k", b"1")
        preflight = await r.ask("OPTIONS", "/v1/words/k", token=None, headers=headers)
        assert (preflight.status, preflight.headers.get(ALLOW)) == (
            204 if is_allowed else 403,
            allowed,
        )
        for token in (READER, None):
            reply = await wire.ask(request("GET", "/v1/words/k", token=token, headers=headers))
            assert (reply.headers.get(ALLOW), reply.headers["vary"]) == (allowed, "Origin")
        async with watching(r, headers=headers) as stream:
            assert stream.headers.get(ALLOW) == allowed


async def test_port_without_tokens_allows_no_origin(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path, SETTINGS) as r, await r.connect_to_namespace() as wire:
        for method in ("OPTIONS", "GET"):
            reply = await wire.ask(request(method, "/k", token=None, headers={"Origin": APP}))
            assert ALLOW not in reply.headers


@pytest.mark.parametrize("origin", ["*", "app.example", f"{APP}/", f"{APP}:443", APP.upper()])
def test_origin_that_no_browser_sends_is_rejected(origin: str) -> None:
    with pytest.raises(ConfigError, match="invalid origin"):
        HttpSettings(cors_origins=(origin,))


async def test_url_token_may_only_read_the_keys_with_its_prefix(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path, node_runs=False) as r:
        version = r.writer.put(b"f/a", b"1")
        token = await url_token(r)
        for method, target, status in (
            ("GET", "/v1/words/f/a?", 200),
            ("GET", "/v1/words/f%2Fa?", 200),
            ("GET", "/v1/words?prefix=f/a&", 200),
            ("GET", "/v1/words/g?", 403),
            ("GET", "/v1/words?", 403),
            ("GET", "/v1/words?watch&prefix=f&", 403),
            ("GET", "/v1/words?prefix=f/&prefix=&", 400),
            ("GET", "/v1/words/f/a?history&", 403),
            ("GET", f"/v1/words/f/a?version={version}&", 403),
            ("GET", "/v1?", 403),
            ("GET", "/v1/other/f/a?", 404),
            ("PUT", "/v1/words/f/a?", 403),
            ("DELETE", "/v1/words?prefix=f/&", 403),
            ("POST", "/v1/words?url_token&", 403),
        ):
            reply = await r.ask(method, f"{target}token={token}", token=None)
            assert reply.status == status, (method, target)
        assert (await r.ask("GET", "/v1/words/g", token=token)).status == 401


async def test_url_token_for_a_key_opens_no_longer_key(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path, node_runs=False) as r:
        for key in (b"invoice/1", b"invoice/10"):
            r.writer.put(key, b"1")
        token = await url_token(r, "&key=invoice/1")
        for target, status in (
            ("/invoice/1?", 200),
            ("/invoice%2F1?raw&", 200),
            ("/invoice/10?", 403),
            ("?key=invoice/10&", 403),
            ("?prefix=invoice/1&", 403),
            ("?watch&prefix=invoice/1&", 403),
        ):
            reply = await r.ask("GET", f"/v1/words{target}token={token}", token=None)
            assert reply.status == status, target
        for query, status in (("key=a", 200), ("key=", 400), ("key=a&prefix=", 400)):
            assert (await r.ask("POST", f"/v1/words?{query}&url_token")).status == status, query


async def test_plus_is_a_space_in_a_query_and_a_plus_in_a_path(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        for path in ("my%20docs/a%20b", "my+docs/a+b"):
            assert (await r.ask("PUT", f"/v1/words/{path}", b"1")).status == 200
        for mark, other in (" +", "+ "):
            prefix = f"my{mark}docs/"
            query = urlencode({"prefix": prefix})
            page = (await r.ask("GET", f"/v1/words?{query}")).json
            assert [key["name"] for key in page["keys"]] == [f"{prefix}a{mark}b"]
            page = (await r.ask("GET", f"/v1/words?{urlencode({'delimiter': mark})}")).json
            assert page["prefixes"] == [f"my{mark}"]
            token = (await url_token(r, f"&{query}")).replace("_", "%5F")
            async with watching(r, f"&{query}&values=True&token={token}", None) as stream:
                assert await stream.until_ready() == [f"put {prefix}a{mark}b 1"]
            foreign = urlencode({"prefix": f"my{other}docs/"})
            reply = await r.ask("GET", f"/v1/words?{foreign}&token={token}", token=None)
            assert reply.status == 403


async def test_empty_or_misplaced_prefix_gets_no_url_token(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        set_signing_key(r)
        target = "/v1/words?url_token"
        for query, body in (("&prefix=", b""), ("&key=", b""), ("", b"f/"), ("", b"prefix=f/")):
            assert (await r.ask("POST", target + query, body, token=READER)).status == 400
        for body in (b"", b"[]", b"null\n"):
            assert (await r.ask("POST", target, body, token=READER)).status == 200


async def test_url_token_cannot_be_made_without_the_secret_of_the_cluster(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r:
        assert (await r.ask("POST", "/v1/words?url_token")).code == "not_ready"
        r.writer.put(b"f/a", b"1")
        target = f"/v1/words/f/a?token={await url_token(r)}"
        reply = await r.ask("GET", target, token=None)
        assert (reply.status, reply.headers["cache-control"]) == (200, "private, no-cache")
        set_signing_key(r, b"n" * 32)
        assert (await r.ask("GET", target, token=None)).status == 401


async def test_edge_verifies_url_tokens_with_the_key_of_its_enrolment_and_creates_none(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r:
        r.writer.put(b"f/a", b"1")
        other, signing = set_signing_key(r, b"n" * 32), set_signing_key(r)
        target = f"/v1/words/f/a?token={await url_token(r)}"
        r.writer.write(Delete(SYSTEM_NAMESPACE, SIGNING_KEY))
        for known, status in ((other, 401), (signing, 200), (other, 401)):
            with r.writer.store.write() as txn:
                txn.set_enrolment(Enrolment(known.keys[-1], ()))
            r.gateway._replica.is_edge = True  # a real edge is one from the start
            assert (await r.ask("GET", target, token=None)).status == status
        refused = await r.ask("POST", "/v1/words?url_token")
        assert refused.code == "member_required"
        assert "request the token from a member" in refused.json["error"]["message"]


async def test_url_token_is_not_kept_for_the_next_request(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.writer.put(b"f/a", b"1")
        target = f"/v1/words/f/a?token={await url_token(r)}"
        for path, status in ((target, 200), (target, 200), ("/v1/words/f/a", 401)):
            assert (await wire.ask(request("GET", path, token=None))).status == status


async def test_changed_url_tokens_and_ordinary_tokens_in_the_url_are_rejected(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r:
        token = await url_token(r, "&prefix=f/long")
        changed = [token[:at] + "AB"[token[at] == "A"] + token[at + 1 :] for at in (4, 30, 94, 130)]
        for text in (*changed, token[:-4], token[4:], "kvu_", READER):
            reply = await r.ask("GET", f"/v1/words/f/long?token={text}", token=None)
            assert reply.status == 401, text
    assert token[4:26] not in hide_secrets(f"a key with {token}")


async def test_watch_ends_with_its_url_token(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        short, long = await url_token(r, "&expires_in=10"), await url_token(r, "", READER)
        async with (
            watching(r, f"&token={short}", None) as first,
            watching(r, f"&token={long}", None) as second,
        ):
            await first.until_ready()
            await second.until_ready()
            r.gateway.token_checker._wall_s = lambda: time.time() + 11
            r.writer.add_token("any change of a system row", Permission.READ)
            assert await first.summaries(1) == ["end unauthorized"]
            r.writer.put(b"k", b"1")
            assert await second.summaries(1) == ["put k"]
            r.writer.revoke(READER)
            assert await second.summaries(1) == ["end unauthorized"]


async def test_url_token_has_the_limits_of_its_parent(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        set_signing_key(r)
        soon = int(time.time()) + 100
        r.writer.add_token("soon", Permission.READ, expires_at=soon, requests_per_second=1)
        made = (await r.ask("POST", "/v1/words?url_token", token="soon")).json
        assert made["expires_at"] == soon
        target = f"/v1/words/k?token={made['token']}"
        assert 429 in [(await r.ask("GET", target, token=None)).status for _ in range(5)]
        assert (await r.ask("POST", "/v1/words?url_token", token=WRITER)).status == 403
        for seconds in ("9", "3601", "x"):
            reply = await r.ask("POST", f"/v1/words?url_token&expires_in={seconds}")
            assert reply.code == "bad_expiry"


async def test_list_with_a_delimiter_skips_the_keys_below_each_prefix(short_tmp_path: Path) -> None:
    many = [b"a/many/%d" % number for number in range(LIST_ROWS_SCANNED_MAX + 1)]
    keys = [b"a/1", b"a/gone/x", b"a/long/" + b"x" * 505, *many, b"a/many0", b"a/z/", b"b"]
    async with rig(short_tmp_path) as r:
        r.writer.write(*(Put(NAMESPACE, key, b"") for key in keys))
        r.writer.write(Delete(NAMESPACE, b"a/gone/x"))

        async def pages(limit: int) -> list[list[str]]:
            found, cursor = [], ""
            while cursor is not None:
                query = f"prefix=a/&delimiter=/&limit={limit}&cursor={cursor}"
                page = (await r.ask("GET", f"/v1/words?{query}")).json
                found.append([key["name"] for key in page["keys"]] + page["prefixes"])
                cursor = page.get("cursor")
            return found

        assert await pages(1_000) == [["a/1", "a/many0", "a/long/", "a/many/", "a/z/"]]
        assert await pages(1) == [["a/1"], ["a/long/"], ["a/many/"], ["a/many0"], ["a/z/"]]


async def test_url_token_of_a_machine_whose_clock_is_ahead_lasts_no_longer(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r:
        set_signing_key(r)
        cluster_s = time.time() - 86_400
        ahead_ms = int((cluster_s - time.monotonic()) * 1_000)
        await r.node.push_readiness(ReadinessReport(True, "", ahead_ms))
        await until(lambda: r.node_port.readiness.clock_ahead_ms == ahead_ms)
        reply = await r.ask("POST", "/v1/words?url_token&expires_in=600")
        assert 600 <= reply.json["expires_at"] - cluster_s < 700
