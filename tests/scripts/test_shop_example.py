"""The till and the books of `scripts/examples/shop` count each sale once, whatever fails."""

import shutil
import sqlite3
import subprocess
import sys
import time
import uuid
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing
from pathlib import Path
from typing import Any

import pytest

from kvp2p.server.offline.backup import make_backup
from kvp2p.server.offline.restore_backup import restore_backup
from scripts.programs import ROOT
from scripts.programs.cluster.node import Node
from tests.client.rig import CuttingProxy
from tests.documents.pages import shell_environment
from tests.programs import output_of, run_program, running_program
from tests.scripts.time_zones import zone_with_midnight_at
from tests.system.edges.rig import EdgeCluster, edge_cluster
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long]
EXAMPLE = ROOT / "scripts/examples/shop"


class Shop:
    """Runs both programs with a namespace of their own."""

    def __init__(self, cluster: EdgeCluster, folder: Path) -> None:
        self.cluster = cluster
        self.edge = cluster.node("till").with_token(cluster.limited_token)
        self.namespace = f"menu-{uuid.uuid4()}"
        self.midnight_s = time.time() - 3_600
        self._books = folder / "books.db"
        cluster.admin.create_namespace(self.namespace)
        self.wait_for(self.edge)

    def wait_for(self, edge: Node) -> None:
        wait_until(lambda: edge.ask("GET", f"/v1/{self.namespace}").status == 200)

    def environment(self, url: str) -> dict[str, str]:
        zone = zone_with_midnight_at(self.midnight_s)
        return shell_environment(KVP2P_URL=url, KVP2P_TOKEN=self.cluster.limited_token, TZ=zone)

    def till_command(self, line: str) -> list[str]:
        return [sys.executable, str(EXAMPLE / "till.py"), self.namespace, "front", *line.split()]

    def till(self, line: str, url: str = "") -> str:
        return output_of(self.till_command(line), env=self.environment(url or self.edge.url))

    def books(self, url: str = "") -> AbstractContextManager[subprocess.Popen[Any]]:
        """Run the books, and kill them at the end."""
        return running_program(
            [sys.executable, str(EXAMPLE / "books.py"), self.namespace, str(self._books)],
            env=self.environment(url or self.cluster.member.url),
            stdout=subprocess.PIPE,
            text=True,
        )

    def booked(self) -> list[int]:
        with closing(sqlite3.connect(self._books)) as books:
            return sorted(cents for (cents,) in books.execute("SELECT cents FROM receipts"))

    def at_office(self) -> dict[str, bytes | None]:
        keys = self.cluster.admin.list(self.namespace, values=True)
        return {key.name: key.value for key in keys}

    def wait_until_booked(self, cents: int) -> None:
        """Wait until the edge has sent all, and the books have deleted each receipt."""
        wait_until(lambda: self.edge.status()["outbox"]["waiting"] == 0)
        wait_until(lambda: list(self.at_office()) == ["cents"])
        assert self.at_office() == {"cents": b"%d" % cents}
        assert sum(self.booked()) == cents
        assert self.edge.status()["outbox"]["failed"] == 0


@pytest.fixture(scope="module")
def cluster() -> Iterator[EdgeCluster]:
    with edge_cluster() as cluster:
        cluster.admin.set_site("shop", queue=["menu*"])
        cluster.join_edge("till", site="shop")
        yield cluster


@pytest.fixture
def shop(cluster: EdgeCluster, tmp_path: Path) -> Shop:
    return Shop(cluster, tmp_path)


@pytest.mark.parametrize("name", ["till.py", "books.py"])
def test_each_program_has_under_100_lines(name: str) -> None:
    assert len((EXAMPLE / name).read_text().splitlines()) < 100


def test_sale_counts_once_if_its_202_is_lost_and_it_is_repeated_after_the_booking(
    shop: Shop,
) -> None:
    sale = f"sell {uuid.uuid4()} 420"
    with shop.books():
        with (
            CuttingProxy(shop.edge.url, b"HTTP/1.1 202", stays_silent=True) as proxy,
            running_program(shop.till_command(sale), env=shop.environment(proxy.url)),
        ):
            wait_until(lambda: proxy.has_stopped)
        shop.wait_until_booked(420)
        shop.till(sale)
        shop.wait_until_booked(420)
    assert shop.till("total") == "420 cents, receipts: 1\n"

    shop.midnight_s = time.time() + 1
    wait_until(lambda: time.time() > shop.midnight_s)
    shop.till(sale)
    assert shop.till("total") == "0 cents, receipts: 0\n"


