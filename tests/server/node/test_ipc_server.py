"""The local server, with a real unix socket, driver and store: answers, pushed messages, counters,
and clients that misbehave.
"""

import stat
import time
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest
import trio
import trio.testing

from kvp2p.core.data.log_entry import entry_of
from kvp2p.core.data.messages import ChunkPart, Digest, Lane
from kvp2p.core.data.operations import CreateNamespace, Ending, Put
from kvp2p.core.data.row import Kind, encode_row
from kvp2p.core.ids import (
    FIRST_EPOCH,
    DiskId,
    NodeId,
    Now,
    Stamp,
    make_version,
    moved_version,
    version_stamp,
)
from kvp2p.core.limits import CHUNK_BYTES
from kvp2p.core.member.garbage_collection.leader_clock import LeaderClock
from kvp2p.core.state.apply import mark_restored, write_alone
from kvp2p.http.api.metrics import families
from kvp2p.net.clocks import WallClock
from kvp2p.net.members.link import Traffic
from kvp2p.net.members.link_opening import FailedDial
from kvp2p.runtime.ipc.messages import (
    AwaitVersion,
    Hello,
    LocalEndUpload,
    LocalOutcome,
    LocalStageChunk,
    Query,
    ReadinessReport,
    Report,
    SetClock,
    SubmitWrite,
    encode_local,
)
from kvp2p.server.node import ipc_server
from kvp2p.server.node.ipc_server import CLOCK_REPORT_MS_MIN
from kvp2p.server.node.member_driver import MS, MemberDriver
from kvp2p.server.node.status import (
    FailedDials,
    mesh_counters,
    put_refusal,
    readiness,
    status_document,
    store_gauges,
)
from tests.server.node.fake_mesh import (
    ACCOUNT,
    NAMESPACE,
    QUICK,
    FakeDialler,
    FakeLink,
    GatedStore,
    a_put,
    chunked_put,
    chunks_kept,
    has_key,
    identity_of,
    in_ms,
    large_value,
    make_store,
    member_of,
    running,
)
from tests.server.node.local_node import NODE, LocalProcess, metrics_of, serving
from tests.waiting import until


@pytest.fixture
def store(tmp_path: Path) -> Iterator[GatedStore]:
    made = make_store(tmp_path / "store", NODE, leader=NODE)
    yield made
    made.close()


async def test_process_with_another_socket_version_changes_nothing(
    store: GatedStore, short_tmp_path: Path
) -> None:
    async with serving(store, short_tmp_path / "node.sock") as node, node.process() as process:
        hello = Hello("scrub", 1, version=99)
        await process.send(hello, SubmitWrite(1, in_ms(5_000), a_put(b"k", b"value")))
        with pytest.raises((EOFError, trio.BrokenResourceError)):
            await process.query("status")
    assert not has_key(store, b"k")


async def test_write_returns_a_version_that_can_be_awaited(
    store: GatedStore, short_tmp_path: Path
) -> None:
    async with serving(store, short_tmp_path / "node.sock") as node, node.process() as process:
        await process.send(Hello("gateway", 4_711))
        outcome = await process.outcome(SubmitWrite(1, in_ms(5_000), a_put(b"k", b"value")))
        assert outcome.ending is Ending.ACKED
        version = outcome.version
        assert version is not None
        awaited = await process.outcome(AwaitVersion(2, version, in_ms(60_000)))
        assert (awaited.ending, awaited.version) == (Ending.ACKED, version)
    with store.read() as txn:
        assert txn.position == version


async def test_readiness_names_the_urls_that_cannot_be_dialled(
    store: GatedStore, short_tmp_path: Path
) -> None:
    failed: FailedDials = {
        url: FailedDial(url, problem)
        for url, problem in (("ws://a:1", "connection refused"), ("ws://b:1", "check this"))
    }
    async with serving(store, short_tmp_path / "node.sock") as node:
        assert readiness(node.driver, None, failed) == (True, "")
        node.driver.machine.readiness.is_ready = False
        assert readiness(node.driver, None, {}) == (
            False,
            "the node has not yet caught up with its peers since its start",
        )
        is_ready, reason = readiness(node.driver, None, failed)
        assert not is_ready
        assert reason.startswith(
            "no peer can be reached at ws://a:1: connection refused; at ws://b:1: check this. "
        )


