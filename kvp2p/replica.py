"""`kvp2p.Replica`: the reader of a node's file, with the calls and the results of `kvp2p.Client`.

Decides: which part of `store/reads/replica.py` is public. That module also serves the gateways, so
it has more methods, and returns raw bytes.
In and out: texts in; the types of `kvp2p.client` out. Their `lag_s` is always 0, because a file
does not say how far its node is behind.
"""

import json
import os
from collections.abc import Iterator
from typing import Any, Self

from kvp2p.client.documents import Change, KeyInfo, KeyPage, Namespace
from kvp2p.core.data.row import decode_headers
from kvp2p.core.errors import ConfigError
from kvp2p.core.ids import ID_BYTES, AccountId
from kvp2p.core.limits import LIST_KEYS_MAX
from kvp2p.store.reads.replica import Replica, ReplicaChange


class PublicReplica:
    """Reads the store of a node on this machine, whether the node runs or not. It needs no token.

    Close it, or use it with `with`. Threads may share it, and a child of `fork` may use it if no
    thread was reading at the fork. A namespace is a title or an id.

    Calls raise RequestError with the codes of the HTTP API, such as `namespace_not_found`. On an
    edge, that code is `namespace_not_held`, or `not_ready` while the namespace arrives. They raise
    StoreError if the store cannot be read, and its subclass StoreCorrupt for damage. Its subclass
    StoreVersionError means that the store needs another release of this library.
    """

    def __init__(self, directory: str | os.PathLike[str], *, account: str | None = None) -> None:
        """Open the data directory of a node. Raises StoreError or ConfigError.

        `account` is the id of the account whose titles are used. Default: the cluster's first one.
        """
        account_id = None if account is None else _account_id(account)
        self._reader = Replica(os.fspath(directory), account=account_id, refuses_if_removed=True)
        # A read takes about a microsecond, so one more call of Python would show.
        self.get = self._reader.get  # type: ignore[method-assign]

    def get(self, namespace: str, key: str) -> bytes | None:
        """Return the value of a key, or None if the key does not exist.

        If the node must fetch the value first, the call waits, and may raise ValueUnavailable.
        """
        return self._reader.get(namespace, key)

    def find(self, namespace: str, key: str) -> KeyInfo | None:
        """Return a key with its value, version, metadata, headers and expiry, or None."""
        found = self._reader.find(namespace, key)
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
        page = self._reader.list(namespace, prefix, limit, cursor, delimiter or "")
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
        """
        changes = self._reader.watch(namespace, prefix, after, skip_existing=skip_existing)
        return _as_in_client(changes, after)

    def namespaces(self) -> tuple[Namespace, ...]:
        """Return the namespaces of all accounts, ordered by id."""
        return tuple(
            Namespace(
                id=stored.namespace.hex(),
                title=stored.title,
                bucket_threshold=stored.bucket_threshold,
                has_flags=stored.has_flags,
            )
            for stored in self._reader.namespaces()
        )

    def check(self) -> None:
        """Raise StoreError if the node's file was removed or replaced since it was opened.

        Reads would go on with the old file. So a program that runs for long calls this regularly.
        """
        self._reader.check()

    def close(self) -> None:
        """Close the file."""
        self._reader.close()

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