def test_till_refunds_booked_and_waiting_sales_once_without_a_network(shop: Shop) -> None:
    booked, waiting, member = uuid.uuid4(), uuid.uuid4(), shop.cluster.member
    shop.till(f"sell {booked} 100")
    with shop.books():
        shop.wait_until_booked(100)
    assert member.stop() == 0
    for line in (f"sell {waiting} 20", f"sell {uuid.uuid4()} 3", f"refund {waiting}"):
        shop.till(line)
    assert shop.edge.stop() == 0
    shop.edge.start()
    for receipt in (booked, waiting):
        shop.till(f"refund {receipt}")
    refused = run_program(
        shop.till_command(f"refund {str(booked)[:8]}"), env=shop.environment(shop.edge.url)
    )
    assert (refused.returncode, "has no receipt" in refused.stderr) == (1, True)
    assert shop.till("total") == "3 cents, receipts: 5\n"
    member.start()
    with shop.books():
        shop.wait_until_booked(3)
    assert shop.booked() == [-100, -20, 3, 20, 100]


def test_books_that_are_killed_before_the_delete_book_the_receipt_once(shop: Shop) -> None:
    shop.till(f"sell {uuid.uuid4()} 420")
    without_deletes = (rb"(?s)^DELETE .*", b"")
    with (
        CuttingProxy(shop.cluster.member.url, b"never sent", rewrite=without_deletes) as proxy,
        shop.books(proxy.url),
    ):
        wait_until(lambda: any(b"/receipt" in target for target in proxy.targets))
    assert (shop.booked(), len(shop.at_office())) == ([420], 2)
    with shop.books():
        shop.wait_until_booked(420)


def test_sales_at_two_edges_survive_the_loss_of_a_disk_and_count_once(shop: Shop) -> None:
    member, spare = shop.cluster.member, shop.cluster.join_edge("spare", site="shop")
    both = f"{spare.url},{shop.edge.url}"
    shop.wait_for(spare)
    shop.till(f"sell {uuid.uuid4()} 400", both)
    wait_until(lambda: spare.status()["outbox"]["waiting"] == 0)
    assert member.stop() == 0
    shop.till(f"sell {uuid.uuid4()} 20", both)
    assert spare.status()["outbox"]["waiting"] == 1
    assert shop.till("total", both) == "420 cents, receipts: 2\n"
    assert spare.stop() == 0
    shutil.rmtree(spare.directory / "store")
    assert shop.till("total", both) == "420 cents, receipts: 2\n"
    member.start()
    with shop.books():
        shop.wait_until_booked(420)


def test_receipts_that_a_restore_brings_again_are_booked_once(shop: Shop, tmp_path: Path) -> None:
    member, admin = shop.cluster.member, shop.cluster.admin
    shop.till(f"sell {uuid.uuid4()} 400")  # the backup brings this one again
    wait_until(shop.at_office)
    make_backup(member.directory, tmp_path / "backup")
    with shop.books() as books:
        shop.till(f"sell {uuid.uuid4()} 20")  # and the edge this one
        shop.wait_until_booked(420)
        assert member.stop() == 0
        shutil.rmtree(member.directory)
        restore_backup(tmp_path / "backup", member.directory, leads_alone=True)
        member.start()
        wait_until(lambda: admin.admin("GET", "/status")["role"] == "leader")
        assert shop.edge.stop() == 0  # or it would wait for up to 30 s until it asks again
        admin.rewind_edges(admin.edges().epoch)
        shop.edge.start()
        wait_until(lambda: shop.at_office().get("cents") == b"420")
        shop.wait_until_booked(420)
        books.kill()
        assert books.communicate()[0].count("Already had") >= 2
    assert shop.till("total") == "420 cents, receipts: 2\n"
