"""What the guide promises about `LocalCluster`, as a user's test sees it."""

import os
import resource
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import httpx
import pytest

from kvp2p.client import ConfigError, KeyPut, RequestFailed
from kvp2p.core.limits import CACHE_TTL_SECONDS_MIN
from kvp2p.server.supervisor.process_group import group_members
from kvp2p.testing import LocalCluster, LocalClusterError
from kvp2p.testing.state_file import STATE_FILE, KnownProcess, read_state
from tests.waiting import until, wait_until

pytestmark = pytest.mark.slow
OWNER = """
from kvp2p.testing import LocalCluster
with LocalCluster(2) as cluster, cluster.pause("n2"):
    print(cluster.directory, flush=True)
    input()
"""


@pytest.fixture(scope="module")
def shared() -> Iterator[LocalCluster]:
    with LocalCluster(settings={"log_format": "json"}) as cluster:
        cluster.client().create_namespace("menu")
        cluster.add_edge(read=["menu"], site="shop")
        yield cluster


@pytest.fixture
def cluster(shared: LocalCluster) -> LocalCluster:
    shared.heal()
    shared.client(shared.leader()).put("menu", "tea", "old")
    shared.wait_until_current()
    return shared


def a_follower(cluster: LocalCluster) -> str:
    return "n2" if cluster.leader().name == "n1" else "n1"


def is_behind(cluster: LocalCluster, node: str) -> bool:
    """Write a new value, and return whether a node stays without it."""
    cluster.client(cluster.leader()).put("menu", "tea", "new")
    cluster.wait_until_current()  # all nodes that are not cut off
    with pytest.raises(LocalClusterError, match=rf"after \d+ s, {node} lacks writes"):
        cluster.wait_until_current(node, timeout_s=3)
    return cluster.client(node).get("menu", "tea") == b"old"


def processes_of(directory: Path) -> list[KnownProcess]:
    state = read_state(directory)
    return [state.watchdog, *(node.supervisor for node in state.nodes.values())]


def test_leader_that_is_cut_off_is_replaced_and_reaches_no_data_port(cluster: LocalCluster) -> None:
    old = cluster.leader()
    with cluster.partition(old):
        assert cluster.leader() != old
        assert is_behind(cluster, old.name)
        members = cluster.client(old).admin("GET", "/cluster")["members"]
        assert [member["name"] for member in members if member["status"]] == [old.name]
    cluster.wait_until_current()
    assert cluster.client(old).get("menu", "tea") == b"new"


@pytest.mark.exhaustive
def test_worker_at_a_cut_off_member_never_reads_from_the_other_side(cluster: LocalCluster) -> None:
    name = a_follower(cluster)
    url = f"{cluster.node(name).url}/tea?urlencoded=true&cache_ttl={CACHE_TTL_SECONDS_MIN}"
    headers = {"Authorization": f"Bearer {cluster.token}", "X-KV-Namespace": "menu"}
    headers["CF-KV-FLPROD-405"] = url  # as workerd does

    def is_stale() -> bool:
        response = httpx.get(url, headers=headers, trust_env=False, timeout=20)
        assert response.content == b"old"
        return bool(response.headers.get("CF-Cache-Status") == "STALE")

    with cluster.partition(name):
        assert is_behind(cluster, name)
        wait_until(is_stale)


@pytest.mark.long
def test_later_node_and_the_end_of_another_fault_do_not_bridge_a_cut(cluster: LocalCluster) -> None:
    with cluster.partition("e1"):
        added = cluster.add_edge(write=["other"], site="shop")
        assert cluster.client(added).get("menu", "tea") == b"old", "the site keeps its rights"
        assert added.log.read_text().startswith("{"), "it has the settings of the cluster"
        with cluster.partition("e1", direction="out"), cluster.delay("e1", ms=1):
            pass
        assert is_behind(cluster, "e1")


@pytest.mark.long
def test_partition_in_one_direction_leaves_the_other_open(cluster: LocalCluster) -> None:
    name = a_follower(cluster)
    with cluster.partition(name, direction="out"):
        cluster.client(cluster.leader()).put("menu", "cake", "new")
        cluster.wait_until_current(name)
        with pytest.raises(RequestFailed):
            cluster.client(name, retry_s=0).get("menu", "cake", linearizable=True)
    with cluster.partition(name, direction="in"):
        assert is_behind(cluster, name)


@pytest.mark.long
def test_delay_and_thin_line_slow_down_a_write_through_a_follower(cluster: LocalCluster) -> None:
    name = a_follower(cluster)

    def seconds_of_a_put() -> float:
        began = time.monotonic()
        cluster.client(name).put("menu", "photo", os.urandom(20_000))
        return time.monotonic() - began

    with cluster.delay(name, ms=200):
        assert seconds_of_a_put() >= 0.4
    with cluster.throttle(name, kbps=400):
        assert seconds_of_a_put() >= 0.38  # 0.4 s, less the time of the last piece


@pytest.mark.long
def test_inner_block_restores_the_fault_of_the_outer_one(cluster: LocalCluster) -> None:
    with cluster.pause("e1"):
        with cluster.pause("e1"):
            cluster.shift_clock("e1", seconds=3)
        assert read_state(cluster.directory).node("e1").supervisor.is_paused()
    assert cluster.client("e1").status().clock_offset_ms == 3_000
    with cluster.shift_clock("e1", seconds=5):
        cluster.heal()
    assert cluster.client("e1").status().clock_offset_ms == 0


