"""The changes of the store's format: one `UpgradeStep` for each cluster version after the first.

Decides: which tables a store of each format has, and which older readers can still read it.
Keeps true: a step is never changed or removed after its release, because each later release must
be able to upgrade each earlier backup.
In and out: `store_format.py` runs the steps. `store/DESIGN.md` says how to write one.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from kvp2p.core.data.cluster_version import SHARES_CLUSTER_VERSION
from kvp2p.core.data.outbox import OutboxTable
from kvp2p.store.tables.layout import TABLE_NAMES, WritableTables


class UpgradeStep(NamedTuple):
    """What changes in a store when the cluster reaches a version.

    oldest_reader  the oldest format whose `Replica` still returns only right values, during the
                   step and after it
    tables         new tables. They get checksums, and are encrypted if the store is. The first
                   byte of each of their values must be below 0x80
    rewrite        changes a limited number of records after a key, in one transaction. It returns
                   the last key, or None at the end. The first call gets b"". Between two calls the
                   node writes and reads, so its code must handle both forms of a record
    """

    oldest_reader: int
    tables: tuple[str, ...] = ()
    rewrite: Callable[[WritableTables, bytes], bytes | None] = lambda _tables, _after: None


UPGRADE_STEPS: Final[dict[int, UpgradeStep]] = {
    2: UpgradeStep(
        oldest_reader=1,
        tables=tuple(map(str, (OutboxTable.WAITING, OutboxTable.FAILED, OutboxTable.APPLIED))),
    ),
    3: UpgradeStep(oldest_reader=1, tables=(str(OutboxTable.KEPT),)),
    # The rows that the history has stay where they are (`history_shares.py`).
    SHARES_CLUSTER_VERSION: UpgradeStep(oldest_reader=3),
}


def added_tables(version: int | None = None) -> tuple[str, ...]:
    """Return the tables that the steps add: all of them, or those up to a version."""
    return tuple(
        name
        for number, step in sorted(UPGRADE_STEPS.items())
        if version is None or number <= version
        for name in step.tables
    )


def known_tables(version: int | None = None) -> tuple[str, ...]:
    """Return all tables that this release knows, or those that it knows in one format."""
    return (*TABLE_NAMES, *added_tables(version))
