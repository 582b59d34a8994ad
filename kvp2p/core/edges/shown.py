"""Computes up to which position the readers of a store see all writes, and what it still fetches.

A write is *shown* when it is visible to readers. That can be later than its row is applied, because
the chunks of a large value arrive afterwards. The namespace of such a row is *held back*: its
readers see less than the position of the store. Reports list these namespaces one by one, so a
video on a thin line does not delay the proof that a price has arrived [E11].

A value that an edge only caches, or that is in the bucket, holds back nothing: its row is all that
the store ever has.

In and out: a read transaction of a member or an edge in. Each call reads a limited number of rows.
"""

from itertools import islice
from typing import Annotated, Final

from kvp2p.core.data.row import listed_chunks, row_value_bytes
from kvp2p.core.formats import ArrayStruct, Count, EpochField, NamespaceField, VersionField, length
from kvp2p.core.ids import FIRST_EPOCH, SYSTEM_NAMESPACE, VERSION_ZERO, NamespaceId, Version
from kvp2p.core.limits import PENDING_VERSIONS_MAX
from kvp2p.core.state.store_port import ReadTransaction

HELD_BACK_MAX: Final = 8  # namespaces that a report names. More hold back all namespaces. Guess.
ALL_NAMESPACES: Final = SYSTEM_NAMESPACE  # as an argument, it means all namespaces
HeldBack = Annotated[tuple[tuple[NamespaceField, VersionField], ...], length(0, HELD_BACK_MAX)]
_BEGUN_VALUES: Final = 4  # chunks are fetched in the order of their rows; guess


class Shown(ArrayStruct, frozen=True):
    """Readers see all writes up to `upto`. In a namespace that is held back, they see fewer.

    `upto` is VERSION_ZERO during a snapshot or a repair.
    """

    epoch: EpochField = FIRST_EPOCH
    upto: VersionField = VERSION_ZERO
    held_back: HeldBack = ()

    def upto_in(self, namespace: NamespaceId) -> Version:
        """Return the position up to which readers see all writes of a namespace, or of all."""
        limits = [
            upto
            for held, upto in self.held_back
            if held == namespace or ALL_NAMESPACES in (held, namespace)
        ]
        return min([self.upto, *limits])


class Fetching(ArrayStruct, frozen=True):
    """The progress of an edge: the rows that it has, and the large values that it still lacks."""

    rows: Count = 0
    values: Count = 0
    value_bytes: Count = 0
    arrived_bytes: Count = 0


def held_back_in(txn: ReadTransaction) -> HeldBack:
    """Return the namespaces that are held back, each with the position that its readers see."""
    progress = txn.edge_progress
    caching = progress.caching
    leaving = set(caching.converting) - set(caching.namespaces)
    lost = [lost_range.namespace for lost_range in txn.lost_ranges]
    limits = dict.fromkeys(sorted({*progress.loading, *leaving, *lost}), VERSION_ZERO)
    pending = list(islice(txn.pending_rows(), PENDING_VERSIONS_MAX + 1))
    if len(pending) > PENDING_VERSIONS_MAX:
        return ((ALL_NAMESPACES, VERSION_ZERO),)
    for row in pending:
        # A snapshot or a repair can bring a row that is older than the position before it.
        is_from_log = txn.log_start <= row.since < row.version
        since = row.since if is_from_log else VERSION_ZERO
        limits[row.namespace] = min(since, limits.get(row.namespace, since))
    if len(limits) > HELD_BACK_MAX:
        return ((ALL_NAMESPACES, min(limits.values())),)
    return tuple(limits.items())


def shown_by_member(txn: ReadTransaction) -> Shown:
    """Return what the readers of a member see."""
    upto = txn.position if txn.bootstrapped else VERSION_ZERO
    return Shown(txn.epoch.id, upto, held_back_in(txn))


def fetching_in(txn: ReadTransaction) -> Fetching:
    """Return the progress of an edge's store. It counts only the first pending rows."""
    pending = islice(txn.pending_rows(), PENDING_VERSIONS_MAX)
    found = (txn.ignoring_losses().row(row.namespace, row.key) for row in pending)
    rows = list(filter(None, found))
    return Fetching(
        rows=sum(totals.rows for held, totals in txn.all_totals() if held != SYSTEM_NAMESPACE),
        values=len(rows),
        value_bytes=sum(map(row_value_bytes, rows)),
        arrived_bytes=sum(_stored_bytes(txn, row) for row in rows[:_BEGUN_VALUES]),
    )


def _stored_bytes(txn: ReadTransaction, row: bytes) -> int:
    chunks = listed_chunks(row)
    return sum(
        min(chunks.chunk_bytes, chunks.value_bytes - index * chunks.chunk_bytes)
        for index, chunk in enumerate(chunks.ids)
        if (state := txn.chunk_state(chunk)) is not None and state.is_stored
    )
