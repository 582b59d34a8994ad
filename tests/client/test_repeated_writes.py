"""When the clients repeat a write, drop its idempotency key, or copy it. One table for both."""

import json
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest

from kvp2p import Client
from kvp2p.client import KeyIncrement, KeyPut, OutcomeUnknown, Queued, RequestFailed
from tests.client.fake_server import answer, refusal
from tests.client.rig import Evaluate, javascript

pytestmark = pytest.mark.slow

V1, V2 = "1" * 40, "2" * 40
_WRITTEN = b'{"values": {"k": 1}}'
ANSWERS = {
    "ok": answer(200, _WRITTEN, b"KV-Version: " + V2.encode()),
    "repeated": answer(200, _WRITTEN, b"KV-Version: " + V1.encode(), b"KV-Repeated: true"),
    "queued": b"",  # it names its edge
    "lost": b"",
    "504": refusal(504, "outcome_unknown", "unknown"),
    "proxy": answer(502),
    "missing": answer(404),
    "page": answer(200, b"<html>", b"Content-Type: text/html"),
    "cached": answer(304),
    "moved": refusal(409, "other_namespace", "no"),
    "full": refusal(429, "too_many_idempotency_keys", "no"),
    "leaderless": refusal(503, "no_leader", "no"),
    "unmet": refusal(412, "precondition_failed", "no"),
    "text": refusal(409, "not_a_counter", "no"),
    "reused": refusal(422, "idempotency_key_reused", "no"),
    "revoked": refusal(401, "unauthorized", "no"),
    "invalid": refusal(400, "bad_request", "no"),
}
_MIXED = [KeyPut("k", "", if_version=V1), KeyPut("l", "", if_exists=False)]
_INCREMENT = "[{op: 'increment', key: 'k'}]"
# Each call in Python and in JavaScript.
CALLS: dict[str, tuple[Callable[[Client], object], str]] = {
    "put": (lambda kv: kv.put("n", "k", ""), "put('n', 'k', '')"),
    "named put": (
        lambda kv: kv.put("n", "k", bytes(2_000), idempotency_key="mine"),
        "put('n', 'k', new Uint8Array(2000), {idempotencyKey: 'mine'})",
    ),
    "create": (
        lambda kv: kv.put("n", "k", bytes(16384), if_exists=False),
        "put('n', 'k', new Uint8Array(16384), {ifExists: false})",
    ),
    "large create": (
        lambda kv: kv.put("n", "k", bytes(16385), if_exists=False),
        "put('n', 'k', new Uint8Array(16385), {ifExists: false})",
    ),
    "delete version": (
        lambda kv: kv.delete("n", "k", if_version=V1),
        f"delete('n', 'k', {{ifVersion: '{V1}'}})",
    ),
    "two conditions": (
        lambda kv: kv.write("n", _MIXED),
        (
            f"write('n', [{{op: 'put', key: 'k', value: '', ifVersion: '{V1}'}}, "
            "{op: 'put', key: 'l', value: '', ifExists: false}])"
        ),
    ),
    "increment": (lambda kv: kv.increment("n", "k"), "increment('n', 'k')"),
    "queue": (lambda kv: kv.queue("n", [KeyIncrement("k")]), f"queue('n', {_INCREMENT})"),
    "copy": (
        lambda kv: kv.queue("n", [KeyIncrement("k")], copies=2),
        f"queue('n', {_INCREMENT}, {{copies: 2}})",
    ),
}


class Case(NamedTuple):
    """An attempt is the address, `+` with an idempotency key or `-` without, and the answer.

    `m` is a member, and the other addresses are edges. `A` is a further address of `a`.
    """

    call: str
    attempts: str
    result: str
    addresses: Sequence[str] = "ab"
    retry_s: int = 0


