"""Values that several tests of the wire format use."""

from kvp2p.core.data.row import ChunkId, Kind, encode_row
from kvp2p.core.ids import DiskId, EpochId, NamespaceId, Stamp, Version, make_version

NAMESPACE = NamespaceId(b"n" * 16)
NEXT_NAMESPACE = NamespaceId(b"o" * 16)
EPOCH = EpochId(b"ep-1")
DISK = DiskId(b"disk-one")
VERSION = Version(b"\x07" * 20)
ROW = encode_row(Kind.VALUE, b"value", None, 0, VERSION)
CHUNK = ChunkId(b"c" * 32)


def at(stamp: int, term: int = 1) -> Version:
    """Return a position."""
    return make_version(term, Stamp(stamp), EPOCH)