async def test_metric_says_like_readyz_that_a_node_without_room_takes_no_writes(
    store: GatedStore, short_tmp_path: Path
) -> None:
    async with serving(store, short_tmp_path / "node.sock") as node:
        node.driver.machine.shared.disk_full_reason = "the disk is full"
        assert "only deletes work" in put_refusal(node.driver.machine)
        assert metrics_of(node.driver)["kvp2p_node_takes_writes"] == 0


async def test_copied_node_is_not_ready_and_says_where_the_other_process_runs(
    store: GatedStore, short_tmp_path: Path
) -> None:
    async with serving(store, short_tmp_path / "node.sock") as node:
        assert status_document(node.driver, identity_of(NODE), None, {}).copied_nodes == {}
        await node.driver.on_copy(NODE, ("10.0.0.1", "10.0.0.9"), NodeId(b"p" * 16))
        await until(lambda: bool(node.driver.machine.shared.exclusion))
        text = "two machines run n: 10.0.0.1 and 10.0.0.9; stop one"
        assert readiness(node.driver, None, {}) == (False, text)
        assert metrics_of(node.driver)["kvp2p_node_ready"] == 0
        assert metrics_of(node.driver)["kvp2p_node_copied_nodes"] == 1
        status = status_document(node.driver, identity_of(NODE), None, {})
    assert (status.ready_reason, status.copied_nodes) == (text, {NODE.hex(): text})


async def test_readiness_reports_a_full_disk_without_a_directory_name(
    store: GatedStore, short_tmp_path: Path
) -> None:
    async with serving(store, short_tmp_path / "node.sock") as node:
        machine = node.driver.machine
        machine.readiness.is_ready = False
        machine.readiness.has_fallen_behind = True
        machine.shared.disk_full_reason = f"the store in {short_tmp_path} is full"
        is_ready, reason = readiness(node.driver, None, {})
        assert (is_ready, "disk is full" in reason, str(short_tmp_path) in reason) == (
            False,
            True,
            False,
        )
        machine.shared.disk_full_reason = ""
        assert readiness(node.driver, None, {}) == (
            False,
            "the node has not yet caught up with its peers since its disk was full",
        )


async def test_write_after_its_deadline_is_refused_and_not_applied(
    store: GatedStore, short_tmp_path: Path
) -> None:
    async with serving(store, short_tmp_path / "node.sock") as node, node.process() as process:
        outcome = await process.outcome(SubmitWrite(1, in_ms(-1), a_put(b"abandoned")))
        far = await process.outcome(SubmitWrite(2, (1 << 64) - 1, a_put(b"k")))
    assert (outcome.ending, outcome.code) == (Ending.REFUSED, "deadline_passed")
    assert far.ending is Ending.ACKED
    assert not has_key(store, b"abandoned")
    assert has_key(store, b"k")


async def test_clock_of_a_normal_node_cannot_be_shifted(
    store: GatedStore, short_tmp_path: Path
) -> None:
    async with serving(store, short_tmp_path / "node.sock") as node, node.process() as process:
        outcome = await process.outcome(SetClock(1, 3_600_000))
        assert (outcome.ending, outcome.code) == (Ending.REFUSED, "clock_fixed")
        assert abs(node.driver.now().wall_ms - time.time() * 1_000) < 60_000
        assert (await process.query("status"))["clock_offset_ms"] is None


