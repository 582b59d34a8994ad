"""Finds damage in the tail, and lets a node start in spite of it.

Decides: a node drops its tail from the first damaged entry on, and takes a new disk id.
Keeps true: I2 and I5. The node may have acked the dropped entries. With its old voter id, it could
vote for a candidate that lacks them, and a committed write would be lost. With a new disk id, it
counts as a voter that has lost its disk, until a leader has brought it up to date.
In and out: a transaction in; a description of the damage out.
"""

from __future__ import annotations

import secrets
from typing import NamedTuple

from kvp2p.core.data.log_entry import LogEntry
from kvp2p.core.errors import StoreCorrupt
from kvp2p.core.ids import DISK_BYTES, DiskId
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.read_transaction import StoreReadTransaction
from kvp2p.store.tables.layout import TAIL, decode_tail_entry


class CheckedTail(NamedTuple):
    """The entries before the first damaged one, and what is wrong with it ("" if nothing is)."""

    intact: list[LogEntry]
    damage: str


def check_tail(reader: StoreReadTransaction) -> CheckedTail:
    """Check that each entry matches its checksum, and continues the log before it."""
    intact: list[LogEntry] = []
    after = reader.position
    for position, raw in reader.tables.scan(TAIL):
        try:
            entry = decode_tail_entry(position, raw)
        except StoreCorrupt as error:
            return CheckedTail(intact, str(error))
        if not entry.continues(after):
            gap = f"the entry {position.hex()} of the tail does not follow {after.hex()}"
            return CheckedTail(intact, gap)
        intact.append(entry)
        after = entry.position
    return CheckedTail(intact, "")


def drop_damaged_tail(store: LmdbStore) -> str:
    """Drop the damaged part of the tail, and take a new disk id. Return the damage, or "".

    Call this before anything else reads the tail, and while no node uses the store.
    """
    with store.read() as reader:
        intact, damage = check_tail(reader)
    if damage:
        with store.write(may_use_reserve=True) as writer:
            writer.cut_tail(len(intact))
            writer.set_disk(DiskId(secrets.token_bytes(DISK_BYTES)))
    return damage
