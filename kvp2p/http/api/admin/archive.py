"""The archive of the cluster: its routes, its status and its metrics.

Decides: which buckets and keys `archive start` accepts.
Keeps true
* An archive starts only after this member has listed, written and read an object. It also deletes
  this object, unless the archive is append-only.
* Status and metrics come from the store. So they show the age even if no member uploads.
* The key of the archive is in no response and in no log.
"""

import time
from collections.abc import Callable
from functools import lru_cache, partial
from typing import Final

import trio
from msgspec import structs
from starlette.requests import Request
from starlette.responses import Response

from kvp2p.core.archive.objects import epoch_folder
from kvp2p.core.archive.uploader import progress_of, waiting_since_ms
from kvp2p.core.bucket.promised_times import change_archive, shortening
from kvp2p.core.data.archive_row import ARCHIVE_KEY, ArchiveRow
from kvp2p.core.data.bucket_row import MARKER_PREFIX
from kvp2p.core.data.operations import Acknowledge, Delete, Operation
from kvp2p.core.data.provenance import Provenance
from kvp2p.core.data.system_rows import Permission
from kvp2p.core.errors import ArchiveError, RequestError
from kvp2p.core.ids import SYSTEM_NAMESPACE, ClusterId, version_ms
from kvp2p.core.limits import ARCHIVE_RETENTION_SECONDS_DEFAULT
from kvp2p.core.state.archive_backlog import archive_of
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.core.state.system_state import bucket_of, uses_bucket
from kvp2p.http.api.admin.bodies import read_request
from kvp2p.http.api.admin.permissions import Handlers
from kvp2p.http.api.guard import guarded, submit_write
from kvp2p.http.api.json_responses import require_acked
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.runtime.objects.bucket_urls import checked_url, create_directory
from kvp2p.schema.admin_documents import ArchiveStatus
from kvp2p.schema.admin_requests import ArchiveRequest
from kvp2p.schema.routes.admin_json import ArchiveJson
from kvp2p.schema.status.wording import format_duration
from kvp2p.store.reads.replica import Replica

_PROBE_SECONDS_MAX: Final = 40.0  # the first PUT to a new SeaweedFS takes 15 s
_ATTEMPTS_MAX: Final = 4  # the uploader changes the row once a second


class AdminArchive(Handlers):
    """The route /admin/v1/archive."""

    async def start(self, request: Request) -> ArchiveJson:
        """Start the archive, or change its retention. Return its status."""
        from kvp2p.runtime.objects.object_store import archive_key_of, sealed_archive_key

        with self._permissions.view(request, Permission.ADMIN) as (view, caller):
            cluster = view.transaction.identity.cluster
            credentials = view.transaction.credentials
        assert credentials is not None, "`kvp2p init` has created them"
        asked = await read_request(request, ArchiveRequest)

        def is_append_only(txn: ReadTransaction) -> bool:
            if asked.is_append_only is None and (archive := archive_of(txn)):
                return archive.is_append_only
            return bool(asked.is_append_only)

        def changed(txn: ReadTransaction) -> list[Operation]:
            archive = archive_of(txn)
            require_apart(url, bucket.url if (bucket := bucket_of(txn)) else None)
            lineage = caller.lineage
            provenance = archive.provenance.changed(lineage) if archive else Provenance(lineage)
            if archive is None:
                sealed = sealed_archive_key(credentials.cluster_key, key)
                archive = ArchiveRow(url, sealed, ARCHIVE_RETENTION_SECONDS_DEFAULT)
            elif archive.url != url or archive_key_of(credentials.cluster_key, archive) != key:
                other = "with another key" if archive.url == url else f"in {archive.url}"
                raise ArchiveError(
                    f"the cluster already has an archive {other}. To replace it, run "
                    "`kvp2p archive stop` first, and use a new prefix"
                )
            retention_s = asked.retention_s or archive.retention_s
            archive = structs.replace(
                archive,
                retention_s=retention_s,
                is_append_only=is_append_only(txn),
                key_place=asked.key_place,
                provenance=provenance,
            )
            return change_archive(txn, archive, may_shorten=asked.may_shorten)

        try:
            url = checked_url(asked.url)
            key = bytes.fromhex(asked.key)
            guarded(request).subject = url
            with self._permissions.replica.view() as view:
                changed(view.transaction)  # refuse before a request reaches the bucket
                is_new = archive_of(view.transaction) is None
                deletes = not is_append_only(view.transaction)
                folder = epoch_folder(cluster, view.transaction.epoch.id)
            folders = await run_probe(partial(_probe, url, key, cluster, deletes=deletes))
            if is_new and deletes and folder in folders and not asked.may_shorten:
                retention_s = asked.retention_s or ARCHIVE_RETENTION_SECONDS_DEFAULT
                raise shortening(
                    f"{url} has an earlier archive of this cluster. Its states are removed for "
                    "good when they are older than the new retention, "
                    f"{format_duration(1_000 * retention_s)}"
                )
            await write_rows(request, self._permissions.replica, self._node, changed)
        except ArchiveError as error:
            raise RequestError("bad_archive", str(error)) from error
        with self._permissions.replica.view() as view:
            return ArchiveJson(archive_status(view.transaction))

    async def stop(self, request: Request) -> Response:
        """Stop the archive. Its objects stay.

        The bucket's `keep_s` stays too, because a restore may still need the old values [B11].
        """
        await write_rows(
            request,
            self._permissions.replica,
            self._node,
            lambda _: [Delete(SYSTEM_NAMESPACE, ARCHIVE_KEY)],
        )
        return Response(status_code=204)


