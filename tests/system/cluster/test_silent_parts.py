"""Real nodes notice a part that falls silent, work around it, and say so."""

import os
import signal
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from kvp2p.runtime.config import CONFIG_FILE, edit_settings
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from tests.system.cluster import silent_parts
from tests.system.cluster.rig import exchange, running_cluster
from tests.system.cluster.silent_parts import logging_into_full_pipe
from tests.system.disks.nodes import cluster_with_things, get, put
from tests.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.long


def wait_for_fault(asked: Node, words: str, status: int = 1) -> str:
    """Wait until `kvp2p status` has a fault with these words, and return that line."""

    def fault() -> str | None:
        done = asked.command("status")
        lines = (line for line in done.stderr.splitlines() if "Fault: " in line)
        found = next((line for line in lines if words in line), None)
        assert found is None or done.returncode != 0
        return found if done.returncode == status else None

    return wait_until(fault)


def wait_until_well(asked: Node) -> str:
    """Wait until `kvp2p status` exits with 0, and return its remarks."""
    done = wait_until(lambda: (done := asked.command("status")).returncode == 0 and done)
    assert "Fault" not in done.stderr
    return done.stderr


def has_fault(node: Node, part: str) -> bool:
    """Return the metric from which the alerts fire."""
    return bool(node.metric(f'kvp2p_node_faults{{part="{part}"}}'))


@contextmanager
def stopped(process_id: int) -> Iterator[None]:
    os.kill(process_id, signal.SIGSTOP)
    try:
        yield
    finally:
        if silent_parts.is_alive(process_id):
            os.kill(process_id, signal.SIGCONT)


def test_hung_node_process_is_reported_as_lag_and_restarted() -> None:
    with cluster_with_things(3) as cluster:
        leader, follower = cluster.node("n1"), cluster.node("n2")
        reader = follower.with_token(leader.new_token("read", name="leaked"))
        assert put(leader, "session", b"alice").status == 200
        wait_until(lambda: get(reader, "session").status == 200)
        (leaked,) = (
            t for t in leader.administer("GET", "tokens")["tokens"] if t["name"] == "leaked"
        )
        with stopped(follower.pids()["node"]):
            assert leader.ask("DELETE", "/v1/things/session").status == 204
            leader.administer("DELETE", f"tokens/{leaked['id']}")
            wait_until(lambda: follower.ask("GET", "/readyz?for=writes").status == 503)
            refusal = put(follower, "key", b"value").document["error"]
            assert refusal["applied"] == "no"
            assert "the node process of this machine has been silent for" in refusal["message"]
            wait_until(lambda: "KV-Lag" in exchange(reader, "GET", "/v1/things/session").headers)
            wait_until(lambda: get(reader, "session").status == 401)
        assert get(follower, "session").status == 404
        assert follower.metric("kvp2p_node_hung_process_restarts_total") == 1
        assert "Warning: n2 has logged child_died and child_silent" in wait_until_well(leader)


@pytest.mark.exhaustive
def test_status_names_each_hung_process_and_a_hung_gateway_is_restarted() -> None:
    with running_cluster(2, settings={"gateways": 2}) as cluster:
        asked, struck = cluster.members
        before = struck.pids()
        with stopped(before["gateways"][1]):
            wait_for_fault(asked, "n2: its process gateway-2 has been silent for")
            wait_until(lambda: struck.pids()["gateways"][1] not in (None, before["gateways"][1]))
        wait_until_well(asked)
        assert struck.pids() | {"gateways": None} == before | {"gateways": None}
        assert all(struck.ask("GET", "/healthz").status == 200 for _ in range(20))
        with stopped(before["api"]):
            wait_for_fault(asked, "the api process of this node has been silent for")
        with stopped(before["supervisor"]):
            wait_for_fault(asked, "n2: the supervisor of this node has been silent for")
            assert has_fault(struck, "process")
        wait_until_well(asked)


@pytest.mark.exhaustive
def test_member_whose_log_is_not_read_votes_says_so_and_stops_on_request() -> None:
    with cluster_with_things(3) as cluster:
        leader, follower, mute = cluster.members
        mute.stop()
        with logging_into_full_pipe(mute, "serve", "--dir", mute.directory) as (process, _):
            wait_for_fault(leader, "n3: its log has been blocked for")
            assert has_fault(mute, "log")
            cluster.kill(leader)
            wait_until(lambda: put(follower, "key", b"value").status == 200)
            process.terminate()
            assert process.wait(WAIT_S) == 0


