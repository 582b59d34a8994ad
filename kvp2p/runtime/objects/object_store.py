"""A bucket in an object store, and the encryption of objects that have no key of their own.

The archive and the values in the bucket must work with S3-compatible stores, GCS, Azure and plain
directories. So `Bucket` needs only what all of them offer: put, get, list and delete. The library
obstore makes the requests. This module adds time limits, checks the answers, and translates errors.
The object store is not trusted, so objects are encrypted here (client-side encryption).

Keeps true
* Nothing leaves unencrypted. An object can be read only under its own name, so swapped objects are
  noticed like changed ones.
* No request is conditional. Only `repeated` and `probe` send a failed one again.
* The status 200 alone proves no write. A put needs an ETag, and a copy needs its new object.
In and out: all calls block, so an event loop makes them from threads. Errors are BucketError and
ObjectDamaged. obstore is imported with this module, because it fails if two threads import it at
once. A process that may need no bucket imports this module late.

An object: "K" ‖ cluster version (2) ‖ fingerprint of the key (8) ‖ salt (24) ‖ AES-256-GCM of its
MessagePack, compressed with Zstandard. Its key is BLAKE2b of the head, keyed with the archive's
key. So each key encrypts one object, and the nonce can be 0. Head and name are authenticated.

The version covers the plain content. All releases keep the head and the encryption, so each can
tell an object that is too new from a damaged one.
"""

import os
import secrets
import time
from collections.abc import Callable, Generator, Iterator, Sequence
from compression import zstd
from contextlib import contextmanager, suppress
from datetime import timedelta
from hashlib import blake2b
from pathlib import Path
from typing import Any, Final, Protocol

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from obstore.exceptions import BaseError
from obstore.store import LocalStore, from_url

from kvp2p.atomic_file import sync_directory
from kvp2p.core.archive.objects import FolderListing
from kvp2p.core.data.archive_row import ArchiveRow
from kvp2p.core.data.cluster_version import FIRST_CLUSTER_VERSION
from kvp2p.core.errors import ArchiveError, BucketError, BucketRefused, ObjectDamaged, ObjectTooNew
from kvp2p.core.limits import VALUE_BYTES_MAX, WRITE_TIMEOUT_MS_MAX
from kvp2p.runtime.objects.bucket_urls import checked_url, directory_of
from kvp2p.runtime.objects.folder_listing import list_directory, list_server
from kvp2p.runtime.objects.store_errors import DELETE, explained
from kvp2p.store.tables.store_format import too_new
from kvp2p.version import CLUSTER_VERSIONS

# A request may take this long, and a second more for each _SLOWEST_BYTES_PER_SECOND. Guesses.
REQUEST_SECONDS: Final = 10
_SLOWEST_BYTES_PER_SECOND: Final = 50_000
_AWAITED_SECONDS: Final = WRITE_TIMEOUT_MS_MAX // 2_000  # the deadline of a write of 25 MiB
PROBE_PAUSES_SECONDS: Final = (0.2, 0.5)
_MARK: Final = b"K"
_VERSION: Final = slice(1, 3)
KEY_FINGERPRINT: Final = slice(3, 11)  # where an object has the fingerprint of its key
_HEAD_BYTES: Final = 35
_NONCE: Final = bytes(12)


class Bucket(Protocol):
    """The objects below a URL. Each call may raise BucketError."""

    @property
    def url(self) -> str: ...

    def put(self, name: str, content: bytes) -> None:
        """Store an object durably. After an error, it may be stored or not."""

    def get(self, name: str, size: int) -> bytes | None:
        """Return an object of about `size` bytes, or None if it does not exist."""

    def list(self, folder: str) -> FolderListing:
        """List a folder: "", or a name that ends with "/". A missing folder is empty."""

    def delete(self, names: Sequence[str]) -> None:
        """Remove objects, if they exist."""


def repeated[T](request: Callable[[], T], pauses_s: Sequence[float] = PROBE_PAUSES_SECONDS) -> T:
    """Return the result of a request. Repeat it after temporary errors."""
    for pause_s in pauses_s:
        try:
            return request()
        except BucketError as error:
            if not error.retryable:
                raise
            time.sleep(pause_s)
    return request()


