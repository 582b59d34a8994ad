"""The cluster of a soak: it has an archive, a bucket and a site, and keeps nothing for long.

Decides: the retentions. With the defaults, the disks would grow for a month. With these, the bucket
is the last to level off, after five minutes. The deltas that an edge keeps have no setting: they
grow to 4 MiB, which takes some 5 000 writes.
"""

from contextlib import suppress
from pathlib import Path
from typing import Final

from kvp2p.core.limits import (
    ARCHIVE_RETENTION_SECONDS_MIN,
    BUCKET_KEEP_SECONDS_MIN,
    BUCKET_THRESHOLD_BYTES_MIN,
)
from scripts.programs.cluster.archive import KEY_FILE, start_archive
from scripts.programs.cluster.bucket import set_storage
from scripts.programs.cluster.cluster import Cluster

NAMESPACE: Final = "soak"
OBJECTS: Final = "objects"  # the namespace whose values are in the bucket
BRIEF_PREFIX: Final = "brief-"  # of the titles of namespaces that are deleted at once
ARCHIVE, BUCKET = "archive", "bucket"  # folders in the directory of the cluster
_SITE: Final = "shop"
_AUDIT_FILE: Final = "audit.log"
_SETTINGS: Final = {
    "replication.purge_after_ms": 20_000,
    "replication.purge_interval_ms": 2_000,
    "replication.log_age_ms": 30_000,  # also of the history
    "store.cache_bytes_max": 1024 * 1024,  # a fraction of the values in the bucket
    "audit.to": f"file:{_AUDIT_FILE}",
    "audit.keys": "writes",
}


def start_with_short_retentions(directory: Path, members: int, edges: int) -> Cluster:
    """Start a new cluster with its two namespaces. Raises CannotError."""
    cluster = Cluster(members, directory=directory, settings=_SETTINGS)
    cluster.start()
    archive_url = (directory / ARCHIVE).as_uri()
    start_archive(cluster, archive_url)
    with cluster.client() as client:
        client.admin("PUT", "/settings", {"keep_deleted_s": 1})
        archive = {
            "url": archive_url,
            "key": (directory / KEY_FILE).read_text().strip(),
            "retention_s": ARCHIVE_RETENTION_SECONDS_MIN,  # the command accepts only days
            "may_shorten": True,
        }
        client.admin("PUT", "/archive", archive)
        client.create_namespace(NAMESPACE)
        objects = client.create_namespace(OBJECTS)
    bucket_url = (directory / BUCKET).as_uri()
    cluster.run_json("bucket", "set", bucket_url, "--keep", f"{BUCKET_KEEP_SECONDS_MIN}s")
    set_storage(cluster, objects.id, "bucket", BUCKET_THRESHOLD_BYTES_MIN)
    patterns = (NAMESPACE, OBJECTS, f"{BRIEF_PREFIX}*")
    for _ in range(edges):
        cluster.add_edge(write=patterns, queue=[NAMESPACE], site=_SITE)
    return cluster


def rotate_audit_logs(cluster: Cluster) -> None:
    """Keep one earlier audit log of each node, as logrotate would. A node removes none itself."""
    for node in cluster.nodes:
        with suppress(FileNotFoundError):  # it has logged nothing since the last time
            (node.directory / _AUDIT_FILE).replace(node.directory / f"{_AUDIT_FILE}.1")
