"""`kvp2p.Replica`: the reader of a node's file, with the calls and the results of `kvp2p.Client`.

A program on the machine of a node can read without HTTP, in a few microseconds, by mapping the
node's file. `store/reads/replica.py` does that. But it also serves the gateways, so it has more
methods, and returns raw bytes. This module is its public facade. It also opens the new file when
the store is replaced, for example by a restore.

Keeps true
* No read begins in a file that was removed or replaced over `_CHECK_S` ago. Reads look at the clock
  for that, so there is no thread.
* A call reads one file. That stays open until the call has ended, also if another thread has opened
  the next one.
In and out: texts in; the types of `kvp2p.client` out. Their `lag_s` is always 0, because a file
does not say how far its node is behind.
"""

import json
import os
import weakref
from collections.abc import Callable, Iterator, MutableSequence
from functools import partial
from pathlib import Path
from time import monotonic, sleep
from typing import Any, Final, Self

from kvp2p.client.failover import fork_safe_lock
from kvp2p.core.data.row import decode_headers
from kvp2p.core.errors import ConfigError, RequestError, StoreError
from kvp2p.core.ids import ID_BYTES, AccountId
from kvp2p.core.limits import LIST_KEYS_MAX
from kvp2p.schema.documents import Change, KeyInfo, KeyPage, Namespace
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.reads.replica import Replica, ReplicaChange

_CHECK_S: Final = 0.5  # a check costs about as much as seven reads
# A watch waits this long for the next store. A person may be replacing the node; guess.
STORE_WAIT_S_MAX: Final = 600.0

_lock: Final = fork_safe_lock()  # held while a file is opened or closed


