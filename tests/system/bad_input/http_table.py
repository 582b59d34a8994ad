"""Bad requests to the data port, with their responses."""

from tests.system.bad_input.rows import (
    GET_LINES,
    PUT_LINES,
    VALUE_BYTES_MAX,
    HttpRow,
    StoredRow,
    large,
    put,
    raw,
    request,
)

MIB = 1 << 20
NUL_KEY = "a%00b%0Ac%0D%09%7F"
CHUNKED = b"Transfer-Encoding: chunked"
METADATA_1024 = '"' + "m" * 1_022 + '"'
ALLOWED = {"allow": "GET, HEAD, PUT, DELETE"}
BEARER = {"www-authenticate": "Bearer"}

KEYS: tuple[HttpRow | StoredRow, ...] = (
    HttpRow(
        what="an empty key",
        sends=(put(""), request("GET", "/v1/words/")),
        status=400,
        code="bad_key",
    ),
    HttpRow(
        what="the keys `.` and `..`, also when escaped",
        sends=(
            put("."),
            put(".."),
            put("%2E"),
            put("%2e."),
            request("GET", "/v1/words/.."),
            request("DELETE", "/v1/words/."),
        ),
        status=400,
        code="bad_key",
    ),
    HttpRow(
        what="a key of 513 bytes",
        sends=(
            put("k" * 513),
            put("%6B" * 513),
            put("%C3%BC" * 256 + "k"),
            request("GET", "/v1/words/" + "k" * 513),
        ),
        status=414,
        code="key_too_long",
        limit=512,
        says="the key is 513 bytes",
    ),
    HttpRow(
        what="a key that is not valid UTF-8",
        sends=(
            put("%FF"),
            put("a%C3"),
            put("%ED%A0%80"),
            put("%C0%AF"),
            request("GET", "/v1/words/%FF"),
        ),
        status=400,
        code="bad_key",
        says="not valid UTF-8 at byte",
    ),
    HttpRow(
        what="a key with an invalid percent escape or an unescaped `#`",
        sends=(put("%"), put("%2"), put("a%GG"), put("%u00e9"), put("a#b")),
        status=400,
        code="bad_key",
    ),
    HttpRow(
        what="a key with an unescaped `?`",
        sends=(put("what?"), put("a?b=c"), request("GET", "/v1/words/good?x=1")),
        status=400,
        code="bad_query",
    ),
    StoredRow(
        what=(
            "keys with NUL, newline, tab, DEL, slashes, dots, `%2F` or `+`, and a key of 512 bytes"
        ),
        sends=tuple(
            put(key, body=key[:40].encode())
            for key in (NUL_KEY, "/", "a//b/../c", "...", "a%252Fb+c", "%C3%BC" * 256)
        ),
        reads=tuple(
            (key, key[:40].encode(), {})
            for key in (NUL_KEY, "/", "a//b/../c", "...", "a%252Fb+c", "%C3%BC" * 256)
        ),
    ),
)

