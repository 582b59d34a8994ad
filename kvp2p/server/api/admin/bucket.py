"""The bucket of the cluster, and where each namespace stores its values: routes and status.

Decides: which buckets `bucket set` accepts.
Keeps true: a bucket is set only after this member has written, read and deleted an object.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Annotated, Literal

import msgspec
from msgspec import Meta, Struct, structs
from starlette.requests import Request
from starlette.responses import Response

from kvp2p.core.data import system_rows
from kvp2p.core.data.bucket_row import BUCKET_KEY, BucketRow, bucket_put
from kvp2p.core.data.entry import ROW_HEAD_BYTES, is_value, row_version
from kvp2p.core.data.operations import Put
from kvp2p.core.data.system_rows import Permission
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import ID_BYTES, SYSTEM_NAMESPACE, NamespaceId
from kvp2p.core.limits import (
    BUCKET_KEEP_SECONDS_MAX,
    BUCKET_KEEP_SECONDS_MIN,
    BUCKET_THRESHOLD_BYTES_DEFAULT,
    BUCKET_THRESHOLD_BYTES_MAX,
    BUCKET_THRESHOLD_BYTES_MIN,
)
from kvp2p.core.transaction.store_port import ReadTransaction
from kvp2p.core.transaction.system_state import bucket_of
from kvp2p.server.api.admin.archive import write_row
from kvp2p.server.api.admin.cluster import parse_hex
from kvp2p.server.api.admin.permissions import ClusterPermissions
from kvp2p.server.api.json_responses import json_response, read_object
from kvp2p.server.unix_socket.node_client import NodeClient

_Keep = Annotated[int, Meta(ge=BUCKET_KEEP_SECONDS_MIN, le=BUCKET_KEEP_SECONDS_MAX)]
_Threshold = Annotated[int, Meta(ge=BUCKET_THRESHOLD_BYTES_MIN, le=BUCKET_THRESHOLD_BYTES_MAX)]


class _BucketRequest(Struct, forbid_unknown_fields=True):
    url: str
    keep_s: _Keep | None = None


class _StorageRequest(Struct, forbid_unknown_fields=True):
    storage: Literal["local", "bucket"]
    threshold_bytes: _Threshold | None = None


class AdminBucket:
    """The routes /admin/v1/bucket and /admin/v1/namespaces/{id}/storage."""

    def __init__(self, permissions: ClusterPermissions, node: NodeClient) -> None:
        self._permissions = permissions
        self._node = node

    async def change(self, request: Request) -> Response:
        """Set the bucket, or change how long unused objects stay."""
        self._permissions.require(request, Permission.ADMIN)
        asked = msgspec.convert(await read_object(request), _BucketRequest)

        def changed(txn: ReadTransaction) -> Put:
            row, bucket = txn.row(SYSTEM_NAMESPACE, BUCKET_KEY), bucket_of(txn) or BucketRow("")
            bucket = structs.replace(bucket, url=asked.url, keep_s=asked.keep_s or bucket.keep_s)
            return bucket_put(bucket, row_version(row) if row and is_value(row) else None)

        await write_row(request, self._permissions.replica, self._node, changed)
        return json_response({})

    async def change_storage(self, request: Request) -> Response:
        """Choose where a namespace stores its values. The leader then moves them."""
        self._permissions.require(request, Permission.ADMIN)
        text = request.path_params["namespace_id"]
        key = system_rows.namespace_key(NamespaceId(parse_hex(text, ID_BYTES, "namespace id")))
        asked = msgspec.convert(await read_object(request), _StorageRequest)

        def changed(txn: ReadTransaction) -> Put:
            row = txn.row(SYSTEM_NAMESPACE, key)
            if not system_rows.shows_namespace(row):
                raise RequestError("namespace_not_found", f"there is no namespace {text}")
            found = system_rows.decode_namespace(key, row[ROW_HEAD_BYTES:])
            wanted = asked.threshold_bytes or found.bucket_threshold
            threshold = (wanted or BUCKET_THRESHOLD_BYTES_DEFAULT) * (asked.storage == "bucket")
            found = replace(found, bucket_threshold=threshold, is_moving=True)
            return system_rows.namespace_put(found, row_version(row))

        await self._node.read_index()
        await write_row(request, self._permissions.replica, self._node, changed)
        return json_response({})