CASES = [
    # Which writes have a key, and are repeated.
    Case("put", "a-lost", "unknown 10"),
    Case("large create", "a-lost", "unknown 15"),  # a thin line takes 5 s for its value
    Case("named put", "a+lost b+ok", "ok"),
    Case("create", "a+proxy b+ok", "ok"),
    Case("delete version", "a+504 b+ok", "ok"),
    Case("queue", "a+lost b+queued", "1 at b"),
    Case("increment", "a+504 a+leaderless a+lost a+full a+ok", "ok", "a", retry_s=60),
    Case("increment", "a+lost b+504", "unknown 10 with key"),
    # An answer of another program proves nothing.
    Case("put", "a-missing", "unknown 10"),
    Case("put", "a-cached", "unknown 10"),
    Case("increment", "a+missing b+unmet", "precondition_failed"),
    Case("create", "a+missing b+unmet", "unknown 15 with key"),
    Case("increment", "a+page b+page", "unknown 10 with key"),
    Case("queue", "a+page b+queued", "1 at b"),
    # A write follows its title only before an unknown attempt.
    Case("increment", "a+moved a+ok", "ok"),
    Case("increment", "a+moved a+moved b+ok", "ok"),
    Case("increment", "a+moved a+moved", "title_changed", "a"),
    Case("increment", "a+lost b+moved", "unknown 10 with key"),
    Case("increment", "a+lost b+moved b+repeated", "ok", ("a", "b1", "b2")),  # in either order
    Case("copy", "a+queued b+moved", "1 at a"),
    # A key is dropped only if the client has made it, and no attempt was unknown.
    Case("increment", "a+full a-ok", "ok"),
    Case("increment", "a+invalid", "bad_request"),
    Case("increment", "a+full a-lost", "unknown 10"),
    Case("increment", "a+full a-leaderless b+ok", "ok"),
    Case("increment", "a+504 b+full", "unknown 0 with key"),
    Case("named put", "a+full b+ok", "ok"),
    Case("named put", "a+full b+full", "too_many_idempotency_keys"),
    Case("queue", "m+full", "too_many_idempotency_keys", "m"),
    # Which refusals count after an unknown attempt.
    Case("create", "a+unmet", "precondition_failed"),
    Case("create", "a+504 b+unmet", "precondition_failed"),
    Case("increment", "a+504 b+text", "not_a_counter"),
    Case("named put", "a+504 b+reused", "idempotency_key_reused"),
    Case("delete version", "a+lost b+unmet", "precondition_failed"),
    Case("create", "a+lost b+unmet", "unknown 15 with key"),
    Case("create", "a+lost a+504 a+unmet", "unknown 15 with key", "a", retry_s=60),
    Case("two conditions", "a+proxy b+unmet", "unknown 10 with key"),
    Case("increment", "a+lost b+text", "unknown 10 with key"),
    Case("increment", "a+504 b+revoked", "unknown 0 with key"),
    Case("increment", "a+504 b+leaderless", "unknown 0 with key"),
    Case("queue", "a+lost m+text", "not_a_counter", "am"),
    Case("queue", "a+504 m+reused", "unknown 0 with key", "am"),
    # Copies.
    Case("queue", "a+queued", "1 at a"),
    Case("copy", "a+queued b+queued", "2 at a", "ambc"),
    Case("copy", "a+queued A+queued b+queued", "2 at a", "aAb"),
    Case("copy", "a+queued b+lost c+queued", "2 at a", "abc"),
    Case("copy", "a+queued b+leaderless", "1 at a", retry_s=60),
    Case("copy", "a+lost b+queued", "1 at b"),
    Case("copy", "m+ok", "ok", "ma"),
]


