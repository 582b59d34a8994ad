"""The bound `uncovered`: the stored versions that the vector of a replica does not cover yet.

Decides: how frames and snapshots raise the bound, and when it has too many issuers [I9].
In and out: a bound, and versions or a part of a snapshot, in; the raised bound out.
"""

from __future__ import annotations

from collections.abc import Iterable

from kvp2p.core.data.entry import row_version
from kvp2p.core.data.messages import KeyedRow, SnapshotPart
from kvp2p.core.data.vector import VersionVector
from kvp2p.ids import Issuer, Version, version_issuer
from kvp2p.limits import VECTOR_ISSUERS_MAX


def uncovered_with_part(
    uncovered: VersionVector, part: SnapshotPart, gc_horizon: Version
) -> VersionVector:
    """Return the bound `uncovered`, raised to cover what the sender of a snapshot part has.

    The bound lists nothing below `gc_horizon`, the GC horizon of this replica. It does not get the
    sender's GC horizon, because then it would not list versions below that one either. This replica
    may be the only one that has rows with such versions, and the next Purge must find them in the
    bound [I8]. The sender's GC horizon is not needed either: the sender's vector covers the Purge
    that raised it.
    """
    tops = (*uncovered.tops(), *part.vector.tops(), *part.uncovered.tops())
    return VersionVector(top for top in tops if top >= gc_horizon)


def newest_versions(rows: Iterable[KeyedRow]) -> Iterable[Version]:
    """Return the greatest version of each issuer."""
    newest: dict[Issuer, Version] = {}
    for version in sorted([row_version(row) for _, _, row in rows]):
        newest[version_issuer(version)] = version
    return newest.values()


def raised_to_cover(uncovered: VersionVector, versions: Iterable[Version]) -> VersionVector:
    """Return the bound `uncovered`, raised to cover these versions too.

    Stop when the bound has too many issuers, because the caller then refuses the message.
    """
    for version in versions:
        if not uncovered.covers(version):
            uncovered = uncovered.raised(version)
            if len(uncovered) > VECTOR_ISSUERS_MAX:
                break
    return uncovered


def has_too_many_issuers(before: VersionVector, after: VersionVector) -> bool:
    """Return whether a change gives a vector more issuers than it may have.

    One place is kept free for the next issuer of this node.
    """
    return len(after) > len(before) and len(after) >= VECTOR_ISSUERS_MAX
