"""The checksums of a record: a key and its value in any table of the file.

    stored value   value ‖ checksum of the key 4 ‖ checksum of the record 8

The hash of a key is its xxh3-64, with a seed for each table. The checksum of the key is the upper
half of this hash. The checksum of the record is the xxh3-64 of the value, with this hash as the
seed. So for a row it covers namespace, key, version and content.

Decides: this layout, and whether the key of a damaged record can still be trusted.
In and out: a value in, the stored value out, and the reverse. Encryption comes first, so these
functions need no secret.
"""

import struct
from typing import Final

from xxhash import xxh3_64_intdigest

from kvp2p.store.tables.upgrade_steps import known_tables

_CHECKSUMS: Final = struct.Struct(">IQ")
CHECKSUMS_BYTES: Final = _CHECKSUMS.size
_VALUE: Final = slice(-CHECKSUMS_BYTES)
_END: Final = slice(-CHECKSUMS_BYTES, None)
_SEEDS: Final = {table: xxh3_64_intdigest(table.encode()) for table in known_tables()}
_pack = _CHECKSUMS.pack


def with_checksums(table: str, key: bytes, value: bytes) -> bytes:
    """Return the stored form of a value."""
    key_hash = xxh3_64_intdigest(key, _SEEDS[table])
    return value + _pack(key_hash >> 32, xxh3_64_intdigest(value, key_hash))


def intact_value(table: str, key: bytes, stored: bytes) -> bytes | None:
    """Return the value of a record, or None if any of its bytes is damaged."""
    key_hash = xxh3_64_intdigest(key, _SEEDS[table])
    value = stored[_VALUE]
    is_intact = stored[_END] == _pack(key_hash >> 32, xxh3_64_intdigest(value, key_hash))
    return value if is_intact else None


def is_key_intact(table: str, key: bytes, stored: bytes) -> bool:
    """Return whether a record was written under this key. Either checksum can show that."""
    if len(stored) < CHECKSUMS_BYTES:
        return False
    key_hash = xxh3_64_intdigest(key, _SEEDS[table])
    of_key, of_record = _CHECKSUMS.unpack_from(stored, -CHECKSUMS_BYTES)
    return bool(
        of_key == key_hash >> 32 or of_record == xxh3_64_intdigest(stored[_VALUE], key_hash)
    )
