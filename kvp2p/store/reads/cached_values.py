"""Reads values that the store does not have: from the node's cache, or through its cache socket.

Decides: the bytes of an object, the name of its file in the cache, and the socket's messages.
Keeps true
* The name of a file has the version of its row, so a cache is never stale [B5].
* Each chunk is authenticated before it is returned [B6]. A damaged file counts as a miss.
* A hit needs no other process.
* On an encrypted node, the key of each file depends on a secret.
In and out: a row in, the chunks of its value out. Errors are ValueUnavailable. Nothing waits,
except `read_cached_value`.

    object   for each chunk: AES-256-GCM with the row's key, and the chunk's number as the nonce
    file     the object ‖ namespace (16) ‖ key ‖ length of the key (2)
    request  cache format (1) ‖ inode of a damaged file, or 0 (8) ‖ namespace (16) ‖ length of the
             key (2) ‖ key ‖ row
    replies  READY ‖ number of chunks that can be read (1). The first one above 0 brings a file
             descriptor. A repeated number says that bytes are still arriving
             FAILED ‖ the reason in UTF-8

A reader opens one connection for each value, and closes it when it has read the value.

A `Replica` may be of another release than its node. The cache format covers file, request and
replies. It is in the name of a file, so a file of another format is a miss. All releases keep the
first byte of a request, and FAILED.

The row of an object has its key. For a value in chunks, the key is a hash of the row. In format 1,
anybody can compute it: the hashes of the chunks and the version are readable on each disk. So an
encrypted edge has format 2, in which that hash is keyed with a secret of the store.
"""

import os
import select
import socket
import stat
import struct
from contextlib import closing, suppress
from dataclasses import dataclass, field
from hashlib import blake2b
from io import BytesIO
from time import monotonic
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from xxhash import xxh3_128_hexdigest

from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.row import (
    ROW_VERSION,
    ChunkList,
    decode_object,
    is_chunked,
    is_object,
    row_body,
    row_object_key,
    row_value_bytes,
)
from kvp2p.core.errors import RemoteProtocolError, StoreCorrupt, ValueUnavailable
from kvp2p.core.limits import (
    CACHE_READ_SECONDS_MAX,
    CACHE_WAIT_SECONDS,
    CHUNK_BYTES,
    EXPLANATION_CHARS_MAX,
)
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.store.encryption.encrypted_tables import EncryptedTables
from kvp2p.store.read_transaction import StoreReadTransaction
from kvp2p.store.reads.key_history import has_chunks
from kvp2p.store.reads.large_values import chunk_list_of

CACHE_DIRECTORY: Final = "cache"  # both are in the data directory of a node
CACHE_SOCKET_FILE: Final = "cache.sock"
# A reader sets this bit in the mode of a file. So all processes share it, and a restart keeps it.
VISITED: Final = stat.S_IXUSR
REQUEST_HEAD: Final = struct.Struct(">BQ16sH")
READY, FAILED = b"r", b"f"
# The node gives up after CACHE_WAIT_SECONDS, and says why. This limit is for a node that hangs.
READER_WAIT_SECONDS: Final = CACHE_WAIT_SECONDS + 1
NO_ANSWER: Final = "the node does not answer"
_TAG_BYTES: Final = 16
_FIRST_NONCE: Final = bytes(12)


def needs_cache(txn: ReadTransaction, row: bytes) -> bool:
    """Return whether the value of a row is an object, or an edge has not stored its chunks."""
    if is_chunked(row):
        return txn.enrolment is not None and not has_chunks(txn, row)
    return is_object(row)


def slot_of(at: RowKey) -> str:
    """Return the start of the names of a key's files: 32 hex digits."""
    return xxh3_128_hexdigest(at[0] + at[1])


