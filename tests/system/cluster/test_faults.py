"""Faults of links, clocks and processes in a cluster of three real nodes.

Each test checks what clients see during a fault, and that all nodes have the same data afterwards.
"""

import re
import shutil
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress

import pytest
import trio

from kvp2p.core.limits import WRITE_DEADLINE_MS
from kvp2p.runtime.config import edit_settings
from kvp2p.testing.watchdog_client import end_watchdog
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from scripts.programs.outcome_client import Acked, OutcomeClient, Refused, Unknown, open_client
from tests.system.cluster.rig import (
    clients_of,
    data_port_without_faults,
    free_ports,
    in_thread,
    kvp2p_at,
    mend,
    script,
    script_json,
    until,
    until_acked,
    until_equal,
    value_of,
)
from tests.waiting import wait_until

pytestmark = pytest.mark.long

HOUR_MS = 3_600_000
# The addresses depend on which node has dialled the other.
REPORT = re.compile(r"two (machines|processes at .*) run n1.*; stop one")


@asynccontextmanager
async def clients(cluster: Cluster, namespace: str) -> AsyncIterator[dict[str, OutcomeClient]]:
    """Open a client for each node, after removing the faults that an earlier test has left."""
    await in_thread(mend, cluster)
    await until_equal(cluster)
    async with clients_of(cluster, namespace) as opened:
        yield opened


def reports_no_copy(cluster: Cluster) -> bool:
    """Nodes report the copy that another test has run for 15 s after its end."""
    return not any(node.status()["copied_nodes"] for node in cluster.members)


@pytest.mark.deadline_s(120)
async def test_node_without_a_link_to_the_leader_reads_and_writes_through_a_peer(
    cluster: Cluster,
) -> None:
    async with clients(cluster, "routed") as nodes:
        for source, target in (("n1", "n3"), ("n3", "n1")):
            await in_thread(cluster.set_link, source, target, cut=True)

        def is_routed() -> bool:
            status = cluster.node("n3").status()
            return len(status["peers"]) == 1 and bool(status["takes_writes"])

        await until(is_routed)
        large = bytes(range(256)) * 4_000
        for value in (b"small", large):
            assert isinstance(await nodes["n3"].put("routed", "up", value), Acked)
            assert isinstance(await nodes["n1"].put("routed", "down", value[::-1]), Acked)
            for name, key, wanted in (("n1", "up", value), ("n3", "down", value[::-1])):
                found = await nodes[name].get("routed", key, linearizable=True)
                assert found is not None
                assert found.value == wanted
        status = await in_thread(cluster.node("n3").status)
        assert (len(status["peers"]), status["ready"]) == (1, True)
        assert status["leader_node_id"] == cluster.node("n1").status()["node_id"]
        for key in ("up", "down"):  # other tests of this cluster expect no chunks
            assert isinstance(await nodes["n1"].delete("routed", key), Acked)
        await in_thread(cluster.mend_links)
        await until_equal(cluster)


@pytest.fixture
def n3_answers_despite_cuts(cluster: Cluster) -> Iterator[None]:
    mend(cluster)
    with data_port_without_faults(cluster, "n3"):
        yield


