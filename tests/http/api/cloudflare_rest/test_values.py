"""Single values and lists of keys in Cloudflare's REST API."""

import os
import time
from pathlib import Path
from typing import Any

import pytest
import trio

from kvp2p.core.data.operations import Delete, refused, unknown
from kvp2p.core.limits import VALUE_BYTES_MAX
from kvp2p.http.pause_detector import OLD_BYTES_UNIX_SECONDS, PAUSE_SECONDS_MIN
from kvp2p.schema.error_statuses import unknown_outcome_text
from tests.http.api.cloudflare_rest.rig import MISSING, NAMESPACE, in_parts, serving_rest
from tests.http.gateway.rig import Wire, request
from tests.waiting import until

BOUNDARY = "----formdata-undici-049509307572"
FORM = {"Content-Type": f"multipart/form-data; boundary={BOUNDARY}"}


def form(*parts: tuple[str, bytes]) -> bytes:
    """Return the body of a form. Each field has its header lines and its content."""
    written = [
        b"--%b\r\n%b\r\n\r\n%b\r\n" % (BOUNDARY.encode(), head.encode(), body)
        for head, body in parts
    ]
    return b"".join([*written, b"--%b--\r\n" % BOUNDARY.encode()])


def send_at_once(wire: Wire, data: bytes) -> None:
    """Send bytes without waiting, so that the server in this process cannot run meanwhile."""
    assert os.write(wire.stream.socket.fileno(), data) == len(data)


def pause_process() -> None:
    """Block this process, and with it the server, long enough to count as a pause."""
    time.sleep(PAUSE_SECONDS_MIN + 0.1)


def field(name: str, more: str = "") -> str:
    return f'Content-Disposition: form-data; name="{name}"{more}'


@pytest.mark.slow
async def test_value_keeps_its_bytes_expiry_and_metadata_until_the_next_put(
    short_tmp_path: Path,
) -> None:
    async with serving_rest(short_tmp_path) as rest:
        value = bytes(range(256))
        body = form(
            (
                field("value", '; filename="upload"\r\nContent-Type: application/octet-stream'),
                value,
            ),
            (field("metadata", "\r\nContent-Type: application/json"), b'{"a": 1, "b": "\xc3\xa9"}'),
            (field("later"), b"unknown"),
        )
        assert (
            await rest.result(
                "PUT", f"{rest.here}/values/k?expiration_ttl=120", content=body, headers=FORM
            )
            == {}
        )
        answer = await rest.client.get(f"{rest.here}/values/k")
        assert (answer.status_code, answer.content) == (200, value)
        assert answer.headers["content-type"] == "application/octet-stream"
        assert 100 < int(answer.headers["expiration"]) - time.time() < 130
        assert await rest.result("GET", f"{rest.here}/metadata/k") == {"a": 1, "b": "é"}

        assert await rest.result("PUT", f"{rest.here}/values/k", content=b"plain") == {}
        answer = await rest.client.get(f"{rest.here}/values/k")
        assert (answer.content, "expiration" in answer.headers) == (b"plain", False)
        assert await rest.result("GET", f"{rest.here}/metadata/k") is None

        for _ in range(2):
            assert await rest.result("DELETE", f"{rest.here}/values/k") == {}
        assert (await rest.client.get(f"{rest.here}/values/k")).status_code == 404


@pytest.mark.slow
async def test_body_that_is_not_a_form_is_stored_whatever_its_content_type(
    short_tmp_path: Path,
) -> None:
    async with serving_rest(short_tmp_path) as rest:
        for kind in (
            "application/json",
            "text/plain;charset=UTF-8",
            "application/x-www-form-urlencoded",
        ):
            body = b'{"metadata":"{\\"a\\":1}","value":"hello"}'
            await rest.result(
                "PUT", f"{rest.here}/values/old", content=body, headers={"Content-Type": kind}
            )
            assert (await rest.client.get(f"{rest.here}/values/old")).content == body
        await rest.result("PUT", f"{rest.here}/values/old", content=b"")
        assert (await rest.client.get(f"{rest.here}/values/old")).content == b""


