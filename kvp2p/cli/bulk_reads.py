"""Reads many keys of one namespace: for `kvp2p export`, `import`, `undo` and `delete --prefix`.

Keeps true: at most two pages are in memory [I9].
In and out: the functions pass on the errors of the client, which `Session.client` translates.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from typing import TYPE_CHECKING, TypeVar

from kvp2p.cli.bulk_writes import RETRY_S
from kvp2p.cli.output import count_progress
from kvp2p.cli.session import Session
from kvp2p.client import Found, KeyPage, PageAt, Unavailable

if TYPE_CHECKING:
    from kvp2p.client.client import Client

PageT = TypeVar("PageT", KeyPage, PageAt)


def pages_ahead(read: Callable[[str | None], PageT]) -> Iterator[PageT]:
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


def existing_keys(session: Session, namespace: str, prefix: str) -> list[str]:
    """Return all keys with a prefix, also those that the asked node does not show yet."""
    names = []
    with session.client(RETRY_S) as client, count_progress("listing", None) as advance:
        for key in client.list(namespace, prefix, linearizable=True):
            names.append(key.name)
            advance()
    return names
