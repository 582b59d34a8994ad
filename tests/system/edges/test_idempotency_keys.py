"""The header KV-Idempotency-Key, at a real member and a real edge."""

import json
from collections.abc import Iterator
from typing import Any
from uuid import uuid4

import pytest

from kvp2p.core.limits import ATOMIC_BYTES_MAX, ATOMIC_OPERATIONS_MAX, IDEMPOTENCY_KEY_BYTES_MAX
from tests.system.cluster.rig import exchange
from tests.system.edges.queuing_shop import QueuingShop, logged
from tests.system.edges.rig import edge_cluster
from tests.waiting import wait_until

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def shop() -> Iterator[QueuingShop]:
    with edge_cluster({"audit.keys": "writes"}) as cluster:
        cluster.admin.admin("PUT", "/sites/till", {"queue": ["menu"]})
        yield QueuingShop(cluster, cluster.join_edge("till"))


def named(text: str = "") -> dict[str, Any]:
    return {"KV-Idempotency-Key": text or str(uuid4())}


def increments(*keys: str, by: int = 1) -> bytes:
    return json.dumps([{"op": "increment", "key": key, "by": by} for key in keys]).encode()


def test_repetition_at_any_node_and_with_any_token_gets_the_first_answer(shop: QueuingShop) -> None:
    member, header = shop.cluster.member, named()
    body = increments(*(f"count-{number}" for number in range(ATOMIC_OPERATIONS_MAX)))
    first = exchange(shop.till, "POST", "/v1/menu", content=body, headers=header)
    assert (first.status_code, first.headers.get("kv-repeated")) == (200, None)
    for node in (member, shop.with_token("read", "write").till):
        again = exchange(node, "POST", "/v1/menu", content=body, headers=header)
        assert (again.json(), again.headers.get("kv-repeated")) == (first.json(), "true")
    assert shop.settled(shop.queue("POST", "/v1/menu", body, **header))["state"] == "applied"
    assert shop.till.ask("GET", "/v1/menu/count-0").body == shop.value("menu/count-255") == b"1"


def test_repeated_put_and_delete_do_not_replace_a_later_write(shop: QueuingShop) -> None:
    member = shop.cluster.member
    for method, body in (("PUT", bytes(ATOMIC_BYTES_MAX - len("dish"))), ("DELETE", None)):
        header = named()
        first = exchange(member, method, "/v1/menu/dish", content=body, headers=header)
        member.ask("PUT", "/v1/menu/dish", b"later")
        again = exchange(shop.till, method, "/v1/menu/dish", content=body, headers=header)
        assert again.is_success
        assert again.headers["kv-version"] == first.headers["kv-version"]
        assert shop.value("menu/dish") == b"later"


def test_other_values_get_422(shop: QueuingShop) -> None:
    header = named()
    shop.till.ask("POST", "/v1/menu", increments("cents", by=420), **header)
    other = shop.till.ask("POST", "/v1/menu", increments("cents", by=380), **header)
    assert (other.status, other.code) == (422, "idempotency_key_reused")
    assert shop.value("menu/cents") == b"420"


@pytest.mark.parametrize(
    ("method", "path", "body", "text", "status"),
    [
        ("PUT", "/v1/menu/refused", bytes(ATOMIC_BYTES_MAX), "k", 413),
        ("PUT", "/v1/menu/refused", bytes(3 * ATOMIC_BYTES_MAX), "k", 413),
        ("PUT", "/v1/menu/refused", b"v", "k" * (IDEMPOTENCY_KEY_BYTES_MAX + 1), 400),
        ("PUT", "/v1/menu/refused", b"v", "two words", 400),
        ("POST", "/v1/menu?batch", b'[{"op": "put", "key": "refused", "value": "v"}]', "k", 400),
        ("PUT", "/v1/refused", None, "k", 400),
        ("POST", "/admin/v1/tokens", b'{"name": "refused", "permissions": ["read"]}', "k", 400),
    ],
    ids=["large", "upload", "long", "space", "batch", "namespace", "admin"],
)
def test_write_is_refused_if_its_idempotency_key_cannot_protect_it(
    shop: QueuingShop, method: str, path: str, body: bytes | None, text: str, status: int
) -> None:
    answer = shop.cluster.member.ask(method, path, body, **named(text))
    assert (answer.status, b"dempotency" in answer.body) == (status, True)
    assert shop.cluster.member.ask("GET", "/v1/menu/refused").status == 404


def test_audit_log_gives_each_version_only_to_the_write_that_has_made_it(shop: QueuingShop) -> None:
    member, direct, queued = shop.cluster.member, named(), named()
    member.ask("PUT", "/v1/menu/audited-direct", b"v", **direct)
    member.stop()  # this also ends the minute in which other tests have used up its refusals
    shop.queue("PUT", "/v1/menu/audited-first", b"v")
    shop.queue("PUT", "/v1/menu/audited-direct", b"v", **direct)
    shop.queue("PUT", "/v1/menu/audited-queued", b"v", **queued)
    shop.queue("DELETE", "/v1/menu/audited-missing", **named(), **{"If-Match": "*"})
    last = shop.queue("PUT", "/v1/menu/audited-last", b"v")
    member.start()
    shop.settled(last)
    shop.settled(shop.queue("PUT", "/v1/menu/audited-queued", b"v", **queued))
    for node in (member, shop.till):
        node.ask("PUT", "/v1/menu/audited-direct", b"v", **direct)
    wait_until(lambda: len(logged(member)) == 9)
    lines = logged(member)
    done = [(line["key"], line["version"]) for line in lines if line["outcome"] == "done"]
    assert sorted(done) == [
        (key, exchange(member, "GET", f"/v1/menu/{key}").headers["kv-version"])
        for key in ("audited-direct", "audited-first", "audited-last", "audited-queued")
    ]
    assert [line["outcome"] for line in lines].count("unchanged") == 4
