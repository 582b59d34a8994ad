"""Queued writes of both clients, with a real member and real edges."""

import json
import sys
from collections.abc import Callable, Iterator
from typing import NamedTuple

import pytest

from kvp2p import AsyncClient, Client
from kvp2p.client import KeyIncrement, Queued, RequestFailed, Unavailable, WrittenVersion
from scripts.programs.cluster.node import Node
from tests.cli.conftest import Result
from tests.client.programs import CLIENTS, printed_in_comments, run
from tests.client.rig import NOWHERE, CuttingProxy
from tests.documents.pages import code_blocks
from tests.system.edges.rig import EdgeCluster, edge_cluster, rejected_write
from tests.waiting import wait_until

pytestmark = pytest.mark.long


class TwoTills(NamedTuple):
    member: Node
    first: Node
    second: Node

    def client(self, *urls: str) -> Client:
        return Client(urls, self.first.token, retry_s=0)


@pytest.fixture(scope="module")
def cluster() -> Iterator[EdgeCluster]:
    with edge_cluster() as cluster:
        cluster.admin.set_site("shop", queue=["menu"])
        yield cluster


@pytest.fixture(scope="module")
def tills(cluster: EdgeCluster) -> TwoTills:
    edges = (cluster.join_edge(name, site="shop") for name in ("first", "second"))
    return TwoTills(cluster.member, *edges)


def queued_increment(kv: Client, key: str) -> Queued:
    queued = kv.queue("menu", [KeyIncrement(key)])
    assert isinstance(queued, Queued)
    wait_until(lambda: kv.queued_write(queued.id).state == "applied")
    return queued


async def test_member_returns_the_version_and_the_counters(tills: TwoTills) -> None:
    async with AsyncClient(tills.member.url, tills.member.token) as kv:
        version = await kv.queue("menu", [KeyIncrement("direct", 5)])
    assert isinstance(version, WrittenVersion)
    assert version.values == {"direct": 5}


def test_queued_writes_stay_at_an_edge_that_fails_other_calls(tills: TwoTills) -> None:
    with (
        CuttingProxy(tills.first.url, b"key_not_found") as failing,
        Client([failing.url, tills.member.url], tills.first.token, acknowledge="all") as kv,
    ):
        assert (kv.get("menu", "absent"), kv.url) == (None, tills.member.url)
        assert queued_increment(kv, "stays").edge == "first"


def test_write_without_an_answer_is_queued_again_and_counts_once(tills: TwoTills) -> None:
    with (
        CuttingProxy(tills.first.url, b"HTTP/1.1") as loses,
        tills.client(loses.url, tills.second.url) as kv,
    ):
        assert queued_increment(kv, "once").edge == "second"
    wait_until(lambda: not tills.first.status()["outbox"]["waiting"])
    assert tills.member.ask("GET", "/v1/menu/once").body == b"1"


def test_copies_at_two_edges_count_once_and_are_listed_once(tills: TwoTills) -> None:
    member, first, second = (node.url for node in tills)
    with tills.client(first, member, second) as both, tills.client(first, NOWHERE) as alone:
        sales = [kv.queue("menu", [KeyIncrement("copied")], copies=2) for kv in (both, alone)]
        assert [sale.copies for sale in sales if isinstance(sale, Queued)] == [2, 1]
        wait_until(lambda: not any(edge.status()["outbox"]["waiting"] for edge in tills[1:]))
        assert [write.state for write in both.queued_writes("menu", "copied")] == ["applied"] * 2
        with pytest.raises(Unavailable):
            list(alone.queued_writes("menu", "copied"))
    with tills.client(second) as kv:
        assert len(list(kv.queued_writes("menu", "copied"))) == 1
    with tills.client(member) as kv, pytest.raises(RequestFailed, match="no address is an edge"):
        list(kv.queued_writes("menu"))
    assert tills.member.ask("GET", "/v1/menu/copied").body == b"2"


def test_command_names_the_key_with_which_it_can_be_repeated(
    tills: TwoTills, run_command: Callable[..., Result]
) -> None:
    put = ("put", "menu", "by-command", "1", "--if-absent", "--token", tills.member.token, "--url")
    with CuttingProxy(tills.member.url, b"HTTP/1.1") as loses:
        lost = run_command(*put, loses.url)
    option = lost.err.split()[-1]
    assert (lost.status, option.partition("=")[0]) == (4, "--idempotency-key")
    assert [run_command(*put, tills.member.url, *more).status for more in ([], [option])] == [3, 0]
    assert run_command(*put, tills.member.url, "--idempotency-key", "a b").status == 2
    delete = ("delete", "menu", "by-command", *put[-3:], tills.member.url, "--idempotency-key=d")
    assert run_command(*delete).out == run_command(*delete).out != b""


def test_write_is_found_at_the_edge_that_has_it(tills: TwoTills) -> None:
    member, first, second = (node.url for node in tills)
    ids = [rejected_write(tills.second, "absent", bytes(size)) for size in (140_000, 140_000, 1)]
    with tills.client(member, second) as kv:
        pages = [[write.id for write in page.writes] for page in kv.outbox(state="rejected")]
        assert pages == [ids[:2], ids[2:]]
        assert not any(page.writes for page in kv.outbox(state="unknown"))
    with tills.client(NOWHERE, first) as kv, pytest.raises(Unavailable):
        kv.queued_write(ids[0])
    with tills.client(first, second, member) as kv:
        again = kv.retry_queued(ids.pop())
        wait_until(lambda: kv.queued_write(again.id).code == "precondition_failed")
        for write_id in (*ids, again.id):
            kv.drop_queued(write_id)
        with pytest.raises(RequestFailed) as raised:
            kv.queued_write(again.id)
        assert raised.value.code == "write_not_found"


@pytest.mark.exhaustive
def test_javascript_follows_the_same_rules(tills: TwoTills) -> None:
    with (
        CuttingProxy(tills.first.url, b"HTTP/1.1") as loses,
        CuttingProxy(tills.first.url, b"key_not_found") as failing,
    ):
        nodes = {name: node.url for name, node in tills._asdict().items()}
        nodes |= {"loses": loses.url, "failing": failing.url, "nowhere": NOWHERE}
        run("node", "queue_cases.mjs", NODES=json.dumps(nodes), KVP2P_TOKEN=tills.first.token)


def test_documented_example_prints_what_its_comments_say(tills: TwoTills) -> None:
    (program,) = code_blocks(CLIENTS.with_name("outbox.md"), "Queue a write", "python")
    program = program.replace("sales", "menu").replace("till-1", "first")
    variables = {"KVP2P_URL": tills.first.url, "KVP2P_TOKEN": tills.first.token}
    printed = run(sys.executable, "-c", program, folder=tills.first.directory, **variables)
    assert printed.splitlines() == printed_in_comments(program)