async def test_versions_keep_growing_when_the_clock_is_shifted(
    store: GatedStore, short_tmp_path: Path
) -> None:
    async with (
        serving(store, short_tmp_path / "node.sock", WallClock(60_000)) as node,
        node.process() as process,
    ):
        assert (await process.query("status"))["clock_offset_ms"] == 60_000
        versions = []
        for request, offset_ms in enumerate((0, 3_600_000, -3_600_000)):
            outcome = await process.outcome(SetClock(request, offset_ms))
            assert outcome.ending is Ending.ACKED
            assert abs(node.driver.now().wall_ms - time.time() * 1_000 - offset_ms) < 60_000
            assert (await process.query("status"))["clock_offset_ms"] == offset_ms
            versions.append(
                (await process.outcome(SubmitWrite(request, in_ms(5_000), a_put(b"k")))).version
                or b""
            )
        assert versions == sorted(set(versions))


def test_clock_before_1970_reads_as_1970() -> None:
    assert WallClock(-(10**15)).now_ms() == 0


async def test_wait_for_an_unknown_version_ends_at_its_deadline(
    store: GatedStore, short_tmp_path: Path
) -> None:
    async with serving(store, short_tmp_path / "node.sock") as node, node.process() as process:
        never = make_version(99, Stamp(1), FIRST_EPOCH)
        outcome = await process.outcome(AwaitVersion(9, never, in_ms(50)))
    assert (outcome.ending, outcome.code) == (Ending.REFUSED, "not_caught_up")


async def test_wait_for_a_future_version_ends_when_it_is_written(
    store: GatedStore, short_tmp_path: Path
) -> None:
    async with (
        serving(store, short_tmp_path / "node.sock") as node,
        node.process() as reader,
        node.process() as writer,
    ):
        first = (await writer.outcome(SubmitWrite(1, in_ms(5_000), a_put(b"k")))).version
        assert first is not None
        ahead = moved_version(first, 1)  # the store reaches it only with the next write
        await reader.send(AwaitVersion(5, ahead, in_ms(5_000)))
        with trio.move_on_after(0.05) as waited:
            await reader.receive()
        assert waited.cancelled_caught
        await writer.outcome(SubmitWrite(2, in_ms(5_000), a_put(b"k")))
        answer = await reader.receive()
        assert isinstance(answer, LocalOutcome)
        assert (answer.request, answer.outcome.ending) == (5, Ending.ACKED)


async def test_each_of_many_writes_is_answered_once(
    store: GatedStore, short_tmp_path: Path
) -> None:
    async with serving(store, short_tmp_path / "node.sock") as node, node.process() as process:
        await process.send(
            *(SubmitWrite(number, in_ms(5_000), a_put(b"k-%d" % number)) for number in range(200))
        )
        answers = [await process.receive() for _ in range(200)]
        # The next message answers this query, so no write was answered twice.
        assert await process.query("status")
    assert [answer.request for answer in answers if isinstance(answer, LocalOutcome)] == list(
        range(200)
    )


async def test_status_describes_the_state_of_the_node(
    store: GatedStore, short_tmp_path: Path
) -> None:
    async with serving(store, short_tmp_path / "node.sock") as node, node.process() as process:
        outcome = await process.outcome(SubmitWrite(1, in_ms(5_000), a_put(b"k")))
        status = await process.query("status")
    version = outcome.version
    assert version is not None
    assert status["name"] == "n"
    assert status["node_id"] == status["leader_node_id"] == NODE.hex()
    assert status["cluster_id"] == (b"c" * 16).hex()
    assert (status["leader"], status["role"], status["term"]) == (True, "leader", 2)
    assert (status["ready"], status["ready_reason"], status["bootstrapped"]) == (True, "", True)
    assert status["disk_full"] == ""
    assert (status["lag_ms"], status["skew_ms"], status["diverged"]) == (0, 0, False)
    assert status["position"] == status["last"] == version.hex()
    assert (status["uncovered"], status["tail_entries"], status["journal_rows"]) == (None, 0, 0)
    assert (status["epoch"], status["fork"], status["other_epochs"]) == ("00" * 4, None, [])
    assert len(status["state_hash"]) == 32
    assert int(status["state_hash"], 16) != 0
    assert (status["voters"], status["next_voters"], status["peers"]) == ([NODE.hex()], None, [])
    purge = {"tombstones": 0, "deleted_keys": 0, "log_positions": 5}
    assert status["purge"] == {"gc_horizon": "00" * 20, "gc_horizon_ms": 0, **purge}
    assert status["members"] == [
        {
            "node_id": NODE.hex(),
            "name": "n",
            "incarnation": 1,
            "mesh_url": "ws://n/mesh",
            "data_url": "http://127.0.0.1:1",
            "linked": True,
            "no_vote": False,
            "link_problem": "",
        }
    ]


