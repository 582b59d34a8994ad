"""What head office sees of the outboxes of real tills, and how it ends the wait of a queue."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from scripts.programs.cluster.node import Node
from tests.system.cluster.rig import kvp2p_at
from tests.system.edges.queuing_shop import QueuingShop
from tests.system.edges.rig import EdgeCluster, edge_cluster
from tests.waiting import wait_until

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def shop() -> Iterator[QueuingShop]:
    with edge_cluster() as cluster:
        cluster.admin.set_site("shop", queue=["menu*"])
        yield QueuingShop(cluster, cluster.join_edge("till", site="shop"))


def run(cluster: EdgeCluster, line: str) -> str:
    done = kvp2p_at(cluster.member, *line.split())
    return done.stdout + done.stderr


def listed(cluster: EdgeCluster, name: str) -> Any:
    edges = cluster.admin.admin("GET", "/edges")["edges"]
    return next(edge for edge in edges if edge["name"] == name)


def row_of(cluster: EdgeCluster, name: str) -> dict[str, str]:
    lines = kvp2p_at(cluster.member, "edge", "list").stdout.splitlines()
    head, *rows = (line.split("\t") for line in lines)
    return next(dict(zip(head, row, strict=True)) for row in rows if row[0] == name)


def wait_for_reason(cluster: EdgeCluster, name: str, field: str, code: str | None) -> None:
    wait_until(lambda: (listed(cluster, name)[field] or {}).get("code") == code)


def new_namespace(cluster: EdgeCluster, till: Node, title: str) -> None:
    cluster.admin.create_namespace(title)
    wait_until(lambda: till.ask("GET", f"/v1/{title}").status == 200)


@contextmanager
def cut_off(shop: QueuingShop) -> Iterator[None]:
    """Let the till queue without its member. Afterwards only the member runs."""
    member = shop.cluster.member
    assert member.stop() == 0
    yield
    assert shop.till.stop() == 0
    member.start()
    wait_until(lambda: member.ask("GET", "/readyz?for=writes").status == 200)


def states(shop: QueuingShop, addresses: list[str]) -> list[str]:
    return [shop.till.ask("GET", address).document["state"] for address in addresses]


def test_cancellation_waits_behind_its_order_until_the_quota_is_raised(shop: QueuingShop) -> None:
    cluster = shop.cluster
    new_namespace(cluster, shop.till, "menu-full")
    run(cluster, "namespace quota menu-full --bytes 10KiB")
    cluster.admin.put("menu-full", "old", bytes(8_000))
    too_large = shop.settled(shop.queue("PUT", "/v1/menu-full/huge", bytes(20_000)))
    assert (too_large["state"], too_large["code"]) == ("rejected", "quota_exceeded")
    writes = [
        shop.queue("PUT", "/v1/menu-full/order", bytes(4_000)),
        shop.queue("DELETE", "/v1/menu-full/order"),
    ]
    wait_for_reason(cluster, "till", "wait_reason", "quota_exceeded")
    assert states(shop, writes) == ["waiting"] * 2
    queued_at_ms = shop.till.ask("GET", writes[0]).document["queued_at_ms"]
    assert listed(cluster, "till")["arrived_until_ms"] <= queued_at_ms
    problem = row_of(cluster, "till")["PROBLEM"]
    assert "its queue waits: quota_exceeded" in problem
    assert "its last failed write: quota_exceeded" in problem
    assert "queues wait: till. A quota is full" in cluster.member.command("status").stderr
    label = '{reason="quota_exceeded"}'
    assert cluster.member.metric(f"kvp2p_cluster_blocked_outboxes{label}") == 1
    assert shop.till.metric(f"kvp2p_edge_outbox_blocked{label}") == 1

    run(cluster, "namespace quota menu-full --bytes 1MB")
    assert [shop.settled(address)["state"] for address in writes] == ["applied"] * 2
    assert cluster.admin.find("menu-full", "order") is None
    wait_for_reason(cluster, "till", "wait_reason", None)
    assert listed(cluster, "till")["arrived_until_ms"] > queued_at_ms


def test_queue_waits_until_the_share_of_its_site_is_raised(shop: QueuingShop) -> None:
    cluster = shop.cluster
    run(cluster, "cluster idempotency --queued-max 1")
    writes = [shop.queue("PUT", "/v1/menu/sale", b"1", KV_Idempotency_Key=key) for key in "ab"]
    wait_for_reason(cluster, "till", "wait_reason", "too_many_idempotency_keys")
    assert states(shop, writes) == ["applied", "waiting"]
    assert "kvp2p cluster idempotency --queued-max" in cluster.member.command("status").stderr

    run(cluster, "cluster idempotency --queued-max 1000")
    assert shop.settled(writes[1])["state"] == "applied"
    wait_for_reason(cluster, "till", "wait_reason", None)


def test_queue_waits_for_an_undelete_or_until_the_namespace_is_deleted_forever(
    shop: QueuingShop,
) -> None:
    cluster = shop.cluster
    for title in ("menu-orders", "menu-old"):
        new_namespace(cluster, shop.till, title)
    with cut_off(shop):
        writes = [
            shop.queue("PUT", "/v1/menu-orders/cancelled", b"1"),
            shop.queue("DELETE", "/v1/menu-orders/cancelled"),
            shop.queue("PUT", "/v1/menu-orders/kept", b"2"),
            shop.queue("PUT", "/v1/menu-old/late", b"3"),
            shop.queue("PUT", "/v1/menu/last", b"4"),
        ]
    for title in ("menu-orders", "menu-old"):
        assert "edges of shop may queue" in run(cluster, f"namespace delete {title} --yes")
    assert "Warning" not in run(cluster, "namespace delete secrets --yes")
    shop.till.start()
    wait_for_reason(cluster, "till", "wait_reason", "namespace_not_found")
    assert states(shop, writes) == ["waiting"] * 5

    run(cluster, "namespace undelete menu-orders")
    shop.settled(writes[2])
    assert states(shop, writes) == ["applied"] * 3 + ["waiting"] * 2
    assert cluster.admin.find("menu-orders", "cancelled") is None
    assert shop.value("menu-orders/kept") == b"2"

    assert "will be rejected" in run(cluster, "namespace delete menu-old --forever --yes")
    shop.settled(writes[4])
    assert states(shop, writes[3:]) == ["rejected", "applied"]
    wait_for_reason(cluster, "till", "last_failure", shop.settled(writes[3])["code"])


@pytest.mark.exhaustive
def test_till_that_dies_offline_has_an_unknown_outbox_and_its_replacement_asks(
    shop: QueuingShop, tmp_path: Path
) -> None:
    cluster, member = shop.cluster, shop.cluster.member
    dead = cluster.join_edge("dead", site="shop")
    wait_until(lambda: row_of(cluster, "dead")["OUTBOX"] == "-")
    token = cluster.admin.admin("POST", "/join-tokens", {"site": "shop"})["join_token"]
    replace = ("init", "--dir", str(tmp_path / "dead"), "--join", token, "--replace")
    assert "was empty, but it may have queued writes since" in member.command(*replace).stderr

    with cut_off(shop):
        for number in range(26):
            assert dead.ask("PUT", f"/v1/menu/{number}", b"1", Prefer="respond-async").status == 202
        assert dead.stop() == 0
    shop.till.start()
    wait_until(lambda: not listed(cluster, "till")["is_outbox_unknown"])
    row = row_of(cluster, "dead")
    assert (row["OUTBOX"], row["ARRIVED UNTIL"]) == ("unknown", "?")
    assert "Unknown outboxes: dead." in member.command("status").stderr
    assert member.metric("kvp2p_cluster_unknown_outboxes") == 1
    assert member.metric('kvp2p_site_contact_timestamp_seconds{site="shop"}') > 0
    for command in (
        replace,
        ("edge", "remove", "dead"),
        ("site", "remove", "shop", "--with-edges"),
    ):
        unasked = member.command(*command)
        assert (unasked.returncode, "outbox of dead is unknown" in unasked.stderr) == (2, True)
        assert "kvp2p outbox import" in unasked.stderr
    assert not (tmp_path / "dead").exists()
    kvp2p_at(member, *replace, "--yes")  # the questions have not used the token
    cluster.admin.remove_edge("dead")