@pytest.mark.deadline_s(120)
@pytest.mark.usefixtures("n3_answers_despite_cuts")
async def test_nodes_without_the_leader_serve_reads_and_refuse_writes_until_links_are_mended(
    cluster: Cluster,
) -> None:
    async with clients(cluster, "cut") as nodes:
        await until(lambda: reports_no_copy(cluster))
        before = await nodes["n2"].put("cut", "key", b"before")
        assert isinstance(before, Acked)
        await until_equal(cluster)
        await in_thread(cluster.partition, "n3")
        async with trio.open_nursery() as nursery:

            async def abandon() -> None:
                # n3 has not noticed the cut yet, so it forwards the write to the leader, and gets
                # no answer.
                assert isinstance(await nodes["n3"].put("cut", "abandoned", b""), Unknown)

            nursery.start_soon(abandon)
            for name in ("n1", "n2"):
                assert isinstance(await nodes[name].put("cut", "key", name.encode()), Acked)
        # Wait until the leader has closed its link to n3. If the link were mended earlier, the
        # leader would still receive the write that n3 has forwarded.
        await until(lambda: len(cluster.node("n1").status()["peers"]) == 1)
        assert cluster.node("n1").metric("kvp2p_node_missing_links") == 1
        refused = await nodes["n3"].put("cut", "key", b"n3")
        assert isinstance(refused, Refused)
        assert (refused.status, refused.code) == (503, "no_leader")
        values = [await value_of(nodes[name], "cut", "key") for name in nodes]
        assert values == [b"n2", b"n2", b"before"]
        assert all(node.is_ready() for node in cluster.nodes)
        told = await in_thread(kvp2p_at, cluster.node("n1"), "status", status=1)
        risk = "the leader has no link to n3, and writes stop if another one is lost"
        cause = "this node cannot reach n1 and n2"
        # The reason for a missing link appears only after a dial has timed out.
        # Nodes may also report the killed processes and the wrong clocks of other tests.
        skipped = ("cannot open a link", "has logged", "time service")
        lines = [
            line for line in told.stderr.splitlines() if not any(text in line for text in skipped)
        ]
        assert lines.pop(2).startswith("The release is")
        assert lines[:4] == [
            "Fault: All 3 members answer, but some links are missing.",
            "Fault: n3 has no link to n1 and n2.",
            f"Fault: n1 leads. The voters are n1, n2 and n3: {risk}.",
            f"Fault: n3 takes no writes: there is no leader, because {cause}.",
        ]
        await in_thread(cluster.mend_links)
        await until_equal(cluster)
        for client in nodes.values():
            assert await value_of(client, "cut", "key") == b"n2"
            assert await value_of(client, "cut", "abandoned") is None
        assert isinstance(await nodes["n3"].put("cut", "key", b"n3"), Acked)


def test_status_travels_through_a_peer_and_reports_the_missing_link_of_two_voters(
    cluster: Cluster,
) -> None:
    mend(cluster)
    wait_until(lambda: reports_no_copy(cluster))
    for pair in (("n2", "n3"), ("n3", "n2")):
        cluster.set_link(*pair, cut=True)
    wait_until(lambda: cluster.node("n2").metric("kvp2p_node_missing_links") == 1)
    told = kvp2p_at(cluster.node("n2"), "status", status=1).stderr
    cluster.mend_links()
    assert told.startswith(
        "Fault: All 3 members answer, but some links are missing.\nFault: n2 has no link to n3."
    )


def test_commands_for_links_print_the_faults_that_they_leave(cluster: Cluster) -> None:
    mend(cluster)
    assert script(cluster, "partition", "n1,n2", "n3").stdout == "n1,n2 | n3\n"
    faults = script_json(cluster, "status")["faults"]
    assert {(fault["from"], fault["to"]) for fault in faults if fault["cut"]} == {
        ("n1", "n3"),
        ("n3", "n1"),
        ("n2", "n3"),
        ("n3", "n2"),
    }
    assert "n1 -> n3: cut" in script(cluster, "status").stdout
    assert script(cluster, "heal").stdout == "4 links mended\n"
    assert script(cluster, "heal").stdout == "no link had a fault\n"
    delayed = script(cluster, "link", "n1", "n2", "--both", "--delay-ms", "120").stdout
    assert delayed == "n1 -> n2: delay 120 ms\nn2 -> n1: delay 120 ms\n"
    slow = script(cluster, "link", "n1", "n2", "--mend", "--rate-kbps", "4000").stdout
    assert slow == "n1 -> n2: at most 4000 kbit/s\n"
    assert script(cluster, "link", "n1", "n2").stdout == slow
    assert script(cluster, "link", "n2", "n1", "--mend").stdout == "n2 -> n1: no fault\n"


@pytest.mark.exhaustive
def test_faults_outlive_the_proxy_and_start_runs_a_new_one(cluster: Cluster) -> None:
    mend(cluster)
    cluster.set_link("n1", "n2", cut=True)
    before = script_json(cluster, "status")
    end_watchdog(cluster.state.watchdog)
    assert script_json(cluster, "status")["proxy_pid"] is None
    after = script_json(cluster, "start")
    assert after["proxy_pid"] not in {None, before["proxy_pid"]}
    assert [(link["from"], link["to"]) for link in after["faults"] if link["cut"]] == [("n1", "n2")]


@pytest.mark.deadline_s(120)
async def test_cut_shorter_than_the_link_timeout_ends_no_link_and_loses_no_write(
    cluster: Cluster,
) -> None:
    async with clients(cluster, "short") as nodes, trio.open_nursery() as nursery:
        logs = [node.log for node in cluster.members]
        before = [log.read_text().count("link_down") for log in logs]
        await in_thread(cluster.set_link, "n2", "n1", cut=True)
        began = trio.current_time()

        async def put() -> None:
            assert isinstance(
                await nodes["n2"].put("short", "key", b"held and then applied"), Acked
            )
            assert trio.current_time() - began > 0.4

        nursery.start_soon(put)
        await trio.sleep(0.5)
        await in_thread(cluster.mend_links)
    assert [log.read_text().count("link_down") for log in logs] == before