class PublicReplica:
    """Reads the store of a node on this machine, whether the node runs or not. It needs no token.

    Close it, or use it with `with`. Threads may share it, and a child of `fork` may use it if no
    thread was reading at the fork. A namespace is a title or an id. If the store is replaced, reads
    use the new one within a second.

    Calls raise RequestError with the codes of the HTTP API, such as `namespace_not_found`, which is
    `namespace_not_held` on an edge, or `not_ready` while the namespace arrives. They raise
    StoreError while there is no readable store, and its subclass StoreCorrupt for damage. Its
    subclass StoreVersionError means that the store needs another release of this library.
    """

    def __init__(self, directory: str | os.PathLike[str], *, account: str | None = None) -> None:
        """Open the data directory of a node. Raises StoreError or ConfigError.

        `account` is the id of the account whose titles are used. Default: the cluster's first one.
        """
        account_id = None if account is None else _account_id(account)
        self._open = partial(
            Replica, Path(directory).absolute(), account=account_id, refuses_if_removed=True
        )
        self._reader: Replica | None = self._open()  # None while there is no store
        self._check_at = monotonic() + _CHECK_S
        # The stores that were replaced. A call may still use one while its reader exists.
        self._retired: MutableSequence[tuple[weakref.ref[Replica], LmdbStore]] = []
        self._is_closed = False

    def _current(self) -> Replica:
        """Return the reader of the present file. Raises StoreError."""
        now = monotonic()
        if now < self._check_at and (reader := self._reader) is not None:
            return reader
        if self._retired or not self._is_in_place():
            with _lock:
                self._follow_replacement()
        reader = self._reader
        if reader is None:  # another thread has just dropped it
            return self._current()
        self._check_at = now + _CHECK_S
        return reader

    def _is_in_place(self) -> bool:
        return (reader := self._reader) is not None and reader.is_in_place

    def _follow_replacement(self) -> None:
        if self._is_closed:
            raise StoreError("this Replica is closed")
        if self._reader is not None and not self._is_in_place():
            self._retired.append((weakref.ref(self._reader), self._reader.store))
            self._reader = None
        # First, because LMDB cannot open a new file that shares its lock file with an open one.
        for retired in [retired for retired in self._retired if retired[0]() is None]:
            self._retired.remove(retired)
            retired[1].close()
        if self._reader is None:
            self._reader = self._open()

    def get(self, namespace: str, key: str) -> bytes | None:
        """Return the value of a key, or None if the key does not exist.

        If the node must fetch the value first, the call waits, and may raise ValueUnavailable.
        """
        # A read takes a few microseconds, so the call of `_current` would show.
        if monotonic() < self._check_at and (reader := self._reader) is not None:
            return reader.get(namespace, key)
        return self._current().get(namespace, key)

    def find(self, namespace: str, key: str) -> KeyInfo | None:
        """Return a key with its value, version, metadata, headers and expiry, or None."""
        found = self._current().find(namespace, key)
        if found is None:
            return None
        return KeyInfo(
            name=key,
            version=found.version.hex(),
            metadata=_decoded(found.metadata),
            expires_at=found.expires_at or None,
            headers=found.headers,
            value=found.value,
            size=len(found.value),
        )

    def list(self, namespace: str, prefix: str = "") -> Iterator[KeyInfo]:
        """Yield all keys with a prefix, in byte order, without their values."""
        cursor = None
        while True:
            page = self.list_page(namespace, prefix, cursor=cursor)
            yield from page.keys
            if (cursor := page.cursor) is None:
                return

    def list_page(
        self,
        namespace: str,
        prefix: str = "",
        *,
        delimiter: str | None = None,
        limit: int | None = None,
        cursor: str | None = None,
    ) -> KeyPage:
        """Return up to `limit` keys (at most 1000). Pass the page's `cursor` for the next page.

        With a `delimiter` such as `/`, the page has `prefixes` in place of the keys below them.
        """
        limit = LIST_KEYS_MAX if limit is None else limit
        page = self._current().list(namespace, prefix, limit, cursor, delimiter or "")
        keys = (
            KeyInfo(key.name, key.version.hex(), _decoded(key.metadata), key.expires_at or None)
            for key in page.keys
        )
        prefixes = (group.decode("utf-8", "surrogateescape") for group in page.prefixes)
        return KeyPage(tuple(keys), page.cursor, tuple(prefixes))

    def watch(
        self,
        namespace: str,
        prefix: str = "",
        *,
        after: str | None = None,
        skip_existing: bool = False,
    ) -> Iterator[Change]:
        """Yield a `put` for each key with a prefix, then `ready`, then every change in order.

        Each `put` has its value. The iteration blocks until the next change, and has no end.
        `after` is the `position` of an earlier change, also of a client or at another node.
        The watch continues in a store that replaces this one, perhaps with `reset`. It raises
        StoreError if there is no store for ten minutes.
        """

        def start(position: str | None) -> tuple[Replica, Iterator[Change]]:
            reader = self._current()
            changes = reader.watch(namespace, prefix, position, skip_existing=skip_existing)
            return reader, _as_in_client(changes, position)

        return self._across_stores(start, after, *start(after))

    def _across_stores(
        self,
        start: Callable[[str | None], tuple[Replica, Iterator[Change]]],
        position: str | None,
        reader: Replica,
        changes: Iterator[Change],
    ) -> Iterator[Change]:
        while True:
            try:
                for change in changes:
                    position = change.position
                    yield change
            except StoreError:
                if self._is_closed or reader.is_in_place:
                    raise
            del reader, changes  # so that the old file is closed
            reader, changes = self._when_readable(partial(start, position))

    def _when_readable[T](self, read: Callable[[], T]) -> T:
        """Wait for a store, and until its node has received the namespace."""
        deadline = monotonic() + STORE_WAIT_S_MAX
        while True:
            try:
                self.check()
                return read()
            except StoreError:
                if self._is_closed or monotonic() >= deadline:
                    raise
            except RequestError as error:
                if error.code != "not_ready" or monotonic() >= deadline:
                    raise
            sleep(_CHECK_S)

    def namespaces(self) -> tuple[Namespace, ...]:
        """Return the namespaces of all accounts, ordered by id."""
        return tuple(
            Namespace(
                id=stored.namespace.hex(),
                title=stored.title,
                bucket_threshold=stored.bucket_threshold,
                has_flags=stored.has_flags,
            )
            for stored in self._current().namespaces()
        )

    def check(self) -> None:
        """Look at once whether the store was replaced. Raises StoreError if there is none now."""
        self._check_at = 0.0
        self._current()

    def close(self) -> None:
        """Close the file."""
        with _lock:
            self._is_closed = True
            reader, self._reader = self._reader, None
            if reader is not None:
                reader.close()
            while self._retired:
                self._retired.pop()[1].close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _account_id(text: str) -> AccountId:
    if len(text) != 2 * ID_BYTES or not set(text) <= set("0123456789abcdef"):
        raise ConfigError(f"invalid account {text!r}; use an id from `kvp2p account list`")
    return AccountId(bytes.fromhex(text))


def _decoded(metadata: bytes | None) -> Any:
    return None if metadata is None else json.loads(metadata)


def _as_in_client(changes: Iterator[ReplicaChange], position: str | None) -> Iterator[Change]:
    """Convert the changes of a watch. Within an atomic write, each has the position before it."""
    for change in changes:
        position = change.position or position
        yield Change(
            event=change.event.value,
            key=change.key,
            version="" if change.version is None else change.version.hex(),
            value=change.value,
            size=None if change.value is None else len(change.value),
            metadata=_decoded(change.metadata),
            expires_at=change.expires_at or None,
            has_more=change.position is None,
            position=position,
            headers=decode_headers(change.header_lines),
            is_catching_up=change.is_catching_up,
        )