VALUES: tuple[HttpRow | StoredRow, ...] = (
    HttpRow(
        what="a write with `Content-Range`, a digest or a header that overrides its method",
        sends=(
            put("good", ("Content-Range", "bytes 0-0/4")),
            put("bad", ("Content-MD5", "njZp0ZtnW9VwWP1GZCBdKg==")),
            put("good", ("X-HTTP-Method-Override", "DELETE"), body=b""),
        ),
        status=400,
        code="bad_request",
        says="is not supported",
    ),
    HttpRow(
        what="a body with `Content-Transfer-Encoding`, or a form as a value",
        sends=(
            put("bad", ("Content-Transfer-Encoding", "base64")),
            put("bad", ("Content-Type", "multipart/form-data; boundary=B")),
        ),
        status=415,
        code="unsupported_body",
    ),
    StoredRow(
        what="a value of 25 MiB, with `Content-Length` and in chunks",
        sends=(
            large(VALUE_BYTES_MAX, key="large"),
            large(VALUE_BYTES_MAX, chunk=65_536, key="chunked"),
        ),
        reads=(("large", VALUE_BYTES_MAX, {}), ("chunked", VALUE_BYTES_MAX, {})),
    ),
    HttpRow(
        what="a value of 25 MiB and one byte",
        sends=(large(VALUE_BYTES_MAX + 1),),
        status=413,
        code="value_too_large",
        limit=VALUE_BYTES_MAX,
        says="26214401 bytes",
    ),
    HttpRow(
        what="a value of 25 MiB and one byte, in chunks",
        sends=(
            large(VALUE_BYTES_MAX + 1, chunk=65_536),
            large(VALUE_BYTES_MAX + 1, chunk=VALUE_BYTES_MAX + 1),
        ),
        status=413,
        code="value_too_large",
        limit=VALUE_BYTES_MAX,
        says="26214401 bytes",
    ),
    HttpRow(
        what=(
            "a value of 25 MiB and one byte, with `Expect: 100-continue` (the response precedes "
            "the body)"
        ),
        sends=(large(VALUE_BYTES_MAX + 1, expects=True, sent=0),),
        status=413,
        code="value_too_large",
        limit=VALUE_BYTES_MAX,
        says="26214401 bytes",
        closes=True,
    ),
    HttpRow(
        what="a `Content-Length` over 26 MiB, and chunks without an end",
        sends=(
            large(100 * MIB, sent=0),
            large(1 << 62, sent=0),
            large(64 * MIB, chunk=65_536),
            large(64 * MIB, chunk=MIB - 1),
        ),
        status=413,
        code="value_too_large",
        limit=VALUE_BYTES_MAX,
        closes=True,
    ),
)

METADATA: tuple[HttpRow | StoredRow, ...] = (
    HttpRow(
        what="metadata of 1 025 bytes",
        sends=(
            put("bad", ("KV-Metadata", METADATA_1024[:-1] + 'm"')),
            put("bad", ("KV-Metadata", ('"' + "ü" * 511 + 'm"').encode())),
            put("bad", ("KV-Metadata", '"' + "\\u00fc" * 511 + 'm"')),
        ),
        status=413,
        code="metadata_too_large",
        limit=1_024,
        says="1025 bytes",
    ),
    HttpRow(
        what="metadata that is not valid JSON",
        sends=tuple(
            put("bad", ("KV-Metadata", text))
            for text in (
                b"",
                b"{",
                b"plain",
                b"{'a':1}",
                b"NaN",
                b"[1,]",
                b'"\xff"',
                b'"\xed\xa0\x80"',
                b"1 2",
                b"[" * 2_000,
            )
        ),
        status=400,
        code="bad_metadata",
    ),
    HttpRow(
        what="two `KV-Metadata` headers",
        sends=(put("bad", ("KV-Metadata", "1"), ("KV-Metadata", "2")),),
        status=400,
        code="malformed_request",
        closes=True,
    ),
    StoredRow(
        what="metadata with non-ASCII characters, raw or escaped, of up to 1 024 bytes",
        sends=(
            put("raw", ("KV-Metadata", '{"é": "\U0001f600"}')),
            put("escaped", ("KV-Metadata", '{"\\u00e9": "\\ud83d\\ude00"}')),
            put("full", ("KV-Metadata", METADATA_1024)),
        ),
        reads=(
            ("raw", b"v", {"kv-metadata": '{"\\u00e9":"\\ud83d\\ude00"}'}),
            ("escaped", b"v", {"kv-metadata": '{"\\u00e9":"\\ud83d\\ude00"}'}),
            ("full", b"v", {"kv-metadata": METADATA_1024}),
        ),
        note="returned with ASCII escapes",
    ),
)

