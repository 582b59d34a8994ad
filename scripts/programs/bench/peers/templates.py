"""The keys and values of the benchmarks, and the bytes that real clients send for them.

The templates of workerd, the SDKs and wrangler were captured from the pinned versions.
`tests/system/conformance/test_templates.py` fails when one of them sends other bytes. Python's SDK
writes a form to its socket in several pieces; the benchmarks send each request in one piece.
"""

import random
import re
from collections.abc import Iterator
from itertools import cycle, repeat
from operator import itemgetter
from typing import Final, NamedTuple
from urllib.parse import quote

KEYS: Final = 200_000
KEY, PLAIN_KEY = "user:%d/café", "user-%d"
METADATA: Final = {"type": "text/plain", "owner": 17}
VALUE_BYTES_MIN, VALUE_BYTES, VALUE_BYTES_MAX = 100, 200, 300  # VALUE_BYTES is the mean

_random = random.Random(1)
# Each value ends with its only dot, so a client can see where it ends.
VALUES: Final = [
    _random.randbytes(size).hex()[: size - 1].encode() + b"."
    for size in _random.sample(range(VALUE_BYTES_MIN, VALUE_BYTES_MAX + 1), 201)
]
_IDS: Final = [_random.randbytes(16).hex().encode() for _ in range(10_007)]
_COLUMNS: Final = {
    "key": 0,
    "digits": 0,
    "random": 1,
    "span": 1,
    "group": 1,
    "value": 2,
    "length": 3,
    "unique": 4,
}


def random_numbers(keys: int) -> Iterator[int]:
    """Return the numbers of random keys, without end."""
    return map(keys.__rmod__, map(random.Random().getrandbits, repeat(30)))


class Address(NamedTuple):
    """A namespace at a node, and a token that may use it. `host` includes the port."""

    host: str
    account: str
    namespace: str
    token: str


class Template(NamedTuple):
    """The text of a request, with {fields} to fill in. Each line break is sent as CR LF.

    `key` has the escapes of this client, and %d for the number of the key. `{random}` is 32 hex
    digits that change with each request, `{span}` is 16 of them, and `{group}` is 4. `{digits}` is
    12 decimal ones. `{unique}` is 32 random hex digits that never repeat.
    """

    key: str
    head: str
    body: str = ""

    def with_idempotency_key(self) -> Template:
        return self._replace(head=self.head + "KV-Idempotency-Key: {unique}\n")

    def requests(self, address: Address, numbers: Iterator[int]) -> Iterator[bytes]:
        """Return a request for each number of a key. The values change in size."""
        text = f"{self.head}\n{self.body}".replace("\n", "\r\n")
        formats = {"random": "%b", "span": "%.16b", "group": "%.4b", "digits": "%012d"}
        formats |= {"value": "%b", "unique": "%032x"}
        formats |= {"key": self.key.replace("%", "%%").replace("%%d", "%d"), "length": "%d"}
        request = text.format(**formats, **address._asdict()).encode()
        form = self.body.replace("\n", "\r\n").format(random="0" * 32, digits="0" * 12, value="")
        lengths = [len(form) + len(value) for value in VALUES]
        unique = [map(random.getrandbits, repeat(128))] if "{unique}" in text else []
        rows = zip(numbers, cycle(_IDS), cycle(VALUES), cycle(lengths), *unique, strict=False)
        # No Python code runs for a request, so that the load client is not the bottleneck.
        columns = [_COLUMNS[name] for name in re.findall(r"{(\w+)}", text) if name in _COLUMNS]
        return map(request.__mod__, map(itemgetter(*columns), rows))


_ESCAPED, _PATH_ESCAPED = quote(KEY, safe="%"), quote(KEY, safe="%:")
_REST = "/client/v4/accounts/{account}/storage/kv/namespaces/{namespace}/values/{key} HTTP/1.1\n"
_NATIVE = "/v1/{namespace}/{key} HTTP/1.1\nHost: {host}\nAuthorization: Bearer {token}\n"
_TRACE = "traceparent: 00-{random}-{span}-01\n"