@pytest.mark.slow
async def test_key_is_the_rest_of_the_path_after_values_decoded_once(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path) as rest:
        spellings = {
            "a%2Fb%20c%3F%C3%A9%23%252F+": "a/b c?é#%2F+",
            "a/b%20c": "a/b c",
            "bulk": "bulk",
            "x/bulk/get": "x/bulk/get",
            "%00%0A": "\0\n",
            "a//b/": "a//b/",
        }
        for spelling, key in spellings.items():
            await rest.result("PUT", f"{rest.here}/values/{spelling}", content=key.encode())
            row = rest.replica.get(bytes(NAMESPACE), key)
            assert row == key.encode(), spelling
            assert (await rest.client.get(f"{rest.here}/values/{spelling}")).content == key.encode()


@pytest.mark.slow
async def test_large_value_is_stored_in_chunks_also_from_a_form(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path) as rest:
        value = b"0123456789abcdef" * 50_000
        await rest.result("PUT", f"{rest.here}/values/raw", content=value)
        await rest.result(
            "PUT", f"{rest.here}/values/form", content=form((field("value"), value)), headers=FORM
        )
        assert len(rest.node.staged) == 8
        for key in ("raw", "form"):
            answer = await rest.client.get(f"{rest.here}/values/{key}")
            assert (answer.content == value, answer.headers["content-length"]) == (
                True,
                str(len(value)),
            )
        await until(lambda: not rest.node.uploads)


@pytest.mark.long
async def test_value_of_the_greatest_size_is_stored_and_one_byte_more_gets_413(
    short_tmp_path: Path,
) -> None:
    async with serving_rest(short_tmp_path) as rest:
        path = f"{rest.here}/values/large"
        assert await rest.result("PUT", path, content=in_parts(bytes(VALUE_BYTES_MAX))) == {}
        text = f"put: 'Value length of {VALUE_BYTES_MAX + 1} exceeds limit of 26214400.'"
        assert await rest.refusal("PUT", path, content=in_parts(bytes(VALUE_BYTES_MAX + 1))) == (
            413,
            10022,
            text,
        )
        assert len(rest.node.submitted) == 1
        await until(lambda: not rest.node.uploads)


BAD_PUTS: list[tuple[str, int, int, str]] = [
    (
        "k?expiration_ttl=0",
        400,
        10001,
        "Invalid expiration_ttl of 0. Please specify integer greater than 0.",
    ),
    (
        "k?expiration_ttl=59",
        400,
        10001,
        "Invalid expiration_ttl of 59. Expiration TTL must be at least 60.",
    ),
    (
        "k?expiration=1000",
        400,
        10001,
        (
            "Invalid expiration of 1000. Please specify integer greater than "
            "the current number of seconds since the UNIX epoch."
        ),
    ),
    ("", 400, 10001, "Key names must not be empty"),
    ("%2E", 400, 10001, 'Illegal key name ".". Please use a different name.'),
    ("%ED%A0%80", 400, 10001, "Could not URL-decode key name"),
    ("x" * 513, 414, 10030, "UTF-8 encoded length of 513 exceeds key length limit of 512."),
]


async def test_invalid_put_gets_cloudflares_error_text(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path) as rest:
        for path, status, code, text in BAD_PUTS:
            refusal = await rest.refusal("PUT", f"{rest.here}/values/{path}", content=b"v")
            assert refusal == (status, code, f"put: '{text}'"), path
        near = int(time.time()) + 30
        text = (
            f"put: 'Invalid expiration of {near}. "
            "Expiration times must be at least 60 seconds in the future.'"
        )
        refusal = await rest.refusal("PUT", f"{rest.here}/values/k?expiration={near}", content=b"v")
        assert refusal == (400, 10001, text)
        value, long = (field("value"), b"v"), b'"%b"' % (b"x" * 1_023)
        bodies = {
            form((field("metadata"), b"{}")): (400, 10001, "Missing value field"),
            form(value, (field("metadata"), b"{")): (400, 10001, "Invalid metadata JSON"),
            form(value, (field("metadata"), b"")): (400, 10001, "Invalid metadata JSON"),
            form(value, *[(field("metadata"), b"1")] * 2): (
                400,
                10001,
                "The body has two metadata fields",
            ),
            form(value, (field("metadata"), long)): (
                413,
                10024,
                "put: 'Metadata length of 1025 exceeds limit of 1024.'",
            ),
            form(value, value): (400, 10001, "The body has two value fields"),
            form(value)[:-8]: (400, 10001, "The body is not valid multipart/form-data"),
            b"no form": (400, 10001, "The body is not valid multipart/form-data"),
        }
        for body, refusal in bodies.items():
            assert (
                await rest.refusal("PUT", f"{rest.here}/values/k", content=body, headers=FORM)
                == refusal
            ), body
        assert rest.node.submitted == []


