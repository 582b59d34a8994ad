"""What the node process does about damage: it ends, and salvages its store at the next start.

Decides: the process ends with the error if it meets damage itself. If another process reports
damage, it first answers its writes, and hands over if it leads.
Keeps true: no machine runs on a store that a salvage changes, so none acts on damaged data [I12].
Gateways serve reads meanwhile.
"""

import secrets
from typing import Final

import structlog
import trio

from kvp2p.core.ids import DISK_BYTES, DiskId
from kvp2p.runtime.child_process import EXIT_STORE_FAILED, ChildProcess, Drain
from kvp2p.store.checks.damage_flag import clear_damage_flag, damaged_transaction
from kvp2p.store.checks.salvage import needs_salvage, salvage
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.tables.layout import JOURNAL

_POLL_SECONDS: Final = 1.0  # guess

log = structlog.get_logger("kvp2p.node")


def salvage_if_damaged(store: LmdbStore) -> None:
    """Salvage the store if that is needed. Call this before any read. Raises StoreBeyondRepair."""
    if needs_salvage(store):
        disk = DiskId(secrets.token_bytes(DISK_BYTES))
        removed = salvage(store, disk, lambda table: log.info("salvaging", table=table))
        with store.read() as txn:
            log.error(
                "store_salvaged",
                damaged_records=dict(removed),
                lost_ranges=len(txn.lost_ranges),
                advice="check the disk. The node fetches what it has lost from its peers",
            )
            if removed.get(JOURNAL):
                advice = "these lost writes can be exported only if another node's journal has them"
                log.error("journal_damaged", rows=removed[JOURNAL], advice=advice)
            if txn.disk == disk:
                log.error(
                    "tail_damaged",
                    advice="this node has dropped the rest of its tail, and does not count as a "
                    "voter until it has caught up",
                )
    clear_damage_flag(store.directory)


async def end_at_damage(store: LmdbStore, since: int, process: ChildProcess, drain: Drain) -> None:
    """End the process when damage is reported that was seen in the commit `since`, or later."""
    while (reported := damaged_transaction(store.directory)) < since:
        if reported:
            clear_damage_flag(store.directory)
        await trio.sleep(_POLL_SECONDS)
    log.error("store_damaged", advice="the node process restarts to repair its store")
    process.exit_status = EXIT_STORE_FAILED
    drain.requested.set()
