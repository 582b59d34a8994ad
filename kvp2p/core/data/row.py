"""Rows: their byte layout, which only this module knows.

A row is what a store has for one key: a value or a tombstone, with its version. Each read and write
touches rows, so they stay plain bytes, which are the same in the store and on the wire. The
functions here read single fields, or convert a whole `DecodedRow`. They also compute the checksum
of a row, the number that it adds to the state hash, and the ids of chunks.

Layout of a row, big-endian. The first 48 bytes are its head:

    0   kind (1)           0 tombstone, 1 value, 2 value in chunks, 3 value in an object
    1   flags (1)          bit 0 has metadata, bit 1 metadata is ASCII
    2   metadata length (2)
    4   expires_at (8)     unix seconds, 0 = never
    12  version (20)
    32  row checksum (16)  xxh3-128 over bytes 0..12 ‖ metadata ‖ body
    48  metadata ‖ body

The metadata is the client's own, as compact JSON in UTF-8. If the value has HTTP headers, a line
feed and their lines follow, and the JSON may be missing. Compact JSON contains no line feed.

The body of a value in chunks: length of the value (8) ‖ length of a chunk (4) ‖ chunk ids (32
each). Only the last chunk may be shorter than this length. A chunk id is the BLAKE2b-256 hash of
the content. So equal chunks are stored once, and a wrong chunk from a peer is always detected.

The body of a value in an object: such a list of chunks ‖ the format of the object (1) ‖ the epoch
that has uploaded it (4) ‖ the id of the object (16) ‖ its key (32). No store has these chunks. An
id is the time of the upload in unix milliseconds (6) ‖ random bytes (10). A row with an unknown
format is valid, because an edge gets the chunks from other nodes, and never reads the object.
"""

import struct
from dataclasses import dataclass
from enum import IntEnum
from hashlib import blake2b
from typing import NamedTuple, NewType

from xxhash import xxh3_128_digest, xxh3_128_intdigest

from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.ids import EpochId, NamespaceId, Version
from kvp2p.core.limits import (
    CHUNK_BYTES,
    CHUNKS_PER_VALUE_MAX,
    KEY_BYTES_MAX,
    ROW_METADATA_BYTES_MAX,
    ROW_VALUE_BYTES_MAX,
    VALUE_BYTES_MAX,
)

ChunkId = NewType("ChunkId", bytes)  # 32 bytes: BLAKE2b-256 of the chunk's content

ROW_START = struct.Struct(">BBHQ")  # kind, flags, length of the metadata, expires_at
# The fields of a row, as in `row[ROW_VERSION]`. In a loop over many rows, this saves a call.
ROW_KIND = 0
ROW_FLAGS = 1
ROW_EXPIRY = slice(4, 12)
ROW_VERSION = slice(12, 32)
ROW_HASHED = slice(12, 48)  # the version and the checksum, which go into the state hash
_HEAD_BYTES = 12
CHUNK_ID_BYTES = 32
_CHUNK_LIST_HEAD = struct.Struct(">QI")
_OBJECT_END = struct.Struct(">B4s16s32s")
OBJECT_FORMAT = 1  # `store/reads/cached_values.py` describes it
ROW_HEAD_BYTES = 48
FLAG_METADATA = 1
FLAG_METADATA_ASCII = 2
VALUE_HEADERS = ("cache-control", "content-encoding", "content-type")  # those that a value keeps
STATE_HASH_MASK = (1 << 128) - 1


class Kind(IntEnum):
    """The kind of a row."""

    TOMBSTONE = 0
    VALUE = 1
    CHUNKED = 2
    OBJECT = 3


# Plain integers are faster, and the kind of every row is checked.
_TOMBSTONE = int(Kind.TOMBSTONE)
_VALUE = int(Kind.VALUE)
_CHUNKED = int(Kind.CHUNKED)
_OBJECT = int(Kind.OBJECT)
_KINDS = (_TOMBSTONE, _VALUE, _CHUNKED, _OBJECT)


class ChunkList(NamedTuple):
    """The chunks of a value in order. All but the last have `chunk_bytes` bytes. Ids may repeat."""

    value_bytes: int
    chunk_bytes: int
    ids: tuple[ChunkId, ...]


class ValueObject(NamedTuple):
    """What a row says about the object that has its value. `key` encrypts only this object."""

    chunks: ChunkList
    epoch: EpochId
    id: bytes
    key: bytes
    format: int = OBJECT_FORMAT