@pytest.mark.slow
async def test_missing_key_or_namespace_gets_404_with_the_name_of_the_operation(
    short_tmp_path: Path,
) -> None:
    async with serving_rest(short_tmp_path) as rest:
        assert await rest.refusal("GET", f"{rest.here}/values/k") == (
            404,
            10009,
            "get: 'key not found'",
        )
        assert await rest.refusal("GET", f"{rest.here}/metadata/k") == (
            404,
            10009,
            "metadata: 'key not found'",
        )
        nowhere = f"{rest.namespaces}/{MISSING}"
        operations = {
            ("GET", ""): "get namespace: 'namespace not found'",
            ("GET", "/values/k"): "get: 'namespace not found'",
            ("PUT", "/values/k"): "put: 'namespace not found'",
            ("DELETE", "/values/k"): "remove key: 'namespace not found'",
            ("GET", "/keys"): "list keys: 'namespace not found'",
            ("POST", "/bulk/get"): "bulk get keys: 'namespace not found'",
            ("DELETE", ""): "namespace not found",
            ("PUT", ""): "rename namespace: 'namespace not found'",
            ("GET", "/metadata/k"): "metadata: 'namespace not found'",
            ("PUT", "/bulk"): "put: 'namespace not found'",
            ("DELETE", "/bulk"): "remove key: 'namespace not found'",
            ("POST", "/bulk/delete"): "remove key: 'namespace not found'",
        }
        for (method, path), text in operations.items():
            assert await rest.refusal(method, nowhere + path) == (404, 10013, text)
        text = (
            "could not parse UUID from request's namespace_id: 'uuid: incorrect UUID length: ns1'"
        )
        assert await rest.refusal("GET", f"{rest.namespaces}/ns1/keys") == (400, 10011, text)


async def test_response_reports_the_outcome_of_a_write(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path) as rest:
        path = f"{rest.here}/values/k"
        rest.node.answer = lambda _: refused("no_leader", "no node leads")
        assert await rest.refusal("PUT", path, content=b"v") == (503, 10001, "put: 'no node leads'")
        rest.node.answer = lambda _: unknown("the link has ended")
        assert await rest.refusal("DELETE", path) == (
            504,
            10001,
            f"remove key: '{unknown_outcome_text('the link has ended')}'",
        )
        assert (await rest.client.delete(path)).headers["x-should-retry"] == "false", (
            "otherwise SDKs repeat the write"
        )
        rest.node.answer = lambda _: refused("overloaded", "too much")
        answer = await rest.client.put(path, content=b"v")
        assert (
            answer.status_code,
            answer.json()["errors"][0]["code"],
            answer.headers["retry-after"],
        ) == (
            429,
            971,
            "1",
        )
        rest.node.answer = lambda _: refused("too_many_writes", "the key was written 3 ms ago")
        assert await rest.refusal("PUT", path, content=b"v") == (
            429,
            971,
            "put: 'Too Many Requests'",
        )
        rest.node.answer = lambda _: refused("of_a_newer_leader", "no")
        assert (await rest.refusal("PUT", path, content=b"v"))[0] == 503


