"""The values of a member in the bucket: each is uploaded and downloaded as one encrypted object.

Decides: the id and the key of a new object, and which failed requests are repeated.
Keeps true
* B1: each upload has a new id and a new key. No object is ever replaced by other content.
* B4: objects are written only to the folder of the store's epoch.
* B6: a chunk is passed on only after it is authenticated.
In and out: all calls block, so an event loop makes them from threads.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing
from functools import lru_cache
from typing import Final, NamedTuple

from kvp2p.core.data.bucket_row import object_name, object_names
from kvp2p.core.data.entry import (
    ChunkList,
    ValueObject,
    chunk_id,
    decode_chunk_list,
    decode_object,
    make_object_id,
    row_value_at,
)
from kvp2p.core.data.operations import Put
from kvp2p.core.errors import ArchiveError, BucketError, BucketRefused, ObjectDamaged
from kvp2p.core.ids import version_ms
from kvp2p.core.limits import CHUNK_BYTES
from kvp2p.core.transaction.system_state import bucket_of
from kvp2p.server.bucket.object_store import ObjectStoreBucket, directory_of
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.reads.cached_values import ValueCipher
from kvp2p.store.reads.large_values import read_chunk

# An object store may answer a few requests with 500 or 503, or close an idle connection. Guesses.
_PAUSES_SECONDS: Final = (0.02, 0.2)
_NO_BUCKET: Final = "the cluster has no bucket; run `kvp2p bucket set`"


class UploadedObject(NamedTuple):
    """An object that no row names yet."""

    bucket: ObjectStoreBucket
    name: str
    stored: ValueObject


def chunks_of_put(put: Put) -> ChunkList:
    """Return the chunks of a value. One that is in its operation is a single chunk."""
    if put.is_chunked:
        return decode_chunk_list(put.value)
    return ChunkList(len(put.value), CHUNK_BYTES, (chunk_id(put.value),))


class BucketObjects:
    """The objects of the cluster that a store belongs to. Threads may share it."""

    def __init__(self, store: LmdbStore) -> None:
        self._store = store
        self.bucket_at: Callable[[str], ObjectStoreBucket] = lru_cache(maxsize=1)(ObjectStoreBucket)

    def upload(self, put: Put, clock_ms: int, deadline: float) -> UploadedObject:
        """Upload the value of a put, whose chunks the store has.

        `clock_ms` is the leader's clock. No request begins after `deadline` (monotonic seconds).
        Raises BucketError, and StoreCorrupt if a chunk is gone.
        """
        chunks, key, content = chunks_of_put(put), os.urandom(32), bytearray()
        cipher = ValueCipher(chunks, key)
        with self._store.read() as txn:
            row, cluster, epoch = bucket_of(txn), txn.identity.cluster, txn.epoch.id
            if row is None:
                raise BucketRefused(_NO_BUCKET)
            uploaded_ms = max(clock_ms, version_ms(txn.position), row.cutoff_ms)
            for index in range(len(chunks.ids)):
                chunk = read_chunk(txn, chunks, index) if put.is_chunked else put.value
                content += cipher.encrypt(index, chunk)
        stored = ValueObject(chunks, epoch, make_object_id(uploaded_ms, os.urandom(10)), key)
        bucket, name = self.bucket_at(row.url), object_name(cluster, epoch, stored.id)
        directory = directory_of(row.url)
        if directory is not None and not os.path.exists(directory / row.marker):  # noqa: PTH110
            # It may be an empty mount point. No other member would find the object.
            raise BucketRefused(
                f"{directory} lacks the file {row.marker}. All members need the same directory: "
                "mount it. If it is the right one, run `kvp2p bucket set` again"
            )
        pauses = iter(_PAUSES_SECONDS)
        while True:
            try:
                bucket.put(name, content, is_awaited=True)
            except BucketError as error:
                _pause_or_raise(error, pauses, deadline)
            else:
                return UploadedObject(bucket, name, stored)

    def download(self, row: bytes) -> Generator[tuple[bytes, bytes]]:
        """Yield the chunks of a row's object while they arrive, each decrypted and encrypted.

        Raises BucketError and ObjectDamaged. The caller must compare the chunks with their hashes:
        edges know the key, too.
        """
        stored = decode_object(row[row_value_at(row) :])
        with self._store.read() as txn:
            found, names = bucket_of(txn), object_names(txn.identity.cluster, txn.epoch, stored)
        if found is None:
            raise BucketRefused(_NO_BUCKET)
        bucket, cipher = self.bucket_at(found.url), ValueCipher(stored.chunks, stored.key)
        index, pauses, damage = 0, iter(_PAUSES_SECONDS), "is missing"
        while names:
            try:
                offset = cipher.span(index)[1]
                with closing(bucket.stream(names[0], offset, cipher.object_bytes)) as parts:
                    for chunk in decrypted_chunks(cipher, index, parts):
                        yield chunk
                        index += 1
            except FileNotFoundError:
                del names[0]
            except ObjectDamaged as error:
                damage = str(error)
                del names[0]
            except BucketError as error:
                _pause_or_raise(error, pauses, float("inf"))
            else:
                return
        raise ObjectDamaged(damage)

    def checked_chunks(self, row: bytes) -> list[bytes]:
        """Return all chunks of a row's object, after they have matched their hashes."""
        contents = [content for content, _ in self.download(row)]
        if tuple(map(chunk_id, contents)) != decode_object(row[row_value_at(row) :]).chunks.ids:
            raise ObjectDamaged("was changed")
        return contents


def decrypted_chunks(
    cipher: ValueCipher, first: int, parts: Iterable[bytes]
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the chunks in the parts of an object, as `download` does. Raises ObjectDamaged."""
    arriving, rest = iter(parts), memoryview(b"")
    for index in range(first, len(cipher.chunks.ids)):
        pieces, missing = [], cipher.span(index)[0]
        while len(rest) < missing:
            if (part := next(arriving, None)) is None:
                raise ObjectDamaged("is too short")
            pieces.append(rest)
            missing, rest = missing - len(rest), memoryview(part)
        encrypted, rest = b"".join([*pieces, rest[:missing]]), rest[missing:]
        if (content := cipher.decrypt(index, encrypted)) is None:
            raise ObjectDamaged("was changed")
        yield content, encrypted


def _pause_or_raise(error: ArchiveError, pauses: Iterator[float], deadline: float) -> None:
    pause = next(pauses, None)
    if pause is None or not error.retryable or time.monotonic() + pause > deadline:
        raise error
    time.sleep(pause)