EXPIRY: tuple[HttpRow | StoredRow, ...] = (
    HttpRow(
        what="`KV-Expires-In` of 0, −1, 60.5 or `soon`, or without a value",
        sends=tuple(
            put("bad", ("KV-Expires-In", ttl))
            for ttl in ("0", "-1", "60.5", "soon", "1e3", "٦٠", "")
        ),
        status=400,
        code="bad_expiry",
        limit=1,
    ),
    HttpRow(
        what="`KV-Expires-In` of 2^63",
        sends=(put("bad", ("KV-Expires-In", str(1 << 63))),),
        status=400,
        code="bad_expiry",
        limit=(1 << 52) - 1,
    ),
    HttpRow(
        what="`KV-Expires-At` in the past",
        sends=tuple(put("bad", ("KV-Expires-At", at)) for at in ("1", "$past")),
        status=400,
        code="bad_expiry",
    ),
    HttpRow(
        what="`KV-Expires-At` of 0, −1, 60.5 or `soon`, or without a value",
        sends=tuple(
            put("bad", ("KV-Expires-At", at))
            for at in ("0", "-1", "60.5", "soon", "2026-01-01", "")
        ),
        status=400,
        code="bad_expiry",
        limit=1,
    ),
    HttpRow(
        what="`KV-Expires-At` of 2^64",
        sends=(put("bad", ("KV-Expires-At", str(1 << 64))),),
        status=400,
        code="bad_expiry",
        limit=(1 << 53) - 1,
    ),
    HttpRow(
        what="a valid `KV-Expires-At` with an invalid `KV-Expires-In`, which has precedence",
        sends=(put("bad", ("KV-Expires-In", "0"), ("KV-Expires-At", "$later")),),
        status=400,
        code="bad_expiry",
        limit=1,
    ),
    StoredRow(
        what="a valid `KV-Expires-In`, which has precedence, with a `KV-Expires-At` in the past",
        sends=(put("expires", ("KV-Expires-In", "3600"), ("KV-Expires-At", "$past")),),
        reads=(("expires", b"v", {}),),
    ),
)

LISTS: tuple[HttpRow | StoredRow, ...] = (
    HttpRow(
        what="`limit` of 0, 1 001, −1, 2^63 or `ten`, or without a value",
        sends=tuple(
            request("GET", f"/v1/words?limit={limit}")
            for limit in ("0", "1001", "-1", str(1 << 63), "ten", "")
        ),
        status=400,
        code="bad_limit",
        limit=1_000,
    ),
    HttpRow(
        what="a cursor of another namespace",
        sends=(
            request("GET", "/v1/others?cursor=$cursor"),
            request("GET", "/v1/others?limit=1&cursor=$cursor"),
        ),
        status=400,
        code="bad_cursor",
        says="another namespace",
    ),
    HttpRow(
        what="an invalid or changed cursor",
        sends=tuple(
            request("GET", f"/v1/words?cursor={cursor}")
            for cursor in ("x", "$cursor-", "A$cursor", "%FF", "c" * 4_000)
        ),
        status=400,
        code="bad_cursor",
    ),
    HttpRow(
        what="a prefix of 513 bytes",
        sends=(request("GET", "/v1/words?prefix=" + "p" * 513),),
        status=414,
        code="prefix_too_long",
        limit=512,
    ),
    HttpRow(
        what="an unknown parameter, or the same one twice",
        sends=(
            request("GET", "/v1/words?order=desc"),
            request("GET", "/v1/words?limit=1&limit=1"),
            request("GET", "/v1?limit=1"),
        ),
        status=400,
        code="bad_query",
    ),
    HttpRow(
        what="an invalid version in `KV-Min-Version`",
        sends=(request("GET", "/v1/words/good", headers=(("KV-Min-Version", "1"),)),),
        status=400,
        code="bad_version",
    ),
    HttpRow(
        what="an invalid condition, or one that the method does not support",
        sends=(
            put("bad", ("If-Match", "abc")),
            put("bad", ("If-None-Match", '"0000000000000000000000000000000000000000"')),
            put("bad", ("If-Match", "*"), ("If-None-Match", "*")),
            request("PUT", "/v1/bad", headers=(("If-None-Match", "*"),)),
        ),
        status=400,
        code="bad_condition",
    ),
    HttpRow(
        what="a `KV-Acknowledge` other than `majority` and `all`",
        sends=(
            put("bad", ("KV-Acknowledge", "leader")),
            put("bad", ("KV-Acknowledge", "most")),
            put("bad", ("KV-Acknowledge", "")),
            request("DELETE", "/v1/words/good", headers=(("KV-Acknowledge", "2"),)),
        ),
        status=400,
        code="bad_request",
    ),
    HttpRow(
        what="a `KV-Consistency` other than `local` and `linearizable`, or a linearizable watch",
        sends=tuple(
            request("GET", target, headers=(("KV-Consistency", value),))
            for target, value in (
                ("/v1/words/good", "strong"),
                ("/v1/words", ""),
                ("/v1/words?watch", "linearizable"),
            )
        ),
        status=400,
        code="bad_request",
    ),
)