async def write_rows(
    request: Request,
    replica: Replica,
    node: NodeClient,
    make: Callable[[ReadTransaction], list[Operation]],
) -> None:
    """Send the conditional write that `make` returns. Repeat it if a row has changed."""
    for attempts_left in reversed(range(_ATTEMPTS_MAX)):
        with replica.view() as view:
            operations = make(view.transaction)
        outcome = await submit_write(request, node, operations, acknowledge=Acknowledge.MAJORITY)
        if outcome.code != "precondition_failed" or not attempts_left:
            require_acked(outcome)
            return
        await node.read_index()


def require_apart(url: str, other: str | None) -> None:
    """Raise ArchiveError if the URLs of the archive and the bucket overlap. Either may be `url`."""
    if other and (f"{url}/".startswith(f"{other}/") or other.startswith(f"{url}/")):
        raise ArchiveError(
            f"{url} overlaps with {other}. The archive and the values need separate prefixes, such "
            "as s3://bucket/archive and s3://bucket/values"
        )


async def run_probe[T](probe: Callable[[], T]) -> T:
    """Run the check of a bucket in a thread. Raises ArchiveError, also if it takes too long."""
    with trio.move_on_after(_PROBE_SECONDS_MAX):
        return await trio.to_thread.run_sync(probe, abandon_on_cancel=True)
    raise ArchiveError("the bucket answers too slowly. Check the object store, and try again")


def _probe(url: str, key: bytes, cluster: ClusterId, *, deletes: bool) -> list[str]:
    """Return the folders of epochs in a bucket. Raises ArchiveError if it cannot be used."""
    from kvp2p.runtime.objects import object_store
    from kvp2p.runtime.objects.archive_reader import ArchiveReader

    create_directory(url)
    bucket = object_store.ObjectStoreBucket(url)
    reader = ArchiveReader(bucket, key, pauses_s=object_store.PROBE_PAUSES_SECONDS)
    names = object_store.repeated(partial(bucket.list, "")).sizes
    if any(name.startswith(MARKER_PREFIX) for name in names):
        raise ArchiveError(f"{url} has the values of a cluster. Choose another prefix")
    epochs = reader.epochs()
    for folder, (owner, _) in epochs.items():
        if owner != cluster.hex():
            raise ArchiveError(
                f"{url} has the archive of another cluster, {owner}. Choose another prefix. To get "
                "its data back, use `kvp2p restore`"
            )
        reader.check_key(folder)
    bucket.probe(deletes=deletes)
    return list(epochs)


def archive_status(txn: ReadTransaction) -> ArchiveStatus | None:
    """Return the status of the archive as this member knows it, or None if there is none."""
    archive = archive_of(txn)
    if archive is None:
        return None
    progress = progress_of(txn, archive)
    since_ms = waiting_since_ms(txn, progress)
    now_ms = time.time_ns() // 1_000_000
    age_ms = now_ms + txn.clock_offset_ms - since_ms
    if since_ms and age_ms <= 0:  # versions that are ahead of the clock do not show the age
        age_ms = now_ms - _first_seen_ms(progress.gap_since_ms or progress.position)
    names = {member.node.hex(): member.name for member in txn.members}
    return ArchiveStatus(
        url=archive.url,
        epoch=progress.epoch,
        key_place=archive.key_place,
        retention_s=archive.retention_s,
        is_append_only=archive.is_append_only,
        uploader=names.get(archive.uploader, ""),
        earliest_ms=progress.earliest_ms,
        latest_ms=progress.earliest_ms and (progress.gap_since_ms or version_ms(progress.uploaded)),
        needs_snapshot=bool(progress.gap_since_ms),
        gaps=list(progress.gaps),
        age_ms=since_ms and max(1, age_ms),
        position=progress.position,
        data_hash=progress.data_hash,
        stored_bytes=progress.stored_bytes,
        backlog_bytes=txn.backlog_bytes,
        problem=progress.problem,
        uses_bucket=uses_bucket(txn),
    )


@lru_cache(maxsize=1)
def _first_seen_ms(_progress: object) -> int:
    """Return the time at which this process first saw the archive wait at this point.

    The cache keeps returning the time of the first call, until `_progress` changes.
    """
    return time.time_ns() // 1_000_000


def archive_samples(txn: ReadTransaction) -> dict[str, float]:
    """Return the metrics of the archive. All are 0 without one."""
    status = archive_status(txn) or ArchiveStatus()
    return {
        "kvp2p_archive_enabled": int(bool(status.url)),
        "kvp2p_archive_age_seconds": status.age_ms / 1_000,
        "kvp2p_archive_failing": int(bool(status.problem)),
        "kvp2p_archive_earliest_timestamp_seconds": status.earliest_ms / 1_000,
        "kvp2p_archive_gaps": len(status.gaps),
        "kvp2p_archive_stored_bytes": status.stored_bytes,
        "kvp2p_archive_backlog_bytes": status.backlog_bytes,
    }
