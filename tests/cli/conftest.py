"""A fake node that runs in a thread, and a fixture that runs commands."""

import base64
import io
import json
import os
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler
from socketserver import TCPServer, ThreadingMixIn
from typing import Any, NamedTuple
from urllib.parse import parse_qs, unquote_to_bytes, urlsplit

import pytest

from kvp2p.cli.main import main
from kvp2p.core.limits import INLINE_VALUE_BYTES_MAX
from kvp2p.tools.bulk import writes as bulk_writes
from tests.schema.status.statuses import PLACE

TOKEN = "kv_secret"
CLOCK = 4_000_000_000  # the time at the fake node, in unix seconds
NAMESPACE_ID = "0123456789abcdef0123456789abcdef"


@dataclass
class FakeNode:
    """The data of the fake node, its requests, and its faults.

    `refusal` is the error that answers every write. With `cuts_writes`, the node closes the
    connection instead of answering a write. `page` is the status and body of an error page that
    answers every write and a read of the key `page`, as if a proxy had sent it. After
    `writes_answered_max` writes, the node stops answering.
    """

    values: dict[bytes, tuple[bytes, str | None]] = field(default_factory=dict)
    expiries: dict[bytes, int] = field(default_factory=dict)  # when keys of `values` expire
    value_bytes_sent_max: int | None = None  # a longer value is cut off after this many bytes
    requests: list[tuple[str, str]] = field(default_factory=list)
    refusal: tuple[int, str, str] | None = None
    cuts_writes: bool = False
    page: tuple[int, bytes] | None = None
    writes_answered_max: int | None = None
    is_silent: threading.Event = field(default_factory=threading.Event)
    is_over: threading.Event = field(default_factory=threading.Event)
    page_keys_max: int = 1000
    members: list[dict[str, Any]] = field(default_factory=list)
    leader: dict[str, Any] | None = None
    journal: list[dict[str, Any]] = field(default_factory=list)  # a step returns one row
    admin_commands: list[tuple[str, Any]] = field(default_factory=list)  # about the leader
    settings: dict[str, Any] = field(
        default_factory=lambda: {
            "voters": 3,
            "acknowledge": "majority",
            "replace_after_s": 3_600,
            "keep_deleted_s": 604_800,
            "idempotency_keep_s": 2_592_000,
            "idempotency_direct_max": 250_000,
            "idempotency_queued_max": 2_000_000,
        }
    )
    says: dict[str, Any] = field(default_factory=dict)  # more fields for its status document
    is_status_late: bool = False
    statuses_made: int = 0
    has_writes_between_answers: bool = False  # then each `status` shows another position
    has_other_hash_each_time: bool = False
    tokens: list[dict[str, Any]] = field(
        default_factory=lambda: [
            {
                "id": "1" * 16,
                "name": "ops",
                "permissions": ["read"],
                "namespaces": None,
                "expires_at": None,
            }
        ]
    )
    created_tokens: list[dict[str, Any]] = field(default_factory=list)
    refuses_to_revoke: bool = False
    is_behind_proxy: bool = False
    lag_s: int = 0
    url: str = ""

    @property
    def targets(self) -> list[str]:
        return [target for _, target in self.requests]

    def writes(self) -> list[tuple[str, str]]:
        return [request for request in self.requests if request[0] != "GET"]


SILENT = {"error": "no answer over the links"}
TOKEN_DEFAULTS: dict[str, Any] = {"account": "a" * 32, "created_ms": 0}


def version_of(number: int) -> str:
    return f"{number:040x}"