# The reads, lists and writes that are tried with each token.
READS = (
    ("GET", "/v1/words/good", None),
    ("HEAD", "/v1/words/good", None),
    ("GET", "/v1/words", None),
)
WRITES = (
    ("PUT", "/v1/words/bad", b"v"),
    ("DELETE", "/v1/words/good", None),
    ("DELETE", "/v1/words", None),
)


def _as(token: str | None, *asked: tuple[str, str, bytes | None]) -> tuple[bytes, ...]:
    return tuple(request(method, target, body, token=token) for method, target, body in asked)


def _refused_tokens(*asked: tuple[str, str, bytes | None]) -> tuple[HttpRow, ...]:
    wrong = _as("wrong", *asked) + tuple(
        request(*asked[0], token=None, headers=(("Authorization", text),))
        for text in ("", "Bearer", "Bearer ", "Basic $admin", "$admin", b"Bearer \xff")
    )
    kinds = {
        "no token": _as(None, *asked),
        "an unknown token, or text that is not a token": wrong,
        "an expired token": _as("$expired", *asked),
        "a revoked token": _as("$revoked", *asked),
    }
    return tuple(
        HttpRow(what=what, sends=sends, status=401, code="unauthorized", headers=BEARER)
        for what, sends in kinds.items()
    )


API_ROUTES: tuple[tuple[str, str, bytes | None], ...] = (
    ("GET", "/admin/v1/status", None),
    ("GET", "/admin/v1/members", None),
    ("GET", "/admin/v1/leader", None),
    ("GET", "/admin/v1/leader/journal", None),
    ("GET", "/admin/v1/settings", None),
    ("PUT", "/admin/v1/settings", b'{"voters":1}'),
    ("DELETE", f"/admin/v1/members/{'0' * 32}", None),
    ("POST", "/admin/v1/leader/move", b"{}"),
    ("POST", "/admin/v1/leader/force", b""),
    ("POST", "/admin/v1/leader/rejoin", b"{}"),
    ("GET", "/admin/v1/leader/journal/export", None),
    ("POST", "/admin/v1/leader/journal/discard", b"{}"),
    ("GET", "/admin/v1/accounts", None),
    ("POST", "/admin/v1/accounts", b'{"name":"bad"}'),
    ("GET", "/admin/v1/tokens", None),
    ("POST", "/admin/v1/tokens", b'{"name":"bad","permissions":["admin"]}'),
    ("DELETE", "/admin/v1/tokens/$admin_id", None),
    ("GET", "/metrics", None),
)

CHANGES: tuple[HttpRow | StoredRow, ...] = (
    HttpRow(
        what="a watch that continues after an invalid id",
        sends=(request("GET", "/v1/words?watch&after=yesterday"),),
        status=400,
        code="bad_position",
    ),
    HttpRow(
        what="an atomic write that is not a list of 1 to 256 operations",
        sends=tuple(
            request("POST", "/v1/words", body) for body in (b"{}", b"[]", b"[%b1]" % (b"1," * 256))
        ),
        status=400,
        code="bad_request",
        limit=256,
    ),
    HttpRow(
        what="an atomic write of more than 192 KiB",
        sends=(
            request(
                "POST",
                "/v1/words",
                body=b'[{"op":"put","key":"k","value":"%b"}]' % (b"v" * 196_608),
            ),
        ),
        status=413,
        code="value_too_large",
        limit=196_608,
    ),
    HttpRow(
        what="a version that the history does not have",
        sends=(request("GET", "/v1/words/k?version=" + "0" * 40),),
        status=404,
        code="version_not_found",
    ),
)

