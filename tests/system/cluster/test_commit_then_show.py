"""A write is shown only when it is committed. Real nodes with default settings lose their leader.

In most tests, n1 leads, is cut off, and gets a write that it cannot commit. Its client gets 504,
and the other nodes elect a leader.
"""

import json
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path

import pytest
import trio

from kvp2p import Replica
from kvp2p.client import Namespace, Unavailable
from kvp2p.server.offline.backup import make_backup
from kvp2p.server.offline.restore_backup import restore_backup
from kvp2p.testing.state_file import HOST
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.outcome_client import Acked, ClientConfig, OutcomeClient, Refused, Unknown
from tests.system.cluster.rig import (
    SECONDS_MAX,
    choose_voters,
    clients_of,
    in_thread,
    kvp2p_at,
    let_lead,
    running_cluster,
    stored,
    until,
    until_acked,
    until_equal,
    value_of,
)

MIB = 1 << 20
SLOW_KBPS = 2_000  # at this rate, 8 MiB take half a minute
TITLES = tuple(f"twin-{number}" for number in range(8))
# Each write to the cut-off leader has its own connection, so that none waits behind another.
CLIENT = ClientConfig(connections=len(TITLES), reconnects=True, read_attempts_max=3)

Clients = dict[str, OutcomeClient]

pytestmark = [pytest.mark.deadline_s(180), pytest.mark.long]


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with running_cluster(has_faults=True) as cluster:
        yield cluster


async def mend(cluster: Cluster) -> None:
    """Remove all faults, and wait until n1 leads three equal voters."""
    await in_thread(cluster.heal)
    await until_equal(cluster)
    await in_thread(cluster.control.wait_for_leader, spare_voters=1)
    await in_thread(let_lead, cluster, "n1")
    await until_equal(cluster)


@asynccontextmanager
async def clients(cluster: Cluster, namespace: str) -> AsyncIterator[Clients]:
    await mend(cluster)
    async with clients_of(cluster, namespace, CLIENT) as nodes:
        yield nodes


async def cut_off(cluster: Cluster, *writes: Callable[[], Awaitable[object]]) -> None:
    """Cut off n1, and send it writes that end with 504. Return when n2 and n3 have a leader."""
    outcomes: list[object] = []

    async def send(write: Callable[[], Awaitable[object]]) -> None:
        outcomes.append(await write())

    while True:
        await mend(cluster)
        await in_thread(cluster.partition, "n1")
        async with trio.open_nursery() as nursery:
            for write in writes:
                nursery.start_soon(send, write)
        assert all(isinstance(outcome, Unknown | Refused) for outcome in outcomes), outcomes
        # On a busy machine, n1 may notice the cut before the writes arrive. Then it refuses them.
        if all(isinstance(outcome, Unknown) for outcome in outcomes):
            break
        outcomes.clear()
    assert cluster.node("n1").status()["tail_entries"] > 0
    await until_led(cluster)


async def until_led(cluster: Cluster) -> None:
    """Wait until n2 or n3 leads, and both take writes."""

    def is_led() -> bool:
        statuses = [cluster.node(name).status() for name in ("n2", "n3")]
        leaders = [status["node_id"] for status in statuses if status["leader"]]
        return all(
            status["takes_writes"] and [status["leader_node_id"]] == leaders for status in statuses
        )

    await until(is_led)


async def replace(cluster: Cluster, name: str) -> None:
    """Let a stopped member join again without its data."""
    await in_thread(cluster.expel, name)
    await in_thread(cluster.join_again, name)


async def assert_all_show(nodes: Clients, namespace: str, values: dict[str, bytes]) -> None:
    """Assert that a namespace has exactly these keys and values at each node."""
    for name, client in nodes.items():
        keys = [key.name for key in (await client.list_keys(namespace)).keys]
        assert {key: await value_of(client, namespace, key) for key in keys} == values, name


