"""Admin commands about the leader over the unix socket, and what the node says about writes."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from kvp2p.core.data.operations import Acknowledge, Ending, Operation, Outcome
from kvp2p.core.ids import NodeId
from kvp2p.runtime.ipc.messages import (
    LocalForceLeader,
    LocalMoveLeader,
    ReadinessReport,
    SubmitWrite,
)
from kvp2p.server.node.status import readiness, status_document
from tests.server.node.fake_mesh import GatedStore, a_put, identity_of, in_ms, make_store
from tests.server.node.local_node import NODE, metrics_of, serving


@pytest.fixture
def store(tmp_path: Path) -> Iterator[GatedStore]:
    made = make_store(tmp_path / "store", NODE, leader=NODE)
    yield made
    made.close()


async def test_leader_answers_admin_commands_to_move_and_to_force(
    store: GatedStore, short_tmp_path: Path
) -> None:
    async with serving(store, short_tmp_path / "node.sock") as node, node.process() as process:
        assert (await process.outcome(LocalMoveLeader(1, NODE))).ending is Ending.ACKED
        assert (await process.outcome(LocalForceLeader(2))).ending is Ending.ACKED
        refused = await process.outcome(LocalMoveLeader(3, NodeId(b"s" * 16)))
        assert (refused.ending, "is not a member" in refused.message) == (Ending.REFUSED, True)
        counters = metrics_of(node.driver)
        assert [counters[f"kvp2p_node_{name}"] for name in ("leads", "takes_writes")] == [1, 1]
        assert counters["kvp2p_node_terms_led_total"] >= 1
        assert counters["kvp2p_node_term"] >= 1


async def test_acknowledgement_and_tokens_of_a_write_reach_the_machine(
    store: GatedStore, short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    wanted: list[object] = []

    async def write(
        _operations: tuple[Operation, ...],
        _deadline_ns: int,
        callback: Callable[[Outcome], None],
        *options: object,
    ) -> None:  # async is required by MemberDriver
        wanted.extend(options)
        callback(Outcome(Ending.ACKED))

    async with serving(store, short_tmp_path / "node.sock") as node, node.process() as process:
        monkeypatch.setattr(node.driver, "write", write)
        options = (Acknowledge.ALL, (bytes(32),))
        await process.outcome(SubmitWrite(1, in_ms(5_000), a_put(b"k"), *options))
    assert wanted == list(options)


async def test_removed_node_says_everywhere_that_it_was_removed(
    store: GatedStore, short_tmp_path: Path
) -> None:
    async with serving(store, short_tmp_path / "node.sock") as node, node.process() as process:
        status = status_document(node.driver, identity_of(NODE), None, {})
        assert (status.takes_writes, status.write_refusal) == (True, "")
        node.driver.machine.members.leave()
        node.driver.on_events_handled()
        said = await process.receive()
        assert isinstance(said, ReadinessReport)
        assert not said.ready
        assert said.reason == said.write_refusal
        assert "an operator has removed this node" in said.reason
        assert readiness(node.driver, None, {}) == (False, said.reason)
        status = status_document(node.driver, identity_of(NODE), None, {})
        assert (status.takes_writes, status.ready_reason) == (False, said.reason)
        refused = await process.outcome(SubmitWrite(1, in_ms(5_000), a_put(b"k")))
        assert (refused.ending, refused.message.startswith(said.reason)) == (Ending.REFUSED, True)
