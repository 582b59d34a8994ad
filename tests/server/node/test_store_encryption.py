"""What a running node says about the encryption of its store."""

import secrets
from pathlib import Path

import pytest
import trio

from kvp2p.runtime.config import edit_settings
from kvp2p.schema.admin_documents import EncryptionStatus
from kvp2p.server.node import process
from kvp2p.server.node.process import StoreEncryption
from kvp2p.server.offline.data_directory import create_cluster
from kvp2p.server.offline.encrypt_node import encrypt_node
from kvp2p.store.encryption import master_key
from kvp2p.store.lmdb_store import LmdbStore


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    return create_cluster(tmp_path / "n1", "n1", {"data_port": 20_001}).directory


def test_plain_store_with_a_master_key_is_a_problem(directory: Path) -> None:
    with LmdbStore.open(directory / "store") as store:
        assert StoreEncryption(store).status() == EncryptionStatus(
            is_encrypted=False,
            bytes_left=0,
            problem="",
        )
        edit_settings(directory / "kvp2p.toml", {"master_key": "file:missing.key"})
        problem = StoreEncryption(store).status().problem
        assert "the store is not encrypted; run `kvp2p encrypt`" in problem


async def test_lost_master_key_is_noticed_by_a_thread_and_not_by_the_event_loop(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    key = directory / "master.key"
    key.touch(mode=0o600)
    key.write_text(secrets.token_hex(32))
    encrypt_node(directory, "file:master.key")
    with LmdbStore.open(directory / "store") as store:
        encryption = StoreEncryption(store)
        assert encryption.gauges() == {
            "kvp2p_node_store_encrypted": 1,
            "kvp2p_node_encryption_left_bytes": 0,
            "kvp2p_node_master_key_lost": 0,
        }
        key.unlink()
        with monkeypatch.context() as patched:
            patched.setattr(master_key, "_read_file", None)  # a call would fail
            assert encryption.status().problem == ""
        monkeypatch.setattr(process, "CHECK_SECONDS", 0.01)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(encryption.run)
            while not encryption.problem:  # noqa: ASYNC110  there is no event to wait for
                await trio.sleep(0.01)
            nursery.cancel_scope.cancel()
        assert "could not start again: the master key file" in encryption.status().problem
        assert encryption.gauges()["kvp2p_node_master_key_lost"] == 1
