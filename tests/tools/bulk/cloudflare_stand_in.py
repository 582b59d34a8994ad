"""A stand-in for Cloudflare's REST API, with its limit of calls, on a clock that only pauses move.

It follows Cloudflare's documentation, and the errors that users have recorded. It shares no code
with the REST API of a node.
"""

import json
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler
from typing import Any, NamedTuple
from unittest.mock import patch
from urllib.parse import parse_qsl, unquote, urlsplit

from kvp2p.tools.bulk.from_cloudflare import api, source
from tests.cli.conftest import Server

TOKEN = "token-of-cloudflare"
ACCOUNT_ID = "acc1"
SOURCE_ID = "0f2ac74b498b48028cb68387c421e279"
CALLS_MAX = 1_200
WINDOW_S = 300
_PATH = f"/client/v4/accounts/{ACCOUNT_ID}/storage/kv/namespaces/{SOURCE_ID}/"


class Stored(NamedTuple):
    value: bytes
    metadata: Any = None
    expiration: int | None = None


class Answer(NamedTuple):
    """A response. The status 0 closes the connection instead."""

    status: int
    body: bytes = b""
    headers: tuple[tuple[str, object], ...] = ()


def error(status: int, code: int, message: str = "no", **headers: object) -> Answer:
    document = {"success": False, "errors": [{"code": code, "message": message}], "result": None}
    named = tuple((name.replace("_", "-"), value) for name, value in headers.items())
    return Answer(status, json.dumps(document).encode(), named)


def success(result: object, **more: object) -> Answer:
    document = {"success": True, "errors": [], "result": result, **more}
    return Answer(200, json.dumps(document).encode())