TOKENS: tuple[HttpRow | StoredRow, ...] = (
    *_refused_tokens(*READS[::2], *WRITES, ("PUT", "/v1/bad", None), ("GET", "/v1", None)),
    HttpRow(
        what="a token of another account, or a token for other namespaces",
        sends=(*_as("$foreign", *READS[::2], *WRITES), *_as("$restricted", *READS[::2], *WRITES)),
        status=404,
        code="namespace_not_found",
    ),
    HttpRow(
        what="a token without the permission that the request needs: `read`, `write` or `admin`",
        sends=(
            *_as("$reader", *WRITES, ("PUT", "/v1/bad", None)),
            *_as(
                "$writer",
                *READS[::2],
                ("DELETE", "/v1/words", None),
                ("PUT", "/v1/bad", None),
                ("GET", "/v1", None),
            ),
        ),
        status=403,
        code="forbidden",
    ),
)

ROUTES: tuple[HttpRow | StoredRow, ...] = (
    HttpRow(
        what="a method that the path does not support",
        sends=(
            request("POST", "/v1/words/good", b"v"),
            request("PATCH", "/v1/words/good", b"v"),
        ),
        status=405,
        code="method_not_allowed",
        headers=ALLOWED,
    ),
    HttpRow(
        what="a method that `/v1` does not support",
        sends=(request("DELETE", "/v1"),),
        status=405,
        code="method_not_allowed",
        headers={"allow": "GET, HEAD"},
    ),
    HttpRow(
        what="a method that `/healthz` or `/readyz` does not support",
        sends=(request("PUT", "/healthz"), request("POST", "/readyz")),
        status=405,
        code="method_not_allowed",
        headers={"allow": "GET, HEAD, OPTIONS"},
    ),
    HttpRow(
        what="`/readyz` with a query other than `for=writes` or `for=current`",
        sends=(request("GET", "/readyz?for=reads"), request("GET", "/readyz?writes")),
        status=400,
        code="bad_query",
    ),
    HttpRow(
        what="an invalid method",
        sends=(
            request("FROB", "/v1/words/good"),
            request("get", "/v1/words/good"),
            request("", "/v1/words/good"),
        ),
        status=400,
        code="malformed_request",
        closes=True,
    ),
    HttpRow(
        what="`CONNECT`",
        sends=(request("CONNECT", "kv:80"),),
        status=404,
        code="route_not_found",
        closes=True,
    ),
    HttpRow(
        what="an unknown path",
        sends=tuple(
            request("GET", path)
            for path in ("/v2", "/v2/words/good", "//v1/words/good", "/V1/words/good", "*")
        ),
        status=404,
        code="route_not_found",
    ),
    HttpRow(
        what="an unknown namespace",
        sends=tuple(
            request("GET", f"/v1/{namespace}/good")
            for namespace in ("nowhere", "0" * 32, "f" * 32, "Words", "words%20")
        ),
        status=404,
        code="namespace_not_found",
    ),
    HttpRow(
        what=(
            "a namespace with an empty title, a title that is not valid UTF-8, or one that looks "
            "like an id"
        ),
        sends=(
            request("GET", "/v1/"),
            request("GET", "/v1//good"),
            request("GET", "/v1/%FF"),
            request("PUT", "/v1/" + "0" * 32),
            request("PUT", "/v1/.."),
        ),
        status=400,
        code="bad_namespace",
    ),
    HttpRow(
        what="a title of 513 characters",
        sends=(request("PUT", "/v1/" + "t" * 513), request("PUT", "/v1/" + "%C3%BC" * 513)),
        status=400,
        code="bad_namespace",
        limit=512,
    ),
)

