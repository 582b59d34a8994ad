"""Real nodes start with clocks that are days ahead: one of three, all, or the only member."""

import time
from collections.abc import Iterator
from contextlib import closing

import pytest

from kvp2p.core.ids import Version, version_ms
from scripts.programs.cluster.cluster import Cluster
from tests.system.cluster.rig import choose_voters, kvp2p_at, let_lead, running_cluster, stored
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.deadline_s(180)]

DAY_S = 86_400
AHEAD_MS = 2 * DAY_S * 1_000
NAMES = ("n1", "n2", "n3")
SETTINGS: dict[str, object] = {
    "replication.first_contact_ms": 500,
    "replication.purge_interval_ms": 200,
    "replication.purge_after_ms": 4_000,  # a watcher may stall this long on a busy machine
}


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with running_cluster(has_faults=True, settings=SETTINGS) as running:
        choose_voters(running, *NAMES)
        yield running


def wait_until_purged(cluster: Cluster, key: bytes) -> None:
    wait_until(lambda: key not in stored(cluster.node("n1"), "data").keys)


def test_leader_that_boots_two_days_ahead_purges_no_living_value(cluster: Cluster) -> None:
    let_lead(cluster, "n1")
    with cluster.client("n1") as client:
        client.create_namespace("data")
        cluster.kill("n3")  # so n1 has the longer log, and wins
        for number in range(20):
            client.put("data", f"key {number}", "old", expires_in_s=DAY_S)
        client.put("data", "key 0", "new", expires_in_s=DAY_S)
    cluster.kill("n1")
    cluster.kill("n2")
    cluster.control.set_clock_offset("n1", AHEAD_MS)
    cluster.restart("n1")
    cluster.restart("n3")
    cluster.control.wait_for_leader()
    with cluster.client("n1") as client:
        version = client.put("data", "short", "x", expires_in_s=1)
        assert client.get("data", "key 0", linearizable=True) == b"new"
        wait_until_purged(cluster, b"short")
        assert len(list(client.list("data"))) == 20
        assert len(list(client.history("data", "key 0"))) == 2
    assert version_ms(Version(bytes.fromhex(version))) <= time.time() * 1_000


def test_only_member_that_boots_a_month_ahead_hides_values_but_removes_nothing() -> None:
    with running_cluster(1, has_faults=True, settings=SETTINGS) as cluster:
        n1 = cluster.node("n1")
        with cluster.client("n1") as client:
            client.create_namespace("data")
            client.create_namespace("deleted")
            client.put("deleted", "key", "kept")
            client.put("data", "session", "alive", expires_in_s=DAY_S)
            client.put("data", "price", "old")
            client.put("data", "price", "new")
            kvp2p_at(n1, "namespace", "delete", "deleted", "--yes")
        for _ in range(2):
            with cluster.client("n1") as client:
                client.put("data", "marker", "")
                client.delete("data", "marker")
            assert n1.stop() == 0
            cluster.control.set_clock_offset("n1", 30 * DAY_S * 1_000)
            n1.start()
            wait_until_purged(cluster, b"marker")  # by its true age. So a Purge and trims have run
            assert n1.ask("GET", "/v1/data/session").status == 404

        with cluster.client("n1") as client, closing(client.watch("data")) as watch:
            assert any(event.event == "ready" for event in watch)
            cluster.control.set_clock_offset("n1", 0)
            assert next(watch).event == "reset"
            wait_until(lambda: n1.ask("GET", "/v1/data/session").body == b"alive")
            assert len(list(client.history("data", "price"))) == 2
            # The stamp of a new token is still a month ahead, and so after the expiry.
            reader = n1.with_token(n1.new_token("read"))
            (session,) = client.history("data", "session")
            assert reader.ask("GET", f"/v1/data/session?version={session.version}").body == b"alive"
            kvp2p_at(n1, "namespace", "undelete", "deleted")
            assert client.get("deleted", "key") == b"kept"


@pytest.mark.exhaustive
def test_watches_purges_and_lifetimes_work_after_the_documented_cure(cluster: Cluster) -> None:
    with cluster.client("n1") as client:
        client.create_namespace("data")
        client.create_namespace("other")
        client.put("data", "lost", "x", expires_in_s=DAY_S)
        client.get("data", "lost", linearizable=True)
        for name in NAMES:
            cluster.control.set_clock_offset(name, AHEAD_MS)
        wait_until_purged(cluster, b"lost")
        client.put("data", "given", "x", expires_in_s=60)
        given = client.find("data", "given")
        with closing(client.watch("other")) as watch:
            position = next(watch).position
    for name in NAMES:
        cluster.kill(name)
        cluster.control.set_clock_offset(name, 0)
    cluster.start()
    with cluster.client("n1") as client, closing(client.watch("other", after=position)) as watch:
        assert next(watch).event == "ready"
        client.put("data", "short", "x", expires_in_s=1)
        client.put("data", "deleted", "x")
        client.delete("data", "deleted")
        client.get("data", "deleted", linearizable=True)
        wait_until_purged(cluster, b"short")
        client.put("other", "key", "x", expires_in_s=5)
        assert [next(watch).event, next(watch).event] == ["put", "expired"]
        wait_until_purged(cluster, b"deleted")
        kept = client.find("data", "given")
    assert given is not None
    assert kept is not None
    assert (kept.version, kept.expires_at) == (given.version, given.expires_at)
