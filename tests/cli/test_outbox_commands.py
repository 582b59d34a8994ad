"""`--queue` and `kvp2p outbox`, at a real edge with an encrypted store."""

import json
import shlex
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from kvp2p.core.limits import ATOMIC_BYTES_MAX
from scripts.programs.cluster.node import Node
from tests.client.rig import CuttingProxy
from tests.system.disks.nodes import new_key
from tests.system.edges.queuing_shop import QueuingShop
from tests.system.edges.rig import edge_cluster, rejected_write
from tests.waiting import wait_until

pytestmark = pytest.mark.long
RunLine = Callable[..., Any]


@pytest.fixture(scope="module")
def shop() -> Iterator[QueuingShop]:
    with edge_cluster() as cluster:
        key = new_key(cluster.directory / "key")
        cluster.admin.set_site("till", queue=["menu"])
        yield QueuingShop(cluster, cluster.join_edge("till", {"master_key": f"file:{key}"}))


@pytest.fixture
def run(shop: QueuingShop, run_command: Callable[..., Any]) -> RunLine:
    def run_line(line: str, node: Node = shop.till, status: int | None = 0) -> Any:
        done = run_command("--url", node.url, "--token", node.token, *shlex.split(line))
        assert status in (None, done.status), done.err
        return done

    return run_line


def test_offline_writes_are_listed_exported_and_applied_later(
    shop: QueuingShop, run: RunLine
) -> None:
    member, till = shop.cluster.member, shop.till
    assert "version" in run("put menu old 1 --queue --json", member).document
    assert member.stop() == 0
    put = run("put menu sale 420 --queue --metadata 7 --if-absent").out.decode().strip()
    deletion = run("delete menu old --queue --json").document["id"]
    rows = [line.split("\t") for line in run("outbox list").out.decode().splitlines()[1:]]
    assert [(row[0], row[1], row[4]) for row in rows] == [
        (put, "waiting", "put sale"),
        (deletion, "waiting", "delete old"),
    ]
    assert run("outbox list --state rejected --json").document["writes"] == []
    assert "match menu.\nIts queued writes: 2 waiting" in run("status", status=None).err
    assert "nothing was changed" in run(f"outbox drop {put} --yes", status=3).err
    exported = run("outbox export").out
    assert json.loads(exported)["writes"][0]["operations"] == [
        {"op": "put", "key": "sale", "value": "420", "metadata": 7, "if_exists": False}
    ]
    assert run(f"outbox export --dir {till.directory}").out == exported
    assert till.stop() == 0
    assert run(f"outbox export --dir {till.directory}").out == exported
    member.start()
    till.start()
    shop.settled(f"/outbox/{deletion}")
    assert (shop.value("menu/sale"), member.ask("GET", "/v1/menu/old").status) == (b"420", 404)


def test_retry_keeps_the_order_and_drop_asks(shop: QueuingShop, run: RunLine) -> None:
    first, second, third = (rejected_write(shop.till, "gate", b"%d" % n) for n in (1, 2, 3))
    assert b"precondition_failed" in run("outbox list --state rejected").out
    assert "Warning" not in run("outbox export").err
    blind = shop.with_token("write").till
    partial = run("outbox export", blind, status=3)
    assert ("sees only 0 of 3 writes" in partial.err, partial.out) == (True, b"")
    assert "sees only 0 of 3 writes" in run("outbox export --state rejected", blind).err
    run(f"outbox retry {first} {'f' * len(first)}", status=1)
    shop.cluster.admin.put("menu", "gate", "0")
    _, last = run(f"outbox retry {second} {first}").out.decode().split()
    shop.settled(f"/outbox/{last}")
    assert shop.value("menu/gate") == b"2"
    assert "use --yes" in run("outbox drop --rejected", status=2).err
    assert run("outbox drop --rejected --yes --json").document == {"dropped": [third]}
    wait_until(lambda: "till: empty" in run("outbox list").err)


def test_lost_answer_names_the_idempotency_key(shop: QueuingShop, run: RunLine) -> None:
    rejected_write(shop.till, "late")
    shop.cluster.admin.put("menu", "late", "0")
    with CuttingProxy(shop.till.url, b"HTTP/1.1 202") as proxy:
        lost = run(f"put menu k v --queue --url {proxy.url}", status=4)
        assert "Run it again with --idempotency-key=" in lost.err
        assert "0 of 1 writes" in run(f"outbox retry --rejected --url {proxy.url}", status=4).err
    wait_until(lambda: not shop.till.status()["outbox"]["waiting"])


def test_invalid_arguments_are_refused(shop: QueuingShop, run: RunLine) -> None:
    member = shop.cluster.member
    run("put menu k v --queue --wait", status=2)
    run("delete menu --prefix k --queue --yes", status=2)
    run("outbox drop --yes", status=2)
    run(f"outbox export --dir {member.directory}", status=2)
    assert "Name an edge" in run("outbox list", member, status=3).err
    assert "too large" in run(f"put menu k {'v' * (ATOMIC_BYTES_MAX + 1)} --queue", status=3).err


def test_site_commands_grant_and_withdraw_the_right(
    shop: QueuingShop, run: RunLine, tmp_path: Path
) -> None:
    member, file = shop.cluster.member, tmp_path / "sites.toml"
    file.write_text('[sites.oslo]\nqueue = ["orders"]')
    (change,) = run(f"site import {file} --json", member).document["changes"]
    assert change["after"] == {"queue": ["orders"]}
    assert b"oslo\tnone\t-\t-\t-\torders\n" in run("site list", member).out
    assert b"(queue: orders)" in run("access", member).out
    assert run("site set oslo --read a --yes --json", member).document["queue"] == []
    run("site set oslo --queue orders --yes", member)
    file.write_text('[sites.oslo]\nread = ["a"]')
    assert b"-queue orders" in run(f"site import {file} --yes", member).out
    assert b"orders" not in run("site list", member).out
