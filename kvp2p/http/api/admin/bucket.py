"""The bucket of the cluster, and where each namespace stores its values: routes, status, metrics.

Decides: which buckets `bucket set` accepts. Only an admin of the cluster chooses the storage of a
namespace, because the operator pays for the bucket.
Keeps true
* A bucket is set only after this member has listed, written, read and deleted an object.
* Once a namespace has used the bucket, a new URL must have a copy of its *marker*, an empty object.
  Each URL gets a new marker, so a copy from before the last change does not count.
* The bucket and the archive never share a prefix. Operators delete an archive by its prefix.
"""

import secrets
from functools import partial
from typing import Final

from msgspec import structs
from starlette.requests import Request

from kvp2p.core.archive.objects import SNAPSHOTS, epoch_folders
from kvp2p.core.bucket.promised_times import change_bucket
from kvp2p.core.data import system_rows
from kvp2p.core.data.bucket_row import MARKER_PREFIX, BucketRow, epoch_folder
from kvp2p.core.data.operations import Operation
from kvp2p.core.data.provenance import Provenance
from kvp2p.core.data.row import row_body, row_version
from kvp2p.core.data.system_rows import Permission, StoredNamespace
from kvp2p.core.errors import ArchiveError, BucketError, RequestError
from kvp2p.core.ids import ID_BYTES, SYSTEM_NAMESPACE, NamespaceId, Version
from kvp2p.core.limits import BUCKET_THRESHOLD_BYTES_DEFAULT
from kvp2p.core.state.archive_backlog import archive_of
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.core.state.system_state import bucket_of, bucket_progress_of
from kvp2p.http.api.admin.archive import require_apart, run_probe, write_rows
from kvp2p.http.api.admin.bodies import read_request
from kvp2p.http.api.admin.cluster import parse_hex
from kvp2p.http.api.admin.permissions import ClusterPermissions
from kvp2p.http.api.guard import guarded
from kvp2p.runtime.ipc.member_client import MemberClient
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.runtime.objects.bucket_urls import checked_url, create_directory
from kvp2p.schema.admin_documents import BucketStatus, NamespaceStorage
from kvp2p.schema.admin_requests import BucketRequest, StorageRequest
from kvp2p.schema.routes.admin_json import BucketJson
from kvp2p.store.reads.replica import Replica

_NO_BUCKET: Final = "the cluster has no bucket; set one with `kvp2p bucket set URL`"


class AdminBucket:
    """The routes /admin/v1/bucket and /admin/v1/namespaces/{id}/storage."""

    def __init__(self, permissions: ClusterPermissions, node: NodeClient) -> None:
        self._permissions = permissions
        self._replica = permissions.replica
        self._node = node

    async def show(self, request: Request) -> BucketJson:  # async is required by Endpoints
        """Return the status of the bucket."""
        return BucketJson(bucket_status(self._replica))

    async def change(self, request: Request) -> BucketJson:
        """Set the bucket, or change how long unused objects stay. Return its status."""
        lineage = self._permissions.require(request, Permission.ADMIN).lineage
        asked = await read_request(request, BucketRequest)
        await self._node.read_index()
        with self._replica.view() as view:
            probed = bucket_of(view.transaction) or BucketRow("")

        def changed(txn: ReadTransaction) -> list[Operation]:
            bucket = bucket_of(txn) or BucketRow("")
            archive = archive_of(txn)
            require_apart(url, archive.url if archive else None)
            if (bucket.marker, bucket.is_used) != (probed.marker, probed.is_used):
                raise ArchiveError("another request has changed the bucket meanwhile; try again")
            keep_s = asked.keep_s or bucket.keep_s
            provenance = bucket.provenance.changed(lineage) if bucket.url else Provenance(lineage)
            bucket = structs.replace(
                bucket, url=url, marker=marker, keep_s=keep_s, provenance=provenance
            )
            return change_bucket(txn, bucket, may_shorten=asked.may_shorten)

        try:
            url = guarded(request).subject = checked_url(asked.url)
            marker = probed.marker if url == probed.url else MARKER_PREFIX + secrets.token_hex(8)
            with self._replica.view() as view:
                changed(view.transaction)  # refuse before a request reaches the bucket
            await run_probe(partial(_probe, url, marker, probed))
            await write_rows(request, self._replica, self._node, changed)
        except ArchiveError as error:
            raise RequestError("bad_bucket", str(error)) from error
        # Wait for the bucket process now. Otherwise its start would use up a write's deadline.
        if isinstance(self._node, MemberClient):
            await self._node.wait_for_bucket_process()
        return BucketJson(bucket_status(self._replica))

    async def change_storage(self, request: Request) -> NamespaceStorage:
        """Choose where a namespace stores its values. The leader then moves them."""
        text = request.path_params["namespace_id"]
        namespace = NamespaceId(parse_hex(text, ID_BYTES, "namespace id"))
        guarded(request).namespace = namespace.hex()
        asked = await read_request(request, StorageRequest)
        if asked.threshold_bytes and asked.storage == "local":
            raise RequestError("bad_request", "only the storage `bucket` has `threshold_bytes`")
        guarded(request).subject = asked.storage

        def used(txn: ReadTransaction) -> list[Operation]:
            if (bucket := bucket_of(txn)) is None:
                raise RequestError("bad_bucket", _NO_BUCKET)
            return change_bucket(txn, structs.replace(bucket, is_used=True))

        def changed(txn: ReadTransaction) -> list[Operation]:
            found, version = _namespace(txn, namespace)
            return [system_rows.namespace_put(_with_storage(txn, found, asked), version)]

        await self._node.read_index()  # this node may lack the namespace, or the bucket
        with self._replica.view() as view:
            found = _namespace(view.transaction, namespace)[0]
            bucket = bucket_of(view.transaction)
            wanted = _with_storage(view.transaction, found, asked)
        if wanted.bucket_threshold and not (bucket and bucket.is_used):
            await write_rows(request, self._replica, self._node, used)
        if wanted != found:  # an unchanged row would restart a running move
            await write_rows(request, self._replica, self._node, changed)
        return _storage(wanted)