@dataclass
class StandIn:
    """One namespace. `before_read` gets the names of each read, and may return the response."""

    keys: dict[str, Stored] = field(default_factory=dict)
    before_read: Callable[[list[str]], Answer | None] = lambda _names: None
    unreadable: set[str] = field(default_factory=set)  # listed, but no read finds them
    refuses_binary: bool = True  # otherwise a bulk read replaces invalid bytes
    has_expiry_in_bulk: bool = True
    has_limit_headers: bool = False
    bulk_bytes_max: int = 25 * 1024 * 1024
    url: str = ""
    now_s: float = 0
    call_times: list[float] = field(default_factory=list)  # also of the user's other programs
    blocked_until_s: float = 0
    throttled: int = 0
    names_read: list[str] = field(default_factory=list)
    tokens: set[str] = field(default_factory=set)

    @property
    def variables(self) -> dict[str, str]:
        return {
            "CLOUDFLARE_API_BASE_URL": f"{self.url}/client/v4",
            "CLOUDFLARE_API_TOKEN": TOKEN,
            "CLOUDFLARE_ACCOUNT_ID": ACCOUNT_ID,
        }

    def sleep(self, seconds: float) -> None:
        self.now_s += seconds

    def answer(self, target: str, authorization: str, body: bytes) -> Answer:
        if target == "/healthz" and not authorization:
            return error(404, 7000, "No route for that URI")
        self.tokens.add(authorization)
        if authorization != f"Bearer {TOKEN}":
            return error(401, 10000, "Authentication error")
        recent = [at for at in self.call_times[-CALLS_MAX:] if at > self.now_s - WINDOW_S]
        if len(recent) >= CALLS_MAX and self.now_s >= self.blocked_until_s:
            self.blocked_until_s = self.now_s + WINDOW_S
        if self.now_s < self.blocked_until_s:
            self.throttled += 1
            return error(429, 971, retry_after=int(self.blocked_until_s - self.now_s) + 1)
        self.call_times.append(self.now_s)
        answer = self._route(target, body)
        if self.has_limit_headers:
            reset_s = int(min(recent, default=self.now_s) + WINDOW_S - self.now_s) + 1
            state = f'"default";r={CALLS_MAX - len(recent) - 1};t={reset_s}'
            answer = answer._replace(headers=(*answer.headers, ("Ratelimit", state)))
        return answer

    def _route(self, target: str, body: bytes) -> Answer:
        parts = urlsplit(target)
        if not parts.path.startswith(_PATH):
            return error(404, 10013, "list keys: 'namespace not found'")
        route = parts.path.removeprefix(_PATH)
        if route == "keys":
            return self._list(dict(parse_qsl(parts.query)))
        if route == "bulk/get":
            request = json.loads(body)
            assert request["withMetadata"]
            return self.before_read(request["keys"]) or self._read_bulk(request["keys"])
        name = unquote(route.removeprefix("values/"))
        if ".." in name:  # as in cloudflare/workers-sdk#7669, for writes
            return Answer(403, b"<!DOCTYPE html>")
        return self.before_read([name]) or self._read(name)

    def _list(self, query: dict[str, str]) -> Answer:
        if "cursor" not in query:  # a page of deleted keys is empty
            return success([], result_info={"cursor": "after "})
        after, prefix = query["cursor"].removeprefix("after "), query.get("prefix", "")
        names = sorted(name for name in self.keys if name > after and name.startswith(prefix))
        page = names[: min(int(query.get("limit", 1_000)), 1_000)]
        keys = [{"name": name, **self._fields(name, has_expiry=True)} for name in page]
        return success(keys, result_info={"cursor": f"after {page[-1]}" if page != names else ""})

    def _fields(self, name: str, *, has_expiry: bool) -> dict[str, Any]:
        _, metadata, expiration = self.keys[name]
        fields = {"metadata": metadata, "expiration": expiration if has_expiry else None}
        return {name: value for name, value in fields.items() if value is not None}

    def _finds(self, name: str) -> bool:
        return name in self.keys and name not in self.unreadable

    def _read_bulk(self, names: list[str]) -> Answer:
        if len(names) > 100:
            return error(400, 10029, "You can request a maximum of 100 keys")
        found = {name: self.keys[name].value for name in names if self._finds(name)}
        if sum(map(len, found.values())) > self.bulk_bytes_max:
            return error(413, 10029, "Total size of request exceeds the limit of 25MB")
        values: dict[str, object] = dict.fromkeys(names)
        for name, value in found.items():
            try:
                text = value.decode("utf-8-sig", "strict" if self.refuses_binary else "replace")
            except UnicodeDecodeError:
                return error(400, 10029, "At least one of the requested keys is a non-text value")
            values[name] = {"value": text, **self._fields(name, has_expiry=self.has_expiry_in_bulk)}
        self.names_read += names
        return success({"values": values})

    def _read(self, name: str) -> Answer:
        self.names_read.append(name)
        if not self._finds(name):
            return error(404, 10009, "get: 'key not found'")
        value, _, expiration = self.keys[name]
        return Answer(200, value, (("expiration", expiration),) if expiration else ())


@contextmanager
def running_stand_in() -> Iterator[StandIn]:
    """Serve a stand-in. An import in this process uses its clock for pauses."""
    stand_in = StandIn()

    class CloudflareHandler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True

        def log_message(self, *_: object) -> None:
            """Do not print requests."""

        def serve(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            answer = stand_in.answer(self.path, self.headers.get("Authorization", ""), body)
            self.close_connection = not answer.status
            if answer.status:
                self.send_response(answer.status)
                for name, value in (*answer.headers, ("Content-Length", len(answer.body))):
                    self.send_header(name, str(value))
                self.end_headers()
                self.wfile.write(answer.body)

        do_GET = do_POST = serve  # noqa: N815  http.server names them

    with (
        Server(("127.0.0.1", 0), CloudflareHandler) as server,
        patch.multiple(api, monotonic=lambda: stand_in.now_s, sleep=stand_in.sleep),
        patch.object(source, "monotonic", lambda: stand_in.now_s),
    ):
        stand_in.url = f"http://127.0.0.1:{server.server_address[1]}"
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield stand_in
        finally:
            server.shutdown()