@dataclass(frozen=True, slots=True)
class DecodedRow:
    """The fields of a row, with its namespace and key.

    `expires_at` is in unix seconds, 0 for never. For a value in chunks or in an object, `value` is
    the body of the row.
    """

    namespace: NamespaceId
    key: bytes
    kind: Kind
    value: bytes
    metadata: bytes | None
    expires_at: int
    version: Version


def encode_row(
    kind: Kind, value: bytes, metadata: bytes | None, expires_at: int, version: Version
) -> bytes:
    """Encode a row, including its checksum."""
    if metadata is None:
        head = ROW_START.pack(kind, 0, 0, expires_at)
        body = value
    else:
        flags = FLAG_METADATA | (FLAG_METADATA_ASCII if metadata.isascii() else 0)
        head = ROW_START.pack(kind, flags, len(metadata), expires_at)
        body = metadata + value
    return head + version + xxh3_128_digest(head + body) + body


def decode_row(namespace: NamespaceId, key: bytes, row: bytes) -> DecodedRow:
    """Decode a row that comes from the store, or that `check_row` has accepted."""
    kind, flags, metadata_bytes, expires_at = ROW_START.unpack_from(row)
    value_at = ROW_HEAD_BYTES + metadata_bytes
    metadata = row[ROW_HEAD_BYTES:value_at] if flags & FLAG_METADATA else None
    return DecodedRow(
        namespace, key, Kind(kind), row[value_at:], metadata, expires_at, Version(row[ROW_VERSION])
    )


def join_metadata(custom: bytes | None, header_lines: bytes) -> bytes | None:
    """Return the metadata of a row, from the client's JSON and the header lines of the value."""
    return b"%b\n%b" % (custom or b"", header_lines) if header_lines else custom


def split_metadata(metadata: bytes | None) -> tuple[bytes | None, bytes]:
    """Split the metadata of a row into the client's JSON and the header lines."""
    custom, _, header_lines = (metadata or b"").partition(b"\n")
    return custom or None, header_lines


def decode_headers(header_lines: bytes) -> dict[str, str]:
    """Return the headers of a value by their names in lower case."""
    parts = (line.decode("latin-1").partition(": ") for line in header_lines.splitlines())
    return {name.lower(): text for name, _, text in parts}


def row_header_lines(row: bytes) -> bytes:
    """Return the header lines of the value of a row."""
    return row[ROW_HEAD_BYTES : row_value_at(row)].partition(b"\n")[2]


# The head of each row that has only a value: no metadata, no expiry and no chunks.
PLAIN_HEAD = bytes([_VALUE]) + bytes(_HEAD_BYTES - 1)
PLAIN_VALUE = slice(ROW_HEAD_BYTES, None)  # the value of such a row


def encode_plain_row(value: bytes, version: Version) -> bytes:
    """Encode a row that has only a value. The result is the same as that of `encode_row`."""
    return PLAIN_HEAD + version + xxh3_128_digest(PLAIN_HEAD + value) + value


def is_tombstone(row: bytes) -> bool:
    """Return whether a row is a tombstone."""
    return row[0] == _TOMBSTONE


def is_value(row: bytes) -> bool:
    """Return whether a row contains a value, and not a list of chunks or a tombstone."""
    return row[0] == _VALUE


def is_chunked(row: bytes) -> bool:
    """Return whether a row lists the chunks of its value."""
    return row[0] == _CHUNKED


def is_object(row: bytes) -> bool:
    """Return whether a row names the object that has its value."""
    return row[0] == _OBJECT


def chunk_id(content: bytes) -> ChunkId:
    """Return the id of a chunk with this content."""
    return ChunkId(blake2b(content, digest_size=CHUNK_ID_BYTES).digest())


def encode_chunk_list(chunks: ChunkList) -> bytes:
    """Encode the body of a row whose value is in chunks."""
    return _CHUNK_LIST_HEAD.pack(chunks.value_bytes, chunks.chunk_bytes) + b"".join(chunks.ids)