# Answers to admin requests that are always the same.
ANSWERS = {
    ("GET", "accounts"): {"accounts": [{"id": "a" * 32, "name": "shop"}]},
    ("POST", "join-tokens"): {"join_token": "127.0.0.1:8789/a/kvj_b", "id": "0", "expires_at": 1},
    ("POST", "authority", "rotate"): {"fingerprint": "ab" * 32, "certificate": "-"},
}


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    node: FakeNode

    def log_message(self, *_: object) -> None:
        """Do not print requests, as the base class would."""

    def answer(
        self,
        status: int,
        document: Any = None,
        body: bytes = b"",
        headers: dict[str, str] | None = None,
    ) -> None:
        if document is not None:
            body = json.dumps(document).encode()
        self.send_response(status)
        for name, value in (headers or {}).items():
            self.send_header(name, value)
        if self.node.lag_s:
            self.send_header("KV-Lag", str(self.node.lag_s))
        if status != 204:
            self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if (
            self.node.value_bytes_sent_max is not None
            and len(body) > self.node.value_bytes_sent_max
        ):
            body = body[: self.node.value_bytes_sent_max]
            self.close_connection = True
        self.wfile.write(body)

    def error(self, status: int, code: str, message: str = "the fake says so") -> None:
        applied = "unknown" if status == 504 else "no"
        self.answer(
            status,
            {"error": {"code": code, "message": message, "retryable": False, "applied": applied}},
        )

    def handle_one(self) -> None:
        node = self.node
        is_mark = ".kvp2p%2Fimport%2F" in self.path
        if not is_mark:
            node.requests.append((self.command, self.path))
        length = int(self.headers.get("Content-Length") or 0)
        body = self.rfile.read(length)
        if len(body) < length:  # the client has gone: nodes ignore incomplete requests
            self.close_connection = True
            return
        parts = urlsplit(self.path)
        if parts.path == "/healthz":
            health = {"name": "n1", "node_id": "1" * 32, "cluster_id": "c" * 32}
            self.answer(200, {**health, "through_proxy": node.is_behind_proxy})
        elif self.headers.get("Authorization") != f"Bearer {TOKEN}":
            self.error(401, "unauthorized")
        elif is_mark:  # tests/system/delivery tests the marks of imports
            self.answer(200, {"keys": []}, headers={"KV-Version": version_of(1)})
        elif (
            self.command != "GET"
            and node.writes_answered_max is not None
            and self.is_one_too_many()
        ):
            node.is_silent.set()
            node.is_over.wait(30)
            self.close_connection = True
        elif node.page is not None and (self.command != "GET" or parts.path.endswith("/page")):
            self.answer(node.page[0], body=node.page[1])
        elif self.command != "GET" and node.cuts_writes:
            self.close_connection = True
        elif self.command != "GET" and node.refusal is not None:
            self.error(*node.refusal)
        elif parts.path.startswith("/admin/v1/"):
            self.admin(parts.path, body)
        elif parts.path == "/v1" and parts.query not in {
            "",
            "name=settings",
            f"name={NAMESPACE_ID}",
        }:
            self.error(404, "namespace_not_found")
        elif parts.path == "/v1":
            self.answer(200, {"namespaces": [{"id": NAMESPACE_ID, "title": "settings"}]})
        else:
            namespace, slash, raw_key = (
                self.path.removeprefix("/v1/").partition("?")[0].partition("/")
            )
            is_creation = self.command == "PUT" and not slash
            if namespace not in {"settings", NAMESPACE_ID} and not is_creation:
                self.error(404, "namespace_not_found")
            elif slash:
                self.key(unquote_to_bytes(raw_key), body)
            elif self.command == "POST":
                self.write_keys(json.loads(body), is_batch=parts.query == "batch")
            else:
                self.namespace(namespace, parse_qs(parts.query, keep_blank_values=True))

    def is_one_too_many(self) -> bool:
        return len(self.node.writes()) > (self.node.writes_answered_max or 0)

    do_GET = do_PUT = do_DELETE = do_POST = handle_one  # noqa: N815  http.server names them

    def key(self, key: bytes, body: bytes) -> None:
        values = self.node.values
        if self.command == "PUT":
            if self.headers.get("If-None-Match") == "*" and key in values:
                self.error(412, "precondition_failed")
                return
            values[key] = (body, self.headers.get("KV-Metadata"))
            self.node.expiries.pop(key, None)
            if expires_in := self.headers.get("KV-Expires-In"):
                self.node.expiries[key] = CLOCK + int(expires_in)
            elif expires_at := self.headers.get("KV-Expires-At"):
                self.node.expiries[key] = int(expires_at)
            self.answer(200, {}, headers={"KV-Version": version_of(len(values))})
        elif self.command == "DELETE":
            values.pop(key, None)
            self.answer(204, headers={"KV-Version": version_of(99)})
        elif key in values:
            value, metadata = values[key]
            headers = {"KV-Version": version_of(7)} | (
                {"KV-Metadata": metadata} if metadata else {}
            )
            if key in self.node.expiries:
                headers["KV-Expires-At"] = str(self.node.expiries[key])
            self.answer(200, body=value, headers=headers)
        else:
            self.error(404, "key_not_found")

    def write_keys(self, operations: list[dict[str, Any]], *, is_batch: bool) -> None:
        node = self.node
        for operation in operations:
            key = operation["key"].encode()
            node.values.pop(key, None)
            node.expiries.pop(key, None)
            if operation["op"] == "put":
                metadata = operation.get("metadata")
                text = None if metadata is None else json.dumps(metadata, separators=(",", ":"))
                node.values[key] = (base64.b64decode(operation["value"]), text)
            if "expires_in" in operation:
                node.expiries[key] = CLOCK + operation["expires_in"]
            elif "expires_at" in operation:
                node.expiries[key] = operation["expires_at"]
        written = {"version": version_of(7)}
        document = {"results": [written] * len(operations)} if is_batch else written
        self.answer(200, document, headers={"KV-Version": version_of(7)})

    def namespace(self, title: str, query: dict[str, list[str]]) -> None:
        if self.command == "PUT":
            self.answer(201, {"id": NAMESPACE_ID, "title": title})
            return
        if self.command == "DELETE":
            self.answer(204, headers={"KV-Version": version_of(5)})
            return
        if "watch" in query:
            self.watch(query.get("prefix", [""])[0].encode())
            return
        after = query.get("cursor", [""])[0].encode()
        prefix = query.get("prefix", [""])[0].encode()
        limit = min(int(query.get("limit", ["1000"])[0]), self.node.page_keys_max)
        names = [key for key in sorted(self.node.values) if key > after and key.startswith(prefix)]
        if "key" in query:
            names, limit = [name for name in names if name.decode() in query["key"]], 100
        keys = self.listed(names[:limit], has_values="values" in query or "key" in query)
        more = {"cursor": names[limit - 1].decode()} if len(names) > limit else {}
        self.answer(200, {"keys": keys, "list_complete": not more, **more})

    def watch(self, prefix: bytes) -> None:
        """Send the existing keys, and end."""
        names = [key for key in sorted(self.node.values) if key.startswith(prefix)]
        puts = [("put", {"key": key.pop("name"), **key}) for key in self.listed(names, True)]
        events = (
            f"event: {name}\ndata: {json.dumps(data)}\nid: 0\n\n"
            for name, data in (*puts, ("ready", {}))
        )
        self.close_connection = True
        self.answer(200, body="".join(events).encode())

    def listed(self, names: list[bytes], has_values: bool) -> list[dict[str, Any]]:
        keys = []
        for name in names:
            value, metadata = self.node.values[name]
            one: dict[str, Any] = {
                "name": name.decode("utf-8", "replace"),
                "version": version_of(7),
            }
            if has_values:
                one["size"] = len(value)
                if len(value) <= INLINE_VALUE_BYTES_MAX:
                    one |= {"value": base64.b64encode(value).decode(), "base64": True}
            if name in self.node.expiries:
                one["expires_at"] = self.node.expiries[name]
            keys.append(one if metadata is None else {**one, "metadata": json.loads(metadata)})
        return keys

    def journal(self, action: list[str], fields: dict[str, str]) -> None:
        rows = self.node.journal
        if action == ["discard"]:
            self.node.journal = [row for row in rows if row["version"] > fields["upto"]]
            self.answer(204)
            return
        after = self.path.partition("?after=")[2]
        due = [row for row in rows if row["version"] > after]
        step = {"rows": due[:1], "more": len(due) > 1, "journal_rows": len(rows), "epoch": "e"}
        upto, last = (due[0]["version"], due[-1]["version"]) if due else ("", "")
        self.answer(200, {**step, "upto": upto, "last": last, "left_at": "0" * 40})

    def status(self) -> dict[str, Any]:
        self.node.statuses_made += 1
        status = {
            **PLACE,
            "leader": True,
            "role": "leader",
            "leader_node_id": "1" * 32,
            "voters": ["1" * 32],
            "release": "0.1.0",
            "cluster_version": 1,
            "newest_cluster_version": 1,
            "spare_voters": 0,
            "takes_writes": True,
            "write_refusal": "",
            "ready": True,
            "ready_reason": "",
            "lag_ms": 0,
            "skew_ms": 3,
            "state_hash": "ab" * 16,
            "node_id": "1" * 32,
            "members": [{"linked": True, **member} for member in self.node.members],
            **self.node.says,
        }
        namespaces = [{"keys": len(self.node.values)}]
        if self.node.has_other_hash_each_time:
            status["state_hash"] = f"{self.node.statuses_made:032x}"
        if self.node.has_writes_between_answers:
            status["position"] = f"{1:08x}{self.node.statuses_made:016x}{0:016x}"
        return {**status, "namespaces": namespaces}

    def cluster(self) -> dict[str, Any]:
        """Return all members. Those with the address of this node answer."""
        return {
            "members": [
                member
                | ({"status": self.status()} if member["data_url"] == self.node.url else SILENT)
                for member in sorted(self.node.members, key=lambda member: member["name"])
            ]
        }

    def admin(self, path: str, body: bytes) -> None:
        match self.command, path.removeprefix("/admin/v1/").split("/"):
            case "POST", ["tokens"]:
                asked = json.loads(body)
                self.node.created_tokens.append(asked)
                created = {
                    "id": "1" * 16,
                    "token": "kv_new",
                    "namespaces": None,
                    "expires_at": None,
                }
                given = {name: value for name, value in asked.items() if value is not None}
                self.answer(201, TOKEN_DEFAULTS | created | given)
            case "GET", ["tokens"]:
                self.answer(200, {"tokens": [TOKEN_DEFAULTS | token for token in self.node.tokens]})
            case "DELETE", ["tokens", token_id]:
                if self.node.refuses_to_revoke:
                    self.error(503, "no_leader")
                elif token_id == "1" * 16:
                    self.answer(204)
                else:
                    self.error(404, "token_not_found")
            case "GET", ["leader"]:
                self.answer(200, {"term": 1, "leader": self.node.leader})
            case "POST", ["accounts"]:
                self.answer(201, {"id": "a" * 32, **json.loads(body)})
            case "GET", ["members"]:
                self.answer(200, {"members": self.node.members})
            case "GET" | "PUT", ["settings"]:
                self.node.settings |= json.loads(body or b"{}")
                self.answer(200, self.node.settings)
            case "POST", ["leader", "move" | "force" | "rejoin" as command]:
                self.node.admin_commands.append((command, json.loads(body or b"null")))
                self.answer(204)
            case _, ["leader", "journal", *action]:
                self.journal(action, json.loads(body or b"{}"))
            case "DELETE", ["members", _]:
                self.answer(204)
            case "GET", ["status" | "cluster" as route]:
                if self.node.is_status_late:
                    self.node.is_over.wait(30)
                    self.close_connection = True
                    return
                self.answer(200, self.status() if route == "status" else self.cluster())
            case method, names if (method, *names) in ANSWERS:
                self.answer(200, ANSWERS[method, *names])
            case _:
                self.error(404, "route_not_found")