def _namespace(txn: ReadTransaction, namespace: NamespaceId) -> tuple[StoredNamespace, Version]:
    key = system_rows.namespace_key(namespace)
    row = txn.row(SYSTEM_NAMESPACE, key)
    if not system_rows.shows_namespace(row):
        raise RequestError("namespace_not_found", f"there is no namespace {namespace.hex()}")
    return system_rows.decode_namespace(key, row_body(row)), row_version(row)


def _with_storage(
    txn: ReadTransaction, found: StoredNamespace, asked: StorageRequest
) -> StoredNamespace:
    """Return the namespace with the requested storage. Mark it as moving, even without a change."""
    if found.has_flags and asked.storage != "local":
        raise RequestError("bad_namespace", "a namespace of flags cannot be in the bucket")
    if asked.storage == "local":
        return structs.replace(found, bucket_threshold=0, is_moving=bucket_of(txn) is not None)
    threshold = asked.threshold_bytes or found.bucket_threshold or BUCKET_THRESHOLD_BYTES_DEFAULT
    return structs.replace(found, bucket_threshold=threshold, is_moving=True)


def _probe(url: str, marker: str, present: BucketRow) -> None:
    """Store a marker at a URL. Raise ArchiveError unless the cluster can keep its values there."""
    from kvp2p.runtime.objects.object_store import ObjectStoreBucket, repeated

    # Never create the directory of a used bucket: it may be missing because it is not mounted.
    if not present.is_used:
        create_directory(url)
    bucket = ObjectStoreBucket(url)
    listing = repeated(partial(bucket.list, ""))
    for folder in epoch_folders(listing):
        if folder + SNAPSHOTS in bucket.list(folder).folders:
            raise BucketError(f"{url} has an archive. Choose another prefix for the values")
    if present.is_used and present.marker not in listing.sizes:
        raise BucketError(
            f"{url} lacks the object {present.marker}, so it may also lack the values of this "
            f"cluster. First copy all objects from {present.url}. If they are lost, or you need "
            "none of them, create an empty object of that name"
        )
    bucket.probe()
    bucket.put(marker, b"")


def _storage(namespace: StoredNamespace) -> NamespaceStorage:
    return NamespaceStorage(
        id=namespace.namespace.hex(),
        title=namespace.title,
        storage="bucket" if namespace.bucket_threshold else "local",
        threshold_bytes=namespace.bucket_threshold,
        is_moving=namespace.is_moving,
    )


def bucket_status(replica: Replica) -> BucketStatus | None:
    """Return the status of the bucket as this member knows it, or None if there is none."""
    with replica.view() as view:
        txn = view.transaction
        if (bucket := bucket_of(txn)) is None:
            return None
        folder = epoch_folder(txn.identity.cluster, txn.epoch.id)
        progress = bucket_progress_of(txn, bucket)
    return BucketStatus(
        url=bucket.url,
        folder=folder,
        keep_s=bucket.keep_s,
        is_copying=bucket.is_used and not progress.is_copied,
        copied_objects=progress.copied_objects,
        moved_values=progress.moved_values,
        moved_bytes=progress.moved_bytes,
        swept_ms=progress.swept_ms,
        objects=progress.objects,
        stored_bytes=progress.stored_bytes,
        unused_objects=progress.unused_objects,
        unused_bytes=progress.unused_bytes,
        problem=progress.problem,
        namespaces=[
            _storage(namespace)
            for namespace in replica.namespaces()
            if namespace.bucket_threshold or namespace.is_moving
        ],
    )


def bucket_samples(replica: Replica) -> dict[str, float]:
    """Return the metrics of the row `bucket`. All are 0 without one."""
    status = bucket_status(replica) or BucketStatus()
    return {
        "kvp2p_bucket_enabled": int(bool(status.url)),
        "kvp2p_bucket_failing": int(bool(status.problem)),
        "kvp2p_bucket_copying": int(status.is_copying),
        "kvp2p_bucket_moving_namespaces": sum(
            namespace.is_moving for namespace in status.namespaces
        ),
        "kvp2p_bucket_last_sweep_timestamp_seconds": status.swept_ms / 1_000,
        "kvp2p_bucket_objects": status.objects,
        "kvp2p_bucket_stored_bytes": status.stored_bytes,
        "kvp2p_bucket_unused_objects": status.unused_objects,
        "kvp2p_bucket_unused_bytes": status.unused_bytes,
    }