class ScriptedNodes(ThreadingHTTPServer):
    """Each address is a path. Writes get the `answers` in order, and lists the `pages`."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.answers: list[str] = []
        self.attempts: list[str] = []
        self.keys: set[str] = set()
        self.pages: dict[str, list[list[dict[str, Any]]]] = {}
        self.awaited = ""  # by the last read

    def urls(self, addresses: Sequence[str]) -> list[str]:
        return [f"http://127.0.0.1:{self.server_port}/{address}" for address in addresses]

    def expect(self, attempts: str) -> None:
        self.answers = [attempt[2:] for attempt in attempts.split()]


class _Handler(BaseHTTPRequestHandler):
    server: ScriptedNodes

    def do_GET(self) -> None:
        nodes, address = self.server, self.path[1]
        document: dict[str, object] = {"node_id": "1", "is_edge": address != "m"}
        if "/v1/" in self.path:
            nodes.awaited = self.headers["KV-Min-Version"]
            return self._send(ANSWERS["ok"])
        if self.path.endswith("/v1?name=n"):
            document = {"namespaces": [{"id": "0" * 32, "title": "n"}]}
        if "/outbox" in self.path:
            if address not in nodes.pages:
                return None
            number = int(self.path.partition("cursor=")[2] or 0)
            cursor = str(number + 1) if nodes.pages[address][number + 1 :] else None
            writes = nodes.pages[address][number]
            document = {"edge": address, "summary": {}, "writes": writes, "cursor": cursor}
        return self._send(answer(200, json.dumps(document).encode()))

    def do_POST(self) -> None:
        nodes, address, key = self.server, self.path[1], self.headers["KV-Idempotency-Key"]
        self.rfile.read(int(self.headers["Content-Length"] or 0))
        place = f"{address}{'+' if key else '-'}"
        said = nodes.answers.pop(0) if nodes.answers else "invalid"
        nodes.attempts.append(place + said)
        nodes.keys |= {key} if key else set()
        queued = answer(202, json.dumps({"id": "1", "edge": address.lower()}).encode())
        return self._send(queued if said == "queued" else ANSWERS[said])

    do_PUT = do_DELETE = do_POST  # noqa: N815

    def _send(self, response: bytes) -> None:
        self.wfile.write(response.replace(b"\r\n", b"\r\nConnection: close\r\n", 1))


@pytest.fixture
def nodes() -> Iterator[ScriptedNodes]:
    with ScriptedNodes() as server:
        threading.Thread(target=server.serve_forever, args=(0.005,)).start()
        yield server
        server.shutdown()


_SETUP = """
let c;
const [realFetch, realNow] = [fetch, Date.now];
function slowClock(now = 0) {
  fetch = (url, init) => realFetch(url, init).finally(() => (now += init.body ? 200_000 : 0));
  Date.now = () => now;
}
const described = ({ code, applied, waitSeconds, idempotencyKey }) =>
  applied === "no" ? [code] : [`unknown ${waitSeconds}`, idempotencyKey];
const ended = (call) =>
  call.then(({ edge, copies }) => [edge ? `${copies} at ${edge}` : "ok"], described);