@asynccontextmanager
async def watching(cluster: Cluster, name: str, namespace: str) -> AsyncIterator[bytearray]:
    """Watch a namespace at a node. Yield the stream of events, which keeps growing."""
    received = bytearray()
    request = (
        f"GET /v1/{namespace}?watch HTTP/1.1\r\nHost: {HOST}\r\n"
        f"Authorization: Bearer {cluster.token}\r\n\r\n"
    )

    async def receive(stream: trio.SocketStream) -> None:
        async for data in stream:
            received.extend(data)

    async with (
        await trio.open_tcp_stream(HOST, cluster.node(name).data_port) as stream,
        trio.open_nursery() as nursery,
    ):
        await stream.send_all(request.encode("ascii"))
        nursery.start_soon(receive, stream)
        await until(lambda: b"event: ready" in received)
        yield received
        nursery.cancel_scope.cancel()


# --- a leader that is cut off


async def test_atomic_write_of_a_cut_off_leader_is_not_applied_in_part(cluster: Cluster) -> None:
    async with clients(cluster, "atomic") as nodes:
        version = await until_acked(nodes["n1"], "atomic", "a", b"0")

        def write(node: str, other_key: str, value: str) -> Awaitable[object]:
            operations = [
                {"op": "put", "key": "a", "value": value, "if_version": version},
                {"op": "put", "key": other_key, "value": value},
            ]
            return nodes[node].write_atomically("atomic", operations)

        await cut_off(cluster, partial(write, "n1", "b", "1"))
        assert isinstance(await write("n2", "c", "2"), Acked)
        await mend(cluster)
        await assert_all_show(nodes, "atomic", {"a": b"2", "c": b"2"})


async def test_namespace_that_a_cut_off_leader_deleted_keeps_acknowledged_writes(
    cluster: Cluster,
) -> None:
    async with clients(cluster, "deleted") as nodes:
        await cut_off(cluster, partial(nodes["n1"].delete_namespace, "deleted"))
        values = {f"key/{number}": b"acknowledged" for number in range(50)}
        for key, value in values.items():
            await until_acked(nodes["n2"], "deleted", key, value)
        await mend(cluster)
        await assert_all_show(nodes, "deleted", values)


async def test_writes_that_a_412_has_ruled_out_stay_unapplied_when_the_old_leader_restarts(
    cluster: Cluster,
) -> None:
    async with clients(cluster, "settled") as nodes:
        await until_acked(nodes["n1"], "settled", "old", b"stays")
        await cut_off(
            cluster,
            partial(nodes["n1"].put, "settled", "new", b"never"),
            partial(nodes["n1"].delete, "settled", "old"),
        )
        for key, exists in (("new", True), ("old", False)):
            operation = {"op": "put", "key": key, "value": "", "if_exists": exists}
            refused = await nodes["n2"].write_atomically("settled", [operation])
            assert isinstance(refused, Refused)
            assert refused.status == 412
        await in_thread(cluster.kill, "n1")
        await mend(cluster)
        await assert_all_show(nodes, "settled", {"old": b"stays"})


async def test_title_names_the_acknowledged_namespace_and_not_that_of_a_cut_off_leader(
    cluster: Cluster,
) -> None:
    async with clients(cluster, "titles") as nodes:
        await cut_off(cluster, *(partial(nodes["n1"].create_namespace, title) for title in TITLES))
        ids = {}
        for title in TITLES:
            made = await nodes["n2"].create_namespace(title)
            assert isinstance(made, Namespace)
            assert made.created
            ids[title] = made.id
            await until_acked(nodes["n2"], title, "key", b"acknowledged")
        await mend(cluster)
        for client in nodes.values():
            listed = [
                (namespace.title, namespace.id) for namespace in await client.list_namespaces()
            ]
            assert sorted(namespace for namespace in listed if namespace[0] in TITLES) == sorted(
                ids.items()
            )
        for title in TITLES:
            await assert_all_show(nodes, title, {"key": b"acknowledged"})


async def test_linearizable_read_settles_a_504_so_that_a_key_has_one_owner(
    cluster: Cluster,
) -> None:
    async with clients(cluster, "lock") as nodes:
        await cut_off(cluster, partial(nodes["n1"].put, "lock", "key", b"1", if_none_match=True))
        assert await nodes["n3"].get("lock", "key", linearizable=True) is None
        assert isinstance(await nodes["n2"].put("lock", "key", b"2", if_none_match=True), Acked)
        with pytest.raises(Unavailable, check=lambda error: error.status == 503):
            await nodes["n1"].get("lock", "key", linearizable=True)
        await in_thread(cluster.mend_links)
        with trio.fail_after(SECONDS_MAX):
            while True:  # the first answer of n1 must be current
                with suppress(Unavailable):
                    found = await nodes["n1"].get("lock", "key", linearizable=True)
                    break
                await trio.sleep(0.05)
        assert found is not None
        assert found.value == b"2"


