"""Queued writes at a real edge whose file system another program fills to the last byte.

The tests need `unshare` and `nsenter`, but no privilege.
"""

import os
import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import pytest

from kvp2p.core.data.outbox import OutboxTable
from kvp2p.core.limits import STORE_RESERVE_BYTES
from kvp2p.store.reads.replica import Replica
from kvp2p.testing import node_processes
from scripts.programs.cluster.node import Node
from tests.system.edges.queuing_shop import ASYNC, QueuingShop
from tests.system.edges.rig import EdgeCluster, edge_cluster
from tests.waiting import wait_until

pytestmark = pytest.mark.long
SALES = 60
RECEIPT = "." * 20_000  # so the sales need several batches
# The working directory stays on the old file system. The mount lasts until the end of stdin.
MOUNT = 'cd "$0" && mount -t tmpfs -o size=64m tmpfs "$0" && cp -R . "$0" && echo && exec cat'


class SmallDisk(NamedTuple):
    """The file system of one edge. `python` runs in its mount namespace."""

    edge: Node
    python: Path
    ballast: Path

    def start(self) -> None:
        node_processes.launch(self.edge.record, str(self.python))
        wait_until(self.edge.quick_status)

    def fill(self, left_bytes: int = 0) -> None:
        with self.ballast.open("ab", buffering=0) as file, suppress(OSError):
            while True:
                file.write(bytes(1 << 20))
        os.truncate(self.ballast, self.ballast.stat().st_size - left_bytes)


@contextmanager
def small_disk(edge: Node) -> Iterator[SmallDisk]:
    """Move the directory of an edge to a file system of its own, and start the edge there."""
    assert edge.stop() == 0
    command, pipe = ["unshare", "-rm", "sh", "-c", MOUNT, str(edge.directory)], subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline(), "this machine does not allow mount namespaces"
        python = edge.directory.with_suffix(".python")
        enter = f"nsenter --target={holder.pid} -U -m --preserve-credentials"
        python.write_text(f'#!/bin/sh\nexec {enter} {shlex.quote(sys.executable)} "$@"\n')
        python.chmod(0o700)
        disk = SmallDisk(edge, python, Path(f"/proc/{holder.pid}/root{edge.directory}/ballast"))
        disk.start()
        yield disk
        assert edge.stop() == 0


@pytest.fixture(scope="module")
def cluster() -> Iterator[EdgeCluster]:
    with edge_cluster() as running:
        running.admin.set_site("till", queue=["menu"])
        yield running


def sell(shop: QueuingShop, counter: str, number: int) -> str:
    receipt = {"op": "put", "key": f"{counter}/{number}", "value": RECEIPT}
    return shop.queue("POST", "/v1/menu", [receipt, {"op": "increment", "key": counter}])


def reported(cluster: EdgeCluster, name: str) -> list[int | None]:
    (edge,) = (
        edge for edge in cluster.admin.admin("GET", "/edges")["edges"] if edge["name"] == name
    )
    return [(edge.get("outbox") or {}).get(count) for count in ("waiting", "failed")]


def test_edge_drains_without_a_free_byte_also_after_a_restart(cluster: EdgeCluster) -> None:
    member, till = cluster.member, cluster.join_edge("till")
    shop = QueuingShop(cluster, till)
    with small_disk(till) as disk:
        assert member.stop() == 0
        sales = [sell(shop, "sold", number) for number in range(SALES)]
        doomed = shop.queue("DELETE", "/v1/menu/missing", **{"If-Match": "*"})
        disk.fill()
        assert till.ask("PUT", "/v1/menu/late", b"", **ASYNC).code == "disk_full"
        assert till.stop() == 0
        disk.fill()
        disk.start()

        member.start()
        wait_until(lambda: shop.value("menu/sold") == b"%d" % SALES)
        wait_until(lambda: reported(cluster, "till") == [0, 1])
        assert f"outcomes of {SALES + 1} queued writes" in str(till.status()["problems"])
        wait_until(lambda: "the leader has judged it" in till.ask("GET", doomed).body.decode())
        assert till.stop() == 0
        disk.fill()
        disk.start()
        wait_until(lambda: till.status()["outbox"]["waiting"] == 0)

        disk.ballast.unlink()
        wait_until(till.is_ready)
        assert {shop.settled(sale)["state"] for sale in sales} == {"applied"}
        assert shop.settled(doomed)["code"] == "precondition_failed"
        assert shop.value("menu/sold") == b"%d" % SALES
        assert "child_died" not in till.log.read_text()


def test_applied_writes_give_way_to_new_ones(cluster: EdgeCluster) -> None:
    cluster.admin.set_site("kiosk", queue=["secrets"], write_only=["secrets"])
    kiosk = cluster.join_edge("kiosk")
    shop = QueuingShop(cluster, kiosk)

    def sell_and_count_kept(count: int) -> int:
        for _ in range(count):
            shop.settled(shop.queue("PUT", "/v1/secrets/receipt", bytes(150_000)))
        with Replica(disk.ballast.parent) as replica, replica.store.read() as txn:
            return txn.outbox_count(OutboxTable.KEPT)

    with small_disk(kiosk) as disk:
        assert sell_and_count_kept(20) == 20
        disk.fill(STORE_RESERVE_BYTES - 1_500_000)
        assert 0 < sell_and_count_kept(10) < 20
        kept = sell_and_count_kept(0)
        disk.fill()
        assert kiosk.ask("PUT", "/v1/secrets/late", b"", **ASYNC).code == "disk_full"
        assert sell_and_count_kept(0) == kept, "their room would not help"
