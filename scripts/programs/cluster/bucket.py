"""The bucket of a cluster: chooses where a namespace stores its values, and inspects them."""

import os
from contextlib import suppress
from pathlib import Path

from kvp2p.core.data import system_rows
from kvp2p.core.data.row import ROW_HEAD_BYTES, is_object
from kvp2p.core.errors import KvError
from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.store.reads.cached_values import CACHE_DIRECTORY
from kvp2p.store.reads.replica import Replica
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from scripts.programs.failures import CannotError


def set_storage(
    cluster: Cluster, namespace_id: str, storage: str, threshold_bytes: int | None = None
) -> None:
    """Choose the storage of a namespace, and do not wait for the move. Raises CannotError."""
    document = {"storage": storage, "threshold_bytes": threshold_bytes}
    try:
        with cluster.client() as client:
            client.admin("PUT", f"/namespaces/{namespace_id}/storage", document)
    except KvError as error:
        raise CannotError(str(error)) from error


def stored_namespace(node: Node, namespace: str) -> system_rows.StoredNamespace:
    """Return the row of a namespace in the store of a node."""
    with Replica(node.directory) as replica:
        key = system_rows.namespace_key(replica.resolve(namespace))
        with replica.store.read() as txn:
            row = txn.row(SYSTEM_NAMESPACE, key) or b""
    return system_rows.decode_namespace(key, row[ROW_HEAD_BYTES:])


def object_rows(node: Node, namespace: str) -> dict[bytes, bytes]:
    """Return the rows of a namespace that name objects, by their keys."""
    with Replica(node.directory) as replica:
        found = replica.resolve(namespace)
        with replica.store.read() as txn:
            return {key: row for key, row in txn.rows(found) if is_object(row)}


def cache_files(node: Node) -> list[Path]:
    """Return the files in the cache of a node."""
    return sorted((node.directory / CACHE_DIRECTORY).glob("*"))


def disk_bytes(folder: Path) -> int:
    """Return what a folder or a file takes on the disk.

    All files are listed before the first is measured. So those that count existed at one moment.
    """
    total = 0
    # Unlike `rglob`, `walk` accepts folders that are removed meanwhile.
    inside = [Path(at, name) for at, folders, files in os.walk(folder) for name in folders + files]
    for path in [folder, *inside]:
        with suppress(FileNotFoundError):
            total += 512 * os.lstat(path).st_blocks
    return total