@pytest.mark.deadline_s(120)
async def test_delayed_link_delays_writes_and_a_reset_link_is_replaced(cluster: Cluster) -> None:
    async with clients(cluster, "slow") as nodes:
        for pair in (("n1", "n2"), ("n2", "n1")):
            await in_thread(cluster.set_link, *pair, delay_ms=120)
        began = trio.current_time()
        assert isinstance(await nodes["n2"].put("slow", "key", b""), Acked)
        assert trio.current_time() - began > 0.235
        await in_thread(cluster.mend_links)
        position = (await until_equal(cluster))[0]["position"]
        log = cluster.node("n2").log
        before = log.read_text().count("link_down")
        await in_thread(script, cluster, "link", "n1", "n2", "--reset", "--both")
        await until(lambda: log.read_text().count("link_down") > before)
        await until_acked(nodes["n2"], "slow", "key", b"after")
        assert (await until_equal(cluster))[0]["position"] > position


@pytest.mark.deadline_s(120)
async def test_replica_that_was_suspended_gets_the_writes_that_it_missed(cluster: Cluster) -> None:
    async with clients(cluster, "replica") as nodes:
        with cluster.pause("n3"):
            await until(lambda: len(cluster.node("n1").status()["peers"]) == 1)
            for number in range(100):
                assert isinstance(
                    await nodes["n2"].put("replica", f"key/{number}", b"missed"), Acked
                )
        await until_equal(cluster)
        assert len((await nodes["n3"].list_keys("replica")).keys) == 100


@pytest.mark.deadline_s(120)
async def test_suspended_leader_is_replaced_and_applies_no_write_after_its_deadline(
    cluster: Cluster,
) -> None:
    async with clients(cluster, "leader") as nodes:
        assert isinstance(await nodes["n2"].put("leader", "key", b"before"), Acked)
        with cluster.pause("n1"):
            began = trio.current_time()
            assert isinstance(await nodes["n2"].put("leader", "abandoned", b""), Unknown)
            await until_acked(nodes["n2"], "leader", "key", b"without n1")
            await trio.sleep_until(began + WRITE_DEADLINE_MS / 1_000 + 0.2)
        await until_equal(cluster)
        for client in nodes.values():
            assert await value_of(client, "leader", "key") == b"without n1"
            assert await value_of(client, "leader", "abandoned") is None
        assert isinstance(await nodes["n1"].put("leader", "key", b"after"), Acked)


@pytest.mark.deadline_s(120)
async def test_versions_keep_growing_while_clocks_step_by_an_hour(cluster: Cluster) -> None:
    versions: dict[str, list[str]] = {"n2": [], "n3": []}
    async with clients(cluster, "clocks") as nodes:
        async with trio.open_nursery() as nursery:

            async def write(name: str) -> None:
                while True:
                    outcome = await nodes[name].put(
                        "clocks", name, str(len(versions[name])).encode()
                    )
                    assert isinstance(outcome, Acked), outcome
                    versions[name].append(outcome.version)

            for name in versions:
                nursery.start_soon(write, name)
            steps = [("n1", HOUR_MS), ("n2", HOUR_MS), ("n1", -HOUR_MS), ("n2", -HOUR_MS)]
            for name, offset_ms in steps:
                await in_thread(cluster.control.set_clock_offset, name, offset_ms)
                assert cluster.node(name).status()["clock_offset_ms"] == offset_ms
                await trio.sleep(0.3)
            # Wait until n3 has noticed that the leader's clock was set back. This takes eight
            # digests. A node reads the leader's clock from each digest, and the greatest of the
            # last eight readings counts, because the reading of a late digest is too low.
            await until(lambda: abs(cluster.node("n3").status()["skew_ms"] + HOUR_MS) < 60_000)
            await until(lambda: all(len(issued) > 10 for issued in versions.values()))
            nursery.cancel_scope.cancel()
        # The leader restarts while its clock is an hour behind. The versions that it issues now
        # must still be greater than all earlier ones.
        await in_thread(cluster.kill, "n1")
        await in_thread(cluster.restart, "n1")
        assert cluster.node("n1").status()["clock_offset_ms"] == -HOUR_MS
        versions["n2"].append(await until_acked(nodes["n2"], "clocks", "n2", b"last"))
        for name, issued in versions.items():
            assert issued == sorted(set(issued)), name
        await until_equal(cluster)


