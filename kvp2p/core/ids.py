"""Identifiers, versions, and stamps: the readings of a hybrid logical clock.

A *version* orders the writes of a cluster. It consists of the leader's term, a stamp, the epoch and
a nonce. The greater of two versions is also the greater byte string, so they are compared as bytes.

A *stamp* tells when a write was made, but must rise even when the leader's clock
(`leader_clock.py`) steps back. So it is a hybrid logical clock: milliseconds and a counter. Each
new stamp is greater than the last one in the log [I2]; `next_stamp` explains the one exception.

Identifiers have fixed widths. They are bytes in the store and on the wire, and lower-case hex in
JSON, logs and file names.

Source: Kulkarni, Demirbas et al., *Logical Physical Clocks* (2014). In kvp2p, milliseconds and
counter are one integer. So when the counter is full, the next stamp belongs to the next
millisecond.
"""

import re
import struct
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import NewType, cast

from kvp2p.core.limits import STAMP_MAX, STAMP_OBSERVED_MAX

NodeId = NewType("NodeId", bytes)  # 16 random bytes; `kvp2p init` generates them
ClusterId = NewType("ClusterId", bytes)  # 16 random bytes
NamespaceId = NewType("NamespaceId", bytes)  # 16 bytes; the id of a deleted namespace is not reused
AccountId = NewType("AccountId", bytes)  # 16 bytes
LOOKS_LIKE_ID = re.compile(r"[0-9A-Fa-f]{32}")  # such an id as text; no title may look like this
# 8 bytes. A node gets a new one when its store was replaced by an older copy, because the copy has
# forgotten the node's latest promises.
DiskId = NewType("DiskId", bytes)
EpochId = NewType("EpochId", bytes)  # 4 bytes, see `data/epoch.py`
# 64-bit hybrid logical clock reading: 48 bits of ms, 16 bits of counter
Stamp = NewType("Stamp", int)
# 20 bytes: term (4) ‖ stamp (8) ‖ epoch (4) ‖ nonce (4), big-endian. A position in the log is a
# version, too. The nonce is 0, unless the leader of the term needed no votes. Such a node may reuse
# a term if its disk is replaced by an older copy. A random nonce keeps its versions unique.
Version = NewType("Version", bytes)

ID_BYTES = 16
DISK_BYTES = 8
EPOCH_BYTES = 4
NONCE_BYTES = 4
VERSION_BYTES = 20
TOKEN_HASH_BYTES = 32
_COUNTER_BITS = 16

SYSTEM_NAMESPACE = NamespaceId(bytes(ID_BYTES))  # has the rows of namespaces, tokens and settings
# Has the records of idempotency keys. It has no system row, so no token or pattern can name it.
IDEMPOTENCY_NAMESPACE = NamespaceId(b"idempotency".rjust(ID_BYTES, b"\0"))
RESERVED_NAMESPACES = frozenset({SYSTEM_NAMESPACE, IDEMPOTENCY_NAMESPACE})
FIRST_DISK = DiskId(bytes(DISK_BYTES))  # the disk of each node until it is replaced
FIRST_EPOCH = EpochId(bytes(EPOCH_BYTES))  # the epoch in which each cluster begins

VERSION_ZERO = Version(bytes(VERSION_BYTES))
LAST_POSITION = Version(b"\xff" * VERSION_BYTES)  # beyond every version
# Versions are made with this object, because int.to_bytes takes five times as long.
_VERSION = struct.Struct(">IQ4s4s")
_VERSION_TEXT = re.compile(rb"[0-9a-f]{40}")
_FIRST_STAMP = (1).to_bytes(8, "big")
_LAST_STAMP = STAMP_MAX.to_bytes(8, "big")


@dataclass(frozen=True, slots=True)
class Now:
    """The time on both clocks: monotonic nanoseconds, and wall-clock milliseconds since 1970.

    The monotonic clock stands still while the machine is suspended. `slept_ms` is the total time of
    all suspensions.
    """

    mono_ns: int
    wall_ms: int
    slept_ms: int = 0

    @property
    def uptime_ns(self) -> int:
        """The time since this machine has started, with all suspensions."""
        return self.mono_ns + self.slept_ms * 1_000_000


