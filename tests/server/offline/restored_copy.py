"""A restored cluster without an archive: its rows are copied from a store."""

import secrets
from collections.abc import Mapping
from pathlib import Path

from kvp2p.core.data.messages import SnapshotPart
from kvp2p.core.ids import ID_BYTES, NodeId
from kvp2p.core.state.apply import apply_batch
from kvp2p.core.state.batches import SnapshotBatch
from kvp2p.core.state.store_port import Identity
from kvp2p.server.offline.data_directory import settings_text
from kvp2p.server.offline.restored_cluster import found_restored_cluster
from kvp2p.store.lmdb_store import LmdbStore


def restored_copy(original: Path, directory: Path, settings: Mapping[str, object]) -> None:
    """Create a restored node, named as its directory, with the present rows of another node."""
    directory.mkdir(mode=0o700)
    (directory / "kvp2p.toml").write_text(settings_text(directory.name, settings))
    with LmdbStore.open(original / "store", readonly=True) as source, source.read() as old:
        node = NodeId(secrets.token_bytes(ID_BYTES))
        identity = Identity(old.identity.cluster, old.identity.account, node, directory.name)
        part = SnapshotPart(0, None, None, tuple(old.all_rows()), old.position)
        assert old.credentials is not None
        store = LmdbStore.create(directory / "store", identity, bootstrapped=False)
        with store, store.write() as txn:
            txn.set_epoch(old.epoch)
            apply_batch(txn, SnapshotBatch(part, old.position))
            key = old.credentials.cluster_key
            authority = found_restored_cluster(txn, key, ("127.0.0.1",), lambda _: ())
    (directory / "ca.pem").write_text(authority)