@dataclass(frozen=True, slots=True)
class CacheLayout:
    """How the cache in the data directory `directory` names and encrypts its files.

    `suffix` ends the name of each file: a dot, the format, and in format 2 a number that identifies
    the `secret`. So when `kvp2p encrypt` changes the secret, all earlier files are misses.
    """

    directory: str
    format: int = 1
    suffix: str = ".1"
    secret: bytes = field(default=b"", repr=False)

    @classmethod
    def of(cls, directory: str, txn: StoreReadTransaction) -> CacheLayout:
        """Return the layout that belongs to a store, as a transaction sees it."""
        if txn.enrolment is None or not isinstance(txn.tables, EncryptedTables):
            return cls(directory)
        secret = txn.tables.derive_secret(b"kvp2p cache")
        number = int.from_bytes(blake2b(secret, digest_size=8).digest(), "big")
        return cls(directory, 2, f".2{number:020}", secret)

    def file_name(self, at: RowKey, row: bytes) -> str:
        """Return the name of the file with the value of a row: its slot, version and suffix."""
        return slot_of(at) + row[ROW_VERSION].hex() + self.suffix


class ValueCipher:
    """Encrypts and decrypts the chunks of one value. Its key must encrypt no other value."""

    __slots__ = ("_cipher", "chunks")

    def __init__(self, chunks: ChunkList, key: bytes) -> None:
        self.chunks = chunks
        self._cipher = AESGCM(key)

    @classmethod
    def of(cls, row: bytes, secret: bytes) -> ValueCipher:
        """Return the cipher of a row that `needs_cache`, for a `CacheLayout` with this secret.

        Raises StoreCorrupt.
        """
        if is_chunked(row):  # derive a key from the row, whose chunk hashes identify the value
            key = blake2b(row, digest_size=32, key=secret, person=b"kvp2p cache").digest()
            return cls(chunk_list_of(row), key)
        try:
            stored = decode_object(row_body(row))
        except RemoteProtocolError as error:
            raise StoreCorrupt(f"the row of an object is damaged: {error}") from error
        return cls(stored.chunks, stored.key)

    @property
    def object_bytes(self) -> int:
        return self.chunks.value_bytes + _TAG_BYTES * len(self.chunks.ids)

    def span(self, index: int) -> tuple[int, int]:
        """Return the size of an encrypted chunk, and its offset in the object."""
        value_bytes, chunk_bytes, _ = self.chunks
        size = min(chunk_bytes, value_bytes - index * chunk_bytes)
        return size + _TAG_BYTES, index * (chunk_bytes + _TAG_BYTES)

    def encrypt(self, index: int, content: bytes) -> bytes:
        return self._cipher.encrypt(index.to_bytes(12, "big"), content, None)

    def decrypt(self, index: int, encrypted: bytes) -> bytes | None:
        """Return the content of a chunk, or None if it was changed, cut or moved."""
        try:
            return self._cipher.decrypt(index.to_bytes(12, "big"), encrypted, None)
        except InvalidTag:
            return None


def _open_file(layout: CacheLayout, at: RowKey, row: bytes, *, is_visit: bool) -> int:
    file = os.open(f"{layout.directory}/{CACHE_DIRECTORY}/{layout.file_name(at, row)}", os.O_RDONLY)
    try:
        if is_visit and not (mode := os.fstat(file).st_mode) & VISITED:
            os.fchmod(file, mode | VISITED)
    except OSError:
        pass  # a file system without modes
    return file


def read_small_hit(layout: CacheLayout, at: RowKey, row: bytes) -> bytes | None:
    """Return the value of an object if it is one chunk, and the cache has it. Otherwise None.

    This is a fast version of `CachedValue`, which takes twice as long for 20 KiB (measured).
    """
    size = row_value_bytes(row)
    if size > CHUNK_BYTES:
        return None
    try:
        file = _open_file(layout, at, row, is_visit=True)
        try:
            encrypted = os.pread(file, size + _TAG_BYTES, 0)
        finally:
            os.close(file)
        return AESGCM(row_object_key(row)).decrypt(_FIRST_NONCE, encrypted, None)
    except OSError, InvalidTag:
        return None