async def test_readers_watchers_and_backups_of_a_cut_off_leader_never_see_its_write(
    cluster: Cluster, tmp_path: Path
) -> None:
    async with clients(cluster, "hidden") as nodes, watching(cluster, "n1", "hidden") as events:
        await until_acked(nodes["n1"], "hidden", "before", b"")
        await cut_off(cluster, partial(nodes["n1"].put, "hidden", "uncommitted", b""))
        assert await value_of(nodes["n1"], "hidden", "uncommitted") is None
        await assert_all_show(nodes, "hidden", {"before": b""})
        backup, restored = tmp_path / "backup", tmp_path / "restored"
        await in_thread(make_backup, cluster.node("n1").directory, backup)
        await in_thread(restore_backup, backup, restored, leads_alone=True)
        for directory in (cluster.node("n1").directory, restored):
            with Replica(directory) as replica:
                assert replica.get("hidden", "before") is not None
                assert replica.get("hidden", "uncommitted") is None
        await until_acked(nodes["n2"], "hidden", "after", b"")
        await in_thread(cluster.mend_links)
        await until(lambda: b'"after"' in events)
        assert b"uncommitted" not in events


# --- a leader that dies during a large write


async def kill_leader_during_a_large_put(
    cluster: Cluster, client: OutcomeClient, namespace: str
) -> None:
    """Send 8 MiB to n1, and kill n1 when n2 has a part of them."""

    def count_chunks() -> int:
        return sum(stored(cluster.node("n2"), namespace).chunks.values())

    async def put() -> None:
        assert isinstance(await client.put(namespace, "key", os.urandom(8 * MIB)), Unknown)

    for name in ("n2", "n3"):
        await in_thread(cluster.set_link, "n1", name, rate_kbps=SLOW_KBPS)
    before = count_chunks()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(put)
        await until(lambda: count_chunks() > before)
        await in_thread(cluster.kill, "n1")
    await in_thread(cluster.mend_links)


async def test_acknowledged_value_survives_a_leader_that_is_lost_while_it_overwrites_it(
    cluster: Cluster,
) -> None:
    async with clients(cluster, "overwrite") as nodes:
        await until_acked(nodes["n1"], "overwrite", "key", b"older")
        await until_equal(cluster)
        await in_thread(cluster.kill, "n3")
        value = os.urandom(50_000)
        version = await until_acked(nodes["n1"], "overwrite", "key", value)
        assert await nodes["n2"].get("overwrite", "key", min_version=version) is not None
        await kill_leader_during_a_large_put(cluster, nodes["n1"], "overwrite")
        await in_thread(cluster.restart, "n3")
        await until_led(cluster)
        await in_thread(let_lead, cluster, "n3")
        await replace(cluster, "n1")
        await mend(cluster)
        await assert_all_show(nodes, "overwrite", {"key": value})


async def test_watchers_and_conditions_go_on_after_the_leader_dies_during_a_large_put(
    cluster: Cluster,
) -> None:
    async with clients(cluster, "large") as nodes, watching(cluster, "n2", "large") as events:
        await until_acked(nodes["n1"], "large", "key", b"small")
        await until_equal(cluster)
        await kill_leader_during_a_large_put(cluster, nodes["n1"], "large")
        await until_led(cluster)
        await until_acked(nodes["n3"], "large", "later", b"")
        await until(lambda: b'"later"' in events)
        found = await nodes["n2"].get("large", "key")
        assert found is not None
        assert found.value == b"small"
        assert isinstance(await nodes["n2"].put("large", "key", b"", if_match=found.version), Acked)


# --- operators


@pytest.fixture
def pair() -> Iterator[Cluster]:
    with running_cluster(2) as cluster:
        yield cluster