async def test_write_without_operations_returns_the_position(
    store: GatedStore, short_tmp_path: Path
) -> None:
    async with serving(store, short_tmp_path / "node.sock") as node, node.process() as process:
        written = await process.outcome(SubmitWrite(1, in_ms(5_000), a_put(b"k")))
        read = await process.outcome(SubmitWrite(2, in_ms(5_000), ()))
    assert (read.ending, read.version) == (Ending.ACKED, written.version)


async def test_status_shows_that_a_restored_leader_waits_for_a_peer(store: GatedStore) -> None:
    with store.write() as txn:
        mark_restored(txn, DiskId(b"d" * 8))
    driver = MemberDriver(store, QUICK, member_of(NODE), ())
    driver.dialler = FakeDialler()
    peer = NodeId(b"p" * 16)
    async with running(driver):
        status = status_document(driver, identity_of(NODE), None, {})
        assert (status.role, status.restored) == ("follower", True)
        assert str(status.waiting).startswith("waiting for a peer that has the cluster's data")
        await driver.on_link_up(peer, FakeLink())
        await driver.on_messages(peer, [Digest(wall_ms=driver.now().wall_ms)])
        await until(lambda: status_document(driver, identity_of(NODE), None, {}).role == "leader")
        status = status_document(driver, identity_of(NODE), None, {})
    assert (status.restored, status.waiting) == (False, "")
    assert status.epoch != FIRST_EPOCH.hex()
    assert status.fork is not None


async def test_metrics_are_summed_and_keep_the_counters_of_ended_processes(
    store: GatedStore, short_tmp_path: Path
) -> None:
    async with serving(store, short_tmp_path / "node.sock") as node, node.process() as watcher:
        async with node.process() as first, node.process() as second:
            await first.send(Report((("requests_total", 5), ("connections", 3))))
            await first.send(Report((("requests_total", 7), ("connections", 2))))
            await second.send(
                Report((("requests_total", 10), ("connections", 1), ("a_microseconds_sum", 2_500)))
            )
            await until(lambda: node.counters.sums().get("requests_total") == 17)
            both = await watcher.query("metrics")
        await until(lambda: len(node.gone) == 2)
        ended = await watcher.query("metrics")
    assert (both["requests_total"], both["connections"]) == (17, 3)
    assert both["a_seconds_sum"] == 0.0025
    assert both["kvp2p_node_leads"] == both["kvp2p_node_ready"] == 1
    assert both["kvp2p_node_syncs_total"] >= 1
    assert ended["requests_total"] == 17, "a counter never decreases"
    assert "connections" not in ended, "a gauge ends with its process"


async def test_metrics_show_members_disk_space_and_a_full_disk(
    store: GatedStore, short_tmp_path: Path
) -> None:
    async with serving(store, short_tmp_path / "node.sock") as node:
        shared = node.driver.machine.shared
        shared.disk_full_reason = "the disk is full"
        found = {**metrics_of(node.driver), **store_gauges(store)}
    assert found["kvp2p_node_disk_full"] == 1
    assert (found["kvp2p_node_members"], found["kvp2p_node_missing_links"]) == (1, 0)
    assert found["kvp2p_node_store_bytes"] >= 8_192
    assert found["kvp2p_node_disk_free_bytes"] > 0