@pytest.mark.exhaustive
def test_lines_are_written_when_the_log_is_read_again() -> None:
    with running_cluster(1) as cluster:
        node = cluster.node("n1")
        node.stop()
        with logging_into_full_pipe(node, "serve", "--dir", node.directory) as (_, reader):
            wait_for_fault(node, "n1: its log has been blocked for")
            os.set_blocking(reader, False)
            log = bytearray()

            def has_all_lines() -> bool:
                with suppress(BlockingIOError):
                    log.extend(os.read(reader, 65_536))
                # Two processes write these lines, so either may come first.
                has_both = b"node_serving" in log and b"all_children_ready" in log
                return has_both and not has_fault(node, "log")

            wait_until(has_all_lines)
            assert log.count(b"node_serving") == log.count(b"all_children_ready") == 1
            assert node.metric("kvp2p_node_dropped_log_lines_total") == 0


def test_sync_follows_changes_while_its_log_is_not_read(short_tmp_path: Path) -> None:
    file = short_tmp_path / "files" / "price"
    with cluster_with_things(1) as cluster:
        node = cluster.node("n1")
        with logging_into_full_pipe(node, "sync", "things", "--to", file.parent):
            for price in (b"1", b"2", b"3"):
                assert put(node, "price", price).status == 200
                wait_until(lambda: file.exists() and file.read_bytes() == price)  # noqa: B023


def test_writes_stop_while_syslog_does_not_read_and_no_line_is_lost(short_tmp_path: Path) -> None:
    with (
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as syslog,
        cluster_with_things(1) as cluster,
    ):
        syslog.bind(str(short_tmp_path / "log"))
        syslog.setblocking(False)
        node = cluster.node("n1")
        audit = {
            "to": f"syslog:{syslog.getsockname()}",
            "keys": "writes",
            "when_full": "stop_writes",
        }
        edit_settings(node.directory / CONFIG_FILE, {f"audit.{k}": v for k, v in audit.items()})
        cluster.restart(node)
        written = logged = 0

        def is_refused() -> bool:
            nonlocal written
            for _ in range(50):
                answer = put(node, "key", b"value")
                if answer.status != 200:
                    assert answer.document["error"]["code"] == "audit_log_unavailable"
                    return True
                written += 1
            return False

        def is_complete() -> bool:
            nonlocal logged
            with suppress(BlockingIOError):
                while line := syslog.recv(8_192):
                    logged += b'"key.put"' in line and b'"outcome":"done"' in line
            return logged == written

        wait_until(is_refused)
        wait_for_fault(node, "cannot write the audit log")
        wait_until(is_complete)
        wait_until(lambda: put(node, "key", b"value").status == 200)


@pytest.fixture
def with_disk_faults(disk_shim: Path) -> Iterator[Cluster]:
    with silent_parts.disk_faults(disk_shim), cluster_with_things(3) as cluster:
        yield cluster


@pytest.mark.exhaustive
def test_exit_code_text_and_metrics_agree_about_a_hung_disk_and_a_slow_one(
    with_disk_faults: Cluster,
) -> None:
    leader, follower, _ = with_disk_faults.members

    def is_slow_after_a_write() -> bool:
        put(leader, "key", b"value")
        return has_fault(leader, "disk")

    wait_until_well(leader)
    with silent_parts.hung_disk(follower):
        assert put(leader, "key", b"value").status == 200
        wait_for_fault(leader, "n2 cannot acknowledge writes now")
        assert leader.metric("kvp2p_node_spare_voters") == 0
        wait_for_fault(leader, "n2: its disk has not finished a write for")
        assert has_fault(follower, "disk")
        assert follower.metric("kvp2p_node_oldest_write_seconds") >= 5
    wait_until_well(leader)
    assert not has_fault(follower, "disk")
    with silent_parts.slow_disk(leader):
        wait_until(is_slow_after_a_write)
        wait_for_fault(follower, "n1: its disk is slow: a sync takes")
        assert leader.metric("kvp2p_node_sync_seconds_total") >= 2
    wait_until(lambda: not is_slow_after_a_write())


@pytest.mark.exhaustive
def test_edge_names_its_hung_supervisor_and_a_program_that_is_paused_within_a_read() -> None:
    with cluster_with_things(1) as cluster:
        edge = cluster.add_edge(read=["things"])
        cluster.restart(edge)
        assert edge.pids()["api"] is None, "only the supervisor could start it"
        with stopped(edge.pids()["supervisor"]):
            wait_for_fault(edge, "e1: the supervisor of this node has been silent for")
        with silent_parts.paused_reader(edge) as process_id:
            line = wait_for_fault(edge, f"e1: process {process_id} (python")
            assert "has been in one read of the store for" in line
            assert has_fault(edge, "reader")
            assert edge.metric("kvp2p_node_oldest_read_seconds") >= 10
        wait_until_well(edge)
