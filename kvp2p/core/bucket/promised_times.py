"""For how long backups and the archive can be restored, and the writes that change these times.

A backup or an archive has only the rows of the values in the bucket, and not their objects. So it
can be restored only while the bucket keeps these objects: for `keep_s` after they became unused.
The date that a backup states follows from this time.

Two rules protect what was promised. `keep_s` is at least the archive's retention, and neither falls
without the operator's consent [B11]. The two settings are in different system rows. So each write
here has conditions on both rows, and two commands at once cannot break the rules. The end of an
archive only deletes its row, and leaves `keep_s` as it is.

In and out: a transaction and the wanted row in; the operations of one write out, or RequestError.
"""

from typing import Final

from msgspec.structs import replace

from kvp2p.core.data.archive_row import ARCHIVE_KEY, ArchiveRow, archive_put
from kvp2p.core.data.bucket_row import BUCKET_KEY, BucketRow, bucket_put
from kvp2p.core.data.operations import Condition, Delete, Operation
from kvp2p.core.data.row import is_value, row_version
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import SYSTEM_NAMESPACE, Version
from kvp2p.core.state.apply import current_ms_of
from kvp2p.core.state.archive_backlog import archive_of
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.core.state.system_state import bucket_of

_DAY_SECONDS: Final = 86_400


def values_kept_until_ms(txn: ReadTransaction, now_ms: int) -> int:
    """Return until when the bucket keeps the objects that a store names, or 0 without any.

    A node that is stopped or cut off names objects that may have been unused ever since.
    """
    bucket = bucket_of(txn)
    if bucket is None or not bucket.is_used:
        return 0
    return min(now_ms, current_ms_of(txn)) + 1_000 * bucket.keep_s


def change_bucket(
    txn: ReadTransaction, bucket: BucketRow, *, may_shorten: bool = False
) -> list[Operation]:
    """Return the write that stores the settings of the bucket."""
    present = bucket_of(txn)
    archive = archive_of(txn)
    bucket = _keeping_for(archive, bucket)
    if present and present.is_used and bucket.keep_s < present.keep_s and not may_shorten:
        raise shortening(
            f"unused objects would stay for {_format_seconds(bucket.keep_s)} instead of "
            f"{_format_seconds(present.keep_s)}. Backups and archives may then lose their "
            "values before the "
            "dates that were promised"
        )
    return _write_both(txn, bucket, archive)


def change_archive(
    txn: ReadTransaction, archive: ArchiveRow, *, may_shorten: bool = False
) -> list[Operation]:
    """Return the write that starts the archive, or stores its new settings."""
    present = archive_of(txn)
    bucket = bucket_of(txn)
    if present and present.is_append_only and not archive.is_append_only and not may_shorten:
        raise shortening(
            "the archive would no longer be append-only. States that are older than "
            f"{_format_seconds(archive.retention_s)} are then removed for good"
        )
    if present and archive.retention_s < present.retention_s and not may_shorten:
        fate = "no longer checked" if archive.is_append_only else "removed for good"
        raise shortening(
            f"the archive would reach back {_format_seconds(archive.retention_s)} instead of "
            f"{_format_seconds(present.retention_s)}. Older states are then {fate}"
        )
    return _write_both(txn, bucket and _keeping_for(archive, bucket), archive)


def shortening(consequence: str) -> RequestError:
    """Return the error for a change that needs consent."""
    return RequestError("shortens_time", consequence)


def _keeping_for(archive: ArchiveRow | None, bucket: BucketRow) -> BucketRow:
    return replace(bucket, keep_s=max(bucket.keep_s, archive.retention_s if archive else 0))


def _write_both(
    txn: ReadTransaction, bucket: BucketRow | None, archive: ArchiveRow | None
) -> list[Operation]:
    # The bucket comes first, so no position has a retention that is longer than its `keep_s`.
    return [
        bucket_put(bucket, _version(txn, BUCKET_KEY)) if bucket else _stays_absent(BUCKET_KEY),
        archive_put(archive, _version(txn, ARCHIVE_KEY)) if archive else _stays_absent(ARCHIVE_KEY),
    ]


def _version(txn: ReadTransaction, key: bytes) -> Version | None:
    row = txn.row(SYSTEM_NAMESPACE, key)
    return row_version(row) if row and is_value(row) else None


def _stays_absent(key: bytes) -> Delete:
    return Delete(SYSTEM_NAMESPACE, key, Condition.ABSENT)


def _format_seconds(seconds: int) -> str:
    return f"{seconds / _DAY_SECONDS:g} days" if seconds > _DAY_SECONDS else f"{seconds} s"
