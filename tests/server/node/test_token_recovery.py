"""Recovering a lost admin token over the unix socket, and the leadership in the audit log."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from kvp2p.core.data.messages import Digest
from kvp2p.core.data.operations import Ending, Outcome
from kvp2p.core.data.row import ROW_HEAD_BYTES, is_value
from kvp2p.core.data.system_rows import Permission, decode_token, hash_token, token_key
from kvp2p.core.ids import NodeId
from kvp2p.core.state.store_port import system_rows_under
from kvp2p.runtime.audit.audit_log import AuditLog
from kvp2p.runtime.audit.settings import AuditSettings
from kvp2p.runtime.ipc.messages import RecoverToken
from kvp2p.server.node.main import LeadershipRecord
from kvp2p.server.node.status import audit_log_problem
from kvp2p.server.node.token_recovery import TokenRecovery
from tests.runtime.audit.logs import lines_of, opened
from tests.server.node.fake_mesh import FakeLink, GatedStore, identity_of, make_store
from tests.server.node.local_node import NODE, serving
from tests.waiting import until, wait_until

OTHER = NodeId(b"o" * 16)
HASH = hash_token("kv_new")


@pytest.fixture
def store(tmp_path: Path) -> Iterator[GatedStore]:
    made = make_store(tmp_path / "store", NODE, leader=NODE)
    yield made
    made.close()


def stored_tokens(store: GatedStore) -> dict[bytes, bytes]:
    with store.read() as txn:
        return {
            key: bytes(row[ROW_HEAD_BYTES:])
            for key, row in system_rows_under(txn, token_key(HASH))
            if is_value(row)
        }


async def test_leader_creates_an_admin_token_and_revokes_it_again(
    store: GatedStore, short_tmp_path: Path
) -> None:
    async with serving(store, short_tmp_path / "node.sock") as node, node.process() as process:
        assert (await process.outcome(RecoverToken(1, HASH))).ending is Ending.ACKED
        ((key, value),) = stored_tokens(store).items()
        token = decode_token(key, value)
        assert token.allows(Permission.ADMIN, None, identity_of(NODE).account)
        assert (await process.outcome(RecoverToken(2, HASH))).code == "precondition_failed"
        undone = await process.outcome(RecoverToken(3, HASH, is_undone=True))
        assert undone.ending is Ending.ACKED
        assert stored_tokens(store) == {}
    lines = lines_of(short_tmp_path / "audit.log")
    assert [(line["operation"], line["outcome"]) for line in lines] == [
        ("token.recover", "done"),
        ("token.recover", "refused"),
        ("token.revoke", "done"),
    ]
    assert {line["subject"] for line in lines} == {token.token_id}


async def test_no_token_is_created_if_the_log_must_have_it_and_cannot_be_written(
    store: GatedStore, short_tmp_path: Path
) -> None:
    outcomes: list[Outcome] = []
    with opened(short_tmp_path, to="file:/dev/full", when_full="stop_writes") as log:
        wait_until(lambda: log._failure)
        async with serving(store, short_tmp_path / "node.sock") as node:
            recovery = TokenRecovery(node.driver, identity_of(NODE), log)
            await recovery.handle(RecoverToken(1, HASH), outcomes.append)
    assert [outcome.code for outcome in outcomes] == ["audit_log_unavailable"]
    assert stored_tokens(store) == {}


async def test_node_that_does_not_lead_creates_no_token(
    tmp_path: Path, short_tmp_path: Path
) -> None:
    follower = make_store(tmp_path / "follower", NODE, leader=OTHER)
    path = short_tmp_path / "node.sock"
    async with serving(follower, path, has_namespace=False) as node, node.process() as process:
        outcome = await process.outcome(RecoverToken(1, HASH))
        assert (outcome.ending, outcome.code) == (Ending.REFUSED, "not_leader")
        assert "knows no leader" in outcome.message
        await node.driver.on_link_up(OTHER, FakeLink())
        await node.driver.on_messages(OTHER, [Digest(term=1, leader=OTHER, serves=True)])
        await until(lambda: node.driver.machine.takes_writes)
        outcome = await process.outcome(RecoverToken(2, HASH))
        assert outcome.message.endswith(f"does not lead; {OTHER.hex()} does")
    assert stored_tokens(follower) == {}
    follower.close()
    lines = lines_of(short_tmp_path / "audit.log")
    assert [(line["operation"], line["outcome"]) for line in lines] == [
        ("token.recover", "refused")
    ] * 2


async def test_log_says_when_a_node_leads(store: GatedStore, short_tmp_path: Path) -> None:
    with opened(short_tmp_path) as log:
        async with serving(store, short_tmp_path / "node.sock") as node:
            record = LeadershipRecord(node.driver, log)
            for _ in range(3):
                record.update()
            record.end()
            record.end()
    lines = lines_of(short_tmp_path / "audit.log")
    assert [line["operation"] for line in lines] == ["leader.begin", "leader.end"]
    assert {line["subject"] for line in lines} == {"term 2"}


def test_status_explains_a_log_that_cannot_be_written(tmp_path: Path) -> None:
    samples = AuditLog(AuditSettings(), tmp_path, "n1").samples()
    assert audit_log_problem(samples) == ""
    samples["kvp2p_audit_failing_processes"] = 1
    assert audit_log_problem(samples).startswith("1 process of this node cannot write")
    samples["kvp2p_audit_dropped_lines_total"] = 7
    assert audit_log_problem(samples).endswith(". 7 lines of the audit log were dropped")
