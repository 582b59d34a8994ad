"""The protocol of KV bindings in Workers. tests/system/conformance tests it with real clients."""

import json
import time
from pathlib import Path
from typing import Any

import pytest
import trio

from kvp2p.core.data.operations import DeleteNamespace, Ending, Outcome
from kvp2p.core.data.system_rows import Permission
from kvp2p.core.ids import AccountId
from kvp2p.core.limits import CHUNK_BYTES, VALUE_BYTES_MAX
from kvp2p.schema.error_statuses import unknown_outcome_text
from kvp2p.testing.ports import choose_ports
from tests.http.gateway.binding import (
    ask,
    binding,
    enveloped,
    error_text,
    follower,
    reply_in_chunks,
)
from tests.http.gateway.certificates import renew
from tests.http.gateway.rig import (
    ADMIN,
    DATA_URL,
    NAMESPACE,
    OTHER_NAMESPACE,
    READER,
    TITLE,
    WRITER,
    Reply,
    Rig,
    request,
    rig,
)
from tests.net.tls.connections import AUTHORITY
from tests.waiting import until

HOST = {"Host": "fake-host"}


async def test_value_comes_back_with_metadata_and_expiry(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        r.writer.wall_ms = int(time.time() * 1_000)
        headers = {
            "CF-KV-Metadata": '{"tag":"é🤓"}'.encode(),
            "Content-Type": "text/plain;charset=UTF-8",
        }
        put = await ask(
            r, "PUT", "/k%2F1?urlencoded=true&expiration_ttl=60", b"text", headers=headers
        )
        assert (put.status, put.reason, put.body) == (200, "OK", b"")
        async with await r.connect() as wire:
            await wire.send(binding("GET", "/k%2F1?urlencoded=true&cache_ttl=30"))
            raw = await wire.stream.receive_some(65_536)
        head, _, body = raw.partition(b"\r\n\r\n")
        assert body == b"text"
        lines = head.split(b"\r\n")
        assert 'CF-KV-Metadata: {"tag":"é🤓"}'.encode() in lines
        assert b"CF-Cache-Status: HIT" in lines
        (expiration,) = (
            int(line.split()[1]) for line in lines if line.startswith(b"CF-Expiration")
        )
        (submitted,) = r.node.submitted
        assert submitted.operations[0].expires_in == 60
        assert 60 <= expiration - r.writer.wall_ms // 1_000 <= 61


async def test_missing_key_is_404_and_missing_namespace_is_400(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        missing = await ask(r, "GET", "/nope?urlencoded=true")
        assert error_text(missing) == (404, "Not Found")
        assert missing.headers["cf-cache-status"] == "HIT"
        status, text = error_text(await ask(r, "GET", "/k?urlencoded=true", namespace="nowhere"))
        assert (status, text) == (400, "there is no namespace with the id or title 'nowhere'")
        assert (await ask(r, "DELETE", "/nope?urlencoded=true", b"")).status == 200


@pytest.mark.parametrize(
    "key",
    ["bulk%2Fget", "v1", "healthz", "a%20%3F%23%C3%A9%2B", ".%2Fx", "a%2F%2Fb", "%00%0A", "proxy"],
)
async def test_key_may_look_like_a_route(short_tmp_path: Path, key: str) -> None:
    async with rig(short_tmp_path) as r:
        assert (await ask(r, "PUT", f"/{key}?urlencoded=true", b"mine")).status == 200
        assert (await ask(r, "GET", f"/{key}?urlencoded=true")).body == b"mine"


async def test_escaped_and_unescaped_key_are_the_same_key(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        await ask(r, "PUT", "/a+b,c?urlencoded=true", b"v")
        assert (await ask(r, "DELETE", "/a%2Bb%2Cc?urlencoded=true", b"")).status == 200
        assert (await ask(r, "GET", "/a+b,c?urlencoded=true")).status == 404


GET, PUT = "GET", "PUT"
LONG = "x" * 513
REJECTED: list[tuple[str, str, int, str]] = [
    (
        GET,
        "/k?urlencoded=true&cache_ttl=10",
        400,
        "Invalid cache_ttl of 10. Cache TTL must be at least 30.",
    ),
    (
        GET,
        "/k?urlencoded=true&cache_ttl=0",
        400,
        "Invalid cache_ttl of 0. Cache TTL must be at least 30.",
    ),
    (
        PUT,
        "/k?urlencoded=true&expiration_ttl=0",
        400,
        "Invalid expiration_ttl of 0. Please specify integer greater than 0.",
    ),
    (
        PUT,
        "/k?urlencoded=true&expiration_ttl=-5",
        400,
        "Invalid expiration_ttl of -5. Please specify integer greater than 0.",
    ),
    (
        PUT,
        "/k?urlencoded=true&expiration_ttl=30&expiration=1",
        400,
        "Invalid expiration_ttl of 30. Expiration TTL must be at least 60.",
    ),
    (
        PUT,
        "/k?urlencoded=true&expiration=1000",
        400,
        (
            "Invalid expiration of 1000. Please specify integer greater than the current number of "
            "seconds since the UNIX epoch."
        ),
    ),
    (
        GET,
        f"/{LONG}?urlencoded=true",
        414,
        "UTF-8 encoded length of 513 exceeds key length limit of 512.",
    ),
    (
        PUT,
        f"/{LONG}?urlencoded=true",
        414,
        "UTF-8 encoded length of 513 exceeds key length limit of 512.",
    ),
    (
        "DELETE",
        f"/{LONG}?urlencoded=true",
        414,
        "UTF-8 encoded length of 513 exceeds key length limit of 512.",
    ),
    (GET, f"/?prefix={LONG}", 414, "UTF-8 encoded length of 513 exceeds key length limit of 512."),
    (
        GET,
        "/?key_count_limit=1001",
        400,
        "Invalid key_count_limit of 1001. Please specify an integer less than 1000.",
    ),
    (
        GET,
        "/?key_count_limit=0",
        400,
        "Invalid key_count_limit of 0. Please specify an integer greater than 0.",
    ),
    (
        GET,
        "/?key_count_limit=-5",
        400,
        "Invalid key_count_limit of -5. Please specify an integer greater than 0.",
    ),
    (GET, "/?cursor=damaged", 400, "Invalid cursor"),
    (PUT, "/?urlencoded=true", 400, "Key names must not be empty"),
    (GET, "/.?urlencoded=true", 400, 'Illegal key name ".". Please use a different name.'),
    (GET, "/%2E%2E?urlencoded=true", 400, 'Illegal key name "..". Please use a different name.'),
    (GET, "/%ED%A0%80?urlencoded=true", 400, "Could not URL-decode key name"),
    (GET, "/%zz?urlencoded=true", 400, "Could not URL-decode key name"),
]


@pytest.mark.long
@pytest.mark.parametrize(("method", "target", "status", "text"), REJECTED)
async def test_invalid_request_gets_the_error_text_of_cloudflare(
    short_tmp_path: Path, method: str, target: str, status: int, text: str
) -> None:
    async with rig(short_tmp_path) as r:
        assert error_text(await ask(r, method, target, b"v" if method == PUT else None)) == (
            status,
            text,
        )
        assert not r.node.submitted


async def test_values_at_the_limits_are_accepted(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        r.writer.wall_ms = int(time.time() * 1_000)
        metadata = {"CF-KV-Metadata": '"' + "m" * 1_022 + '"'}
        for query in ("expiration_ttl=60", f"expiration_ttl={2**53}"):
            put = await ask(r, PUT, f"/k?urlencoded=true&{query}", b"v", headers=metadata)
            assert (put.status, put.reason) == (200, "OK"), query
        while True:
            second = int(time.time())
            put = await ask(
                r, PUT, f"/k?urlencoded=true&expiration={second + 60}", b"v", headers=metadata
            )
            if int(time.time()) == second:
                break
        assert (put.status, put.reason) == (200, "OK")
        for cache_ttl in (30, 2**31 - 1, 2**53 - 1):
            assert (await ask(r, GET, f"/k?urlencoded=true&cache_ttl={cache_ttl}")).body == b"v"


async def test_errors_are_checked_in_the_order_of_miniflare(short_tmp_path: Path) -> None:

    async with rig(short_tmp_path) as r:
        long = {"CF-KV-Metadata": '"' + "m" * 1_023 + '"'}
        for target, status, begin in (
            (f"/{LONG}?urlencoded=true&expiration_ttl=1", 414, "UTF-8 encoded length"),
            ("/k?urlencoded=true&expiration_ttl=1&expiration=1", 400, "Invalid expiration_ttl"),
            ("/k?urlencoded=true&expiration=1", 400, "Invalid expiration "),
            ("/k?urlencoded=true", 413, "Metadata length"),
        ):
            reply = await ask(r, PUT, target, b"v", headers=long)
            assert (reply.status, reply.reason[: len(begin)]) == (status, begin)


async def test_error_for_an_early_expiration_repeats_the_sent_time(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        near = int(time.time()) + 30
        reply = await ask(r, PUT, f"/k?urlencoded=true&expiration={near}", b"v")
        text = (
            f"Invalid expiration of {near}. "
            "Expiration times must be at least 60 seconds in the future."
        )
        assert error_text(reply) == (400, text)


@pytest.mark.parametrize(
    ("metadata", "status", "text"),
    [
        ('"' + "m" * 1023 + '"', 413, "Metadata length of 1025 exceeds limit of 1024."),
        ("undefined", 400, "Invalid metadata: it must be JSON"),
    ],
)
async def test_invalid_metadata_is_rejected(
    short_tmp_path: Path, metadata: str, status: int, text: str
) -> None:
    async with rig(short_tmp_path) as r:
        reply = await ask(r, PUT, "/k?urlencoded=true", b"v", headers={"CF-KV-Metadata": metadata})
        assert error_text(reply) == (status, text)


@pytest.mark.long
async def test_error_for_a_large_value_has_its_length(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        length = VALUE_BYTES_MAX + 1
        await wire.send(
            binding(PUT, "/k?urlencoded=true", headers={"Transfer-Encoding": "chunked"})
        )
        left = length
        while left:
            part = min(left, 1 << 20)
            await wire.send(b"%x\r\n%b\r\n" % (part, bytes(part)))
            left -= part
        reply = await wire.ask(b"0\r\n\r\n")
        assert error_text(reply) == (
            413,
            f"Value length of {length} exceeds limit of {VALUE_BYTES_MAX}.",
        )
        sized = await wire.ask(
            binding(PUT, "/k?urlencoded=true", headers={"Content-Length": str(2 * length)})
        )
        assert error_text(sized) == (
            413,
            f"Value length of {2 * length} exceeds limit of {VALUE_BYTES_MAX}.",
        )


async def test_large_value_is_stored_and_read(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        value = bytes(range(256)) * 3_000
        assert (await wire.ask(binding(PUT, "/big?urlencoded=true", value))).status == 200
        assert (await wire.ask(binding(GET, "/big?urlencoded=true"))).body == value


async def test_reason_phrase_has_the_outcome_of_a_write(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        r.node.answer = lambda _: Outcome(Ending.REFUSED, "no_leader", "no leader – retry\r\nlater")
        reply = await ask(r, PUT, "/k?urlencoded=true", b"v")
        assert error_text(reply) == (503, "no leader \\u2013 retry later")
        assert reply.headers["retry-after"] == "1"
        r.node.answer = lambda _: Outcome(
            Ending.REFUSED, "too_many_writes", "the key was written 3 ms ago"
        )
        assert error_text(await ask(r, PUT, "/k?urlencoded=true", b"v")) == (
            429,
            "Too Many Requests",
        )
        r.node.answer = lambda _: Outcome(Ending.UNKNOWN, "outcome_unknown", "the link ended")
        assert error_text(await ask(r, "DELETE", "/k?urlencoded=true", b"")) == (
            504,
            unknown_outcome_text("the link ended"),
        )


async def test_list_has_pages_and_metadata_as_json_strings(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r:
        r.writer.put(b"a/1", b"", b'"plain"', 2_000_000_000)
        r.writer.put(b"a/2", b"", b'{"n":"\xc3\xa9"}')
        r.writer.put(b"a/3", b"")
        r.writer.put(b"b", b"")
        first = (await ask(r, GET, "/?key_count_limit=2&prefix=a%2F")).json
        assert first["keys"] == [
            {"name": "a/1", "expiration": 2_000_000_000, "metadata": '"plain"'},
            {"name": "a/2", "metadata": '{"n":"é"}'},
        ]
        assert first["list_complete"] is False
        last = (await ask(r, GET, f"/?key_count_limit=2&prefix=a%2F&cursor={first['cursor']}")).json
        assert last == {"keys": [{"name": "a/3"}], "list_complete": True}
        assert len((await ask(r, GET, "/")).json["keys"]) == 4
        assert (await ask(r, GET, "/?cursor=&prefix=")).json["list_complete"] is True
        other = (await ask(r, GET, "/", namespace=OTHER_NAMESPACE.hex())).json
        assert other == {"keys": [], "list_complete": True}
        refused = await ask(r, GET, f"/?cursor={first['cursor']}", namespace="other")
        assert error_text(refused) == (400, "Invalid cursor")


async def test_query_uses_the_encoding_of_forms(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        r.writer.put("a/b c?é&=+%#x".encode(), b"")
        listed = (await ask(r, GET, "/?prefix=a%2Fb+c%3F%C3%A9%26%3D%2B%25%23")).json
        assert [key["name"] for key in listed["keys"]] == ["a/b c?é&=+%#x"]


# --- bulk get


async def bulk(r: Rig, token: str = READER, **asked: Any) -> Reply:
    body = json.dumps(asked, ensure_ascii=False).encode()
    async with await r.connect() as wire:
        await wire.send(
            binding(
                "POST", "/bulk/get", body, token=token, headers={"Content-Type": "application/json"}
            )
        )
        return await reply_in_chunks(wire)


async def test_bulk_get_returns_every_key_or_an_error(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        r.writer.put(b"text", "é\x01".encode(), b'{"m":1}')
        r.writer.put(b"empty", b"", b"0")
        r.writer.put(b"bytes", b"\xff")
        r.writer.put(b"zero", b"0", b'"s"')
        r.writer.put(b"false", b" false ")
        assert (await bulk(r, keys=["text", "nope", "empty", "bytes", "text"])).json == {
            "text": "é\x01",
            "nope": None,
            "empty": "",
            "bytes": "\ufffd",
        }
        with_metadata = (
            await bulk(r, keys=["text", "nope", "empty"], withMetadata=True, cacheTtl="30")
        ).json
        assert with_metadata == {
            "text": {"value": "é\x01", "metadata": {"m": 1}},
            "nope": None,
            "empty": {"value": "", "metadata": 0},
        }
        as_json = (await bulk(r, keys=["zero", "false"], type="json", withMetadata=True)).json
        assert as_json == {
            "zero": {"value": 0, "metadata": "s"},
            "false": {"value": False, "metadata": None},
        }
        refused = await bulk(r, keys=["zero", "text"], type="json")
        assert error_text(refused) == (
            400,
            "At least one of the requested keys corresponds to a non-json value",
        )


async def test_bulk_get_decodes_values_like_javascript(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        r.writer.put(b"mark", b'\xef\xbb\xbf"\xef\xbb\xbfa\xffb"')
        assert (await bulk(r, keys=["mark"])).json == {"mark": '"\ufeffa\ufffdb"'}
        assert (await bulk(r, keys=["mark"], type="json")).json == {"mark": "\ufeffa\ufffdb"}
        deep = b"[" * 20_000 + b"]" * 20_000
        r.writer.put(b"deep", deep)
        assert (await bulk(r, keys=["deep"], type="json")).body == b'{"deep":%b}' % deep


@pytest.mark.parametrize(
    ("asked", "status", "text"),
    [
        ({"keys": [f"k{n}" for n in range(101)]}, 400, "You can request a maximum of 100 keys"),
        ({"keys": []}, 400, "You must request a minimum of 1 key"),
        (
            {"keys": ["k"], "type": "invalid"},
            400,
            '"invalid" is not a valid type. Use "json" or "text"',
        ),
        (
            {"keys": ["k"], "cacheTtl": "10"},
            400,
            "Invalid cache_ttl of 10. Cache TTL must be at least 30.",
        ),
        (
            {"keys": ["k"], "type": ["json"]},
            400,
            '"[\'json\']" is not a valid type. Use "json" or "text"',
        ),
        (
            {"keys": ["k"], "cacheTtl": "29"},
            400,
            "Invalid cache_ttl of 29. Cache TTL must be at least 30.",
        ),
        ({"keys": ["k"], "withMetadata": "false"}, 400, "withMetadata must be true or false"),
        ({"keys": ["k"], "more": [[]] * 1_000}, 400, 'The body must be JSON: {"keys": ["..."]}'),
        ({"keys": ["."]}, 400, "Key name . is not legal"),
        ({"keys": [LONG]}, 414, "Encoded length of 513 is too long"),
        ({"keys": "k"}, 400, 'The body must be JSON: {"keys": ["..."]}'),
    ],
)
async def test_invalid_bulk_get_gets_the_error_text_of_cloudflare(
    short_tmp_path: Path, asked: dict[str, Any], status: int, text: str
) -> None:
    async with rig(short_tmp_path) as r:
        assert error_text(await bulk(r, **asked)) == (status, text)


@pytest.mark.long
async def test_bulk_get_streams_large_values_up_to_25_mib(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r:
        text = 'é"\\' * CHUNK_BYTES  # chunks end in the middle of characters
        r.writer.put_large(b"text", text.encode())
        r.writer.put_large(b"json", json.dumps([text]).encode())
        r.writer.put_large(b"no json", text.encode())
        assert (await bulk(r, keys=["text", "nope"])).json == {"text": text, "nope": None}
        assert (await bulk(r, keys=["json"], type="json", withMetadata=True)).json["json"][
            "value"
        ] == [text]
        refused = await bulk(r, keys=["json", "no json"], type="json")
        assert error_text(refused) == (
            400,
            "At least one of the requested keys corresponds to a non-json value",
        )
        assert r.gateway.streams.open_count == 0
        for number in range(2):
            r.writer.put_large(b"half %d" % number, bytes(VALUE_BYTES_MAX // 2 + number))
        refused = await bulk(r, keys=["half 0", "half 1"])
        assert error_text(refused) == (413, "Total size of request exceeds the limit of 25MB")


@pytest.mark.slow
async def test_bulk_get_finishes_while_the_gateway_drains(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        keys = [f"k{number}" for number in range(10)]
        text = "x" * 500_000
        for key in keys:
            r.writer.put_large(key.encode(), json.dumps(text).encode())
        body = json.dumps({"keys": keys, "type": "json"}).encode()
        await wire.send(binding("POST", "/bulk/get", body))
        # Drain the gateway while it checks whether all values are JSON. It has not sent the head of
        # the response yet.
        await until(lambda: r.gateway.streams.open_count == 1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(r.gateway.drain)
            assert (await reply_in_chunks(wire)).json == dict.fromkeys(keys, text)
            assert await wire.is_closed()
            await trio.aclose_forcefully(wire.stream)


# --- permissions


async def test_binding_request_needs_a_token_with_the_permission(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r:
        r.writer.put(b"k", b"v")
        r.writer.add_token("elsewhere", Permission.READ, namespaces=frozenset({OTHER_NAMESPACE}))
        r.writer.add_token("foreign", Permission.ADMIN, account=AccountId(b"\x09" * 16))
        assert (await ask(r, GET, "/k?urlencoded=true", token=None)).status == 401
        assert (await ask(r, GET, "/k?urlencoded=true", token=WRITER)).status == 403
        assert (await ask(r, PUT, "/k?urlencoded=true", b"w", token=READER)).status == 403
        for token in ("elsewhere", "foreign"):
            for namespace in (TITLE, NAMESPACE.hex()):
                assert (
                    await ask(r, GET, "/k?urlencoded=true", token=token, namespace=namespace)
                ).status == 400
        assert (await bulk(r, WRITER, keys=["k"])).status == 403
        assert (
            await ask(r, GET, "/k?urlencoded=true", namespace=NAMESPACE.hex(), token=READER)
        ).body == b"v"
        r.writer.revoke(READER)
        assert (await ask(r, GET, "/k?urlencoded=true", token=READER)).status == 401


# --- Miniflare's envelope


async def test_requests_in_miniflares_envelope_are_served(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.writer.wall_ms = int(time.time() * 1_000)
        metadata: dict[str, str | bytes] = {
            "MF-Header-cf-kv-metadata": '{"u":"é"}'.encode(),
            "MF-Header-content-type": "text/plain",
        }
        put = enveloped(PUT, "/a%2Fb%20%C3%A9?urlencoded=true&expiration_ttl=60", b"v", metadata)
        assert (await wire.ask(put)).status == 200
        # Miniflare sends this header even without a body.
        headers = {"MF-Header-transfer-encoding": "chunked"}
        await wire.send(enveloped(GET, "/a%2Fb%20%C3%A9?urlencoded=true", headers=headers))
        answer = await wire.stream.receive_some(65_536)
        assert '\r\nCF-KV-Metadata: {"u":"é"}\r\n'.encode() in answer
        assert answer.endswith(b"\r\n\r\nv")
        assert (await wire.ask(enveloped(GET, ""))).json["keys"][0]["name"] == "a/b é"
        found = await wire.ask(enveloped("POST", "/bulk/get", b'{"keys":["a/b \xc3\xa9"]}'))
        assert found.json == {"a/b é": "v"}
        big = bytes(100_000)
        assert (await wire.ask(enveloped(PUT, "/big?urlencoded=true", big))).status == 200
        assert (await wire.ask(enveloped(GET, "/big?urlencoded=true"))).body == big
        assert (await wire.ask(enveloped("DELETE", "/big?urlencoded=true", b""))).status == 200
        assert error_text(await wire.ask(enveloped(GET, "/big?urlencoded=true"))) == (
            404,
            "Not Found",
        )


def of_binding(binding: str, after_token: str, method: str, body: bytes | None = None) -> bytes:
    headers = {"MF-Binding": binding, "MF-URL": "https://fake-host/k?urlencoded=true"}
    return request(method, f"/proxy/{ADMIN}{after_token}", body, token=None, headers=headers)


async def test_header_of_miniflare_chooses_a_namespace_of_the_query(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        assert (await wire.ask(request(PUT, "/v1/a%20b%26c", b""))).status == 201
        query = f"?KV={TITLE}&%24KV=a+b%26c"
        for name in ("KV", "$KV"):
            assert (await wire.ask(of_binding(name, query, PUT, name.encode()))).status == 200
        for name, title in (("KV", TITLE), ("$KV", "a%20b%26c")):
            assert (await wire.ask(of_binding(name, query, GET))).body == name.encode()
            assert (await wire.ask(request(GET, f"/v1/{title}/k"))).body == name.encode()


@pytest.mark.parametrize(
    ("after_token", "count"),
    [
        ("", "no"),
        ("?KV=", "no"),
        (f"?kv={TITLE}&KV2={TITLE}", "no"),
        (f"?KV={TITLE}&KV=other", "2"),
    ],
)
async def test_binding_of_miniflare_needs_exactly_one_namespace(
    short_tmp_path: Path, after_token: str, count: str
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        for method, body in ((GET, None), (PUT, b"v"), (PUT, bytes(300_000))):
            status, text = error_text(await wire.ask(of_binding("KV", after_token, method, body)))
            assert status == 400
            assert text.startswith(f"the proxy URL names {count} namespaces for the binding 'KV';")
        assert (await wire.ask(request(GET, f"/v1/{TITLE}/k"))).status == 404


async def test_namespace_in_the_path_of_miniflare_is_refused_with_the_right_form(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        for after_token in (f"/{TITLE}", f"/{TITLE}?KV={TITLE}"):
            status, text = error_text(await wire.ask(of_binding("KV", after_token, PUT, b"v")))
            assert status == 400
            assert text.endswith(": /proxy/TOKEN?BINDING=NAMESPACE&BINDING=NAMESPACE")
        assert (await wire.ask(of_binding("KV", f"/?KV={TITLE}", GET))).status == 404


async def test_websocket_of_miniflare_is_rejected(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        upgrade = {"Connection": "Upgrade", "Upgrade": "websocket", "Sec-WebSocket-Key": "eA=="}
        reply = await wire.ask(
            request(GET, f"/proxy/{ADMIN}?NS={TITLE}&MF-Binding=NS", token=None, headers=upgrade)
        )
        assert (reply.status, reply.code) == (400, "bad_request")


# --- a port that was started with --bind-namespace


async def test_port_of_one_namespace_needs_no_token(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect_to_namespace() as wire:
        big = bytes(300_000)
        for key, value in (("v1%2Fwords%2Fk", b"v"), ("healthz", b""), ("big", big)):
            assert (
                await wire.ask(request(PUT, f"/{key}?urlencoded=true", value, token=None))
            ).status == 200
            assert (
                await wire.ask(request(GET, f"/{key}?urlencoded=true", token=None))
            ).body == value
        assert (await wire.ask(request(GET, "/readyz", token=None))).status == 404, (
            "this port does not serve the native API"
        )
        names = [
            key["name"] for key in (await wire.ask(request(GET, "/", token=None))).json["keys"]
        ]
        assert names == ["big", "healthz", "v1/words/k"]
        found = await wire.ask(request("POST", "/bulk/get", b'{"keys":["v1/words/k"]}', token=None))
        assert found.json == {"v1/words/k": "v"}
        assert (await r.ask(PUT, "/v1/words/k", b"w", token=None)).status == 401, (
            "the data port still needs a token"
        )


async def test_port_of_one_namespace_rejects_requests_for_the_data_port(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r:
        for token in (None, ADMIN):
            async with await r.connect_to_namespace() as wire:
                reply = await wire.ask(request(PUT, "/v1/words/k", b"v", token=token))
            assert (reply.status, reply.code) == (400, "bad_request")
            assert f"the data port is {DATA_URL}" in reply.error["message"]
        async with await r.connect_to_namespace() as wire:
            assert (await wire.ask(request(GET, "/", token=None))).json["keys"] == []


async def test_port_of_one_namespace_rejects_other_host_names(short_tmp_path: Path) -> None:
    """A web page can make a browser connect to this port, which needs no token. But the browser
    then sends the name of the page's host in the header Host.
    """
    async with rig(short_tmp_path) as r:
        for host, status in (
            ("fake-host", 404),
            ("localhost:8801", 404),
            ("127.0.0.1:8801", 404),
            ("evil.example", 403),
        ):
            async with await r.connect_to_namespace() as wire:
                await wire.send(f"GET /k?urlencoded=true HTTP/1.1\r\nHost: {host}\r\n\r\n".encode())
                assert (await wire.reply()).status == status, host
        async with await r.connect_to_namespace() as wire:
            put = (
                b"PUT /k?urlencoded=true HTTP/1.1\r\n"
                b"Host: evil.example\r\nContent-Length: 1\r\n\r\nv"
            )
            assert (await wire.ask(put)).status == 403


async def test_port_of_a_deleted_namespace_returns_400(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect_to_namespace() as wire:
        r.writer.write(DeleteNamespace(NAMESPACE))
        status, text = error_text(await wire.ask(request(GET, "/k?urlencoded=true", token=None)))
        assert (status, text) == (400, "there is no namespace with the id or title 'words'")


# --- cacheTtl


async def test_node_asks_the_leader_when_it_lags_by_more_than_cache_ttl(
    tmp_path: Path, short_tmp_path: Path
) -> None:
    (short_tmp_path / "f").mkdir()
    async with (
        rig(short_tmp_path) as leader,
        follower(short_tmp_path / "f", f"http://127.0.0.1:{leader.port}") as r,
    ):
        leader.writer.put(b"k", b"new", b'{"m":1}', 4_000_000_000)
        leader.writer.put(b"text", b"newer")
        r.writer.put(b"k", b"old")
        fresh = await ask(r, GET, "/k?urlencoded=true&cache_ttl=60")
        assert (fresh.body, fresh.headers["cf-cache-status"]) == (b"new", "MISS")
        assert (fresh.headers["cf-kv-metadata"], fresh.headers["cf-expiration"]) == (
            '{"m":1}',
            "4000000000",
        )
        assert (await ask(r, GET, "/gone?urlencoded=true&cache_ttl=60")).headers[
            "cf-cache-status"
        ] == "MISS"
        assert (await bulk(r, keys=["k", "text"], cacheTtl="60")).json == {
            "k": "new",
            "text": "newer",
        }
        old = await ask(r, GET, "/k?urlencoded=true&cache_ttl=3600")
        assert (old.body, old.headers["cf-cache-status"]) == (b"old", "HIT")
        unsaid = await ask(r, GET, "/k?urlencoded=true")
        assert (unsaid.body, unsaid.headers["cf-cache-status"]) == (b"old", "STALE")
        async with await r.connect_to_namespace() as wire:
            unnamed = await wire.ask(request(GET, "/k?urlencoded=true&cache_ttl=60", token=None))
        assert (unnamed.body, unnamed.headers["cf-cache-status"]) == (b"old", "STALE"), (
            "it has no token to send to the leader"
        )


async def test_leader_is_asked_over_https_with_the_certificates_of_the_cluster(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(short_tmp_path)  # as the processes of a node do
    monkeypatch.setattr("kvp2p.http.gateway.workers_binding.freshness.REST_SECONDS", 0)
    (short_tmp_path / "f").mkdir()
    async with (
        rig(short_tmp_path) as leader,
        follower(short_tmp_path / "f", f"https://127.0.0.1:{leader.port}") as r,
    ):
        renew(leader)
        leader.writer.put(b"k", b"new")
        r.writer.put(b"k", b"old")
        old = await ask(r, GET, "/k?urlencoded=true&cache_ttl=60")
        assert (old.body, old.headers["cf-cache-status"]) == (b"old", "STALE")
        assert "ca.pem cannot be used: No such file" in capsys.readouterr().out
        await trio.Path("ca.pem").write_text(AUTHORITY.certificate)
        fresh = await ask(r, GET, "/k?urlencoded=true&cache_ttl=60")
        assert (fresh.body, fresh.headers["cf-cache-status"]) == (b"new", "MISS")


async def test_large_response_of_the_leader_is_not_used(short_tmp_path: Path) -> None:
    (short_tmp_path / "f").mkdir()
    async with (
        rig(short_tmp_path) as leader,
        follower(short_tmp_path / "f", f"http://127.0.0.1:{leader.port}") as r,
    ):
        leader.writer.put_large(b"large", bytes(2 * 1024 * 1024))
        leader.writer.put(b"a/b", b"new")
        r.writer.put(b"large", b"old")
        large = await ask(r, GET, "/large?urlencoded=true&cache_ttl=60")
        assert (large.body, large.headers["cf-cache-status"]) == (b"old", "STALE")
        fresh = await ask(r, GET, "/a%2Fb?urlencoded=true&cache_ttl=60")
        assert (fresh.body, fresh.headers["cf-cache-status"]) == (b"new", "MISS"), (
            "the leader is asked again at once"
        )
        literal = await ask(r, GET, "/a%2Fb?cache_ttl=60")
        assert literal.status == 404, "without urlencoded, the escape is a part of the key"


async def test_other_reads_see_new_values_while_the_leader_is_asked(short_tmp_path: Path) -> None:
    """While the gateway asks the leader, it must not keep its view of the store open. Other
    requests use the same view, and would read old data.
    """
    async with trio.open_nursery() as nursery:
        (silent,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
        port = silent.socket.getsockname()[1]
        async with silent, follower(short_tmp_path, f"http://127.0.0.1:{port}") as r:
            r.writer.put(b"k", b"old")
            assert (
                await ask(r, GET, "/k?urlencoded=true&cache_ttl=60", token="kv_unknown")
            ).status == 401
            asked = trio.Event()

            async def ask_slowly() -> None:
                assert (await ask(r, GET, "/k?urlencoded=true&cache_ttl=60")).body == b"new"
                asked.set()

            nursery.start_soon(ask_slowly)
            question = await silent.accept()
            async with question:
                assert f"Bearer {ADMIN}".encode() in await question.receive_some(), (
                    "the request with an unknown token was not sent"
                )
                r.writer.put(b"k", b"new")
                assert (await r.ask(GET, "/v1/words/k")).body == b"new"
                assert not asked.is_set()
            await asked.wait()


async def test_node_answers_itself_when_the_leader_is_unreachable(short_tmp_path: Path) -> None:
    async with follower(short_tmp_path, f"http://127.0.0.1:{choose_ports(1)[0]}") as r:
        r.writer.put(b"k", b"old")
        for _ in range(3):
            reply = await ask(r, GET, "/k?urlencoded=true&cache_ttl=60")
            assert (reply.body, reply.headers["cf-cache-status"]) == (b"old", "STALE")
        assert (await bulk(r, keys=["k"], cacheTtl="60")).json == {"k": "old"}