@pytest.mark.slow
async def test_write_that_arrived_before_a_pause_ended_is_rejected(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvp2p.http.pause_detector.PAUSE_SECONDS_MIN", PAUSE_SECONDS_MIN)
    async with (
        serving_rest(short_tmp_path) as rest,
        rest.wire() as put,
        rest.wire() as delete,
        rest.wire() as bulk,
        rest.wire() as still_sending,
    ):
        for wire, method, path, body in (
            (put, "PUT", "values/k", b"old"),
            (delete, "DELETE", "values/k", b""),
            (bulk, "PUT", "bulk", b"[]"),
        ):
            send_at_once(wire, request(method, f"{rest.here}/{path}", body, token=rest.token))
        length = {"Content-Length": "2"}
        head = request("PUT", f"{rest.here}/values/k", token=rest.token, headers=length)
        send_at_once(still_sending, head + b"n")
        pause_process()
        for wire in (put, delete, bulk):
            reply = await wire.reply()
            assert reply.status == 503
            assert "was paused" in reply.json["errors"][0]["message"]
        assert rest.node.submitted == []
        # The last client sends the rest of its request only now, long after the pause. So it is
        # still waiting for a response, and the API accepts its write.
        await trio.sleep(OLD_BYTES_UNIX_SECONDS + 0.5)
        await still_sending.send(b"o")
        assert (await still_sending.reply()).status == 200
        assert rest.replica.get(bytes(NAMESPACE), "k") == b"no"


@pytest.mark.slow
async def test_list_of_keys_has_pages_until_the_cursor_is_empty(short_tmp_path: Path) -> None:
    async with serving_rest(short_tmp_path) as rest:
        expires_at = int(time.time()) + 3_600
        for number in range(25):
            rest.put(
                b"k%02d" % number, b"v", b'{"n":%d}' % number, expires_at if number == 0 else 0
            )
        rest.put(b"other_%", b"v")
        found: list[Any] = []
        query, pages = "prefix=k&limit=10.0", 0
        cursor = None
        while cursor != "":
            more = "" if cursor is None else f"&cursor={cursor}"
            envelope = await rest.envelope("GET", f"{rest.here}/keys?{query}{more}")
            assert envelope["result_info"]["count"] == len(envelope["result"])
            found += envelope["result"]
            cursor = envelope["result_info"]["cursor"]
            pages += 1
        assert (pages, len(found)) == (3, 25)
        assert found[:2] == [
            {"name": "k00", "expiration": expires_at, "metadata": {"n": 0}},
            {"name": "k01", "metadata": {"n": 1}},
        ]
        listed = await rest.result("GET", f"{rest.here}/keys?prefix=other_%25")
        assert listed == [{"name": "other_%"}]
        assert await rest.result("GET", f"{rest.here}/keys?prefix=%25") == []


@pytest.mark.long
async def test_pages_with_only_deleted_keys_are_skipped(short_tmp_path: Path) -> None:
    """SDKs stop at an empty page, even if it has a cursor."""
    async with serving_rest(short_tmp_path) as rest:
        rest.writer.write(*(Delete(NAMESPACE, b"k%05d" % number) for number in range(5_100)))
        rest.put(b"last", b"v")
        envelope = await rest.envelope("GET", f"{rest.here}/keys")
        assert (envelope["result"], envelope["result_info"]["cursor"]) == ([{"name": "last"}], "")


async def test_list_with_an_invalid_limit_cursor_or_prefix_is_rejected(
    short_tmp_path: Path,
) -> None:
    async with serving_rest(short_tmp_path) as rest:
        for number in range(11):
            rest.put(b"%02d" % number, b"v")
        keys = f"{rest.here}/keys"
        for limit in ("1", "-1", "x"):
            refusal = await rest.refusal("GET", f"{keys}?limit={limit}")
            assert refusal == (400, 10028, "limit argument must be at least 10")
        assert (await rest.refusal("GET", f"{keys}?limit=1001"))[:2] == (400, 10028)
        cursor = (await rest.envelope("GET", f"{keys}?limit=10"))["result_info"]["cursor"]
        other = await rest.result("POST", rest.namespaces, json={"title": "other"})
        invalid = (400, 10001, "list keys: 'Invalid cursor'")
        assert (
            await rest.refusal("GET", f"{rest.namespaces}/{other['id']}/keys?cursor={cursor}")
            == invalid
        )
        assert await rest.refusal("GET", f"{keys}?cursor=%FF") == invalid
        assert (await rest.refusal("GET", f"{keys}?prefix={'x' * 513}"))[0] == 414


@pytest.mark.slow
@pytest.mark.parametrize("path", ["values/k", "metadata/k", "keys"])
async def test_older_paths_of_the_routes_give_the_same_response(
    short_tmp_path: Path, path: str
) -> None:
    async with serving_rest(short_tmp_path) as rest:
        rest.put(b"k", b"v", b"1")
        older = rest.here.replace("/storage/kv/", "/workers/")
        answers = [await rest.client.get(f"{place}/{path}") for place in (rest.here, older)]
        assert answers[0].status_code == 200
        assert answers[0].content == answers[1].content


async def test_linearizable_read_is_rejected_instead_of_answered_locally(
    short_tmp_path: Path,
) -> None:
    async with serving_rest(short_tmp_path) as rest:
        headers = {"KV-Consistency": "linearizable"}
        status, _, text = await rest.refusal("GET", f"{rest.here}/keys", headers=headers)
        assert (status, "use /v1" in text) == (400, True)
