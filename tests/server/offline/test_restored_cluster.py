"""What a restored cluster keeps of the original, and what it replaces."""

from pathlib import Path

import pytest

from kvp2p.core.data import system_rows
from kvp2p.core.data.admission import (
    ADMITTED_PREFIX,
    JOIN_PREFIX,
    admission,
    admitted_key,
    join_token_creation,
)
from kvp2p.core.data.edges import SIGNING_KEY, SigningRow, decode_row_value
from kvp2p.core.data.operations import Ending, Put
from kvp2p.core.data.row import ROW_HEAD_BYTES, is_value
from kvp2p.core.data.system_rows import ClusterSettings
from kvp2p.core.data.voters import VoterId
from kvp2p.core.edges.signatures import newest_key
from kvp2p.core.errors import StoreCorrupt
from kvp2p.core.ids import SYSTEM_NAMESPACE, NodeId
from kvp2p.core.limits import MEMBERS_MAX
from kvp2p.core.state.apply import summarize, write_alone
from kvp2p.core.state.store_port import ReadTransaction, system_rows_under
from kvp2p.core.state.system_state import occasion_for_new_signing_key
from kvp2p.server.offline.data_directory import create_cluster
from kvp2p.server.offline.restored_cluster import found_restored_cluster
from kvp2p.store.lmdb_store import LmdbStore
from tests.server.offline.restored_copy import restored_copy


def keys_under(txn: ReadTransaction, prefix: bytes) -> list[bytes]:
    return [key for key, row in system_rows_under(txn, prefix) if is_value(row)]


def test_restored_cluster_has_no_member_and_no_join_token_of_a_full_original(
    tmp_path: Path,
) -> None:
    created = create_cluster(tmp_path / "n1", "n1")
    others = [NodeId(bytes([number]) * 16) for number in range(1, MEMBERS_MAX)]
    settings = ClusterSettings(voters=tuple(others[:3]), replace_after_s=77)
    writes = [
        *(admission(other, b"key") for other in others),
        Put(SYSTEM_NAMESPACE, system_rows.removed_key(NodeId(b"r" * 16)), b"{}"),
        Put(SYSTEM_NAMESPACE, system_rows.SETTINGS_KEY, system_rows.encode_settings(settings)),
        join_token_creation(b"secret"),
    ]
    with LmdbStore.open(created.directory / "store") as store, store.write() as txn:
        assert write_alone(txn, writes, 2**42).ending is Ending.ACKED  # its clock was far ahead
        position, tokens = txn.position, keys_under(txn, system_rows.TOKEN_PREFIX)
    restored_copy(created.directory, tmp_path / "r1", {})
    with LmdbStore.open(tmp_path / "r1" / "store") as store, store.read() as txn:
        summary, node = summarize(txn), txn.identity.node
        assert keys_under(txn, ADMITTED_PREFIX) == [admitted_key(node)]
        assert keys_under(txn, JOIN_PREFIX) == []
        assert keys_under(txn, system_rows.TOKEN_PREFIX) == tokens
        assert occasion_for_new_signing_key(txn) is None
    assert summary.voters.voter_ids() == {VoterId(node, summary.disk)}
    assert (summary.settings, summary.removed) == (ClusterSettings(replace_after_s=77), frozenset())
    assert summary.state.epoch.forks == (position,)
    assert summary.state.log_start > position  # even an edge at the fork takes a snapshot


def test_each_restore_has_new_keys_and_withholds_their_succession(tmp_path: Path) -> None:
    cluster = create_cluster(tmp_path / "first", "n1").cluster_id
    restored_copy(tmp_path / "first", tmp_path / "second", {})
    restored_copy(tmp_path / "second", tmp_path / "third", {})
    cluster_keys = set()
    epochs = set()
    rows = []
    for name in ("first", "second", "third"):
        with LmdbStore.open(tmp_path / name / "store") as store, store.read() as txn:
            signing = decode_row_value(txn.row(SYSTEM_NAMESPACE, SIGNING_KEY), SigningRow)
            assert signing is not None
            assert txn.credentials is not None
            cluster_keys.add(txn.credentials.cluster_key)
            epochs.add(txn.epoch.id)
            rows.append(signing)
    assert len(cluster_keys) == len(epochs) == 3
    for known in (rows[0].keys[-1], rows[1].keys[-1]):
        assert newest_key(cluster, known, rows[2].sent_keys) == known
        assert newest_key(cluster, known, rows[2].keys) == rows[2].keys[-1] != known


def test_further_writes_get_the_new_cluster_key_and_a_wrong_old_key_is_rejected(
    tmp_path: Path,
) -> None:
    def more(key: bytes) -> list[Put]:
        return [Put(SYSTEM_NAMESPACE, b"sealed", key)]

    created = create_cluster(tmp_path / "n1", "n1")
    with LmdbStore.open(created.directory / "store") as store, store.write() as txn:
        assert txn.credentials is not None
        old_key = txn.credentials.cluster_key
        with pytest.raises(StoreCorrupt, match="another cluster key"):
            found_restored_cluster(txn, bytes(32), ("localhost",), more)
        found_restored_cluster(txn, old_key, ("localhost",), more)
        sealed = (txn.row(SYSTEM_NAMESPACE, b"sealed") or b"")[ROW_HEAD_BYTES:]
        assert sealed == txn.credentials.cluster_key != old_key
