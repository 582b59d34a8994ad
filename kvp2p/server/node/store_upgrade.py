"""Finishes the upgrade of a store while its member or edge runs.

Decides: the upgrade takes turns with the node's own writes. On a full disk it waits, and the node
goes on.
In and out: the store in; the lines `store_upgrading` and `store_upgraded` in the log out.
"""

from typing import Final

import structlog
import trio

from kvp2p.core.errors import StoreFull
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.upgrade import advance_upgrade, format_of

_POLL_SECONDS: Final = 1.0  # guess
_FULL_DISK_SECONDS: Final = 5.0  # guess
_PAUSE_SECONDS: Final = 0.005  # LMDB's lock is not fair, so other writers need a pause; guess

log = structlog.get_logger("kvp2p.node")


async def finish_upgrades(store: LmdbStore) -> None:
    """Finish each upgrade that has begun, until cancelled."""
    while True:
        if not (found := format_of(store)).is_finished:
            log.info("store_upgrading", format=found.rewritten, to=found.version)
            while not (found := format_of(store)).is_finished:
                await _advance(store)
            log.info("store_upgraded", format=found.version)
        await trio.sleep(_POLL_SECONDS)


async def _advance(store: LmdbStore) -> None:
    try:
        await trio.to_thread.run_sync(advance_upgrade, store)
    except StoreFull as error:
        log.warning("store_upgrade_waits", reason=str(error))
        await trio.sleep(_FULL_DISK_SECONDS)
    await trio.sleep(_PAUSE_SECONDS)
