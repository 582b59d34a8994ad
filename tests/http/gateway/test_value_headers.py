"""The headers that a value keeps, and ranges of values."""

import gzip
import json
from pathlib import Path
from random import Random

import pytest

from kvp2p.core.limits import CHUNK_BYTES, METADATA_BYTES_MAX, VALUE_HEADERS_BYTES_MAX
from kvp2p.http.gateway.response.responses import not_shared
from tests.http.gateway.rig import ACCOUNT, NAMESPACE, request, rig

HEADERS = {"content-type": "text/html", "content-encoding": "gzip", "cache-control": "max-age=60"}
PAGE = gzip.compress(b"<p>hello")
KEY = "/v1/words/a"


@pytest.mark.parametrize("value", [PAGE, bytes(CHUNK_BYTES + 1)], ids=["small", "large"])
async def test_value_is_served_with_its_headers_in_a_sandbox(
    short_tmp_path: Path, value: bytes
) -> None:
    metadata = json.dumps("m" * (METADATA_BYTES_MAX - 2))
    expected = HEADERS | {"content-security-policy": "sandbox", "kv-metadata": metadata}
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        put = await r.ask("PUT", KEY, value, headers=HEADERS | {"KV-Metadata": metadata})
        for target in (KEY, KEY, f"{KEY}?version={put.json['version']}"):
            got = await wire.ask(request("GET", target))
            assert got.body == value
            assert got.headers.items() >= expected.items()
        same = await r.ask("GET", KEY, headers={"If-None-Match": put.headers["etag"]})
        assert (same.status, same.headers["cache-control"]) == (304, "max-age=60")
        assert (await r.ask("GET", f"{KEY}?history")).json["versions"][0]["headers"] == HEADERS
        await r.ask("PUT", KEY, b"1", headers={"Content-Type": "application/x-www-form-urlencoded"})
        plain = (await wire.ask(request("GET", KEY))).headers
        assert [plain.get(name) for name in HEADERS] == [
            "application/octet-stream",
            None,
            "no-cache",
        ]


