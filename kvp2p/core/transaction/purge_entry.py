"""Purges: their bytes in the log, and when a replica can apply one.

Decides: the encoding of a Purge, and what prevents a replica from applying it.
Keeps true: I8. The leader chooses the GC horizon so that all versions below it are under the purge
floor (`core/machine/purge_schedule.py`). So a replica that covers the floor has received all of
them. Once it has applied the Purge, it counts them as covered, and drops late copies.
In and out: values and bytes; the vectors of a replica in, an `Obstacle` out.
Source: the GC horizon uses causal stability for garbage collection, like Baquero, Almeida and
Shoker (2014).

At each position, the log stores the key of a row. A Purge has no row, so the log stores a special
key of the system namespace, which contains the Purge itself. The numbers are sizes in bytes:

    PURGE_MARK (1) ‖ expired_upto (24) ‖ GC horizon (20) ‖ base (20) ‖ floor (as
    `VersionVector.encode`)
"""

from __future__ import annotations

from enum import StrEnum

from kvp2p.core.data.messages import Purge, RowKey
from kvp2p.core.data.vector import EVERY_STAMP, VersionVector
from kvp2p.errors import RemoteProtocolError
from kvp2p.ids import (
    SYSTEM_NAMESPACE,
    VERSION_BYTES,
    Issuer,
    NamespaceId,
    Stamp,
    Version,
    make_version,
    version_issuer,
    version_term,
)

PURGE_MARK = b"\x00"  # no other key of the system namespace starts with this byte
# A key of the expiry index has 8 bytes with the unix second of the expiry, then 16 bytes with a
# hash of the row's key.
EXPIRY_KEY_BYTES = 24
_BASE_AT = EXPIRY_KEY_BYTES + VERSION_BYTES
_FLOOR_AT = _BASE_AT + VERSION_BYTES
PURGE_BYTES = _FLOOR_AT  # the length of a Purge without its floor


class Obstacle(StrEnum):
    """Why a replica cannot yet apply a frame, the Purge at its end, or a part of a snapshot."""

    NONE = ""
    # An earlier Purge or an entry under the purge floor is missing. The replica must pull it
    # first, or snapshot if no log has it any more.
    BEHIND = "behind"
    # The replica has entries below the new GC horizon that the purge floor does not cover. Only a
    # snapshot can show whether other replicas have removed them.
    UNKNOWN_ENTRIES = "unknown_entries"
    # A snapshot may have removed entries of this frame. Only another snapshot can show whether they
    # are deleted.
    MAYBE_DELETED = "maybe_deleted"
    # The vector would get too many issuers. A faulty member has invented some.
    TOO_MANY_ISSUERS = "too_many_issuers"
    SWEEPING = "sweeping"  # a deleted namespace must be swept first


def encode_purge(purge: Purge) -> bytes:
    """Encode a Purge, without PURGE_MARK."""
    return purge.expired_upto + purge.gc_horizon + purge.base + purge.floor.encode()


def decode_purge(data: bytes) -> Purge:
    """Decode a Purge, without PURGE_MARK.

    Raises RemoteProtocolError if the bytes are invalid, or if the GC horizon is not above `base`,
    the GC horizon before this Purge.
    """
    if len(data) < _FLOOR_AT + VERSION_BYTES:
        raise RemoteProtocolError(f"a Purge cannot have {len(data)} bytes")
    gc_horizon = Version(data[EXPIRY_KEY_BYTES:_BASE_AT])
    base = Version(data[_BASE_AT:_FLOOR_AT])
    if gc_horizon <= base:
        raise RemoteProtocolError("the GC horizon of a Purge is not above its base")
    return Purge(data[:EXPIRY_KEY_BYTES], VersionVector.decode(data[_FLOOR_AT:]), gc_horizon, base)


def purge_key(purge: Purge) -> RowKey:
    """Return the key that the log stores at the position of a Purge."""
    return SYSTEM_NAMESPACE, PURGE_MARK + encode_purge(purge)


def is_purge_key(namespace: NamespaceId, key: bytes) -> bool:
    """Return whether a key is reserved for Purges. No row may have it."""
    return namespace == SYSTEM_NAMESPACE and key.startswith(PURGE_MARK)


def purge_at(row_key: RowKey) -> Purge | None:
    """Return the Purge that a key of the log contains, or None if it is the key of a row."""
    namespace, key = row_key
    if not is_purge_key(namespace, key):
        return None
    return decode_purge(key[len(PURGE_MARK) :])


def obstacle(purge: Purge, vector: VersionVector, uncovered: VersionVector) -> Obstacle:
    """Return why a replica with these vectors cannot apply a Purge yet, or `Obstacle.NONE`."""
    if vector.gc_horizon < purge.base or not vector.covers_vector(purge.floor):
        return Obstacle.BEHIND
    if least_uncovered(purge.floor, vector.join(uncovered)) < purge.gc_horizon:
        return Obstacle.UNKNOWN_ENTRIES
    return Obstacle.NONE


def least_uncovered(floor: VersionVector, held: VersionVector) -> Version:
    """Return the lowest version in `held` that `floor` does not cover.

    If there is none, return the greatest possible version.
    """
    least = Version(b"\xff" * VERSION_BYTES)
    for top in held.tops():
        if not floor.covers(top):
            least = min(least, next_version(floor, version_term(top), version_issuer(top)))
    return least


def next_version(floor: VersionVector, term: int, issuer: Issuer) -> Version:
    """Return the lowest version of an issuer that `floor` does not cover."""
    return make_version(term, Stamp(min(EVERY_STAMP, floor.covered_upto(term, issuer) + 1)), issuer)