@pytest.mark.long
def test_paused_node_is_silent_and_killed_one_refuses_until_heal(cluster: LocalCluster) -> None:
    name = a_follower(cluster)
    cluster.pause(name)
    cluster.kill("e1")
    with pytest.raises(httpx.ReadTimeout):
        httpx.get(f"{cluster.node(name).url}/healthz", timeout=0.3, trust_env=False)
    with pytest.raises(httpx.ConnectError):
        httpx.get(f"{cluster.node('e1').url}/healthz", trust_env=False)
    cluster.heal()
    assert [cluster.client(node).get("menu", "tea") for node in (name, "e1")] == [b"old"] * 2


@pytest.mark.exhaustive
def test_full_disk_and_wrong_clock_outlast_a_restart() -> None:
    with LocalCluster(1) as cluster:
        client = cluster.client()
        client.create_namespace("menu")
        with cluster.fill_disk("n1"), cluster.shift_clock("n1", seconds=3_600):
            for _ in range(2):
                with pytest.raises(RequestFailed, match="disk is full"):
                    client.put("menu", "tea", "1")
                assert client.status().clock_offset_ms == 3_600_000
                cluster.restart("n1")
        client.put("menu", "tea", "1")
        assert client.status().clock_offset_ms == 0
        node = read_state(cluster.directory).node("n1")
        group = group_members(node.supervisor.pid, node.directory)
        limits = {resource.prlimit(each.process_id, resource.RLIMIT_FSIZE)[0] for each in group}
        assert limits == {resource.getrlimit(resource.RLIMIT_FSIZE)[1]}


@pytest.mark.long
async def test_values_expire_when_all_clocks_are_shifted() -> None:
    with LocalCluster() as cluster:  # it also starts inside an event loop
        client = cluster.client()
        client.create_namespace("menu")
        client.put("menu", "offer", "1", expires_in_s=600)
        for member in cluster.members:
            cluster.shift_clock(member, seconds=601)
        await until(lambda: client.get("menu", "offer") is None)


@pytest.mark.long
def test_each_kind_of_write_gets_its_hour_after_the_only_clock_was_corrected() -> None:
    with LocalCluster(1) as cluster:
        client = cluster.client()
        menu = client.create_namespace("menu").id
        edge = cluster.client(cluster.add_edge(write=["menu"], queue=["menu"]))
        cluster.shift_clock("n1", seconds=8 * 3_600)
        client.put("menu", "native", "1", expires_in_s=3_600)
        edge.put("menu", "edge", "1", expires_in_s=3_600)
        edge.queue("menu", [KeyPut("queued", "1", expires_in_s=3_600)])
        url, account = cluster.node("n1").url, cluster.environment["CLOUDFLARE_ACCOUNT_ID"]
        rest = f"{url}/client/v4/accounts/{account}/storage/kv/namespaces/{menu}"
        worker = f"{url}/worker?urlencoded=true&expiration_ttl=3600"
        headers = {"Authorization": f"Bearer {cluster.token}"}
        with httpx.Client(headers=headers, trust_env=False, timeout=20) as http:
            http.put(f"{rest}/values/rest?expiration_ttl=3600", content="1")
            http.put(f"{rest}/bulk", json=[{"key": "bulk", "value": "1", "expiration_ttl": 3_600}])
            binding = {"X-KV-Namespace": "menu", "CF-KV-FLPROD-405": worker}
            http.put(worker, headers=binding, content="1")
        cluster.wait_until_current()
        cluster.restart("n1")  # it then follows the jump at once
        keys = ("native", "edge", "queued", "rest", "bulk", "worker")
        assert [key for key in keys if client.get("menu", key, linearizable=True) is None] == []


@pytest.mark.long
def test_fault_that_would_have_no_effect_is_refused(cluster: LocalCluster) -> None:
    for nodes in ((), (*cluster.members, *cluster.edges)):
        with pytest.raises(ConfigError, match="name some of the nodes, but not all"):
            cluster.partition(*nodes)
    with pytest.raises(ConfigError, match=r"mesh\.dial_from cannot be set"):
        LocalCluster(settings={"mesh": {"dial_from": "127.0.0.1"}})


@pytest.mark.long
def test_stop_of_a_copy_leaves_the_original_running(cluster: LocalCluster, tmp_path: Path) -> None:
    shutil.copy(cluster.directory / STATE_FILE, tmp_path)
    LocalCluster(directory=tmp_path).stop()
    assert all(process.is_alive() for process in processes_of(cluster.directory))


def test_directory_of_another_user_is_refused(tmp_path: Path) -> None:
    as_another_user = patch.object(os, "geteuid", return_value=os.geteuid() + 1)
    with as_another_user, pytest.raises(LocalClusterError, match="belongs to another user"):
        LocalCluster(directory=tmp_path).start()


def test_nodes_and_data_end_with_a_killed_owner_although_one_is_paused() -> None:
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-c", OWNER], stdin=pipe, stdout=pipe) as owner:
        assert owner.stdout is not None
        directory = Path(owner.stdout.readline().decode().strip())
        processes = processes_of(directory)
        assert all(process.is_alive() for process in processes)
        owner.kill()
    wait_until(lambda: not (directory.exists() or any(map(KnownProcess.is_alive, processes))))


@pytest.mark.exhaustive
def test_nodes_end_when_the_directory_is_deleted_and_a_new_cluster_there_runs(
    tmp_path: Path,
) -> None:
    with LocalCluster(2, directory=tmp_path / ("long" * 30)) as cluster:
        assert (cluster.directory / "watchdog.sock").stat().st_mode & 0o077 == 0
        cluster.pause("n2")
        processes = processes_of(cluster.directory)
        shutil.rmtree(cluster.directory / "n1", ignore_errors=True)
        wait_until(lambda: not processes[1].is_alive())
        shutil.rmtree(cluster.directory)
        cluster.start()
        wait_until(lambda: not any(map(KnownProcess.is_alive, processes)))
        cluster.client().create_namespace("menu")