def request_seconds(size: int) -> int:
    """Return how long a request with `size` bytes may take. Few different numbers are returned."""
    return REQUEST_SECONDS << (size // (_SLOWEST_BYTES_PER_SECOND * REQUEST_SECONDS)).bit_length()


class ObjectStoreBucket:
    """A `Bucket` in an S3-compatible store, GCS, Azure or a directory. Threads may share it."""

    def __init__(self, url: str) -> None:
        self.url = checked_url(url)
        self._directory = directory_of(self.url)
        self._stores: dict[int | None, Any] = {}  # by timeout

    def put(self, name: str, content: bytes | bytearray, *, is_awaited: bool = False) -> None:
        """Store an object. If it `is_awaited` by a client, give up when that client does."""
        seconds = request_seconds(len(content))
        seconds = min(seconds, _AWAITED_SECONDS) if is_awaited else seconds
        with self._store("write to", seconds) as store:
            store.put(name, memoryview(content), use_multipart=False)
            self._sync(name)

    def copy(self, sources: Sequence[str], name: str, size: int) -> None:
        """Copy the first of some objects that has `size` bytes, unless `name` has them already.

        Nothing is downloaded. Raises ObjectDamaged if there is no such source.
        """
        with self._store("copy in", request_seconds(VALUE_BYTES_MAX)) as store:
            if _size_of(store, name) != size:
                store.copy(_whole_source(store, sources, size), name)
                # obstore takes most answers with 200 or 202 for success. But S3 may send an error
                # in the body, and at Azure the object is empty while its copy is pending.
                if _size_of(store, name) != size:
                    raise BucketError(
                        f"cannot copy in {self.url}: the object store has accepted the request, "
                        "but the new object is missing or incomplete. If this lasts, check the "
                        "log of the object store"
                    )
            self._sync(name)

    def _sync(self, name: str) -> None:
        if self._directory is not None:  # obstore does not sync files
            with (self._directory / name).open("rb") as file:
                os.fsync(file.fileno())
            for folder in Path(name).parents:
                sync_directory(self._directory / folder)

    def get(self, name: str, size: int) -> bytes | None:
        with self._store("read from", request_seconds(size)) as store, suppress(FileNotFoundError):
            return bytes(store.get(name).bytes())
        return None

    def stream(self, name: str, offset: int, size: int) -> Generator[bytes]:
        """Yield the parts of an object from an offset on.

        Also raises FileNotFoundError, and ObjectDamaged unless it has `size` bytes in all.
        """
        options: Any = {"range": {"offset": offset}} if offset else None
        with self._store("read from", None) as store, suppress(FileNotFoundError):
            found = store.get(name, options=options)
            # Check the size before the first part, while a reader can still get an error.
            if found.meta["size"] != size:
                raise ObjectDamaged("is too short" if found.meta["size"] < size else "is too long")
            yield from found.stream(1)  # with a greater minimum, obstore would copy the parts
            return
        raise FileNotFoundError(name)

    def list(self, folder: str) -> FolderListing:
        with self._store("list") as store:
            if self._directory is not None:
                return list_directory(self._directory, folder)
            return list_server(store, folder)

    def delete(self, names: Sequence[str]) -> None:
        with self._store(DELETE) as store:
            if not _delete_all(store, names):
                for name in names:
                    _delete_all(store, [name])
        if self._directory is not None:
            for folder in {Path(name).parent for name in names} - {Path()}:
                with suppress(OSError):  # it is not empty
                    (self._directory / folder).rmdir()

    def probe(self, *, deletes: bool = True) -> None:
        """Write and read an object. With `deletes`, delete it again. Raises ArchiveError."""

        def put() -> str:
            self.put(name := f"probe-{secrets.token_hex(8)}", name.encode())
            return name

        name = repeated(put)
        is_stored = self.get(name, 0) == name.encode()
        if deletes:
            self.delete([name])
        if not is_stored:
            message = f"{self.url} does not return what was stored. Use another object store"
            raise ArchiveError(message)

    @contextmanager
    def _store(self, verb: str, seconds: int | None = REQUEST_SECONDS) -> Iterator[Any]:
        """Yield obstore's client. Turn the errors of the block into BucketError.

        A request may take `seconds`. With None, only the time between its bytes is limited.
        """
        # obstore would create the directory again, for example below an empty mount point.
        if self._directory is not None and not os.path.isdir(self._directory):  # noqa: PTH112
            raise BucketRefused(
                f"the directory {self._directory} is missing or cannot be reached. All members "
                "need the same one: mount it, or correct the URL"
            )
        try:
            if seconds not in self._stores:
                self._stores[seconds] = self._open(seconds)
            yield self._stores[seconds]
        except BaseException as error:
            # obstore panics at an invalid address, and that exception has no importable class.
            is_panic = type(error).__name__ == "PanicException"
            if not (is_panic or isinstance(error, BaseError | OSError | ValueError)):
                raise
            raise explained(verb, self.url, str(error)) from error

    def _open(self, seconds: int | None) -> Any:
        if self._directory is not None:
            return LocalStore(self._directory)
        # Objects are encrypted and requests are signed, so an endpoint may use plain HTTP.
        options: Any = {"allow_http": True, "timeout": timedelta(seconds=seconds or 3_600)}
        # It includes the lookup, and the default is the 5 s that one dead name server costs. It
        # ends before the request does, so that the error tells the two apart.
        options["connect_timeout"] = timedelta(seconds=0.9 * REQUEST_SECONDS)
        if seconds is None:
            options["read_timeout"] = timedelta(seconds=REQUEST_SECONDS)
        if self.url.startswith("s3:") and (bundle := os.environ.get("AWS_CA_BUNDLE")):
            options["root_certificate"] = _read_authorities(bundle)
        return from_url(self.url, client_options=options, retry_config={"max_retries": 0})


def _read_authorities(file: str) -> bytes:
    """Return the certificates in AWS_CA_BUNDLE, a variable that obstore does not know."""
    advice = "Set it to a PEM file with the certificate of the store's authority"
    try:
        content = Path(file).read_bytes()
    except OSError as error:
        message = f"AWS_CA_BUNDLE, {Path(file).absolute()}, cannot be read: {error.strerror}"
        raise BucketRefused(f"{message}. {advice}") from error
    if b"-----BEGIN CERTIFICATE-----" not in content:
        raise BucketRefused(f"AWS_CA_BUNDLE, {file}, has no certificate. {advice}")
    return content


def _size_of(store: Any, name: str) -> int | None:
    """Return the size of an object, or None if it does not exist."""
    with suppress(FileNotFoundError):
        return int(store.head(name)["size"])
    return None


def _whole_source(store: Any, sources: Sequence[str], size: int) -> str:
    """Return the first object that has `size` bytes. Raises ObjectDamaged."""
    damage = "is missing"
    for source in sources:
        found = _size_of(store, source)
        if found == size:
            return source
        if found is not None:
            damage = "is too short" if found < size else "is too long"
    raise ObjectDamaged(damage)


def _delete_all(store: Any, names: Sequence[str]) -> bool:
    """Delete objects. Return False if the store may have stopped at a missing one."""
    try:
        store.delete(list(names))
    except FileNotFoundError as error:
        if "?delete" in str(error):  # the store does not know this request, or the bucket
            raise
        return False
    except BaseError as error:
        if "(code: NoSuchKey)" not in str(error):  # as Garage reports it
            raise
        return False
    return True


# --- encryption


def key_fingerprint(key: bytes) -> bytes:
    """Return 8 bytes that identify a key, and do not reveal it."""
    return blake2b(key, digest_size=8, person=b"kvp2p archive").digest()


def seal(key: bytes, name: str, content: object, version: int = FIRST_CLUSTER_VERSION) -> bytes:
    """Return the bytes of an object: its content, encoded, compressed and encrypted.

    `version` is the cluster version that a reader must support.
    """
    head = _MARK + version.to_bytes(2, "big") + key_fingerprint(key) + os.urandom(24)
    compressed = zstd.compress(msgspec.msgpack.encode(content), level=1)
    return head + _cipher(key, head).encrypt(_NONCE, compressed, head + name.encode())


def unseal[T](key: bytes, name: str, sealed: bytes | None, kind: type[T]) -> T:
    """Return the content of an object. `sealed` is None if the bucket lacks it.

    Raises ObjectDamaged, whose message lacks the subject: "is missing". Raises ObjectTooNew.
    """
    if sealed is None:
        raise ObjectDamaged("is missing")
    head = sealed[:_HEAD_BYTES]
    if head and not head.startswith(_MARK):
        raise ObjectDamaged("was changed, or was not written by a release of kvp2p")
    try:
        body = memoryview(sealed)[_HEAD_BYTES:]
        compressed = _cipher(key, head).decrypt(_NONCE, body, head + name.encode())
        if (version := int.from_bytes(head[_VERSION], "big")) > CLUSTER_VERSIONS.newest:
            raise ObjectTooNew(too_new(f"the object {name}", version))
        return msgspec.msgpack.decode(zstd.decompress(compressed), type=kind)
    except InvalidTag as error:
        raise ObjectDamaged("is truncated, was changed, or is a copy of another one") from error
    except msgspec.DecodeError as error:
        raise ObjectDamaged(f"has an invalid content ({error})") from error


def has_other_key(key: bytes, sealed: bytes) -> bool:
    """Return whether the head of an object names another key."""
    return (
        len(sealed) > _HEAD_BYTES
        and sealed.startswith(_MARK)
        and sealed[KEY_FINGERPRINT] != key_fingerprint(key)
    )


def _cipher(key: bytes, head: bytes) -> AESGCM:
    return AESGCM(blake2b(head, key=key, digest_size=32, person=b"kvp2p object").digest())


def sealed_archive_key(cluster_key: bytes, key: bytes) -> str:
    """Return the key of an archive in the form that its row has."""
    return seal(cluster_key, "archive key", key).hex()


def archive_key_of(cluster_key: bytes, archive: ArchiveRow) -> bytes:
    """Return the key of an archive. Raises BucketError if its row is damaged."""
    try:
        return unseal(cluster_key, "archive key", bytes.fromhex(archive.sealed_key), bytes)
    except ObjectDamaged as error:
        message = "the stored key of the archive is damaged; stop the archive, and start it again"
        raise BucketError(message) from error