def decode_chunk_list(body: bytes) -> ChunkList:
    """Decode the body of a row whose value is in chunks.

    Raises RemoteProtocolError when the number of chunks does not fit the length of the value, or a
    limit is exceeded.
    """
    ids, rest = divmod(len(body) - _CHUNK_LIST_HEAD.size, CHUNK_ID_BYTES)
    if rest or not 1 <= ids <= CHUNKS_PER_VALUE_MAX:
        raise RemoteProtocolError(f"a chunk list cannot have {len(body)} bytes")
    value_bytes, chunk_bytes = _CHUNK_LIST_HEAD.unpack_from(body)
    if not 1 <= chunk_bytes <= CHUNK_BYTES or not 1 <= value_bytes <= VALUE_BYTES_MAX:
        raise RemoteProtocolError(
            f"a chunk list has a value of {value_bytes} bytes in chunks of {chunk_bytes}; "
            f"the limits are {VALUE_BYTES_MAX} and {CHUNK_BYTES}"
        )
    if -(-value_bytes // chunk_bytes) != ids:
        raise RemoteProtocolError(
            f"a value of {value_bytes} bytes in chunks of {chunk_bytes} cannot have {ids} chunks"
        )
    starts = range(_CHUNK_LIST_HEAD.size, len(body), CHUNK_ID_BYTES)
    return ChunkList(
        value_bytes, chunk_bytes, tuple(ChunkId(body[at : at + CHUNK_ID_BYTES]) for at in starts)
    )


def listed_value_bytes(body: bytes) -> int:
    """Return the size of a value in chunks or in an object, from the body of its row."""
    return int.from_bytes(body[:8], "big")


def encode_object(stored: ValueObject) -> bytes:
    """Encode the body of a row whose value is in an object."""
    end = _OBJECT_END.pack(stored.format, stored.epoch, stored.id, stored.key)
    return encode_chunk_list(stored.chunks) + end


def decode_object(body: bytes) -> ValueObject:
    """Decode the body of a row whose value is in an object. Raises RemoteProtocolError."""
    chunks = decode_chunk_list(body[: -_OBJECT_END.size])
    object_format, epoch, object_id, key = _OBJECT_END.unpack(body[-_OBJECT_END.size :])
    return ValueObject(chunks, epoch, object_id, key, object_format)


def listed_chunks(row: bytes) -> ChunkList:
    """Return the chunks of a value in chunks or in an object. Raises RemoteProtocolError."""
    body = row_body(row)
    return decode_object(body).chunks if row[0] == _OBJECT else decode_chunk_list(body)


def row_object_id(row: bytes) -> bytes:
    """Return the id of the object that a row names, without decoding the row."""
    return row[-48:-32]


def row_object_key(row: bytes) -> bytes:
    """Return the key of the object that a row names, without decoding the row."""
    return row[-32:]


def make_object_id(uploaded_ms: int, random: bytes) -> bytes:
    """Return the id of a new object. `random` has 10 bytes."""
    return uploaded_ms.to_bytes(6, "big") + random


def object_uploaded_ms(object_id: bytes) -> int:
    """Return when an object was uploaded, in unix milliseconds."""
    return int.from_bytes(object_id[:6], "big")


def row_value_at(row: bytes) -> int:
    """Return the offset of the value, or of the chunk list, in a row."""
    return ROW_HEAD_BYTES + int.from_bytes(row[2:4], "big")


def row_body(row: bytes) -> bytes:
    """Return the body of a row: its value, or the list of its chunks."""
    return row[ROW_HEAD_BYTES + int.from_bytes(row[2:4], "big") :]


def row_chunks(row: bytes) -> tuple[ChunkId, ...]:
    """Return the chunks that a row lists, each once, in the order of their first use."""
    if row[0] != _CHUNKED:
        return ()
    starts = range(row_value_at(row) + _CHUNK_LIST_HEAD.size, len(row), CHUNK_ID_BYTES)
    return tuple(dict.fromkeys(ChunkId(row[at : at + CHUNK_ID_BYTES]) for at in starts))


def counted_bytes(key: bytes, row: bytes) -> int:
    """Return what a row counts for a quota: its key, its head, its metadata and its whole value."""
    if row[0] < _CHUNKED:
        return len(key) + len(row)
    return len(key) + row_value_at(row) + row_value_bytes(row)


def row_value_bytes(row: bytes) -> int:
    """Return the size of the value of a row, wherever it is stored."""
    at = row_value_at(row)
    if row[0] not in (_CHUNKED, _OBJECT):
        return len(row) - at
    return min(int.from_bytes(row[at : at + 8], "big"), VALUE_BYTES_MAX)  # it may be damaged


def row_version(row: bytes) -> Version:
    """Return the version of a row."""
    return Version(row[ROW_VERSION])


def row_expires_at(row: bytes) -> int:
    """Return the unix second at which a row expires, 0 for never."""
    return int.from_bytes(row[ROW_EXPIRY], "big")


def row_checksum_holds(row: bytes) -> bool:
    """Return whether a row matches its checksum."""
    return row[32:ROW_HEAD_BYTES] == xxh3_128_digest(row[:_HEAD_BYTES] + row[ROW_HEAD_BYTES:])


def is_valid_plain_row(key: bytes, row: bytes) -> bool:
    """Return whether a key and a row are valid, and the row has only a value.

    For such rows, this takes a third of the time of `check_row`.
    """
    return (
        row.startswith(PLAIN_HEAD)
        and ROW_HEAD_BYTES <= len(row) <= ROW_HEAD_BYTES + ROW_VALUE_BYTES_MAX
        and 1 <= len(key) <= KEY_BYTES_MAX
        and row[32:ROW_HEAD_BYTES] == xxh3_128_digest(PLAIN_HEAD + row[ROW_HEAD_BYTES:])
    )


def check_row(key: bytes, row: bytes) -> None:
    """Check a key and a row that a peer has sent.

    Raises RemoteProtocolError when a length, the kind, the flags or the checksum is wrong.
    """
    if not 1 <= len(key) <= KEY_BYTES_MAX:
        raise RemoteProtocolError(
            f"a key has {len(key)} bytes; the limits are 1 and {KEY_BYTES_MAX}"
        )
    if len(row) < ROW_HEAD_BYTES:
        raise RemoteProtocolError(
            f"a row has {len(row)} bytes; its head alone needs {ROW_HEAD_BYTES}"
        )
    kind, flags, metadata_bytes, _ = ROW_START.unpack_from(row)
    if kind not in _KINDS:
        raise RemoteProtocolError(f"a row has the unknown kind {kind}")
    value_bytes = len(row) - ROW_HEAD_BYTES - metadata_bytes
    if metadata_bytes > ROW_METADATA_BYTES_MAX or not 0 <= value_bytes <= ROW_VALUE_BYTES_MAX:
        raise RemoteProtocolError(
            f"a row of {len(row)} bytes has {metadata_bytes} bytes of metadata; the limits are "
            f"{ROW_METADATA_BYTES_MAX} for metadata and {ROW_VALUE_BYTES_MAX} for the value"
        )
    expected_flags = 0
    if flags & FLAG_METADATA:
        metadata = row[ROW_HEAD_BYTES : ROW_HEAD_BYTES + metadata_bytes]
        expected_flags = FLAG_METADATA | (FLAG_METADATA_ASCII if metadata.isascii() else 0)
    elif metadata_bytes:
        raise RemoteProtocolError("a row has metadata, but its flags say that it has none")
    if flags != expected_flags or (kind == _TOMBSTONE and (value_bytes or metadata_bytes)):
        raise RemoteProtocolError("the flags or the kind of a row do not fit its content")
    if kind >= _CHUNKED:
        body = row[ROW_HEAD_BYTES + metadata_bytes :]
        (decode_chunk_list if kind == _CHUNKED else decode_object)(body)
    if not row_checksum_holds(row):
        raise RemoteProtocolError("a row does not match its checksum")


def has_same_content(row: bytes, other: bytes) -> bool:
    """Return whether two rows have the same value, metadata and expiry, whatever their versions.

    A value in an object is compared by the ids of its chunks. Raises RemoteProtocolError if a list
    of chunks is invalid.
    """
    if is_object(row) or is_object(other):
        return _content_of(row) == _content_of(other)
    return row[:12] == other[:12] and row[32:] == other[32:]


def _content_of(row: bytes) -> tuple[bytes, bytes, tuple[ChunkId, ...]]:
    """Return the flags and the expiry of a row, its metadata, and the ids of its chunks."""
    at = row_value_at(row)
    ids = (chunk_id(row[at:]),) if is_value(row) else listed_chunks(row).ids
    return row[1:12], row[ROW_HEAD_BYTES:at], ids


def row_state_hash(namespace: NamespaceId, key: bytes, row: bytes, seed: int) -> int:
    """Return the number that a row adds to the state hash. It is below 2**128."""
    return xxh3_128_intdigest(namespace + key + row[ROW_HASHED], seed)
