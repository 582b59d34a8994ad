"""Members of a cluster that does not run."""

from collections.abc import Mapping
from pathlib import Path

from kvp2p.net.join_messages import Welcome
from kvp2p.server.offline.data_directory import Created, NewCluster, _create
from kvp2p.store.lmdb_store import LmdbStore


def member_of(
    first: Created, directory: Path, settings: Mapping[str, object] | None = None
) -> Created:
    """Create a member named as its directory. It knows the keys of the cluster, as after a join,
    but no other node has admitted it.
    """
    with LmdbStore.open(first.directory / "store", readonly=True) as store, store.read() as txn:
        identity, known = txn.identity, txn.credentials
    assert known is not None
    welcome = Welcome(identity.cluster, identity.account, known.cluster_key, known.authority)
    join = {"join": ["wss://127.0.0.1:1"]}
    cluster = NewCluster(lambda _names: welcome, "")
    return _create(directory, directory.name, {**join, **(settings or {})}, cluster)
