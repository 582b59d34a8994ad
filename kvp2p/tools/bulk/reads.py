"""Reads many keys of one namespace, for commands such as `kvp2p export`, `import` and `sync`.

Keeps true: at most two pages are in memory [I9].
In and out: the functions pass on the errors of the client, which `Session.client` translates.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final
from urllib.parse import quote

from kvp2p.client import Found, KeyInfo, KeyPage, PageAt, RequestFailed, Unavailable
from kvp2p.core.limits import BULK_GET_KEYS_MAX, HTTP_URL_BYTES_MAX, INLINE_VALUE_BYTES_MAX
from kvp2p.tools.bulk.writes import batches_of

if TYPE_CHECKING:
    from kvp2p.client.client import Client

_QUERY_BYTES_MAX: Final = HTTP_URL_BYTES_MAX // 2  # the rest is for the path, also of a proxy


class VersionGone(Unavailable):
    """A key has changed before its value was read."""

    def __init__(self, key: str) -> None:
        super().__init__("changed_meanwhile", f"the key {key!r} has changed while it was read")


@contextmanager
def unless_forbidden() -> Iterator[None]:
    """End the block without an error if the token may not make one of its reads."""
    try:
        yield
    except RequestFailed as error:
        if error.code != "forbidden":
            raise


def pages_ahead[PageT: (KeyPage, PageAt)](read: Callable[[str | None], PageT]) -> Iterator[PageT]:
    """Yield the page for each cursor. A thread reads the next one while the caller works."""

    def run(cursor: str, following: Future[PageT]) -> None:
        try:
            following.set_result(read(cursor))
        except Exception as error:  # noqa: BLE001  the main thread raises it
            following.set_exception(error)

    page = read(None)
    while page.cursor is not None:
        following: Future[PageT] = Future()
        # Ctrl-C would have to wait for the thread of an executor.
        threading.Thread(target=run, args=(page.cursor, following), daemon=True).start()
        yield page
        page = following.result()
    yield page


def find_large(
    client: Client, namespace: str, key: str, *, min_version: str, version: str | None = None
) -> Found | None:
    """Read a value that a page has left out. If it cannot be fetched, the error names its key."""
    try:
        return client.find(namespace, key, version=version, min_version=min_version)
    except Unavailable as error:
        if error.code == "value_unavailable":
            error.message = f"{key!r}: {error.message}"
        raise


def name_groups(names: Iterable[str]) -> Iterator[list[str]]:
    """Yield as many names at a time as fit into one request."""
    return batches_of(
        names,
        lambda name: len(f"key={quote(name, safe='')}&"),
        count_max=BULK_GET_KEYS_MAX,
        bytes_max=_QUERY_BYTES_MAX,
    )


def read_versions(client: Client, namespace: str, versions: Mapping[str, str]) -> Iterator[KeyInfo]:
    """Yield each key at its given version. Pass it to `copy_value`, because it may lack its value.

    A small value that was replaced comes from the history. Raises VersionGone.
    """
    for names in name_groups(versions):
        present = client.get_many(namespace, names, large_values=False)
        for name in names:
            key, version = present.get(name), versions[name]
            if key is not None and key.version == version:
                yield key
                continue
            is_small = key is not None and (key.size or 0) <= INLINE_VALUE_BYTES_MAX
            found = is_small and client.find(namespace, name, version=version, min_version=version)
            if not found:
                raise VersionGone(name)
            yield KeyInfo(
                name,
                version,
                metadata=found.metadata,
                expires_at=found.expires_at,
                headers=found.headers,
                value=found.value,
                size=len(found.value),
            )


def copy_value(
    client: Client, namespace: str, key: KeyInfo, write: Callable[[bytes], object]
) -> None:
    """Pass the value of a key to `write`, a large one in parts. Raises VersionGone."""
    if key.value is not None:
        write(key.value)
        return
    sent = client.download(namespace, key.name, write, min_version=key.version)
    if sent is None or sent.version != key.version:
        raise VersionGone(key.name)
