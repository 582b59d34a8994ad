"""The two transactions of a repair: count the rows again, and replace rows by those of a peer.

`member/gossip/repair.py` decides when each runs. The log goes on meanwhile, so one transaction
reads only a limited number of rows, positions and bytes, and returns the rest of the work [I9].

A *recount* changes no row. It derives totals, indexes and the states of chunks from the rows again.
Afterwards, the state hash reveals missing and extra rows, and wrong versions.

`repair_range` copies a *part*: a range of a peer's rows, read at some position P. This store may be
beyond P by now, and must not go back. So the part changes only keys that the log has not written
since P. For these keys, the state at P is the state now. After a Purge since P, the part could
bring back removed rows, and is not used [I7]. Only lost rows that match their known hash are taken
from a part of any age.

In and out: a `RecountBatch` or a `RepairBatch` in; the findings and the rest of the work out.
"""

from collections.abc import Iterator
from itertools import islice, takewhile
from typing import Final

from msgspec import structs

from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.messages import SnapshotPart
from kvp2p.core.data.row import ChunkId, row_version
from kvp2p.core.ids import VERSION_ZERO, NamespaceId
from kvp2p.core.limits import (
    DAMAGED_CHUNKS_MAX,
    RECOUNT_BYTES_MAX,
    RECOUNT_ROWS_MAX,
    SNAPSHOT_ROWS_COMPARED_MAX,
)
from kvp2p.core.state.batches import Findings, RecountBatch, RecountStep, Repaired
from kvp2p.core.state.chunk_rows import shown_of
from kvp2p.core.state.last_writer_wins import RowJoiner
from kvp2p.core.state.log_positions import is_in_log
from kvp2p.core.state.lost_ranges import is_lost, mark_refilled
from kvp2p.core.state.quotas import count_usage
from kvp2p.core.state.serving.snapshots import rows_of_snapshot
from kvp2p.core.state.store_port import (
    NO_TOTALS,
    RECOUNT_DUE,
    ReadTransaction,
    Recount,
    Usage,
    WriteTransaction,
)
from kvp2p.core.state.system_state import is_namespace_deleted, last_key_of

# A part of a peer is too old for a repair if the log has gone on by this many positions. Guess.
REPAIR_POSITIONS_MAX: Final = 16_384

# --- replacing rows


def repair_range(
    txn: WriteTransaction, rows: RowJoiner, part: SnapshotPart, *, has_majority: bool
) -> Repaired | None:
    """Make the rows in the range of a part equal to the sender's. Return None if it is too old.

    Without `has_majority`, only fill the lost ranges.
    """
    replaced = _restore_by_hash(txn, rows, part)
    written = _keys_written_since(txn, part)
    if written is None:
        return None if has_majority else Repaired(replaced, part.upto)
    ranges = part.differing_ranges(part.after)
    differing = (row_key for ends in ranges for row_key in _keys_between(txn, *ends))
    stored = list(islice(differing, SNAPSHOT_ROWS_COMPARED_MAX))
    upto = stored[-1] if len(stored) == SNAPSHOT_ROWS_COMPARED_MAX else part.upto
    sent = {(namespace, key): row for namespace, key, row in part.rows}
    # In this order, the row of a namespace is repaired before the rows in it.
    for row_key in sorted({*stored, *sent}):
        old = txn.row(*row_key)
        new = sent.get(row_key)
        if old == new or is_namespace_deleted(txn, row_key[0]):
            continue
        # A version beyond the position is wrong, and the newer writes have lost against it.
        is_newer = row_key in written and (old is None or row_version(old) <= txn.position)
        is_missing = old is None and is_lost(txn, *row_key)
        if not is_newer and (has_majority or is_missing):
            _replace(txn, rows, row_key, new)
            replaced += 1
    mark_refilled(txn, part.after, upto)
    return Repaired(replaced, upto)


def _replace(txn: WriteTransaction, rows: RowJoiner, row_key: RowKey, new: bytes | None) -> None:
    old = txn.row(*row_key)
    if old is None and new is not None and is_lost(txn, *row_key):
        rows.chunks.add_references(new)  # the salvage has dropped them
    rows.replace_damaged(*row_key, old, new)
    txn.set_recount(RECOUNT_DUE)


def _restore_by_hash(txn: WriteTransaction, rows: RowJoiner, part: SnapshotPart) -> int:
    """Restore lost rows from a part of any age if they match the lost hash. Return how many.

    Otherwise this store and a peer that needs its snapshot would wait for each other. So would
    two stores whose lost ranges overlap.
    """
    restored = 0
    ranges = []
    for lost in txn.lost_ranges:
        sent = [(key, row) for namespace, key, row in part.rows if lost.has(namespace, key)]
        # The sender may also have rows in the range that were removed long ago.
        for chosen in (sent, *([keyed] for keyed in sent)) if lost.state_hash else ():
            if rows.counted(NO_TOTALS, lost.namespace, chosen, 1).state_hash == lost.state_hash:
                for key, row in chosen:
                    stored = txn.row(lost.namespace, key)
                    if stored is None or row_version(stored) < row_version(row):
                        _replace(txn, rows, (lost.namespace, key), row)
                        restored += 1
                ranges.append(structs.replace(lost, is_refilled=True))
                break
        else:
            ranges.append(lost)
    txn.set_lost_ranges(tuple(ranges))
    return restored


