"""Write tracing: while a program asks for it, a node records when a write reaches each step."""

import json
from pathlib import Path

from kvp2p.core.data.messages import Digest, ForwardOutcome
from kvp2p.core.data.operations import Ending, Outcome
from kvp2p.core.ids import NodeId
from kvp2p.core.limits import LOCAL_MESSAGE_BYTES_MAX, SPAN_MARKS_MAX
from kvp2p.core.member.events import Received, Write
from kvp2p.net.clocks import WallClock
from kvp2p.server.node.write_tracing import WriteTracer
from tests.server.node.fake_mesh import (
    a_put,
    fake_mesh,
    in_ms,
    make_namespace,
    make_store,
    state_of,
    write,
)
from tests.waiting import until

A, B = NodeId(b"a" * 16), NodeId(b"b" * 16)
UINT64_MAX = 2**64 - 1


async def test_forwarded_write_leaves_a_mark_at_each_step(tmp_path: Path) -> None:
    stores = [make_store(tmp_path / "a", A, leader=A), make_store(tmp_path / "b", B, leader=A)]
    async with fake_mesh() as mesh:
        leader = await mesh.start(stores[0], A)
        via = await mesh.start(stores[1], B, A)
        await until(lambda: leader.leads)
        await make_namespace(leader.driver)
        await until(
            lambda: (
                via.driver.machine.takes_writes and state_of(via.store) == state_of(leader.store)
            )
        )
        tracer = [WriteTracer(leader.driver), WriteTracer(via.driver)]
        assert [node_tracer.take() for node_tracer in tracer] == [{"marks": [], "lost": 0}] * 2
        deadline_ns = in_ms(5_000)
        outcomes: list[Outcome] = []
        await via.driver.write(a_put(b"k"), deadline_ns, outcomes.append)
        await until(lambda: bool(outcomes))
        version = outcomes[0].version
        assert version is not None
        at_leader, at_via = (
            {mark[0]: mark for mark in node_tracer.take()["marks"]} for node_tracer in tracer
        )
    for store in stores:
        store.close()
    request = at_via["write"][2]
    assert at_via["write"][3] == deadline_ns
    assert at_leader["forward"][2:] == (B.hex(), request)
    steps = (at_leader["judged"], at_leader["stored"], at_via["entry"], at_via["stored"])
    assert {mark[2] for mark in steps} == {version.hex()}
    assert at_via["outcome"][2] == request
    assert at_via["reply"][2:] == (request, version.hex())
    to_leader = [
        at_via["write"][1],
        at_leader["forward"][1],
        at_leader["judged"][3],
        at_leader["judged"][1],
        at_leader["stored"][3],
        at_leader["stored"][1],
    ]
    reply_path = [*to_leader, at_via["outcome"][1], at_via["reply"][1]]
    entry_path = [*to_leader, at_via["entry"][1], at_via["stored"][3], at_via["stored"][1]]
    assert reply_path == sorted(reply_path)
    assert entry_path == sorted(entry_path)
    # The client gets its reply only after this replica has stored the write.
    assert at_via["stored"][1] <= at_via["reply"][1]


async def test_tracing_stops_when_no_program_requests_the_marks(tmp_path: Path) -> None:
    store = make_store(tmp_path / "store", A, leader=A)
    async with fake_mesh() as mesh:
        driver = (await mesh.start(store, A)).driver
        await make_namespace(driver)
        tracer, machine = WriteTracer(driver), driver.machine
        tracer.take()
        tracer.take()
        await write(driver, a_put(b"k"))
        assert driver.machine is not machine
        assert tracer.take()["marks"]
        tracer._until_ns = 0
        await write(driver, a_put(b"k"))
        assert driver.machine is machine
        assert tracer.take() == {"marks": [], "lost": 0}
    store.close()


async def test_age_of_a_digest_uses_the_shifted_wall_clock(tmp_path: Path) -> None:
    store = make_store(tmp_path / "store", A, leader=A)
    async with fake_mesh() as mesh:
        driver = (await mesh.start(store, A)).driver
        driver.wall_clock = WallClock(-3_600_000)
        tracer = WriteTracer(driver)
        tracer.take()
        made_ms = driver.wall_clock.now_ms() - 40
        digest = Digest(wall_ms=made_ms)
        tracer.record(Received(B, digest), [], 5)
        (mark,) = [mark for mark in tracer.take()["marks"] if mark[0] == "digest"]
    store.close()
    assert mark[:3] == ("digest", 5, B.hex())
    assert 40 <= mark[3] < 10_000


async def test_number_of_marks_is_limited_and_lost_ones_are_counted(tmp_path: Path) -> None:
    store = make_store(tmp_path / "store", A, leader=A)
    async with fake_mesh() as mesh:
        tracer = WriteTracer((await mesh.start(store, A)).driver)
        tracer.take()
        for _ in range(SPAN_MARKS_MAX // 2):
            tracer._add("forward", UINT64_MAX, A.hex(), UINT64_MAX)
            tracer._add("stored", UINT64_MAX, "f" * 40, UINT64_MAX)
        tracer.record(Write(7, a_put(b"k"), UINT64_MAX), [], 5)
        tracer.record(Received(B, ForwardOutcome(7, Outcome(Ending.ACKED))), [], 6)
        document = tracer.take()
    store.close()
    assert document["lost"] == 2
    assert document["marks"][-2:] == [("write", 5, 7, UINT64_MAX), ("outcome", 6, 7)]
    assert len(json.dumps(document)) < LOCAL_MESSAGE_BYTES_MAX - 100