FRAMING: tuple[HttpRow | StoredRow, ...] = (
    HttpRow(
        what="a request line of more than 8 KiB",
        sends=(
            request("GET", "/v1/words/" + "u" * 8_192),
            request("GET", "/v1/words/" + "u" * 1_000_000),
        ),
        status=414,
        code="url_too_long",
        limit=8_192,
        closes=True,
    ),
    HttpRow(
        what="headers of more than 16 KiB, also without an end",
        sends=(
            raw(*GET_LINES, b"X: " + b"h" * 16_384),
            b"\r\n".join([*GET_LINES, b"X: " + b"h" * 200_000]),
            b"\r\n".join([*GET_LINES, b"h" * 200_000]),
        ),
        status=431,
        code="headers_too_large",
        limit=16_384,
        closes=True,
    ),
    HttpRow(
        what="101 header fields",
        sends=(raw(*GET_LINES, *(b"X-%d: 1" % n for n in range(99))),),
        status=431,
        code="headers_too_large",
        limit=100,
        closes=True,
    ),
    HttpRow(
        what="a chunk extension of more than 64 bytes",
        sends=(
            raw(*PUT_LINES, CHUNKED, body=b"1;" + b"e" * 500 + b"\r\nv\r\n0\r\n\r\n"),
            raw(*PUT_LINES, CHUNKED, body=b"1;" + b"e" * 60_000),
        ),
        status=400,
        code="malformed_request",
        limit=64,
        closes=True,
    ),
    HttpRow(
        what="a trailer of more than 16 KiB",
        sends=(raw(*PUT_LINES, CHUNKED, body=b"1\r\nv\r\n0\r\nX: " + b"t" * 60_000),),
        status=400,
        code="malformed_request",
        limit=16_384,
        closes=True,
    ),
    HttpRow(
        what=(
            "`Content-Length` that is negative, not a number, repeated, or combined with "
            "`Transfer-Encoding`; `chunked` twice, or not last"
        ),
        sends=(
            raw(*PUT_LINES, b"Content-Length: 1", CHUNKED, body=b"0\r\n\r\n"),
            raw(*PUT_LINES, CHUNKED, b"Content-Length: 1", body=b"0\r\n\r\n"),
            raw(*PUT_LINES, b"Transfer-Encoding: gzip", body=b"0\r\n\r\n"),
            raw(*PUT_LINES, b"Transfer-Encoding: chunked, chunked", body=b"0\r\n\r\n"),
            *(
                raw(*PUT_LINES, *lengths, body=b"v")
                for lengths in (
                    (b"Content-Length: 1", b"Content-Length: 1"),
                    (b"Content-Length: 1", b"Content-Length: 2"),
                    (b"Content-Length: 1, 1",),
                    (b"Content-Length: -1",),
                    (b"Content-Length: +1",),
                    (b"Content-Length: 0x1",),
                    (b"Content-Length: 1.0",),
                    (b"Content-Length: one",),
                    (b"Content-Length:",),
                    (b"Content-Length: " + b"9" * 30,),
                )
            ),
        ),
        status=400,
        code="malformed_request",
        closes=True,
    ),
    HttpRow(
        what=(
            "a chunk size that is negative, not a number, too long, or different from the length "
            "of the chunk"
        ),
        sends=tuple(
            raw(*PUT_LINES, CHUNKED, body=body + b"0\r\n\r\n")
            for body in (
                b"-1\r\nv\r\n",
                b"x\r\nv\r\n",
                b"0x1\r\nv\r\n",
                b" 1\r\nv\r\n",
                b"\r\n",
                b"1" * 17 + b"\r\nv\r\n",
                b"1\r\nvv\r\n",
                b"1\nv\n",
            )
        ),
        status=400,
        code="malformed_request",
        closes=True,
    ),
    HttpRow(
        what="another transfer coding before `chunked`",
        sends=tuple(
            raw(*PUT_LINES, b"Transfer-Encoding: " + coding, body=b"0\r\n\r\n")
            for coding in (b"gzip, chunked", b"deflate, chunked")
        ),
        status=501,
        code="not_implemented",
        closes=True,
    ),
    HttpRow(
        what="an `Expect` header other than `100-continue`",
        sends=tuple(
            raw(*PUT_LINES, b"Expect: " + expectation, b"Content-Length: 1", body=b"v")
            for expectation in (b"a-cookie", b"", b"100")
        ),
        status=417,
        code="expectation_failed",
        closes=True,
    ),
    HttpRow(
        what=("bare newlines, folded headers, NUL, a missing or repeated `Host`, random bytes"),
        sends=(
            b"\n".join(GET_LINES) + b"\n\n",
            raw(*GET_LINES, b"X: 1", b" folded"),
            raw(*GET_LINES, b"X: a\x00b"),
            raw(*GET_LINES, b"X : 1"),
            raw(*GET_LINES, b"no colon"),
            raw(GET_LINES[0], GET_LINES[2]),
            raw(*GET_LINES, b"Host: other"),
            raw(b"GET /v1/words/g\xc3\xb6 HTTP/1.1", *GET_LINES[1:]),
            raw(b"GET /v1/words/good HTTP/1.2", *GET_LINES[1:]),
            b"\x00" * 1_000,
            b"\xff" * 1_000,
            b"no HTTP at all\r\n\r\n",
        ),
        status=400,
        code="malformed_request",
        closes=True,
    ),
    HttpRow(
        what="HTTP/0.9 and HTTP/2.0",
        sends=(
            b"GET /v1/words/good\r\n\r\n",
            raw(b"GET /v1/words/good HTTP/2.0", *GET_LINES[1:]),
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        ),
        status=505,
        code="http_version_not_supported",
        closes=True,
    ),
    HttpRow(
        what="random bytes after a hundred valid requests, which get their responses first",
        sends=(
            raw(*GET_LINES) * 100 + b"\x00garbage\r\n\r\n",
            raw(*GET_LINES) * 100 + b"GET / HTTP/1.1\r\n\r\n",
        ),
        status=400,
        code="malformed_request",
        closes=True,
        before=100,
    ),
    StoredRow(
        what="`Expect: 100-continue`, short chunk extensions, or a trailer",
        sends=(
            raw(
                *PUT_LINES,
                b"Expect: 100-continue",
                b"Content-Length: 1",
                body=b"v",
            ),
            raw(
                *PUT_LINES,
                CHUNKED,
                body=b"1;" + b"e" * 60 + b"\r\nv\r\n0\r\nKV-Metadata: 1\r\n\r\n",
            ),
        ),
        reads=(("bad", b"v", {}), ("bad", b"v", {})),
    ),
    StoredRow(
        what="an `Upgrade` header, which Java's HTTP client sends by default",
        sends=tuple(
            put("bad", ("Connection", "Upgrade, HTTP2-Settings"), ("Upgrade", protocol))
            for protocol in ("h2c", "websocket", "TLS/1.0")
        ),
        reads=(("bad", b"v", {}),) * 3,
    ),
)

