"""`Replica.watch`: the changes of keys, for programs on the machine of a node.

Decides: how a program sees the events of a `Watch`.
Keeps true: no transaction is open while the program handles a change. So a slow program delays
nothing but itself.
In and out: an open store in, `Change` objects out. The store is polled, so the node need not run.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from kvp2p.core.data.entry import row_expires_at
from kvp2p.ids import VERSION_ZERO, Version
from kvp2p.limits import WATCH_POLL_SECONDS
from kvp2p.store.change_reader import Event, EventKind, Progress
from kvp2p.store.list_pages import metadata_of, require_namespace
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.watch import Watch
from kvp2p.store.watch_position import encode_position


@dataclass(frozen=True, slots=True)
class Change:
    """An event of a watch. `gateway/WATCH.md` describes the events.

    event       `put`, `delete`, `expired`, `skipped`, `ready` or `reset`
    key         "" for `ready` and `reset`, which also have no version
    value       only for `put`, and not for values over 32 KiB: read those with `Replica.get`
    metadata    compact JSON
    expires_at  unix seconds, 0 for never
    position    where a later watch can continue. It is None if more events of the same atomic
                write follow
    """

    event: EventKind
    key: str
    version: Version | None
    value: bytes | None
    metadata: bytes | None
    expires_at: int
    position: str | None


def follow(store: LmdbStore, watch: Watch, now_s: Callable[[], float]) -> Iterator[Change]:
    """Yield the events of a watch, and wait for more. The iteration has no end."""
    while True:
        store.check_in_place()
        now = now_s()
        with store.read() as txn:
            require_namespace(txn, watch.namespace)
            groups = watch.read(txn, now)
        for (*first, last), position in groups:
            yield from (_change(event, None) for event in first)
            yield _change(last, encode_position(position, watch.namespace, watch.prefix))
        if watch.progress not in {Progress.MORE, Progress.LOST}:
            time.sleep(WATCH_POLL_SECONDS)


def _change(event: Event, position: str | None) -> Change:
    key, row = event.key.decode("utf-8", "surrogateescape"), event.row
    version = None if event.version == VERSION_ZERO else event.version
    if not row:
        return Change(event.kind, key, version, None, None, 0, position)
    value = event.small_value
    return Change(event.kind, key, version, value, metadata_of(row), row_expires_at(row), position)
