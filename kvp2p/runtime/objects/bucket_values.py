"""The values of a member in the bucket: each is uploaded and downloaded as one encrypted object.

Decides: the id and the key of a new object, and which failed requests are repeated.
Keeps true
* Each upload has a new id and a new key [B1]. No object is ever replaced by other content.
* Objects are written only to the folder of the store's epoch, because each epoch removes its own
  unused objects [B4]. The bucket must have the marker.
* A chunk is passed on only after it is authenticated [B6].
In and out: all calls block, so an event loop makes them from threads.
"""

import os
import time
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing
from functools import lru_cache
from typing import Final, NamedTuple

from msgspec import structs

from kvp2p.core.data.bucket_row import object_name, object_names
from kvp2p.core.data.log_entry import Tail
from kvp2p.core.data.operations import Outcome, Put, Tokens
from kvp2p.core.data.row import (
    OBJECT_FORMAT,
    ChunkList,
    ValueObject,
    chunk_id,
    decode_chunk_list,
    decode_object,
    make_object_id,
    row_body,
)
from kvp2p.core.errors import ArchiveError, BucketError, BucketRefused, ObjectDamaged
from kvp2p.core.ids import VERSION_ZERO, version_ms, version_term
from kvp2p.core.limits import CHUNK_BYTES, LEADER_SKEW_MS_MAX
from kvp2p.core.state.judge import WriteGroup, judge
from kvp2p.core.state.system_state import bucket_of
from kvp2p.runtime.objects.bucket_urls import directory_of
from kvp2p.runtime.objects.object_store import ObjectStoreBucket
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.reads.cached_values import ValueCipher
from kvp2p.store.reads.large_values import read_chunk
from kvp2p.version import __version__

# An object store may answer a few requests with 500 or 503, or close an idle connection. Guesses.
_PAUSES_SECONDS: Final = (0.02, 0.2)
_MARKER_SECONDS: Final = 10.0  # between two checks that an object store has the marker; guess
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


def cipher_of_object(stored: ValueObject) -> ValueCipher:
    """Return the cipher that reads an object. Raises BucketRefused if its format is unknown."""
    if stored.format != OBJECT_FORMAT:
        raise BucketRefused(
            f"the object {stored.id.hex()} has format {stored.format}, but kvp2p {__version__}"
            f" supports only {OBJECT_FORMAT}. Upgrade to a newer kvp2p"
        )
    return ValueCipher(stored.chunks, stored.key)


class BucketObjects:
    """The objects of the cluster that a store belongs to. Threads may share it.

    An old copy of a store may name a former URL of the bucket. Downloads then use `moved_to`.
    """

    def __init__(self, store: LmdbStore, moved_to: str | None = None) -> None:
        self._store = store
        self._moved_to = moved_to
        self._marker = ("", 0.0)  # the marker that was last found, and when to check it again
        self.bucket_at: Callable[[str], ObjectStoreBucket] = lru_cache(maxsize=1)(ObjectStoreBucket)

    def upload(self, put: Put, clock_ms: int, deadline: float) -> UploadedObject:
        """Upload the value of a put, whose chunks the store has.

        `clock_ms` is the leader's clock. No request begins after `deadline` (monotonic seconds).
        Raises BucketError, and StoreCorrupt if a chunk is gone.
        """
        chunks = chunks_of_put(put)
        key = os.urandom(32)
        content = bytearray()
        cipher = ValueCipher(chunks, key)
        with self._store.read() as txn:
            row = bucket_of(txn)
            cluster = txn.identity.cluster
            epoch = txn.epoch.id
            if row is None:
                raise BucketRefused(_NO_BUCKET)
            uploaded_ms = max(clock_ms, version_ms(txn.position), row.cutoff_ms)
            for index in range(len(chunks.ids)):
                chunk = read_chunk(txn, chunks, index) if put.is_chunked else put.value
                content += cipher.encrypt(index, chunk)
        stored = ValueObject(chunks, epoch, make_object_id(uploaded_ms, os.urandom(10)), key)
        bucket = self.bucket_at(row.url)
        name = object_name(cluster, epoch, stored.id)
        pauses = iter(_PAUSES_SECONDS)
        while True:
            try:
                self._require_marker(bucket, row.marker)
                bucket.put(name, content, is_awaited=True)
            except BucketError as error:
                _pause_or_raise(error, pauses, deadline)
            else:
                return UploadedObject(bucket, name, stored)

    def _require_marker(self, bucket: ObjectStoreBucket, marker: str) -> None:
        """Raise BucketError unless this member sees the same bucket as the others.

        It may have another endpoint, or an empty mount point. A directory is checked each time.
        """
        found, until = self._marker
        if found == marker and time.monotonic() < until and directory_of(bucket.url) is None:
            return
        if bucket.get(marker, 0) is None:
            raise BucketRefused(
                f"{bucket.url} lacks the object {marker}, so this member may see another bucket "
                "than the others. Check its mounts and its endpoint. If the object was "
                "deleted, create an empty one of that name"
            )
        self._marker = marker, time.monotonic() + _MARKER_SECONDS

    def condition_refusal(self, put: Put, tokens: Tokens, clock_ms: int) -> Outcome | None:
        """Return the refusal if the condition of a put fails in this store.

        The condition must fail both now and a little later, because the leader's clock may be
        ahead.
        """
        small = structs.replace(put, value=b"", is_chunked=False)
        with self._store.read() as txn:
            if not txn.bootstrapped or txn.uncovered != VERSION_ZERO:
                return None
            groups = (
                WriteGroup(
                    term=version_term(txn.position),
                    tail=Tail(txn.position),
                    writes=((small,),),
                    wall_ms=clock_ms + ahead_ms,
                    tokens=(tokens,),
                )
                for ahead_ms in (0, LEADER_SKEW_MS_MAX)
            )
            now, later = (judge(txn, group).outcomes[0] for group in groups)
        return now if now == later and now.code == "precondition_failed" else None

    def download(self, row: bytes) -> Generator[tuple[bytes, bytes]]:
        """Yield the chunks of a row's object while they arrive, each decrypted and encrypted.

        Raises BucketError and ObjectDamaged. The caller must compare the chunks with their hashes:
        edges know the key, too.
        """
        stored = decode_object(row_body(row))
        with self._store.read() as txn:
            found = bucket_of(txn)
            names = object_names(txn.identity.cluster, txn.epoch, stored)
        if found is None:
            raise BucketRefused(_NO_BUCKET)
        bucket = self.bucket_at(self._moved_to or found.url)
        cipher = cipher_of_object(stored)
        index = 0
        pauses = iter(_PAUSES_SECONDS)
        damage = "is missing"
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
        if tuple(map(chunk_id, contents)) != decode_object(row_body(row)).chunks.ids:
            raise ObjectDamaged("was changed")
        return contents


def decrypted_chunks(
    cipher: ValueCipher, first: int, parts: Iterable[bytes]
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the chunks in the parts of an object, as `download` does. Raises ObjectDamaged."""
    arriving = iter(parts)
    rest = memoryview(b"")
    for index in range(first, len(cipher.chunks.ids)):
        pieces = []
        missing = cipher.span(index)[0]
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