PLAIN_GET: Final = Template(PLAIN_KEY, "GET " + _NATIVE)
TRACED_GET: Final = Template(PLAIN_KEY, "GET " + _NATIVE + _TRACE)
NATIVE_GET: Final = Template(_ESCAPED, "GET " + _NATIVE + _TRACE)
CONDITIONAL_GET: Final = Template(_ESCAPED, "GET " + _NATIVE + _TRACE + 'If-None-Match: "0"\n')
PROXIED_GET: Final = Template(
    PLAIN_KEY, "GET " + _NATIVE + "X-Forwarded-For: 2001:db8::{group}\nX-Request-Id: {random}\n"
)
NATIVE_PUT: Final = Template(
    _ESCAPED, "PUT " + _NATIVE + _TRACE + "Content-Length: {length}\n", "{value}"
)

_WORKER = """\
Authorization: Bearer {token}
X-KV-Namespace: {namespace}
CF-KV-FLPROD-405: https://fake-host/{key}?urlencoded=true
"""
WORKER_GET: Final = Template(
    _PATH_ESCAPED, "GET /{key}?urlencoded=true HTTP/1.1\nHost: fake-host\n" + _WORKER
)
WORKER_PUT: Final = Template(
    _PATH_ESCAPED,
    "PUT /{key}?urlencoded=true HTTP/1.1\nContent-Length: {length}\nHost: fake-host\n"
    "Content-Type: text/plain;charset=UTF-8\n" + _WORKER,
    "{value}",
)

_PYTHON = """\
Host: {host}
Accept-Encoding: gzip, deflate
Connection: keep-alive
Accept: application/%s
User-Agent: Cloudflare/Python 5.12.0
X-Stainless-Lang: python
X-Stainless-Package-Version: 5.12.0
X-Stainless-OS: Linux
X-Stainless-Arch: x64
X-Stainless-Runtime: CPython
X-Stainless-Runtime-Version: 3.15.1
Authorization: Bearer {token}
X-Stainless-Async: false
x-stainless-retry-count: 0
x-stainless-read-timeout: 60
api-version: 2026-12-26
"""
PYTHON_GET: Final = Template(_PATH_ESCAPED, "GET " + _REST + _PYTHON % "octet-stream")
PYTHON_PUT: Final = Template(
    _PATH_ESCAPED,
    f"PUT {_REST}{_PYTHON % 'json'}"
    "Content-Length: {length}\nContent-Type: multipart/form-data; boundary={random}\n",
    '--{random}\nContent-Disposition: form-data; name="value"; filename="upload"\n'
    "Content-Type: application/octet-stream\n\n{value}\n--{random}--\n",
)

_NODE = "host: {host}\nconnection: keep-alive\n"
_FETCH = "accept-language: *\nsec-fetch-mode: cors\n"
_GZIP = "accept-encoding: gzip, deflate\n"
_BOUNDARY = "----formdata-undici-{digits}"
_TYPESCRIPT = """\
User-Agent: Cloudflare/JS 7.3.0
api-version: 2026-12-26
X-Stainless-Retry-Count: 0
X-Stainless-Lang: js
X-Stainless-Package-Version: 7.3.0
X-Stainless-OS: Linux
X-Stainless-Arch: x64
X-Stainless-Runtime: node
X-Stainless-Runtime-Version: v26.10.0
authorization: Bearer {token}
"""
TYPESCRIPT_GET: Final = Template(
    _PATH_ESCAPED,
    f"GET {_REST}{_NODE}{_TYPESCRIPT}accept: application/octet-stream\n{_FETCH}{_GZIP}",
)
TYPESCRIPT_PUT: Final = Template(
    _PATH_ESCAPED,
    f"PUT {_REST}{_NODE}Accept: application/json\n{_TYPESCRIPT}"
    f"content-type: multipart/form-data; boundary={_BOUNDARY}\n{_FETCH}{_GZIP}"
    "content-length: {length}\n",
    f'--{_BOUNDARY}\nContent-Disposition: form-data; name="value"\n\n{{value}}\n--{_BOUNDARY}--\n',
)

_WRANGLER = _REST + _NODE + "Authorization: Bearer {token}\nUser-Agent: wrangler/4.178.0\n"
WRANGLER_GET: Final = Template(_ESCAPED, f"GET {_WRANGLER}accept: */*\n{_FETCH}{_GZIP}")
WRANGLER_PUT: Final = Template(
    _ESCAPED,
    f"PUT {_WRANGLER}content-type: text/plain;charset=UTF-8\n"
    f"accept: */*\n{_FETCH}{_GZIP}content-length: {{length}}\n",
    "{value}",
)
