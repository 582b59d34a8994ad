"""The system row `bucket`: where values are stored as objects, and the names of these objects.

The value is a `BucketRow` in compact JSON. An invalid row counts as missing.
`core/bucket/DESIGN.md` explains the bucket and its rules.

Each epoch of each cluster has its own folder, so that it never deletes an object that another one
still needs [B4]:

    {cluster}-{epoch}/objects/{first 7 digits of the id}/{id}      all in hex
    {cluster}-{epoch}/unused/{counted time}-{random}-{number}      a list of unused objects

An id begins with the time of its upload. So a folder has the uploads of 17 minutes.
"""

from functools import lru_cache
from typing import Annotated, Final

from msgspec import Meta, field

from kvp2p.core.data.epoch import Epoch
from kvp2p.core.data.operations import Condition, Put
from kvp2p.core.data.provenance import NO_PROVENANCE, Provenance
from kvp2p.core.data.row import ValueObject, is_value, row_body
from kvp2p.core.data.system_rows import decode_value, encode_value
from kvp2p.core.data.unknown_fields import Record
from kvp2p.core.ids import SYSTEM_NAMESPACE, ClusterId, EpochId, Version, version_epoch
from kvp2p.core.limits import BUCKET_KEEP_SECONDS_DEFAULT

BUCKET_KEY: Final = b"bucket"
MARKER_PREFIX: Final = "kvp2p-values-"
_ListName = Annotated[str, Meta(pattern=r"^[0-9a-f]{12}-[0-9a-f]{16}\Z")]


class BucketProgress(Record, frozen=True, omit_defaults=True):
    """What the leader has done in the folder of one epoch. Times are those of `BucketRow`.

    epoch           its id in hex. Progress of another epoch than the store's counts as none
    is_copied       the folder has all objects that the epoch has inherited
    copied_objects  how many of them were copied so far
    moved_values    how many values the present move has moved so far, and `moved_bytes` their size
    swept_ms        when the last sweep ended, or 0
    objects         how many objects it has found, and `stored_bytes` their size
    unused_objects  how many of them no row names, and `unused_bytes` their size
    problem         why the sweep, the copy or the move does not go on, or ""

    The other fields are in *counted time*: the milliseconds for which housekeeping has run [B8].

    counted_ms      the counted time at which this row was written
    last_sweep_ms   that at which the last sweep ended
    lists           the names of the lists of unused objects without their numbers, oldest first
    removed_ms      the removal of the objects in the lists up to this time is decided
    """

    epoch: str = field(name="epoch", default="")
    is_copied: bool = field(name="is_copied", default=False)
    copied_objects: int = field(name="copied_objects", default=0)
    moved_values: int = field(name="moved_values", default=0)
    moved_bytes: int = field(name="moved_bytes", default=0)
    swept_ms: int = field(name="swept_ms", default=0)
    objects: int = field(name="objects", default=0)
    stored_bytes: int = field(name="stored_bytes", default=0)
    unused_objects: int = field(name="unused_objects", default=0)
    unused_bytes: int = field(name="unused_bytes", default=0)
    problem: str = field(name="problem", default="")
    counted_ms: int = field(name="counted_ms", default=0)
    last_sweep_ms: int = field(name="last_sweep_ms", default=0)
    lists: tuple[_ListName, ...] = field(name="lists", default=())
    removed_ms: int = field(name="removed_ms", default=0)


class BucketRow(Record, frozen=True, omit_defaults=True):
    """The bucket of a cluster. Times are unix milliseconds of the leader's clock.

    keep_s     how long an object stays after the last row has named it [B11]
    cutoff_ms  the leader refuses rows whose objects were uploaded earlier [B2]. It never falls
    marker     the name of an empty object. If the bucket is used, a new URL must have it too
    is_used    a namespace has chosen the bucket at some time
    """

    url: str = field(name="url")
    keep_s: int = field(name="keep_s", default=BUCKET_KEEP_SECONDS_DEFAULT)
    cutoff_ms: int = field(name="cutoff_ms", default=0)
    progress: BucketProgress = field(name="progress", default=BucketProgress())
    marker: str = field(name="marker", default="")
    is_used: bool = field(name="is_used", default=False)
    provenance: Provenance = field(name="provenance", default=NO_PROVENANCE)


@lru_cache(maxsize=8)  # each write and each fetch of an object reads the row
def decode_bucket_row(row: bytes | None) -> BucketRow | None:
    """Decode the stored row. Return None if it is missing, a tombstone or invalid."""
    if row is None or not is_value(row):
        return None
    return decode_value(row_body(row), BucketRow)


def bucket_put(bucket: BucketRow, replaced: Version | None) -> Put:
    """Return the write that stores the row if it still has the version `replaced`, or is absent."""
    condition = Condition.ABSENT if replaced is None else Condition.VERSION_IS
    return Put(SYSTEM_NAMESPACE, BUCKET_KEY, encode_value(bucket), None, 0, condition, replaced)


def epoch_folder(cluster: ClusterId, epoch: EpochId) -> str:
    """Return the only folder in which an epoch writes and deletes. It ends with a slash."""
    return f"{cluster.hex()}-{epoch.hex()}/"


def object_name(cluster: ClusterId, epoch: EpochId, object_id: bytes) -> str:
    """Return the name of an object in the folder of an epoch."""
    digits = object_id.hex()
    return f"{epoch_folder(cluster, epoch)}objects/{digits[:7]}/{digits}"


def object_names(cluster: ClusterId, epoch: Epoch, stored: ValueObject) -> list[str]:
    """Return the names under which a reader looks for an object, in this order.

    An inherited object may not be copied yet. Then an earlier epoch has it.
    """
    epochs = [epoch.id]
    if stored.epoch != epoch.id:
        epochs += [*map(version_epoch, reversed(epoch.forks)), stored.epoch]
    return [object_name(cluster, epoch_id, stored.id) for epoch_id in dict.fromkeys(epochs)]
