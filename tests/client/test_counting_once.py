"""A write counts once: with the usual header, and while its title passes to another namespace."""

import json
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import cycle
from typing import Any

import httpx
import pytest

from kvp2p import Client
from kvp2p.client import KeyIncrement, OutcomeUnknown, RequestFailed
from scripts.programs.cluster.cluster import Cluster
from tests.client.rig import KINDS, CuttingProxy, client_of_kind, javascript

pytestmark = pytest.mark.slow

SALE = json.dumps([{"op": "increment", "key": "cents", "by": 420}])
WRITTEN = b"KV-Namespace"  # only the answer to a write has this


@pytest.fixture
def http(cluster: Cluster) -> Iterator[httpx.Client]:
    headers = {"Authorization": f"Bearer {cluster.token}"}
    with httpx.Client(base_url=cluster.urls[0], headers=headers, trust_env=False, timeout=60) as it:
        yield it


def test_usual_header_names_a_write_as_our_own_does(http: httpx.Client, space: str) -> None:
    repetitions = [
        {"Idempotency-Key": 'a"b'},
        {"Idempotency-Key": 'a"b'},
        {"idempotency-key": r'"a\"b"'},
        {"KV-Idempotency-Key": 'a"b'},
        {"KV-Idempotency-Key": 'a"b', "Idempotency-Key": "of-a-proxy"},
    ]
    answers = [http.post(f"/v1/{space}", content=SALE, headers=sent) for sent in repetitions]
    assert [answer.json()["values"] for answer in answers] == [{"cents": 420}] * 5
    assert ["kv-repeated" in answer.headers for answer in answers] == [False, *[True] * 4]
    other = http.post(f"/v1/{space}", content=SALE, headers={"Idempotency-Key": '"other"'})
    assert other.json()["values"] == {"cents": 840}
    for method in ("PUT", "DELETE"):
        send = partial(http.request, method, f"/v1/{space}/k", headers={"Idempotency-Key": method})
        assert send().headers["kv-version"] == send().headers["kv-version"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("target", "header", "text"),
    [
        ("/v1/{}?batch", "Idempotency-Key", "a"),
        ("/admin/v1/tokens", "Idempotency-Key", "a"),
        ("/v1/{}", "Idempotency-Key", '""'),
        ("/v1/{}", "Idempotency-Key", '"a b"'),
        ("/v1/{}", "KV-Namespace", "title"),
    ],
)
def test_header_that_cannot_be_followed_is_refused(
    http: httpx.Client, space: str, target: str, header: str, text: str
) -> None:
    headers = {"Idempotency-Key": "valid", header: text}
    answer = http.post(target.format(space), content=SALE, headers=headers)
    assert answer.status_code == 400
    assert answer.json()["error"]["message"].startswith(header)


@pytest.mark.long
def test_protocols_of_cloudflare_ignore_the_usual_header(
    http: httpx.Client, admin: Client, space: str
) -> None:
    [account] = http.get("/client/v4/accounts").json()["result"]
    rest = f"/client/v4/accounts/{account['id']}/storage/kv/namespaces/{admin.namespace_id(space)}"
    large = b"x" * 100_000
    for target, body, value, own in [
        (f"{rest}/values/k", b"1", b"1", {}),
        (f"{rest}/values/k", large, large, {}),
        (f"{rest}/bulk", b'[{"key":"k","value":"2"}]', b"2", {"Content-Type": "application/json"}),
        ("/k?urlencoded=true", b"3", b"3", {"X-KV-Namespace": space}),
    ]:
        answer = http.put(target, content=body, headers={"Idempotency-Key": "a", **own})
        assert (answer.status_code, admin.get(space, "k")) == (200, value)


def pass_title_on(admin: Client, title: str) -> str:
    """Rename a namespace, and create another one with its title. Return the id of the first."""
    old = admin.namespace_id(title)
    admin.admin("PUT", f"/namespaces/{old}/title", {"title": old[:20]})
    admin.create_namespace(title)
    return old


class _Renaming(CuttingProxy):
    """Loses the answer to the first write, and closes its connection after `meanwhile`."""

    def __init__(self, url: str, meanwhile: Callable[[], object]) -> None:
        super().__init__(url, b"")
        self._meanwhile = meanwhile

    def _pass_responses(self, node: Any, client: Any) -> None:
        while part := _received(node):
            if WRITTEN + b":" in part and not self.has_stopped:
                self.has_stopped = True
                self._meanwhile()
                break
            client.sendall(part)
        self.disconnect()