@pytest.mark.parametrize("size", [2, CHUNK_BYTES + 1])
@pytest.mark.parametrize("stored", [{}, {"content-type": "text/css"}, HEADERS])
async def test_value_is_no_cache_unless_it_has_its_own_rule(
    short_tmp_path: Path, stored: dict[str, str], size: int
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        etag = (await r.ask("PUT", KEY, bytes(size), headers=stored)).headers["etag"]
        rules = {KEY: stored.get("cache-control", "no-cache"), f"{KEY}?raw": "no-cache"}
        for target, rule in rules.items():
            for headers in ({}, {}, {"Range": "bytes=0-0"}, {"If-None-Match": etag}):
                got = await wire.ask(request("GET", target, headers=headers))
                assert got.headers["cache-control"] == rule


async def test_raw_reads_and_cloudflare_clients_get_only_the_bytes(short_tmp_path: Path) -> None:
    rest = f"/client/v4/accounts/{ACCOUNT.hex()}/storage/kv/namespaces/{NAMESPACE.hex()}"
    async with rig(short_tmp_path) as r:
        version = (await r.ask("PUT", KEY, PAGE, headers=HEADERS)).json["version"]
        raw = await r.ask("GET", f"{KEY}?raw")
        assert json.loads(raw.headers["kv-headers"]) == HEADERS
        for got in (
            raw,
            await r.ask("GET", f"{KEY}?raw&version={version}"),
            await r.ask("GET", f"{rest}/values/a", headers={"Range": "bytes=0-1"}),
            await r.ask("GET", "/a", headers={"X-KV-Namespace": "words"}),
        ):
            assert (got.body, got.headers["content-type"]) == (PAGE, "application/octet-stream")
            assert not {"content-encoding", "kv-metadata", "cf-kv-metadata"} & set(got.headers)
        assert (await r.ask("GET", f"{rest}/keys")).json["result"] == [{"name": "a"}]
        assert (await r.ask("GET", f"{rest}/metadata/a")).json["result"] is None
        assert (await r.ask("PUT", f"{KEY}?raw", b"")).code == "bad_query"


async def test_invalid_headers_are_not_stored(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        for headers in (
            {"content-type": "a/b\r\nSet-Cookie: a=1"},
            {"content-type": "a/b\n"},
            {"content-type": "é"},
            {"content-type": 1},
            {"content-type": " Multipart/related"},
            {"content-type": "a/b", "Content-Type": "c/d"},
            {"content-security-policy": ""},
            {"cache-control": "a" * VALUE_HEADERS_BYTES_MAX},
            ["content-type"],
        ):
            body = json.dumps([{"op": "put", "key": "a", "value": "", "headers": headers}])
            assert (await r.ask("POST", "/v1/words", body.encode())).code == "bad_headers"
        assert (await r.ask("PUT", KEY, b"", headers={"Content-Type": b"\xff"})).status == 400
        assert not r.node.submitted


@pytest.mark.parametrize(
    ("stored", "sent"),
    [(b"max-age=60", b"private, max-age=60"), (b"max-age=60,Public", b"max-age=60,Public")],
)
def test_shared_caches_keep_only_public_values_of_a_url_token(stored: bytes, sent: bytes) -> None:
    response = b"HTTP/1.1 200 OK\r\nCache-Control: %b\r\n\r\npublic"
    assert not_shared(response % stored) == response % sent


@pytest.mark.parametrize("size", [1, 100, 40_000, 2 * CHUNK_BYTES + 5])
async def test_range_has_exactly_the_requested_bytes(short_tmp_path: Path, size: int) -> None:
    value = Random(size).randbytes(size)
    ends = [offset for offset in (0, 7, CHUNK_BYTES - 1, CHUNK_BYTES, size - 1) if offset < size]
    cases = {f"{a}-{b}": (a, min(b, size - 1)) for a in ends for b in (*ends, 10**20) if a <= b}
    cases |= {f"{a}-": (a, size - 1) for a in ends}
    cases |= {f"-{count}": (max(0, size - count), size - 1) for count in (1, 9, size + 1)}
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        await r.ask("PUT", KEY, value)
        for text, (first, last) in cases.items():
            got = await wire.ask(request("GET", KEY, headers={"Range": f"bytes={text}"}))
            assert (got.status, got.body) == (206, value[first : last + 1])
            assert got.headers["content-range"] == f"bytes {first}-{last}/{size}"
        for text in (f"{size}-", "-0", f"{10**20}-"):
            got = await wire.ask(request("GET", KEY, headers={"Range": f"bytes={text}"}))
            assert (got.status, got.headers["content-range"]) == (416, f"bytes */{size}")
        whole = await wire.ask(request("GET", KEY))
        assert (whole.body, whole.headers["accept-ranges"]) == (value, "bytes")


async def test_range_is_ignored_if_it_is_unusual_or_of_another_version(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        old, new = (f'"{r.writer.put(b"a", value)}"' for value in (b"old", b"new"))
        first = {"Range": "bytes=0-0"}
        for headers in (
            *(
                {"Range": header}
                for header in ("bytes=0-0,2-2", "bytes=2-1", "lines=0-0", "bytes=-")
            ),
            *(
                first | {"If-Range": validator}
                for validator in (old, f"W/{new}", "Mon, 01 Jan 2035")
            ),
            {},
        ):
            got = await wire.ask(request("GET", KEY, headers=headers))
            assert (got.status, got.body) == (200, b"new")
        assert (await wire.ask(request("GET", KEY, headers=first))).body == b"n"
        assert (await r.ask("GET", KEY, headers=first | {"If-Range": new})).body == b"n"
        assert (await r.ask("HEAD", KEY, headers=first)).status == 200
