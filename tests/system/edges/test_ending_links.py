"""Writes through an edge have a known outcome when their link is closed, or has died unused."""

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from threading import Event

import pytest

from kvp2p.client import Unavailable
from kvp2p.testing import LocalCluster
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long]


@pytest.fixture
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(members=1) as running:
        running.client().create_namespace("sales")
        running.add_edge(write=["sales"], site="shop")
        yield running


def test_write_after_the_silent_end_of_a_link_is_refused_and_never_applied(
    cluster: LocalCluster,
) -> None:
    till = cluster.client(*cluster.edges, retry_s=0)
    till.put("sales", "first", "1")
    with cluster.partition(*cluster.edges):
        time.sleep(1.5)  # the link is idle
        with pytest.raises(Unavailable):
            till.put("sales", "lost", "1")
    cluster.client(*cluster.edges, retry_s=50).put("sales", "last", "1")
    assert cluster.client().get("sales", "lost") is None


def test_each_write_is_applied_once_while_the_member_closes_its_link(cluster: LocalCluster) -> None:
    admin, till = cluster.client(*cluster.members), cluster.client(*cluster.edges, retry_s=0)
    cluster.delay(*cluster.edges, ms=50)  # so there are always writes on the line
    counts: list[int] = []
    done = Event()

    def count() -> None:
        while not done.is_set():
            with suppress(Unavailable):
                counts.append(till.increment("sales", "count"))

    def wait_for_writes() -> None:
        wanted = len(counts) + 20
        wait_until(lambda: len(counts) > wanted or any(writer.done() for writer in writers))

    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(count) for _ in range(4)]
        try:
            for number in range(3):
                wait_for_writes()
                admin.set_site("shop", write=["sales"], read=[f"menu-{number}"])
            wait_for_writes()
            cluster.restart(*cluster.members)
            wait_for_writes()
        finally:
            done.set()
    for writer in writers:
        writer.result()
    assert sorted(counts) == list(range(1, len(counts) + 1))
    assert admin.get("sales", "count") == b"%d" % len(counts)