def _received(connection: Any) -> bytes:
    try:
        return bytes(connection.recv(65_536))
    except OSError:
        return b""


@contextmanager
def renaming(admin: Client, title: str) -> Iterator[tuple[str, str]]:
    """Yield an address that passes the title on while an answer is lost, and the old id."""
    with _Renaming(admin.url, partial(pass_title_on, admin, title)) as proxy:
        yield proxy.url, admin.namespace_id(title)
        assert proxy.has_stopped


def version_of(kv: Client, title: str) -> str:
    return kv.get_many(title, ["k"])["k"].version


PYTHON_CALLS: dict[str, Callable[[Client, str], object]] = {
    "increment": lambda kv, title: kv.increment(title, "k"),
    "own key": lambda kv, title: kv.increment(title, "k", idempotency_key="mine"),
    "queue": lambda kv, title: kv.queue(title, [KeyIncrement("k")]),
    "condition": lambda kv, title: kv.put(title, "k", "1", if_version=version_of(kv, title)),
}


@pytest.mark.long
@pytest.mark.parametrize(("call", "kind"), [*zip(PYTHON_CALLS, cycle(KINDS), strict=False)])
def test_call_changes_one_namespace_through_a_rename(
    admin: Client, space: str, call: str, kind: str
) -> None:
    admin.put(space, "k", "0")
    with (
        renaming(admin, space) as (url, old),
        client_of_kind(kind, url) as kv,
        pytest.raises(OutcomeUnknown),
    ):
        PYTHON_CALLS[call](kv, space)
    assert (admin.get(old, "k"), admin.get(space, "k")) == (b"1", None)


def test_key_of_an_unknown_write_stays_with_its_namespace(admin: Client, space: str) -> None:
    with renaming(admin, space) as (url, old), Client(url) as kv:
        with pytest.raises(OutcomeUnknown) as unknown:
            kv.increment(space, "k")
        repeat = partial(kv.increment, key="k", idempotency_key=unknown.value.idempotency_key)
        with pytest.raises(RequestFailed, match=old, check=lambda e: e.code == "other_namespace"):
            repeat(space)
        assert repeat(old) == 1
    assert admin.get(space, "k") is None


def test_command_changes_one_namespace_through_a_rename(
    admin: Client, space: str, run_command: Callable[..., Any]
) -> None:
    """A command tries each address once. The second one is that of the node itself."""
    put = ("put", space, "k", "1", "--if-absent")
    with renaming(admin, space) as (url, old):
        lost = run_command(*put, "--url", f"{url},{admin.url}")
    assert lost.status == 4
    [option] = re.findall(r"--idempotency-key=\S+", lost.err)
    again = run_command(*put, option)
    assert (again.status, old in again.err) == (3, True)
    assert run_command("put", old, *put[2:], option).status == 0
    assert (admin.get(old, "k"), admin.get(space, "k")) == (b"1", None)


@pytest.mark.long
def test_javascript_changes_one_namespace_through_a_rename(
    cluster: Cluster, admin: Client, space: str
) -> None:
    with renaming(admin, space) as (url, old), javascript([url], cluster.token) as evaluate:
        lost = f"kv.increment('{space}', 'k').catch((error) => [error.code, error.idempotencyKey])"
        code, key = evaluate(lost)
        assert code == "outcome_unknown"
        assert (admin.get(old, "k"), admin.get(space, "k")) == (b"1", None)
        repeat = f"kv.increment('%s', 'k', {{idempotencyKey: '{key}'}})"
        assert (evaluate(repeat % space), evaluate(repeat % old)) == ("other_namespace", 1)
        assert evaluate(f"kv.increment('{space}', 'k', {{by: 5}})") == 5


def test_next_call_follows_the_title_and_looks_it_up_only_then(admin: Client, space: str) -> None:
    with CuttingProxy(admin.url, b"never") as proxy, Client(proxy.url, retry_s=0) as kv:
        assert [kv.increment(space, "k") for _ in range(3)] == [1, 2, 3]
        old = pass_title_on(admin, space)
        assert [kv.increment(space, "k") for _ in range(2)] == [1, 2]
    assert admin.get(old, "k") == b"3"
    assert sum(b"?name=" in target for target in proxy.targets) == 2


@pytest.mark.long
def test_lookup_of_the_title_leaves_a_slow_token_its_write(
    space: str, run_command: Callable[..., Any]
) -> None:
    create = ("token", "create", space, "-p", "write", "--requests-per-second", "1")
    token = run_command(*create).out.decode().strip()
    assert run_command("put", space, "k", "1", "--if-absent", "--token", token).status == 0
