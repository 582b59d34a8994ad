"""Encryption at rest: the keys of a store, and the encryption of a single value.

A stolen disk or backup must not reveal the values. The technique is envelope encryption. Values are
encrypted under a random key of the store. That key is stored beside them in the *key ring*,
encrypted with a master key that the operator provides. Each value is encrypted separately, so a
reader decrypts only what it reads.

Keeps true
* A value that was damaged, or moved from another key or table, is an error and never other data:
  AES-256-GCM also authenticates the place of the value.
* A value key is replaced at the first transaction after 2^31 values. Nonces are random, and safe
  for 2^32 values.
In and out: the key ring from the table `meta` in, encrypted and decrypted values out.

There are three levels of keys:
* The master key comes from the operator (`master_key.py`). It encrypts only data keys.
* A data key is random. The key ring has it, encrypted with the master key. There are two data keys
  only while `whole_store.py` replaces the old one.
* A value key is derived from a data key and 7 random bytes. Each process that writes draws these
  bytes when it starts, and again after 2^31 values. So values need not be counted durably.

An encrypted value. The numbers are sizes in bytes:

    0x80 + number of the data key 1 ‖ random bytes of the value key 7 ‖ nonce 12 ‖ ciphertext ‖
    tag 16
"""

import secrets
import threading
from collections.abc import Mapping, Sequence
from hashlib import blake2b
from os import urandom
from pathlib import Path
from typing import Final

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from msgspec import field
from msgspec.structs import replace

from kvp2p.core.errors import StoreBeyondRepair, StoreCorrupt, StoreFormatError
from kvp2p.core.formats import MapStruct
from kvp2p.store.encryption.master_key import MasterKey, find_master_key

RING_NAME: Final = b"data_keys"  # the key of the ring in the table `meta`
NOT_DECRYPTED: Final = "cannot be decrypted: it was damaged, or moved here from another place"
ENCRYPTED: Final = 0x80  # the first byte of an encrypted value is this or greater
ENCRYPTED_START: Final = bytes([ENCRYPTED])
VALUE_KEY_BYTES: Final = 8
_NONCE_BYTES: Final = 12
_BODY_AT: Final = VALUE_KEY_BYTES + _NONCE_BYTES
_KEY_BYTES: Final = 32
_NUMBERS: Final = 128  # data keys have the numbers 0 to 127, then 0 again
_VALUES_MAX: Final = 1 << 31
# The ciphers that a store keeps in memory. There is one for each time that a process wrote; guess.
_CIPHERS_MAX: Final = 4_096


class KeyRing(MapStruct, frozen=True):
    """The data keys of a store, each encrypted with one master key or, during a change, with two.

    `wrapped` maps the number of a data key, then the fingerprint of a master key, to the encrypted
    data key. `hashes` maps the number to a hash of the data key. With it, a process recognises the
    keys that it already has. New values are encrypted with the data key `current`. `has_plain` is
    True until all values are encrypted for the first time. Afterwards, a plain value is damage.
    """

    current: int = field(name="current")
    hashes: Mapping[int, str] = field(name="hashes")
    wrapped: Mapping[int, Mapping[str, bytes]] = field(name="wrapped")
    has_plain: bool = field(name="has_plain")

    def __post_init__(self) -> None:
        if self.current not in self.wrapped or self.hashes.keys() != self.wrapped.keys():
            raise ValueError("a data key or its hash is missing")

    def encode(self) -> bytes:
        """Return the ring as JSON."""
        return msgspec.json.encode(self)

    def fingerprints(self) -> list[str]:
        """Return the fingerprints of the master keys, each of which can decrypt all data keys."""
        return sorted(self.wrapped[self.current])

    def with_master_key(self, master: MasterKey) -> KeyRing:
        """Return the ring without all other master keys."""
        wrapped = {
            number: {master.fingerprint: copies[master.fingerprint]}
            for number, copies in self.wrapped.items()
        }
        return replace(self, wrapped=wrapped)

    def with_current_only(self) -> KeyRing:
        """Return the ring for a store whose values are all encrypted with the current data key."""
        number = self.current
        return KeyRing(
            number, {number: self.hashes[number]}, {number: self.wrapped[number]}, has_plain=False
        )


def decode_ring(raw: bytes) -> KeyRing:
    """Decode a key ring. Raises StoreFormatError."""
    try:
        return msgspec.json.decode(raw, type=KeyRing)
    except ValueError as error:
        raise StoreFormatError(
            f"the keys of the store cannot be read: {error}. Restore a backup"
        ) from error


def make_ring(
    data_keys: Mapping[int, bytes], current: int, masters: Sequence[MasterKey], *, has_plain: bool
) -> KeyRing:
    """Encrypt data keys with each of the master keys."""
    return KeyRing(
        current,
        {number: _hash(key) for number, key in data_keys.items()},
        {
            number: {master.fingerprint: _wrap(master, number, key) for master in masters}
            for number, key in data_keys.items()
        },
        has_plain,
    )


def unwrap(ring: KeyRing, master: MasterKey) -> dict[int, bytes]:
    """Decrypt the data keys of a ring with one of its master keys. Raises StoreCorrupt."""
    try:
        return {
            number: AESGCM(master.key).decrypt(
                copies[master.fingerprint][:_NONCE_BYTES],
                copies[master.fingerprint][_NONCE_BYTES:],
                _purpose(number),
            )
            for number, copies in ring.wrapped.items()
        }
    except (InvalidTag, KeyError, ValueError) as error:
        raise StoreBeyondRepair("its key ring") from error