def test_mesh_traffic_has_counters_for_each_lane() -> None:
    carried = {lane: Traffic(received_bytes=number) for number, lane in enumerate(Lane, 1)}
    samples = mesh_counters(carried)
    assert samples['kvp2p_node_mesh_received_bytes_total{lane="data"}'] == 2
    assert len(samples) == 5 * len(Lane)
    assert {family.name for family in families(samples) if family.type == "counter"} == {
        f"kvp2p_node_mesh_{name}"
        for name in (
            "sent_messages",
            "sent_bytes",
            "received_messages",
            "received_bytes",
            "dropped_messages",
        )
    }


async def test_readiness_is_sent_on_connect_and_after_each_change(
    store: GatedStore, short_tmp_path: Path
) -> None:
    async with serving(store, short_tmp_path / "node.sock") as node:
        node.driver.on_events_handled = lambda: None
        node.server.report(False, "starting")
        async with await trio.open_unix_socket(str(node.path)) as stream:
            process = LocalProcess(stream)
            assert isinstance(await process.receive(), Hello)
            received = [await process.receive()]
            node.server.report(True, "")
            node.server.report(True, "")
            node.server.report(False, "behind")
            received += [await process.receive(), await process.receive()]
    expected = [(False, "starting"), (True, ""), (False, "behind")]
    assert [
        (message.ready, message.reason)
        for message in received
        if isinstance(message, ReadinessReport)
    ] == expected


async def test_leaders_clock_is_sent_when_it_falls_or_rises_by_much(
    store: GatedStore, short_tmp_path: Path
) -> None:
    async with serving(store, short_tmp_path / "node.sock", WallClock(0)) as node:
        node.driver.on_events_handled = lambda: None
        shared = node.driver.machine.shared
        async with await trio.open_unix_socket(str(node.path)) as stream:
            process = LocalProcess(stream)

            async def received_ms() -> int:
                answer = await process.receive()
                assert isinstance(answer, ReadinessReport)
                return answer.clock_ahead_ms

            own_ms = time.time_ns() // MS - time.monotonic_ns() // MS
            assert isinstance(await process.receive(), Hello)
            first_ms = await received_ms()
            assert abs(first_ms - own_ms) < 1_000
            shared.leads = False  # a follower reports the clock that it hears from peers
            for change_ms, is_reported in (
                (CLOCK_REPORT_MS_MIN - 5, False),
                (CLOCK_REPORT_MS_MIN + 5, True),
                (CLOCK_REPORT_MS_MIN, True),
            ):
                shared.now = node.driver.now()
                shared.clock = clock_of(shared.now, first_ms + change_ms)
                node.server.report(True, "")
                if is_reported:
                    assert await received_ms() == pytest.approx(first_ms + change_ms, abs=2)
            # A follower does not report changes of its own wall clock.
            await process.send(SetClock(1, 3_600_000))
            assert isinstance(await process.receive(), LocalOutcome)
            shared.leads = True
            await process.send(SetClock(2, 7_200_000))
            assert abs(await received_ms() - own_ms - 7_200_000) < 1_000


