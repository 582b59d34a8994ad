"""The texts that `status` and `archive status` print about the archive."""

from collections.abc import Iterator
from typing import Final

from kvp2p.schema.admin_documents import ArchiveStatus
from kvp2p.schema.status.wording import (
    Remark,
    fact,
    fault,
    format_duration,
    format_size,
    format_time,
    warning,
)

AGE_WARNING_MS: Final = 10_000  # longer than another member needs to take over
AGE_FAULT_MS: Final = 60_000  # as in the alert Kvp2pArchiveBehind


def archive_problem(archive: ArchiveStatus) -> str:
    """Return the sentences about an archive that fails or is behind, or "" if it works."""
    age = format_duration(archive.age_ms)
    if archive.problem:
        behind = f", and is {age} behind" if archive.age_ms else ""
        return f"The archive fails{behind}. Reported by {archive.problem}."
    if archive.needs_snapshot:
        what = f"lacks the last {age}" if archive.earliest_ms else "cannot be restored"
        return f"The archive {what} until its snapshot is uploaded."
    if archive.age_ms > AGE_WARNING_MS:
        return (
            f"The archive is {age} behind. The bucket is slow, or the cluster has no leader. See "
            f"the log of {archive.uploader or 'the leader'}."
        )
    return ""


def archive_remark(archive: ArchiveStatus) -> Remark:
    """Return what `kvp2p status` says about the archive."""
    if problem := archive_problem(archive):
        is_fault = archive.problem or archive.age_ms > AGE_FAULT_MS
        return fault(problem) if is_fault else warning(problem)
    age = f"is {format_duration(archive.age_ms)} behind" if archive.age_ms else "is current"
    return fact(f"The archive in {archive.url} {age}.")


def describe_archive(archive: ArchiveStatus) -> Iterator[tuple[str, str]]:
    """Yield the lines of `kvp2p archive status`: a name and a text."""
    yield "archive", f"{archive.url}, epoch {archive.epoch}"
    retention = f"(retention: {format_duration(1_000 * archive.retention_s)})"
    yield "from", f"{format_time(archive.earliest_ms) if archive.earliest_ms else '-'}  {retention}"
    state = "it fails" if archive.problem else "it has all writes"
    age = f"{format_duration(archive.age_ms)} behind" if archive.age_ms else state
    yield "to", f"{format_time(archive.latest_ms)}  ({age})" if archive.latest_ms else "-"
    for before_ms, after_ms in archive.gaps:
        yield "gap", f"between {format_time(before_ms)} and {format_time(after_ms)}"
    grows = "  (append-only: nothing is deleted)" if archive.is_append_only else ""
    yield "size", f"about {format_size(archive.stored_bytes)}{grows}"
    if archive.uses_bucket:
        yield "lacks", "the values that are in the bucket; see `kvp2p bucket status`"
    yield "uploader", archive.uploader or "-"
