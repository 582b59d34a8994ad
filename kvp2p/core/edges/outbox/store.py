"""Every change of the outbox in the store of an edge, and the search for a write.

Decides: whether a write is queued, its id, and which writes are sent together.
Keeps true
* O1: a write leaves the waiting ones only by a receipt, and the failed ones only on request. The
  transaction that takes it from one table adds it to the next.
* I9: waiting and failed writes share one limit. The oldest runs of applied writes are forgotten.
In and out: an `OutboxBatch` in, an `OutboxResult` out.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from itertools import islice
from typing import Final, NamedTuple, assert_never

from msgspec import structs

from kvp2p.core.data.operations import Ending, Outcome, not_applied
from kvp2p.core.data.outbox import (
    UNKNOWN_CODE,
    AppliedRun,
    OutboxEntry,
    OutboxTable,
    OutboxTotals,
    WriteId,
    decode_entry,
    decode_run,
    encode_stored,
    split_write_id,
    write_id,
)
from kvp2p.core.data.outbox_sessions import OutboxReceipt
from kvp2p.core.data.sites import Rights, write_only_key
from kvp2p.core.data.system_rows import namespace_key
from kvp2p.core.ids import SYSTEM_NAMESPACE, NamespaceId, Version, version_epoch
from kvp2p.core.limits import (
    OUTBOX_APPLIED_RUNS_MAX,
    OUTBOX_BATCH_BYTES_MAX,
    OUTBOX_BATCH_WRITES_MAX,
)
from kvp2p.core.state.judge_queued import site_refusal
from kvp2p.core.state.store_port import ReadTransaction, WriteTransaction

WAITING: Final = OutboxTable.WAITING
FAILED: Final = OutboxTable.FAILED
APPLIED: Final = OutboxTable.APPLIED
NOT_FINALIZED: Final = not_applied(
    "upgrade_required",
    "queued writes need cluster version 2, which this edge has not received. Upgrade all members, "
    "and run `kvp2p cluster finalize`",
)
_NOT_FAILED: Final = not_applied("write_not_found", "the write was just retried or dropped")
_DAMAGED: Final = (
    "damage on the disk of this edge has destroyed a queued write, which may not have been "
    "applied. Compare the keys with the records of your program, and then drop this entry"
)


class NewEntry(NamedTuple):
    """A write for the outbox. It `replaces` a failed write, if it is the retry of that."""

    entry: OutboxEntry
    replaces: WriteId | None = None


@dataclass(frozen=True, slots=True)
class EnqueueBatch:
    """Add writes to a session, as far as the rights of the site and the limit permit them."""

    session: bytes
    entries: tuple[NewEntry, ...]
    rights: Rights
    bytes_max: int
    may_use_reserve = False


@dataclass(frozen=True, slots=True)
class SettleBatch:
    """Remove the waiting writes that a receipt settles. Then read up to `bytes_max` of the next."""

    receipt: OutboxReceipt | None
    bytes_max: int
    may_use_reserve = True


@dataclass(frozen=True, slots=True)
class DropBatch:
    """Remove a failed write."""

    write: WriteId
    may_use_reserve = True


OutboxBatch = EnqueueBatch | SettleBatch | DropBatch


class OutboxState(NamedTuple):
    """What the machine knows of its outbox. The first waiting write was queued at `oldest_ms`."""

    waiting: int = 0
    failed: int = 0
    oldest_ms: int = 0
    totals: OutboxTotals = OutboxTotals()


class OutboxResult(NamedTuple):
    """The state after a batch, and the outcome of each of its requests.

    An accepted write is *acked*, and the `message` of its outcome is its id in hex.
    `next_writes` is the result of a SettleBatch. They have one session and successive numbers.
    """

    state: OutboxState
    outcomes: tuple[Outcome, ...] = ()
    next_writes: tuple[tuple[WriteId, OutboxEntry], ...] = ()


def outbox_state(txn: ReadTransaction) -> OutboxState:
    """Return the state of the outbox. That of an older store is empty."""
    if not txn.has_outbox:
        return OutboxState()
    first = next(txn.outbox(WAITING), None)
    oldest_ms = 0 if first is None else decode_entry(first[1]).queued_ms
    return OutboxState(
        txn.outbox_count(WAITING), txn.outbox_count(FAILED), oldest_ms, txn.outbox_totals
    )


def find_entry(txn: ReadTransaction, table: OutboxTable, write: WriteId) -> OutboxEntry | None:
    """Return a waiting or a failed write, or None."""
    found = next(txn.outbox(table, write), None)
    return decode_entry(found[1]) if found and found[0] == write else None


def find_run(txn: ReadTransaction, write: WriteId) -> AppliedRun | None:
    """Return the run that has a write, if the edge remembers that it was applied."""
    session, number = split_write_id(write)
    found = next(txn.outbox(APPLIED, write), None)
    run = decode_run(found[1]) if found and found[0].startswith(session) else None
    return run if run and run.first <= number else None


def apply_outbox_batch(txn: WriteTransaction, batch: OutboxBatch) -> OutboxResult:
    """Apply one batch."""
    match batch:
        case EnqueueBatch():
            outcomes = _enqueue(txn, batch)
            return OutboxResult(outbox_state(txn), outcomes)
        case DropBatch():
            outcome = Outcome(Ending.ACKED) if _drop(txn, batch.write) else _NOT_FAILED
            return OutboxResult(outbox_state(txn), (outcome,))
        case SettleBatch():
            if batch.receipt is not None:
                _settle(txn, batch.receipt)
            return OutboxResult(outbox_state(txn), next_writes=_next_writes(txn, batch.bytes_max))
        case _:
            assert_never(batch)


def _enqueue(txn: WriteTransaction, batch: EnqueueBatch) -> tuple[Outcome, ...]:
    if not txn.has_outbox:
        return (NOT_FINALIZED,) * len(batch.entries)
    outcomes = []
    added = []
    for new in batch.entries:
        if (refusal := _refusal(txn, batch, new)) is not None:
            outcomes.append(refusal)
        elif new.replaces is not None and not _drop(txn, new.replaces):
            outcomes.append(_NOT_FAILED)
        else:
            totals = txn.outbox_totals
            session, number = split_write_id(totals.last)
            write = write_id(batch.session, number + 1 if session == batch.session else 1)
            txn.set_outbox_totals(OutboxTotals(totals.size + new.entry.size, write))
            added.append((write, encode_stored(new.entry)))
            outcomes.append(Outcome(Ending.ACKED, message=write.hex()))
    txn.put_in_outbox(WAITING, added)
    return tuple(outcomes)


def _refusal(txn: ReadTransaction, batch: EnqueueBatch, new: NewEntry) -> Outcome | None:
    write = new.entry.operations
    row = _namespace_row(txn, write[0].namespace)
    if (refusal := site_refusal(write, row, batch.rights, txn.identity.account)) is not None:
        return refusal
    size = txn.outbox_totals.size
    if new.replaces is None and size + new.entry.size > batch.bytes_max:
        return not_applied(
            "outbox_full",
            f"the outbox of this edge has {size} bytes, and the write adds {new.entry.size}; the "
            f"limit is {batch.bytes_max}. Restore the uplink, drop rejected writes (`kvp2p outbox "
            "list`), or raise outbox_bytes_max under [store] in kvp2p.toml",
        )
    return None


def _namespace_row(txn: ReadTransaction, namespace: NamespaceId) -> bytes | None:
    key = namespace_key(namespace)
    return txn.row(SYSTEM_NAMESPACE, key) or txn.row(SYSTEM_NAMESPACE, write_only_key(key))


def _drop(txn: WriteTransaction, write: WriteId) -> bool:
    entry = find_entry(txn, FAILED, write) if txn.has_outbox else None
    if entry is not None:
        txn.remove_from_outbox(FAILED, [write])
        _release(txn, entry.size)
    return entry is not None


def _release(txn: WriteTransaction, size: int) -> None:
    totals = txn.outbox_totals
    txn.set_outbox_totals(OutboxTotals(totals.size - size, totals.last))


def _settle(txn: WriteTransaction, receipt: OutboxReceipt) -> None:
    settled: list[WriteId] = []
    failed: list[tuple[WriteId, bytes]] = []
    firsts: dict[int, int] = {}  # of the runs of applied writes, by their last numbers
    applied_bytes = 0
    for write, entry in _next_writes(txn, OUTBOX_BATCH_BYTES_MAX):
        session, number = split_write_id(write)
        if session != receipt.progress.session or not receipt.settles(number):
            break
        settled.append(write)
        if (failure := receipt.failure_of(number)) is None:
            firsts[number] = firsts.pop(number - 1, number)
            applied_bytes += entry.size
        else:
            code, message = failure
            failed.append(
                (write, encode_stored(structs.replace(entry, code=code, message=message)))
            )
    txn.remove_from_outbox(WAITING, settled)
    txn.put_in_outbox(FAILED, failed)
    _release(txn, applied_bytes)
    for last, first in firsts.items():
        _add_run(txn, write_id(receipt.progress.session, last), first, receipt.version)


def _add_run(txn: WriteTransaction, last: WriteId, first: int, version: Version) -> None:
    """Store a run of applied writes. It extends the run before it, within an epoch."""
    session, _ = split_write_id(last)
    previous = write_id(session, first - 1)
    run = find_run(txn, previous)
    if run is not None and version_epoch(run.version) == version_epoch(version):
        txn.remove_from_outbox(APPLIED, [previous])
        first, version = run.first, max(run.version, version)
    txn.put_in_outbox(APPLIED, [(last, encode_stored(AppliedRun(first, version)))])
    if txn.outbox_count(APPLIED) > OUTBOX_APPLIED_RUNS_MAX:
        oldest, _ = next(txn.outbox(APPLIED))
        txn.remove_from_outbox(APPLIED, [oldest])


def _next_writes(txn: ReadTransaction, bytes_max: int) -> tuple[tuple[WriteId, OutboxEntry], ...]:
    """Return the first waiting write, and those that follow it without a gap and fit."""
    writes: list[tuple[WriteId, OutboxEntry]] = []
    size = following = 0
    for write, stored in islice(txn.outbox(WAITING), OUTBOX_BATCH_WRITES_MAX):
        entry = decode_entry(stored)
        size += entry.size
        place = int.from_bytes(write, "big")
        if writes and (size > bytes_max or place != following):
            break
        writes.append((write, entry))
        following = place + 1
    return tuple(writes)


def rebuild_outbox(txn: WriteTransaction, destroyed: Iterable[WriteId]) -> None:
    """After a salvage, keep an unknown entry for each destroyed write, and count the rest again."""
    entry = OutboxEntry((), txn.identity.account, "", code=UNKNOWN_CODE, message=_DAMAGED)
    txn.put_in_outbox(FAILED, [(write, encode_stored(entry)) for write in destroyed])
    size, last = 0, txn.outbox_totals.last
    for table in OutboxTable:
        for write, stored in txn.outbox(table):
            size += 0 if table is APPLIED else decode_entry(stored).size
            last = max(last, write)
    txn.set_outbox_totals(OutboxTotals(size, last))
