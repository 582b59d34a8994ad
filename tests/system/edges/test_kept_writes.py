"""A real edge lists its waiting and applied writes, and counts the copies of a write as one."""

import json
import os
from collections.abc import Iterator
from typing import Any

import pytest

from kvp2p.core.limits import ATOMIC_BYTES_MAX, IDEMPOTENCY_QUEUED_S
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from tests.system.cluster.rig import kvp2p_at
from tests.system.edges.queuing_shop import ASYNC, RIGHTS, QueuingShop
from tests.system.edges.rig import edge_cluster
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long]


@pytest.fixture(scope="module")
def shop() -> Iterator[QueuingShop]:
    with edge_cluster() as cluster:
        cluster.admin.create_namespace("sales")
        cluster.admin.admin("PUT", "/sites/till", RIGHTS)
        yield QueuingShop(cluster, cluster.join_edge("till"))


def pages(edge: Node, query: str = "") -> Iterator[list[Any]]:
    cursor = ""
    while cursor is not None:
        page = edge.ask("GET", f"/outbox?{query}&cursor={cursor}").document
        yield page["writes"]
        cursor = page["cursor"]


def listed(edge: Node, query: str = "") -> list[tuple[str, str]]:
    """Return the last key and the state of each write."""
    writes = (write for page in pages(edge, query) for write in page)
    return [(write["operations"][-1]["key"], write["state"]) for write in writes]


def test_list_selects_by_namespace_prefix_and_states(shop: QueuingShop) -> None:
    till, member = shop.till, shop.cluster.member
    operations = [{"op": "increment", "key": "sum", "by": 1}, {"op": "delete", "key": "é/1"}]
    applied = shop.queue("POST", "/v1/menu", operations, KV_Idempotency_Key="first")
    shop.queue("PUT", "/v1/menu/other", b"")
    shop.queue("PUT", "/v1/sales/%C3%A9/2", b"")
    rejected = shop.queue("DELETE", "/v1/menu/%C3%A9/3", If_Match="*")
    shop.settled(rejected)
    assert member.stop() == 0
    shop.queue("PUT", f"/v1/{shop.cluster.menu}/%C3%A9/4", b"")

    for namespace in ("menu", shop.cluster.menu):
        found = listed(till, f"namespace={namespace}&prefix=%C3%A9&state=waiting,applied")
        assert found == [("é/1", "applied"), ("é/4", "waiting")]
    found = listed(till, "prefix=%C3%A9&state=applied,rejected")
    assert found == [("é/1", "applied"), ("é/2", "applied"), ("é/3", "rejected")]
    assert listed(till, "namespace=missing&state=waiting,applied") == []
    write = till.ask("GET", applied).document
    assert (write["operations"], write["idempotency_key"]) == (operations, "first")
    assert write["min_version"]
    options = ("--namespace", "menu", "--prefix", "é", "--state", "applied", "--json")
    printed = kvp2p_at(till, "outbox", "list", *options)
    assert (json.loads(printed.stdout)["writes"], "Warning" in printed.stderr) == ([write], False)
    member.start()
    assert till.ask("DELETE", rejected).status == 204
    wait_until(lambda: listed(till) == [])


def test_page_is_bounded_and_the_plain_list_skips_old_applied_writes(shop: QueuingShop) -> None:
    for _ in range(4):
        shop.settled(shop.queue("PUT", "/v1/menu/big", bytes(ATOMIC_BYTES_MAX - len("big"))))
    assert list(pages(shop.till, "prefix=none&state=applied"))[:2] == [[], []]
    wait_until(lambda: list(pages(shop.till)) == [[]])


def test_next_token_of_a_till_sees_applied_writes_only_if_it_may_read_them(
    shop: QueuingShop,
) -> None:
    author, query = shop.with_token("write"), "namespace=sales&prefix=own/&state=applied"
    address = author.queue("PUT", "/v1/sales/own/1", b"private")
    assert author.settled(address)["operations"][0]["value"] == "private"
    for reader in (author, shop.with_token("read", "write", prefixes=["own/"])):
        assert listed(reader.till, query) == [("own/1", "applied")]
    for other in (shop.with_token("write"), shop.with_token("read", "write", prefixes=["x"])):
        assert listed(other.till, query) == []
        assert set(other.till.ask("GET", address).document) == {"id", "state", "min_version"}