API: tuple[HttpRow | StoredRow, ...] = (
    *_refused_tokens(*API_ROUTES),
    HttpRow(
        what=(
            "a token without `admin`, a token for some namespaces only, or an admin token of "
            "another account"
        ),
        sends=tuple(
            request(*asked, token=token)
            for token in ("$reader", "$writer", "$restricted", "$foreign")
            for asked in API_ROUTES[:-1]
        )
        # the last route, /metrics, needs only the permission `read`
        + tuple(
            request(*API_ROUTES[-1], token=token)
            for token in ("$writer", "$restricted", "$foreign")
        ),
        status=403,
        code="forbidden",
    ),
    HttpRow(
        what="a method that the route does not support",
        sends=(
            request("POST", "/admin/v1/status", b""),
            request("PATCH", "/admin/v1/tokens", b""),
            request("GET", "/admin/v1/tokens/x"),
        ),
        status=405,
        code="method_not_allowed",
    ),
    HttpRow(
        what="an unknown route",
        sends=tuple(
            request("GET", path)
            for path in (
                "/console/missing.js",
                "/admin",
                "/admin/v1/status/",
                "/admin/v1/../v1/status",
            )
        ),
        status=404,
        code="route_not_found",
    ),
    HttpRow(
        what="a new token with a missing, empty or long name",
        sends=(
            request("POST", "/admin/v1/tokens", b'{"permissions":["read"]}'),
            request("POST", "/admin/v1/tokens", b'{"name":"","permissions":["read"]}'),
            request(
                "POST", "/admin/v1/tokens", b'{"name":"' + b"n" * 129 + b'","permissions":["read"]}'
            ),
        ),
        status=400,
        code="bad_request",
        limit=128,
    ),
    HttpRow(
        what="a new token with an empty list of namespaces",
        sends=(
            request(
                "POST", "/admin/v1/tokens", b'{"name":"bad","permissions":["read"],"namespaces":[]}'
            ),
        ),
        status=400,
        code="bad_request",
        limit=1_000,
    ),
    HttpRow(
        what="a new token with invalid fields",
        sends=tuple(
            request("POST", "/admin/v1/tokens", body)
            for body in (
                b"{",
                b"[]",
                b'{"name":"bad","permissions":[]}',
                b'{"name":"bad","permissions":["root"]}',
                b'{"name":"bad","permissions":["read"],"scope":"all"}',
                b'{"name":"bad","permissions":["read"],"expires_at":1}',
                b'{"name":"bad","permissions":["read"],"account":"00000000000000000000000000000000"}',
                b"[" * 60_000,
            )
        ),
        status=400,
        code="bad_request",
    ),
    HttpRow(
        what="a body of more than 64 KiB",
        sends=(request("POST", "/admin/v1/tokens", b" " * 65_537),),
        status=413,
        code="value_too_large",
        limit=65_536,
    ),
    HttpRow(
        what="the deletion of an unknown token",
        sends=(request("DELETE", "/admin/v1/tokens/0000000000000000"),),
        status=404,
        code="token_not_found",
    ),
    HttpRow(
        what="the removal of an unknown member",
        sends=(request("DELETE", f"/admin/v1/members/{'0' * 32}"),),
        status=404,
        code="member_not_found",
    ),
    HttpRow(
        what="too many voters, or an invalid id of a voter",
        sends=(
            request("PUT", "/admin/v1/settings", b'{"voters":11}'),
            request("PUT", "/admin/v1/settings", b'{"voters":["n1"]}'),
        ),
        status=400,
        code="bad_request",
        limit=9,
    ),
    HttpRow(
        what="a time of 0 s until a voter is replaced",
        sends=(request("PUT", "/admin/v1/settings", b'{"replace_after_s":0}'),),
        status=400,
        code="bad_request",
        limit=31_536_000,
    ),
    HttpRow(
        what="an even number of voters, and other invalid settings",
        sends=tuple(
            request("PUT", "/admin/v1/settings", body)
            for body in (
                b"{}",
                b'{"voters":2}',
                b'{"acknowledge":"most"}',
                b'{"acknowledge":"leader"}',
                b'{"leader":"n1"}',
            )
        ),
        status=400,
        code="bad_request",
    ),
)

HTTP_GROUPS: dict[str, tuple[HttpRow | StoredRow, ...]] = {
    "Keys": KEYS,
    "Values": VALUES,
    "Metadata": METADATA,
    "Expiry": EXPIRY,
    "Lists and conditions": LISTS,
    "Watches, atomic writes and the history": CHANGES,
    "Tokens": TOKENS,
    "Methods and paths": ROUTES,
    "HTTP syntax": FRAMING,
    "Administration": API,
}