class Server(ThreadingMixIn, TCPServer):
    """A server with a thread for each connection. The server class of http.server is not used,
    because it looks up the machine's host name when it starts, which may take long.
    """

    daemon_threads = True
    allow_reuse_address = True
    request_queue_size = 128

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Print no error when a client has closed its connection. Its test may have ended by then,
        and stderr may be closed.
        """
        if not isinstance(sys.exception(), ConnectionError):
            super().handle_error(request, client_address)


class Result(NamedTuple):
    status: int
    out: bytes
    err: str

    @property
    def document(self) -> Any:
        return json.loads(self.out)


@pytest.fixture
def node() -> Iterator[FakeNode]:
    """Run a fake node."""
    fake = FakeNode()
    handler = type("FakeHandler", (Handler,), {"node": fake})
    server = Server(("127.0.0.1", 0), handler)
    fake.url = f"http://127.0.0.1:{server.server_address[1]}"
    thread = threading.Thread(target=server.serve_forever, args=(0.01,))
    thread.start()
    yield fake
    fake.is_over.set()
    server.shutdown()
    server.server_close()
    thread.join()


@pytest.fixture
def run_command(
    monkeypatch: pytest.MonkeyPatch, capfdbinary: pytest.CaptureFixture[bytes]
) -> Callable[..., Result]:
    """Return a function that runs `kvp2p` in this process."""

    def run(*arguments: str, stdin: bytes = b"") -> Result:
        monkeypatch.setattr(sys, "argv", ["kvp2p", *arguments])
        status: Any = 0
        with io.TextIOWrapper(tempfile.TemporaryFile(), encoding="utf-8") as source:
            os.pwrite(source.fileno(), stdin, 0)
            monkeypatch.setattr(sys, "stdin", source)
            try:
                main()
            except SystemExit as ended:
                status = ended.code or 0
        sys.stdout.flush()
        captured = capfdbinary.readouterr()
        return Result(status, captured.out, captured.err.decode())

    return run


@pytest.fixture
def kvp2p(
    node: FakeNode, monkeypatch: pytest.MonkeyPatch, run_command: Callable[..., Result]
) -> Callable[..., Result]:
    """Return a function that runs `kvp2p` against the fake node. Its refusals last."""
    monkeypatch.setattr(bulk_writes, "RETRY_S", 0)
    monkeypatch.setenv("KVP2P_URL", node.url)
    monkeypatch.setenv("KVP2P_TOKEN", TOKEN)
    return run_command