def test_copy_of_a_rejected_write_passes_only_after_a_retry(shop: QueuingShop) -> None:
    order = [{"op": "delete", "key": "gate", "if_exists": True}, {"op": "increment", "key": "sent"}]

    def queue_copy() -> str:
        return shop.queue("POST", "/v1/menu", order, KV_Idempotency_Key="order")

    first = queue_copy()
    assert shop.settled(first)["code"] == "precondition_failed"
    shop.cluster.admin.put("menu", "gate", "open")
    second = queue_copy()
    assert shop.settled(second)["code"] == "precondition_failed"
    assert shop.value("menu/gate") == b"open"

    retried = shop.settled(shop.queue("POST", f"{first}/retry"))
    assert (retried["state"], retried["idempotency_key"]) == ("applied", "order")
    shop.cluster.admin.put("menu", "gate", "open")
    assert shop.settled(shop.queue("POST", f"{second}/retry"))["state"] == "applied"
    assert shop.settled(queue_copy())["state"] == "applied"
    assert (shop.value("menu/sent"), shop.value("menu/gate")) == (b"1", b"open")


def test_edge_that_keeps_nothing_forgets_the_values_and_still_counts_once(
    shop: QueuingShop,
) -> None:
    kiosk = shop.cluster.join_edge("kiosk", {"store.outbox_keep_s": 0}, site="till")
    for value in (b"420", None):
        answer = kiosk.ask("PUT", "/v1/sales/card", b"420", KV_Idempotency_Key="card", **ASYNC)
        wait_until(lambda: listed(kiosk, "state=waiting,applied,rejected") == [])
        write = kiosk.ask("GET", f"/outbox/{answer.document['id']}").document
        assert (write["state"], "operations" in write) == ("applied", False)
        assert shop.cluster.admin.get("sales", "card") == value
        shop.cluster.admin.delete("sales", "card")
    assert kiosk.stop() == 0
    exported = kvp2p_at(kiosk, "outbox", "export", "--dir", kiosk.directory)
    assert json.loads(exported.stdout)["writes"] == []

    shop.settled(shop.queue("PUT", "/v1/sales/card", b"for a thief"))  # this edge keeps it
    exported = kvp2p_at(shop.till, "outbox", "export", "--dir", shop.till.directory)
    assert "for a thief" in exported.stdout


def test_retry_keeps_the_key_of_a_write_that_was_away_for_too_long(shop: QueuingShop) -> None:
    member, till, sale = shop.cluster.member, shop.till, [{"op": "increment", "key": "late"}]

    def keep_keys(keep_s: int) -> None:
        shop.cluster.admin.admin("PUT", "/settings", {"idempotency_keep_s": keep_s})

    keep_keys(keep_s=1)
    assert member.stop() == 0
    first, second = (shop.queue("POST", "/v1/menu", sale, KV_Idempotency_Key="late") for _ in "ab")
    wait_until(lambda: till.status()["outbox"]["age_ms"] > 2_000)
    member.start()
    assert [shop.settled(copy)["state"] for copy in (first, second)] == ["unknown"] * 2
    assert member.ask("GET", "/v1/menu/late").status == 404
    keep_keys(IDEMPOTENCY_QUEUED_S)
    shop.cluster.admin.put("menu", "changed", "")  # it brings the edge a time after the change
    wait_until(lambda: till.ask("GET", "/v1/menu/changed").status == 200)
    asked = kvp2p_at(till, "outbox", "retry", first.removeprefix("/outbox/"), status=2)
    assert "--yes" in asked.stderr
    for copy in (first, second):
        retried = shop.settled(shop.queue("POST", f"{copy}/retry"))
        assert (retried["state"], retried["idempotency_key"]) == ("applied", "late")
    assert shop.value("menu/late") == b"1"


def test_sale_is_listed_or_readable_while_many_deltas_are_ahead_of_it() -> None:
    with Cluster(1, has_faults=True) as cluster:
        admin = cluster.client()
        admin.create_namespace("menu")
        till = cluster.add_edge(queue=["menu"], settings={"store.outbox_keep_s": 0})
        till = till.with_token(cluster.leader().new_token("read", "write"))
        wait_until(lambda: till.ask("GET", "/outbox").status == 200)

        def state() -> str:
            found = dict(listed(till))
            is_readable = till.ask("GET", "/v1/menu/sale").status == 200
            assert found or is_readable
            return found.get("sale", "readable")

        with cluster.throttle(till, kbps=64):
            with cluster.partition(till):
                admin.put_many("menu", {str(key): os.urandom(2_000) for key in range(1_000)})
                assert till.ask("PUT", "/v1/menu/sale", b"420", **ASYNC).status == 202
            wait_until(lambda: state() == "applied")
            assert "\tapplied\t" in kvp2p_at(till, "outbox", "list").stdout
            assert till.ask("GET", "/v1/menu/sale").status == 404
        wait_until(lambda: state() == "readable")