class CachedValue:
    """The value of a row that `needs_cache`. Close it at the end.

    With `is_visit`, a hit protects the value from eviction. It needs no transaction, and stays
    readable if its file is evicted meanwhile. After `deadline`, in monotonic seconds, a chunk that
    has not arrived is an error.
    """

    __slots__ = ("_at", "_file", "_layout", "_ready", "_row", "cipher", "connection", "deadline")

    def __init__(
        self, layout: CacheLayout, at: RowKey, row: bytes, *, is_visit: bool = True
    ) -> None:
        self.cipher = ValueCipher.of(row, layout.secret)
        self.connection: socket.socket | None = None  # only after a miss
        self.deadline = monotonic() + CACHE_READ_SECONDS_MAX
        self._layout = layout
        self._at = at
        self._row = row
        self._file = -1
        self._ready = 0
        try:
            self._file = _open_file(layout, at, row, is_visit=is_visit)
        except OSError:
            return
        self._ready = len(self.cipher.chunks.ids)

    def stored_chunk(self, index: int) -> bytes | None:
        """Return a chunk if the file has it. This never asks the node."""
        if index >= self._ready:
            return None
        try:
            return self.cipher.decrypt(index, os.pread(self._file, *self.cipher.span(index)))
        except OSError:
            return None

    def chunk(self, index: int) -> bytes | None:
        """Return a chunk. After None, call this again when `connection` is readable."""
        while (content := self.stored_chunk(index)) is None:
            if self.connection is not None and index < self._ready:
                raise ValueUnavailable("the disk of the cache returns damaged data")
            try:
                self._receive(self.connection or self._ask())
            except BlockingIOError:
                if monotonic() > self.deadline:
                    raise ValueUnavailable("it is still arriving over a slow line") from None
                return None
            except OSError as error:
                raise ValueUnavailable(f"the node has not answered ({error.strerror})") from error
        return content

    def _ask(self) -> socket.socket:
        inode = os.fstat(self._file).st_ino if self._ready else 0
        self._ready = 0
        self.connection = socket.socket(
            socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK
        )
        directory = os.open(self._layout.directory, os.O_PATH)  # the whole path may be too long
        try:
            self.connection.connect(f"/proc/self/fd/{directory}/{CACHE_SOCKET_FILE}")
        except BlockingIOError as error:
            raise ValueUnavailable("too many reads wait for values") from error
        except (FileNotFoundError, ConnectionRefusedError) as error:
            raise ValueUnavailable("it is not cached, and the node is not running") from error
        finally:
            os.close(directory)
        namespace, key = self._at
        head = REQUEST_HEAD.pack(self._layout.format, inode, namespace, len(key))
        self.connection.send(head + key + self._row)
        return self.connection

    def _receive(self, connection: socket.socket) -> None:
        reply, files, _, _ = socket.recv_fds(connection, 4 * EXPLANATION_CHARS_MAX, 1)
        if files:
            self._close_file()
            self._file = files[0]
            os.set_inheritable(self._file, False)
        if not reply.startswith(READY):
            raise ValueUnavailable(reply[1:].decode(errors="replace") or "the node has stopped")
        self._ready = reply[1]

    def _close_file(self) -> None:
        file, self._file = self._file, -1
        self._ready = 0
        if file >= 0:
            with suppress(OSError):
                os.close(file)

    def close(self) -> None:
        """Further calls have no effect."""
        self._close_file()
        if self.connection is not None:
            self.connection.close()


def read_cached_value(layout: CacheLayout, at: RowKey, row: bytes) -> bytes:
    """Return the whole value of a row that `needs_cache`. After a miss, this blocks."""
    whole = BytesIO()
    with closing(CachedValue(layout, at, row)) as value:
        for index in range(len(value.cipher.chunks.ids)):
            while (content := value.chunk(index)) is None:
                assert value.connection is not None, "it has asked the node"
                poll = select.poll()
                poll.register(value.connection, select.POLLIN)
                if not poll.poll(READER_WAIT_SECONDS * 1_000):
                    raise ValueUnavailable(NO_ANSWER)
            whole.write(content)
    return whole.getvalue()