def clock_of(now: Now, ahead_ms: int) -> LeaderClock:
    """Return an estimate of the leader's clock that is this far ahead of the monotonic clock."""
    clock = LeaderClock(0, now, QUICK.leader_skew_ms_max)
    clock.add_reading(now.mono_ns // MS + ahead_ms, now)
    return clock


async def test_started_node_reports_that_it_is_ready(
    store: GatedStore, short_tmp_path: Path
) -> None:
    async with serving(store, short_tmp_path / "node.sock") as node, node.process() as process:
        status = await process.query("status")
        assert status["ready"] is True
        async with await trio.open_unix_socket(str(node.path)) as stream:
            second = LocalProcess(stream)
            assert isinstance(await second.receive(), Hello)
            received = await second.receive()
            assert isinstance(received, ReadinessReport)
            assert (received.ready, received.reason) == (True, "")


@pytest.mark.parametrize(
    "sent",
    [
        b"\xff\xff\xff\xff",
        b"\x00\x00\x00\x01\xff",
        encode_local([Query(1, "secrets")]),
        encode_local([ReadinessReport(True, "")]),
    ],
    ids=["too long", "no CBOR", "no such document", "not for a node"],
)
async def test_invalid_message_ends_only_its_own_connection(
    store: GatedStore, short_tmp_path: Path, sent: bytes
) -> None:
    async with serving(store, short_tmp_path / "node.sock") as node, node.process() as bystander:
        async with node.process() as bad:
            await bad.stream.send_all(sent)
            with pytest.raises(EOFError):
                await bad.receive()
        assert (
            await bystander.outcome(SubmitWrite(1, in_ms(5_000), a_put(b"k")))
        ).ending is Ending.ACKED
        assert len(node.gone) == 1


async def test_process_that_reads_no_answers_is_disconnected(
    store: GatedStore, short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ipc_server, "LOCAL_ANSWERS_MAX", 100)
    async with (
        serving(store, short_tmp_path / "node.sock") as node,
        node.process() as bystander,
        node.process() as silent_reader,
    ):
        with pytest.raises(trio.BrokenResourceError):
            # The answers to so many queries fit neither into the buffers of the socket nor into the
            # queue.
            for number in range(100_000):
                await silent_reader.send(
                    *(Query(number * 10 + offset, "status") for offset in range(10))
                )
        await until(lambda: len(node.gone) == 1)
        assert (
            await bystander.outcome(SubmitWrite(1, in_ms(5_000), a_put(b"k")))
        ).ending is Ending.ACKED


async def test_write_of_an_ended_process_is_still_applied(
    store: GatedStore, short_tmp_path: Path
) -> None:
    async with serving(store, short_tmp_path / "node.sock") as node:
        store.close_gate()
        began = store.began
        async with node.process() as process:
            await process.send(SubmitWrite(1, in_ms(5_000), a_put(b"orphan")))
            await until(lambda: store.began > began)
        await until(lambda: len(node.gone) == 1)
        store.open_gate()
        await until(lambda: node.driver.machine.shared.batches_in_flight() == 0)
        async with node.process() as process:
            assert (
                await process.outcome(SubmitWrite(1, in_ms(5_000), a_put(b"k")))
            ).ending is Ending.ACKED
    with store.read() as txn:
        assert {key for namespace, key, _ in txn.all_rows()} >= {b"orphan", b"k"}


async def test_socket_is_accessible_only_to_its_owner(
    store: GatedStore, short_tmp_path: Path
) -> None:
    async with serving(store, short_tmp_path / "node.sock") as node:
        assert stat.S_IMODE(node.path.stat().st_mode) == 0o600


# --- large values


async def test_large_value_is_uploaded_in_chunks_and_its_upload_is_released(
    store: GatedStore, short_tmp_path: Path
) -> None:
    value = Random(1).randbytes(3 * CHUNK_BYTES - 1)
    operations, chunks = chunked_put(b"k", value, CHUNK_BYTES)
    async with serving(store, short_tmp_path / "node.sock") as node, node.process() as process:
        for request, (chunk, content) in enumerate(chunks, 1):
            assert (
                await process.outcome(LocalStageChunk(request, 5, chunk, content))
            ).ending is Ending.ACKED
        assert chunks_kept(store) == len(chunks)
        assert (await process.query("metrics"))["kvp2p_node_uploads"] == 1
        assert (
            await process.outcome(SubmitWrite(9, in_ms(5_000), operations))
        ).ending is Ending.ACKED
        await process.send(LocalEndUpload(5), LocalEndUpload(5))
        await until(lambda: not has_referenced_chunks(store))
        assert (await process.query("metrics"))["kvp2p_node_uploads"] == 0
        assert (await process.query("status"))["pending_values"] == 0
        assert large_value(store, b"k") == value


async def test_uploads_of_two_processes_are_separate_and_end_with_their_connections(
    store: GatedStore, short_tmp_path: Path
) -> None:
    (chunk, content), (other, more) = chunked_put(b"k", b"contentmore", 7)[1]
    async with serving(store, short_tmp_path / "node.sock") as node:
        async with node.process() as first, node.process() as second:
            for process in (first, second):
                assert (
                    await process.outcome(LocalStageChunk(1, 5, chunk, content))
                ).ending is Ending.ACKED
            assert (await first.outcome(LocalStageChunk(2, 5, other, more))).ending is Ending.ACKED
            await first.send(LocalEndUpload(5))
            await until(lambda: chunks_kept(store) == 1)
        await until(lambda: chunks_kept(store) == 0)
        assert len(node.driver.machine.large_values.uploads) == 0


async def test_process_with_too_many_uploads_is_disconnected(
    store: GatedStore, short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ipc_server, "LOCAL_UPLOADS_MAX", 1)
    ((chunk, content),) = chunked_put(b"k", b"content", 7)[1]
    async with serving(store, short_tmp_path / "node.sock") as node, node.process() as process:
        assert (await process.outcome(LocalStageChunk(1, 5, chunk, content))).ending is Ending.ACKED
        with pytest.raises((EOFError, trio.BrokenResourceError)):
            await process.outcome(LocalStageChunk(2, 6, chunk, content))
        await until(lambda: chunks_kept(store) == 0)


async def test_node_without_all_chunks_is_not_ready(tmp_path: Path) -> None:
    (operation,), ((chunk, content), *_) = chunked_put(b"k", b"content", 7)
    assert isinstance(operation, Put)
    peer = NodeId(b"p" * 16)
    follower = make_store(tmp_path / "follower", NODE, leader=peer)
    with follower.write() as txn:
        write_alone(txn, (CreateNamespace(NAMESPACE, ACCOUNT, "things"),), 1)
        after = txn.position
    at = moved_version(after, 1)
    row = encode_row(Kind.CHUNKED, operation.value, None, 0, at)
    entry = entry_of(after, at, {version_stamp(at): (NAMESPACE, b"k", row)})
    driver = MemberDriver(follower, QUICK, member_of(NODE), (member_of(peer).mesh_url,))
    driver.dialler = FakeDialler()
    async with running(driver):
        await driver.on_link_up(peer, FakeLink())
        await driver.on_messages(peer, [Digest(position=at, last=at, uncovered=at, term=1), entry])
        await until(lambda: driver.machine.shared.position == at)
        assert readiness(driver, None, {}) == (
            False,
            (
                "the node has not yet received all parts of the large values that its peers had"
                " when it started"
            ),
        )
        assert metrics_of(driver)["kvp2p_node_pending_values"] == 1
        await driver.on_messages(peer, [ChunkPart(chunk, 0, 7, content)])
        await until(lambda: readiness(driver, None, {})[0])
        assert metrics_of(driver)["kvp2p_node_pulled_chunks_total"] == 1
    follower.close()


def has_referenced_chunks(store: GatedStore) -> bool:
    with store.read() as txn:
        return any(True for _ in txn.staged())


async def test_report_waits_only_for_a_moment_and_only_while_a_batch_is_written(
    store: GatedStore, short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving(store, short_tmp_path / "node.sock") as node:
        shared = node.driver.machine.shared
        node.server.report(True, "")
        node.driver.has_news = True
        with monkeypatch.context() as patch:
            patch.setattr(type(shared), "batches_in_flight", lambda _: 0)
            assert node.server.is_report_due()
            patch.setattr(type(shared), "batches_in_flight", lambda _: 1)
            assert not node.server.is_report_due()
            patch.setattr(node.server, "_reported_ns", shared.now.mono_ns - 20_000_000)
            assert node.server.is_report_due()


@pytest.mark.parametrize("is_ready", [True, False])
async def test_steps_of_a_write_cause_a_report_only_while_something_is_wrong(
    store: GatedStore, short_tmp_path: Path, is_ready: bool
) -> None:
    async with serving(store, short_tmp_path / "node.sock") as node:
        await until(lambda: not node.driver.machine.shared.batches_in_flight())
        node.server.report(is_ready, "")
        assert node.server.is_report_due() is not is_ready
        node.driver.end_upload(1)
        node.driver.on_events_handled = lambda: None
        node.driver.handle_events()
        assert node.driver.has_news