def make_version(term: int, stamp: Stamp, epoch: EpochId, nonce: bytes = b"") -> Version:
    """Return the 20 bytes of a version."""
    return Version(_VERSION.pack(term, stamp, epoch, nonce))


def version_term(version: Version) -> int:
    """Return the term of a version."""
    return int.from_bytes(version[:4], "big")


def version_stamp(version: Version) -> Stamp:
    """Return the stamp of a version."""
    return Stamp(int.from_bytes(version[4:12], "big"))


def version_epoch(version: Version) -> EpochId:
    """Return the epoch of a version."""
    return EpochId(version[12:16])


def version_nonce(version: Version) -> bytes:
    """Return the nonce of a version."""
    return version[16:]


def is_after_last_stamp(version: Version) -> bool:
    """Return whether the stamp of a version is above STAMP_MAX."""
    return version[4:12] > _LAST_STAMP


def has_issuable_stamp(version: bytes) -> bool:
    """Return whether the stamp of a version is from 1 to STAMP_MAX."""
    return _FIRST_STAMP <= version[4:12] <= _LAST_STAMP


def is_same_term(first: Version, other: Version) -> bool:
    """Return whether one leader has issued both versions, in one term."""
    return first[:4] == other[:4] and first[12:] == other[12:]


def with_stamp(version: Version, stamp: int) -> Version:
    """Return the version with the same term, epoch and nonce, and another stamp."""
    return Version(version[:4] + stamp.to_bytes(8, "big") + version[12:])


def with_stamps(version: Version, stamps: Iterable[int]) -> list[Version]:
    """Return the result of `with_stamp` for each stamp, in a third of the time."""
    term, _, epoch, nonce = _VERSION.unpack(version)
    pack = cast("Callable[..., Version]", _VERSION.pack)
    return [pack(term, stamp, epoch, nonce) for stamp in stamps]


def moved_version(version: Version, by: int) -> Version:
    """Return a version with its stamp changed by `by`, but not below 0."""
    return with_stamp(version, max(0, version_stamp(version) + by))


def stamp_first(version: bytes) -> bytes:
    """Return the bytes of a version with its term moved to the end, so that they sort by time."""
    return version[4:] + version[:4]


def stamp_wall_ms(stamp: Stamp) -> int:
    """Return the time of a stamp, in milliseconds since 1970."""
    return stamp >> _COUNTER_BITS


def version_ms(version: Version) -> int:
    """Return the time of a version, in milliseconds since 1970."""
    return stamp_wall_ms(version_stamp(version))


def first_stamp_at(wall_ms: int) -> Stamp:
    """Return the lowest stamp for a time in milliseconds since 1970."""
    return Stamp(wall_ms << _COUNTER_BITS)


def next_stamp(last: Version, term: int, clock_ms: int) -> Stamp:
    """Return the stamp that the leader of `term` issues after the position `last`.

    A new leader ignores a stamp above STAMP_OBSERVED_MAX, because too few stamps would remain for
    its own writes. Its versions are greater anyway, by their term.
    """
    stamp = version_stamp(last)
    if version_term(last) != term and stamp > STAMP_OBSERVED_MAX:
        stamp = Stamp(0)
    return Stamp(max(stamp + 1, first_stamp_at(clock_ms)))


def parse_id(text: str, what: str) -> bytes:
    """Parse the 32 hex digits of a 16-byte identifier. `what` is its name in the ValueError."""
    if LOOKS_LIKE_ID.fullmatch(text):  # bytes.fromhex would also accept spaces
        return bytes.fromhex(text)
    raise ValueError(f"{what} must be 32 hex digits, not {text[:80]!r}")


def parse_version(text: bytes) -> Version | None:
    """Return the version with these 40 lower-case hex digits, or None for any other text."""
    return Version(bytes.fromhex(text.decode("ascii"))) if _VERSION_TEXT.fullmatch(text) else None
