"""Headers that change what a write means are followed or rejected, and never ignored."""

from pathlib import Path

import pytest

from tests.http.gateway.rig import ACCOUNT, ADMIN, NAMESPACE, request, rig

REST = f"/client/v4/accounts/{ACCOUNT.hex()}/storage/kv/namespaces/{NAMESPACE.hex()}"
BINDING = {"X-KV-Namespace": "words"}
Write = tuple[str, str, bytes, dict[str, str]]
NATIVE: list[Write] = [
    ("PUT", "/v1/words/k", b"v", {}),
    ("PUT", "/v1/words/k", bytes(300_000), {}),
    ("DELETE", "/v1/words/k", b"", {}),
    ("POST", "/v1/words", b'[{"op":"delete","key":"k"}]', {}),
]
OTHERS: list[Write] = [
    ("PUT", "/k?urlencoded=true", b"v", BINDING),
    ("PUT", f"{REST}/values/k", b"v", {}),
    ("DELETE", f"{REST}/values/k", b"", {}),
    ("PUT", f"{REST}/bulk", b'[{"key":"k","value":"v"}]', {}),
    ("POST", "/admin/v1/accounts", b'{"name":"shop"}', {}),
]
MINIFLARE: Write = (
    "PUT",
    f"/proxy/{ADMIN}?KV=words",
    b"v",
    {"MF-URL": "https://fake-host/k", "MF-Binding": "KV"},
)


@pytest.mark.parametrize(
    ("headers", "writes", "status"),
    [
        ({"Content-Encoding": "gzip"}, [NATIVE[-1], *OTHERS, MINIFLARE], 415),
        ({"Content-Transfer-Encoding": "base64"}, [*NATIVE, *OTHERS, MINIFLARE], 415),
        (
            {"Content-Range": "bytes 0-0/4", "If-Unmodified-Since": "Sat, 01 Jan 2000 00:00:00 GMT"}
            | dict.fromkeys(("Content-MD5", "Content-Digest", "Repr-Digest", "Digest"), "wrong")
            | dict.fromkeys(
                ("X-HTTP-Method-Override", "X-HTTP-Method", "X-Method-Override"), "GET"
            ),
            [*NATIVE, *OTHERS, MINIFLARE],
            400,
        ),
        (
            {
                "If-Match": "*",
                "If-None-Match": "*",
                "KV-Metadata": "1",
                "KV-Expires-In": "60",
                "KV-Expires-At": "4000000000",
            },
            OTHERS,
            400,
        ),
    ],
)
async def test_write_with_a_header_that_would_be_ignored_is_rejected(
    short_tmp_path: Path, headers: dict[str, str], writes: list[Write], status: int
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.writer.put(b"k", b"kept")
        for name, value in headers.items():
            for method, target, body, own in writes:
                reply = await wire.ask(request(method, target, body, headers={name: value, **own}))
                is_named = name.lower().encode() in reply.body
                assert (reply.status, is_named) == (status, True), (name, target, reply.body)
        read = await wire.ask(request("GET", "/v1/words/k", headers={"Content-Encoding": "gzip"}))
        assert (read.body, r.node.submitted, r.node.staged) == (b"kept", [], [])


async def test_value_is_the_bytes_of_the_body_and_json_is_utf8(short_tmp_path: Path) -> None:
    headers = {"Content-Type": "text/plain; charset=ISO-8859-1", "Content-Encoding": "Identity"}
    async with rig(short_tmp_path) as r:
        assert (await r.ask("PUT", "/v1/words/k", b"\xe9", headers=headers)).status == 200
        assert (await r.ask("GET", "/v1/words/k")).body == b"\xe9"
        body = b'[{"op":"put","key":"k","value":"\xe9"}]'
        assert (await r.ask("POST", "/v1/words", body, headers=headers)).status == 400


@pytest.mark.parametrize(
    ("target", "encoding", "status"),
    [
        ("/v1/words/k", b"binary", 415),
        (f"{REST}/values/k", b"base64", 400),
        (f"{REST}/values/k", b"binary", 200),
    ],
)
async def test_form_is_rejected_unless_its_value_can_be_stored_as_it_is(
    short_tmp_path: Path, target: str, encoding: bytes, status: int
) -> None:
    form = (
        b'--B\r\nContent-Disposition: form-data; name="value"\r\n'
        b"Content-Transfer-Encoding: %b\r\n\r\ndg==\r\n--B--\r\n" % encoding
    )
    headers = {"Content-Type": "multipart/form-data; boundary=B"}
    async with rig(short_tmp_path) as r:
        assert (await r.ask("PUT", target, form, headers=headers)).status == status
        assert len(r.node.submitted) == (status == 200)