def _keys_between(
    txn: ReadTransaction, after: RowKey | None, upto: RowKey | None
) -> Iterator[RowKey]:
    keys = (row_key for row_key, _ in rows_of_snapshot(txn, after))
    return takewhile(lambda row_key: upto is None or row_key <= upto, keys)


def _keys_written_since(txn: ReadTransaction, part: SnapshotPart) -> set[RowKey] | None:
    """Return the keys that may have changed since the sender read a part, or None if unknown."""
    is_comparable = (
        txn.bootstrapped
        and txn.uncovered == part.uncovered == VERSION_ZERO
        and txn.purged.position <= part.position
        and is_in_log(txn, part.position)
    )
    keys = [row_key for _, row_key in islice(txn.positions(part.position), REPAIR_POSITIONS_MAX)]
    if any(is_lost(txn, *row_key) and txn.row(*row_key) is None for row_key in keys):
        return None  # a lost row is newer than the part
    return set(keys) if is_comparable and len(keys) < REPAIR_POSITIONS_MAX else None


# --- counting again


def recount(
    txn: WriteTransaction, rows: RowJoiner, batch: RecountBatch
) -> tuple[Findings, RecountBatch | None]:
    """Do the next slice of a recount. Return the findings so far, and the batch that continues."""
    if batch.step is RecountStep.ROWS:
        return _recount_rows(txn, rows, batch)
    is_expiry = batch.step is RecountStep.EXPIRY
    drop = txn.drop_stale_expiries if is_expiry else txn.drop_stale_tombstones
    dropped, last = drop(batch.after, RECOUNT_ROWS_MAX)
    found = batch.found._replace(corrections=batch.found.corrections + dropped)
    if last is not None:
        return found, RecountBatch(batch.step, after=last, found=found)
    if is_expiry:
        return found, RecountBatch(RecountStep.TOMBSTONES, found=found)
    if not (txn.lost_ranges or found.damaged_chunks):
        txn.set_recount(None)
    return found._replace(corrections=found.corrections + _recount_usage(txn)), None


def _recount_rows(
    txn: WriteTransaction, rows: RowJoiner, batch: RecountBatch
) -> tuple[Findings, RecountBatch]:
    """Check and count some rows of one namespace. At its end, store its totals."""
    namespace = batch.namespace
    (known_chunks, corrections) = batch.found
    is_live = not is_namespace_deleted(txn, namespace)
    counted = txn.recount.totals if batch.after and txn.recount is not None else NO_TOTALS
    damaged_chunks: dict[ChunkId, None] = dict.fromkeys(known_chunks)
    checked: list[tuple[bytes, bytes]] = []
    bytes_read, is_at_end = 0, True
    for key, row in _next_rows(txn, namespace, batch.after) if is_live else ():
        if len(checked) == RECOUNT_ROWS_MAX or bytes_read >= RECOUNT_BYTES_MAX:
            is_at_end = False
            break
        checked.append((key, row))
        corrections += txn.index_row(namespace, key, row)
        # Readers need the chunks of the previous row while this one is pending.
        for needed in dict.fromkeys((row, shown_of(txn, row) or row)):
            damaged, chunk_bytes = rows.chunks.verify(namespace, needed)
            damaged_chunks.update(dict.fromkeys(damaged))
            bytes_read += len(needed) + chunk_bytes
    counted = rows.counted(counted, namespace, checked, 1)
    chunks = tuple(islice(damaged_chunks, DAMAGED_CHUNKS_MAX))
    if not is_at_end:
        txn.set_recount(Recount(namespace, checked[-1][0], counted))
        found = Findings(chunks, corrections)
        return found, RecountBatch(batch.step, namespace, checked[-1][0], found)
    txn.set_recount(RECOUNT_DUE)
    totals = counted if is_live else NO_TOTALS
    if totals != (txn.totals(namespace) or NO_TOTALS):
        txn.set_totals(namespace, totals if is_live else None)
        corrections += 1
    found = Findings(chunks, corrections)
    following = _next_namespace(txn, namespace)
    if following is None:
        return found, RecountBatch(RecountStep.EXPIRY, found=found)
    return found, RecountBatch(batch.step, following, found=found)


def _next_rows(
    txn: ReadTransaction, namespace: NamespaceId, after: bytes
) -> list[tuple[bytes, bytes]]:
    """Return the rows of one slice, and one more. The caller may change tables meanwhile."""
    rows = []
    bytes_read = 0
    for key, row in islice(txn.rows(namespace, after=after), RECOUNT_ROWS_MAX + 1):
        rows.append((key, row))
        if bytes_read >= RECOUNT_BYTES_MAX:
            break
        bytes_read += len(row)
    return rows


def _next_namespace(txn: ReadTransaction, namespace: NamespaceId) -> NamespaceId | None:
    """Return the next namespace that has rows or totals."""
    with_rows = (other for other, _, _ in txn.all_rows(after=last_key_of(namespace)))
    with_totals = (other for other, _ in txn.all_totals() if other > namespace)
    return min([*islice(with_rows, 1), *islice(with_totals, 1)], default=None)


def _recount_usage(txn: WriteTransaction) -> int:
    """Store the usage of the accounts that follows from the totals. Return how many were wrong."""
    stored = dict(txn.all_usage())
    counted = count_usage(txn)
    wrong = [
        account
        for account in sorted({*stored, *counted})
        if stored.get(account, Usage()) != counted.get(account, Usage())
    ]
    for account in wrong:
        txn.set_usage(account, counted.get(account, Usage()))
    return len(wrong)
