"""The texts that `status` and `bucket status` print about the bucket."""

from collections.abc import Iterator

from kvp2p.schema.admin_documents import BucketStatus
from kvp2p.schema.status.wording import (
    Remark,
    counted,
    fact,
    fault,
    format_duration,
    format_size,
    format_time,
    listed,
)


def format_storage(threshold_bytes: int) -> str:
    """Return where a namespace stores its values, such as "bucket above 16 KiB"."""
    return f"bucket above {format_size(threshold_bytes)}" if threshold_bytes else "local"


def format_move(bucket: BucketStatus) -> str:
    """Return how far the present move is."""
    return f"{counted(bucket.moved_values, 'value')} ({format_size(bucket.moved_bytes)}) so far"


def bucket_remarks(bucket: BucketStatus) -> Iterator[Remark]:
    """Yield remarks about the bucket."""
    if bucket.problem:
        yield fault(f"The work on the bucket is stuck: {bucket.problem}.")
    if bucket.is_copying:
        copied = counted(bucket.copied_objects, "object")
        text = f"This epoch still copies the objects that it has inherited: {copied} so far."
        yield fact(f"{text} Keep the folders of earlier epochs in {bucket.url}.")
    if moving := [repr(namespace.title) for namespace in bucket.namespaces if namespace.is_moving]:
        yield fact(f"The values of {listed(moving)} are moving: {format_move(bucket)}.")


def describe_bucket(bucket: BucketStatus) -> Iterator[tuple[str, str]]:
    """Yield the lines of `kvp2p bucket status`: a name and a text."""
    yield "bucket", bucket.url
    yield "folder", bucket.folder
    yield "keep", format_duration(1_000 * bucket.keep_s)
    yield "last sweep", format_time(bucket.swept_ms) if bucket.swept_ms else "-"
    if bucket.swept_ms:
        yield "stored", f"{counted(bucket.objects, 'object')}, {format_size(bucket.stored_bytes)}"
        unused = counted(bucket.unused_objects, "object")
        yield "unused", f"{unused}, {format_size(bucket.unused_bytes)}"
    for namespace in bucket.namespaces:
        state = ", moving" if namespace.is_moving else ""
        yield (
            "namespace",
            f"{namespace.title!r}: {format_storage(namespace.threshold_bytes)}{state}",
        )