async function listed(options) {
  const ids = [];
  for await (const { id } of c.queuedWrites("n", options)) ids.push(id);
  return ids;
}
"""


class InJavaScript:
    def __init__(self, evaluate: Evaluate) -> None:
        self._evaluate = evaluate

    def connect(self, urls: list[str], retry_s: int = 0) -> None:
        self._evaluate(f"void (c = new Client({{url: {urls}, token, retrySeconds: {retry_s}}}))")

    def call(self, name: str) -> list[Any]:
        return list(self._evaluate(f"ended(c.{CALLS[name][1]})"))

    def read(self) -> None:
        self._evaluate("c.get('n', 'k')")

    def listed(self, states: list[str], *, skips: bool = False) -> object:
        return self._evaluate(f"listed({{states: {states}, onFailure: {int(skips)} && Boolean}})")


class InPython:
    client: Client

    def connect(self, urls: list[str], retry_s: int = 0) -> None:
        self.client = Client(urls, "token", retry_s=retry_s)

    def call(self, name: str) -> list[Any]:
        try:
            result = CALLS[name][0](self.client)
        except RequestFailed as error:
            return [error.code]
        except OutcomeUnknown as error:
            return [f"unknown {error.wait_s:.0f}", error.idempotency_key]
        return [f"{result.copies} at {result.edge}" if isinstance(result, Queued) else "ok"]

    def read(self) -> None:
        self.client.get("n", "k")

    def listed(self, states: list[str], *, skips: bool = False) -> object:
        writes = self.client.queued_writes("n", states=states, on_failure=bool if skips else None)
        try:
            return [write.id for write in writes]
        except RequestFailed as error:
            return error.code.replace("connection_lost", "unreachable")


Caller = InPython | InJavaScript


@pytest.fixture(scope="module")
def evaluate() -> Iterator[Evaluate]:
    with javascript(["http://unused"], "token", _SETUP) as evaluate:
        yield evaluate


@pytest.fixture(params=["python", "javascript"])
def caller(request: pytest.FixtureRequest) -> Caller:
    is_python = request.param == "python"
    return InPython() if is_python else InJavaScript(request.getfixturevalue("evaluate"))


@pytest.mark.parametrize("case", CASES, ids=lambda case: f"{case.call}: {case.attempts}")
def test_write_ends_as_the_table_says(case: Case, caller: Caller, nodes: ScriptedNodes) -> None:
    nodes.expect(case.attempts)
    caller.connect(nodes.urls(case.addresses), case.retry_s)
    result, *keys = caller.call(case.call)
    assert " ".join(nodes.attempts) == case.attempts
    assert result + " with key" * any(keys) == case.result
    assert len(nodes.keys | set(filter(None, keys))) <= 1
    assert ("mine" in nodes.keys) == (case.call == "named put")


def test_each_write_has_its_own_key(caller: Caller, nodes: ScriptedNodes) -> None:
    caller.connect(nodes.urls("a"))
    assert [caller.call("increment") for _ in range(2)] == [["bad_request"]] * len(nodes.keys)


def test_node_that_has_refused_a_key_gets_only_needed_ones(
    caller: Caller, nodes: ScriptedNodes
) -> None:
    attempts = "a+full a-ok a-ok a+ok a+queued"
    nodes.expect(attempts)
    caller.connect(nodes.urls("ab"))
    for name in ("increment", "increment", "named put", "queue"):
        caller.call(name)
    assert " ".join(nodes.attempts) == attempts


@pytest.mark.long
def test_page_names_each_small_write_because_its_browser_may_repeat_it(
    nodes: ScriptedNodes,
) -> None:
    setup = _SETUP + "globalThis.location = { origin: 'https://page.example' };"
    nodes.expect("a+ok a-ok")
    with javascript(["http://unused"], "token", setup) as evaluate:
        page = InJavaScript(evaluate)
        page.connect(nodes.urls("a"))
        assert [page.call("put"), page.call("large create")] == [["ok"], ["ok"]]
    assert nodes.attempts == ["a+ok", "a-ok"]


def test_write_is_not_repeated_after_half_the_life_of_its_record(
    caller: Caller, nodes: ScriptedNodes, evaluate: Evaluate, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each attempt takes 200 s of the wall clock, as on a machine that sleeps."""
    clock = SimpleNamespace(monotonic=time.monotonic, time=lambda: 200 * len(nodes.attempts))
    monkeypatch.setattr("kvp2p.client.idempotency.time", clock)
    evaluate("slowClock()")
    nodes.expect("a+504 a+504 a+ok")
    caller.connect(nodes.urls("a"), retry_s=3_600)
    result = caller.call("increment")
    evaluate("void ([fetch, Date.now] = [realFetch, realNow])")
    assert (result[0], nodes.answers) == ("unknown 0", ["ok"])


def test_first_answer_to_an_old_write_does_not_hide_a_later_write(
    caller: Caller, nodes: ScriptedNodes
) -> None:
    nodes.expect("a-ok a+repeated")
    caller.connect(nodes.urls("a"))
    caller.call("put")
    caller.call("named put")
    caller.read()
    assert nodes.awaited == V2


def test_list_has_each_write_of_all_edges_once(caller: Caller, nodes: ScriptedNodes) -> None:
    def write(at_ms: int, state: str, name: str, *keys: str) -> dict[str, Any]:
        fields = {"id": str(at_ms), "queued_at_ms": at_ms, "state": state, "idempotency_key": name}
        return fields | {"operations": [{"op": "delete", "key": key} for key in keys]}

    first = [write(1, "waiting", "x", "k", "l"), write(4, "waiting", "", "k")]
    second = [write(5, "waiting", "", "k"), write(6, "rejected", "y", "k")]
    other = [write(2, "applied", "x", "l", "k"), write(3, "waiting", "x", "k")]
    nodes.pages = {"a": [first, [], second], "b": [[*other, write(7, "rejected", "y", "k")]]}
    caller.connect(nodes.urls("mab"))
    assert caller.listed(["waiting", "applied"]) == ["2", "3", "4", "5"]
    assert caller.listed(["waiting", "rejected"]) == ["3", "4", "5", "6"]
    del nodes.pages["a"]
    assert caller.listed(["applied"]) == "unreachable"
    assert caller.listed(["applied"], skips=True) == ["2"]
    del nodes.pages["b"]
    assert caller.listed(["applied"], skips=True) == "unreachable"