async def test_only_voter_goes_on_leading_when_its_successor_dies_as_the_move_begins(
    pair: Cluster,
) -> None:
    async with clients_of(pair, "move") as nodes:
        successor = pair.node("n2").status()["node_id"]
        # n1 keeps its link to a paused node for some seconds, so it begins the move.
        await in_thread(pair.pause, "n2")
        body = json.dumps({"node_id": successor}).encode()
        answer = await in_thread(pair.node("n1").ask, "POST", "/admin/v1/leader/move", body)
        await in_thread(pair.kill, "n2")
        assert answer.document["error"]["applied"] == "no"
        assert "handing_over" in pair.node("n1").log.read_text()
        await until_acked(nodes["n1"], "move", "key", b"")
        status = pair.node("n1").status()
        assert (status["voters"], status["next_voters"]) == ([status["node_id"]], None)


async def test_restored_backup_that_leads_alone_deposes_no_leader_and_brings_in_no_token(
    cluster: Cluster, tmp_path: Path
) -> None:
    async with clients(cluster, "restored") as nodes:
        await in_thread(make_backup, cluster.node("n3").directory, tmp_path / "backup")
        await in_thread(cluster.kill, "n3")
        before = cluster.node("n1").status()
        await in_thread(cluster.restore, "n3", tmp_path / "backup", leads_alone=True)
        await in_thread(cluster.restart, "n3")
        await until_acked(nodes["n3"], "restored", "foreign", b"")
        made = cluster.node("n3").administer("POST", "tokens", name="foreign", permissions=["read"])

        def status_with_token(name: str) -> int:
            return cluster.node(name).with_token(made["token"]).ask("GET", "/v1/restored").status

        def is_reported(name: str) -> bool:
            return bool(cluster.node(name).status().get("other_epochs"))

        for name in nodes:
            await until(partial(is_reported, name))
        await until_acked(nodes["n2"], "restored", "own", b"")
        after = cluster.node("n1").status()
        assert (after["leader"], after["epoch"]) == (True, before["epoch"])
        assert after["term"] == before["term"] < cluster.node("n3").status()["term"]
        assert [status_with_token(name) for name in nodes] == [401, 401, 200]
        await in_thread(cluster.kill, "n3")
        await replace(cluster, "n3")
        await mend(cluster)
        assert [status_with_token(name) for name in nodes] == [401] * 3
        await assert_all_show(nodes, "restored", {"own": b""})


# --- tokens


async def test_node_that_lags_cannot_write_with_a_revoked_token(cluster: Cluster) -> None:
    n1, _, n3 = cluster.members
    tokens, wanted = "/admin/v1/tokens", b'{"name": "test", "permissions": ["admin"]}'
    async with clients(cluster, "revoked"):
        created = (await in_thread(n1.ask, "POST", tokens, wanted)).document
        await until_equal(cluster)
        for source in ("n1", "n2"):
            await in_thread(cluster.set_link, source, "n3", delay_ms=900)
        revoked = await in_thread(n1.ask, "DELETE", f"{tokens}/{created['id']}")
        assert revoked.status == 204

        async def assert_refused(method: str, path: str) -> None:
            answer = await in_thread(n3.with_token(created["token"]).ask, method, path, wanted)
            assert answer.status == 401

        async def assert_not_listed() -> None:
            listed = await in_thread(n3.ask, "GET", tokens, KV_Consistency="linearizable")
            assert created["id"] not in [token["id"] for token in listed.document["tokens"]]

        async with trio.open_nursery() as nursery:
            nursery.start_soon(assert_refused, "PUT", "/v1/revoked/k")
            nursery.start_soon(assert_refused, "POST", tokens)
            nursery.start_soon(assert_not_listed)


@pytest.mark.exhaustive
async def test_writes_go_on_while_future_voters_fetch_a_large_value(cluster: Cluster) -> None:
    async with clients(cluster, "growing") as nodes:
        await in_thread(choose_voters, cluster, "n1")
        for name in ("n2", "n3"):
            await in_thread(cluster.set_link, "n1", name, rate_kbps=4_000)
        await until_acked(nodes["n1"], "growing", "large", os.urandom(24 * MIB))
        await in_thread(kvp2p_at, cluster.node("n1"), "leader", "voters", "3")
        await until(lambda: len({cluster.node(name).status()["position"] for name in nodes}) == 1)
        for _ in range(2):
            await trio.sleep(2.5)  # digests now show the leader's position; no change must follow
            assert isinstance(await nodes["n1"].put("growing", "small", b""), Acked)
            voters = cluster.node("n1").status()["voters"]
            assert len(voters) == 1 or not cluster.node("n2").status()["pending_values"]
        await mend(cluster)
