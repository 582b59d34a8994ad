"""When a member with a store of 0.2.1 migrates, in one process. See also test_outdated_members."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

import trio

from kvp2p.core.ids import NodeId
from kvp2p.runtime.audit.audit_log import AuditLog
from kvp2p.runtime.child_process import ChildProcess, Drain
from kvp2p.runtime.config import CONFIG_FILE, load_config
from kvp2p.server.node.roll_call import MemberRollCall
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.tables.store_format import begin_upgrade
from kvp2p.store.upgrade import format_of, is_outdated_member, upgrade_store
from kvp2p.version import CLUSTER_VERSIONS
from tests.releases import saved_files
from tests.releases.saved_files import MEMBERS


class UnsupervisedProcess(ChildProcess):
    @asynccontextmanager
    async def supervised(self) -> AsyncIterator[Drain]:
        await trio.lowlevel.checkpoint()
        yield Drain()


async def test_member_waits_until_a_voter_that_it_does_not_know_sends_messages(
    short_tmp_path: Path, monkeypatch
) -> None:
    """Its voters were replaced while it was away."""
    saved_files.unpack("0.2.1", short_tmp_path)
    node = short_tmp_path / MEMBERS[1]
    saved_files.move_in(node)
    monkeypatch.chdir(node)
    config = load_config(node / CONFIG_FILE)
    process = UnsupervisedProcess("node", -1, -1)
    with (
        LmdbStore.open(node / "store") as store,
        closing(AuditLog(config.audit, node, "n2")) as audit,
    ):
        roll_call = MemberRollCall(store, config, audit)
        monkeypatch.setattr(roll_call._mesh, "connect", lambda *_: None)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(roll_call.run, process)
            await trio.sleep(0.2)
            assert process.node_heartbeat.awaits_migration
            await roll_call.on_messages(NodeId(b"v" * 16), [])
    assert not process.node_heartbeat.awaits_migration


def test_member_with_an_old_cluster_version_gets_a_format_that_0_3_refuses(tmp_path: Path) -> None:
    """It has joined a migrated cluster, or was restored from its archive."""
    saved_files.unpack("0.2.1", tmp_path)
    with LmdbStore.open(tmp_path / MEMBERS[0] / "store") as store:
        with store.write() as writer:
            begin_upgrade(writer.tables, CLUSTER_VERSIONS.oldest)
        assert not is_outdated_member(store)
        upgrade_store(store)
        assert format_of(store).version == CLUSTER_VERSIONS.newest