def add_data_key(
    data_keys: Mapping[int, bytes], current: int | None
) -> tuple[int, dict[int, bytes]]:
    """Return the number of a new data key, and all data keys."""
    number = 0 if current is None else (current + 1) % _NUMBERS
    assert number not in data_keys, "there are at most two data keys"
    return number, {**data_keys, number: secrets.token_bytes(_KEY_BYTES)}


def _wrap(master: MasterKey, number: int, data_key: bytes) -> bytes:
    nonce = urandom(_NONCE_BYTES)
    return nonce + AESGCM(master.key).encrypt(nonce, data_key, _purpose(number))


def _hash(data_key: bytes) -> str:
    return blake2b(data_key, digest_size=8, person=b"kvp2p data key").hexdigest()


def _purpose(number: int) -> bytes:
    return b"kvp2p data key %d" % number


class DataKeys:
    """Encrypts and decrypts the values of one store. Threads may share it.

    `context` is the place of a value. A value can only be decrypted with the context with which it
    was encrypted.
    """

    __slots__ = (
        "_ciphers",
        "_data_keys",
        "_directory",
        "_encrypt",
        "_loaded",
        "_loading",
        "_value_key",
        "_values_left",
        "_written_with",
    )

    def __init__(self, directory: Path) -> None:
        """`directory` is the data directory, whose settings say where the master key is."""
        self._directory = directory
        self._loaded: dict[bytes, KeyRing] = {}  # the rings that `load` has decoded
        self._loading = threading.Lock()
        self._data_keys: dict[int, bytes] = {}
        self._ciphers: dict[bytes, AESGCM] = {}
        self._written_with = b""  # the data key of the value key for new values
        self._value_key = b""
        self._encrypt = AESGCM(bytes(_KEY_BYTES)).encrypt  # replaced before its first use
        self._values_left = 0

    def load(self, raw: bytes) -> KeyRing:
        """Decode a ring, and decrypt the data keys that this process does not have yet.

        Keys of earlier rings stay known, because old read transactions need them. Raises
        MasterKeyError.
        """
        ring = self._loaded.get(raw)
        if ring is not None:
            return ring
        with self._loading:  # so that a thread keeps the data keys that another one has added
            ring = decode_ring(raw)
            known = {number: _hash(key) for number, key in self._data_keys.items()}
            if any(known.get(number) != found for number, found in ring.hashes.items()):
                master = find_master_key(ring.fingerprints(), self._directory)
                self._data_keys = {**self._data_keys, **unwrap(ring, master)}
            self._loaded = {**self._loaded, raw: ring}
        return ring

    def begin_writing(self, current: int) -> None:
        """Choose the data key for `encrypt`. Call this at the start of each write transaction."""
        data_key = self._data_keys[current]
        if self._values_left <= 0 or data_key != self._written_with:
            self._written_with = data_key
            self._value_key = bytes([ENCRYPTED + current]) + urandom(VALUE_KEY_BYTES - 1)
            self._encrypt = self._new_cipher(self._value_key).encrypt
            self._values_left = _VALUES_MAX

    def encrypt(self, value: bytes, context: bytes) -> bytes:
        """Encrypt a value. Only the thread of the write transaction may call this."""
        self._values_left -= 1
        nonce = urandom(_NONCE_BYTES)
        return self._value_key + nonce + self._encrypt(nonce, value, context)

    def decrypt(self, encrypted: bytes, context: bytes) -> bytes:
        """Decrypt a value. Raises StoreCorrupt if it was damaged or moved."""
        value_key = bytes(encrypted[:VALUE_KEY_BYTES])  # it may be a view of the file
        try:
            cipher = self._ciphers.get(value_key) or self._add_cipher(value_key)
        except KeyError as error:
            raise StoreCorrupt(f"a value {NOT_DECRYPTED}") from error
        return _decrypt_with(cipher, encrypted, context)

    def decrypt_fast(self, encrypted: bytes, context: bytes) -> bytes | None:
        """Decrypt a value if this process has used its value key before. Otherwise return None.

        Also return None if the value is damaged.
        """
        cipher = self._ciphers.get(encrypted[:VALUE_KEY_BYTES])
        try:
            return None if cipher is None else _decrypt_with(cipher, encrypted, context)
        except StoreCorrupt:
            return None

    def derive_secret(self, number: int, purpose: bytes) -> bytes:
        """Derive 32 bytes from a data key. `purpose` has 1 to 16 bytes."""
        data_key = self._data_keys[number]
        return blake2b(digest_size=_KEY_BYTES, key=data_key, person=purpose).digest()

    def _add_cipher(self, value_key: bytes) -> AESGCM:
        if len(self._ciphers) >= _CIPHERS_MAX:
            self._ciphers = {}
        cipher = self._ciphers[value_key] = self._new_cipher(value_key)
        return cipher

    def _new_cipher(self, value_key: bytes) -> AESGCM:
        """Derive a value key. Raises KeyError if its data key is unknown."""
        data_key = self._data_keys[value_key[0] - ENCRYPTED]
        return AESGCM(blake2b(value_key, digest_size=_KEY_BYTES, key=data_key).digest())


def _decrypt_with(cipher: AESGCM, encrypted: bytes, context: bytes) -> bytes:
    try:
        return cipher.decrypt(encrypted[VALUE_KEY_BYTES:_BODY_AT], encrypted[_BODY_AT:], context)
    except (InvalidTag, ValueError) as error:
        raise StoreCorrupt(f"a value {NOT_DECRYPTED}") from error