@pytest.mark.deadline_s(120)
async def test_leader_whose_clock_is_a_day_ahead_accepts_writes_and_peers_log_the_skew(
    cluster: Cluster,
) -> None:
    await in_thread(mend, cluster)
    # A node logs `clock_skewed` only when a skew begins. n2 may still see the skew that an earlier
    # test has caused, so restart n2.
    await in_thread(cluster.restart, "n2")
    async with clients(cluster, "day") as nodes:
        before = await nodes["n2"].put("day", "key", b"before")
        assert isinstance(before, Acked)
        log = cluster.node("n2").log
        alarms = log.read_text().count("clock_skewed")
        await in_thread(cluster.control.set_clock_offset, "n1", 24 * HOUR_MS)
        ahead = await nodes["n2"].put("day", "key", b"ahead")
        await until(lambda: abs(cluster.node("n2").status()["skew_ms"] - 24 * HOUR_MS) < 60_000)
        assert log.read_text().count("clock_skewed") > alarms
        assert f"clock +{24 * HOUR_MS} ms" in (await in_thread(script, cluster, "status")).stdout
        await in_thread(cluster.control.set_clock_offset, "n1", 0)
        after = await nodes["n2"].put("day", "key", b"after")
        assert isinstance(ahead, Acked)
        assert isinstance(after, Acked)
        assert before.version < ahead.version < after.version
        await until_equal(cluster)


def test_clock_that_is_shifted_while_its_node_is_down_is_wrong_after_the_start(
    cluster: Cluster,
) -> None:
    cluster.kill("n3")
    shifted = script(cluster, "clock", "n3", "--offset-ms", str(HOUR_MS)).stdout
    assert shifted == "the clock of n3 is off by +3600000 ms\n"
    cluster.restart("n3")
    assert cluster.node("n3").status()["clock_offset_ms"] == HOUR_MS
    assert script(cluster, "clock", "n3", "--offset-ms", "0").stdout == "the clock of n3 is right\n"
    assert cluster.node("n3").status()["clock_offset_ms"] == 0


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("partition", "n1,n9"), "no node 'n9'"),
        (("partition", "n1", "n2,n1"), "n1 is in two groups"),
        (("partition", "n1,n2,n3"), "all nodes are in one group"),
        (("link", "n1", "n1", "--cut"), "not from n1 to itself"),
        (("link", "n1", "n9", "--cut"), "no node 'n9'"),
        (("link", "n1", "n2", "--delay-ms", "-1"), "not in the range 0<=x<=60000"),
    ],
)
def test_command_for_an_impossible_fault_changes_nothing(
    cluster: Cluster, arguments: tuple[str, ...], message: str
) -> None:
    mend(cluster)
    assert message in script(cluster, *arguments, status=2).stderr
    assert script_json(cluster, "status")["faults"] == []


def start_copy(cluster: Cluster, name: str) -> Node:
    """Start a copy of a node on other ports, and do not wait for it."""
    directory, ignored = cluster.directory / "copy", shutil.ignore_patterns("log", "*.sock")
    shutil.copytree(cluster.node(name).directory, directory, ignore=ignored)
    edit_settings(directory / "kvp2p.toml", free_ports())
    copy = cluster.adopt(directory.name)
    copy.launch()
    return copy


@pytest.mark.deadline_s(120)
async def test_copy_of_the_leader_refuses_writes_while_the_leader_serves_them(
    cluster: Cluster,
) -> None:
    async with clients(cluster, "copied") as nodes:
        copy = await in_thread(start_copy, cluster, "n1")

        def is_refused() -> bool:
            with suppress(OSError):
                status, body = copy.ask("GET", "/readyz")
                return status == 503 and bool(REPORT.search(body.decode()))
            return False

        try:
            await until(is_refused)
            async with open_client(copy.url, cluster.token) as client:
                refused = await client.put("copied", "key", b"copy")
            assert isinstance(refused, Refused)
            assert (refused.status, refused.code) == (503, "no_leader")
            assert REPORT.search(refused.message)
            for name, client in nodes.items():
                assert isinstance(await client.put("copied", "key", name.encode()), Acked)
            (report,) = cluster.node("n2").status()["copied_nodes"].values()
            assert REPORT.search(report)
        finally:
            cluster.kill(copy)
            cluster.remove(copy)
