"""The system row `archive`: where the archive is, and how far it has got.

One row has both the settings and the progress, and each write of it is a compare-and-set. So a
member never records progress for settings that an operator has changed meanwhile. The value is an
`ArchiveRow` in compact JSON. An invalid row counts as missing.
"""

from functools import lru_cache
from typing import Annotated, Final

from msgspec import Meta, field

from kvp2p.core.data.operations import Condition, Put
from kvp2p.core.data.provenance import NO_PROVENANCE, Provenance
from kvp2p.core.data.row import is_value, row_body
from kvp2p.core.data.system_rows import decode_value, encode_value
from kvp2p.core.data.unknown_fields import Record
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO, Version

ARCHIVE_KEY: Final = b"archive"
_Hex = Annotated[str, Meta(pattern=r"^([0-9a-f]{2})*\Z")]
_Position = Annotated[str, Meta(pattern=r"^([0-9a-f]{40})?\Z")]


class ArchiveProgress(Record, frozen=True, omit_defaults=True):
    """What the bucket has of one epoch. Times are unix milliseconds of the leader's clock.

    position        the log is uploaded up to here
    data_hash       the state hash at `position` without this row, or "" if it is unknown
    gap_since_ms    0 if a restore can reach `position`. Otherwise a snapshot is needed, and the
                    archive has no state after this time
    gaps            earlier such times: the last state before each gap, and the first after it
    floor           retention may remove the objects before this position
    earliest_ms     the time of the oldest snapshot that stays, or 0 without one
    snapshot        the position at which the newest snapshot began
    snapshot_bytes  its size before compression
    replay_bytes    the cost of replaying the log since that snapshot, in the same unit
    stored_bytes    the size of all objects. It misses uploads whose outcome is unknown
    problem         why the last request to the bucket has failed, or ""
    """

    epoch: _Hex = field(name="epoch", default="")
    position: _Position = field(name="position", default="")
    data_hash: _Hex = field(name="data_hash", default="")
    gap_since_ms: int = field(name="gap_since_ms", default=0)
    gaps: tuple[tuple[int, int], ...] = field(name="gaps", default=())
    floor: _Position = field(name="floor", default="")
    earliest_ms: int = field(name="earliest_ms", default=0)
    snapshot: _Position = field(name="snapshot", default="")
    snapshot_bytes: int = field(name="snapshot_bytes", default=0)
    replay_bytes: int = field(name="replay_bytes", default=0)
    stored_bytes: int = field(name="stored_bytes", default=0)
    problem: str = field(name="problem", default="")

    @property
    def uploaded(self) -> Version:
        """`position` as a version; VERSION_ZERO if no upload has begun."""
        return Version(bytes.fromhex(self.position) or VERSION_ZERO)


class ArchiveRow(Record, frozen=True, omit_defaults=True):
    """The archive of a cluster.

    sealed_key  the key of the archive, encrypted with the cluster's key
    key_place   where the operator has this key, such as `file:/etc/archive.key`, or ""
    uploader    the id of the member that uploads, or "" until a member claims that role

    If it `is_append_only`, the objects below the floor stay in the bucket. It `is_encrypted` if
    the store of its uploader is, so that a restore does not drop that protection unnoticed.
    """

    url: str = field(name="url")
    sealed_key: _Hex = field(name="sealed_key")
    retention_s: int = field(name="retention_s")
    key_place: str = field(name="key_place", default="")
    uploader: _Hex = field(name="uploader", default="")
    progress: ArchiveProgress = field(name="progress", default=ArchiveProgress())
    provenance: Provenance = field(name="provenance", default=NO_PROVENANCE)
    is_append_only: bool = field(name="is_append_only", default=False)
    is_encrypted: bool = field(name="is_encrypted?", default=False)


@lru_cache(maxsize=8)  # each batch reads the row, and it changes once a second at most
def decode_archive_row(row: bytes | None) -> ArchiveRow | None:
    """Decode the stored row. Return None if it is missing, a tombstone or invalid."""
    if row is None or not is_value(row):
        return None
    return decode_value(row_body(row), ArchiveRow)


def archive_put(archive: ArchiveRow, replaced: Version | None) -> Put:
    """Return the write that stores the row if it still has the version `replaced`, or is absent."""
    condition = Condition.ABSENT if replaced is None else Condition.VERSION_IS
    return Put(SYSTEM_NAMESPACE, ARCHIVE_KEY, encode_value(archive), None, 0, condition, replaced)
