"""The tables of the outbox in the store of an edge: every change, and the search for a write.

A queued write gets the next id of its session, and then moves between three tables:

    WAITING   it is not sent yet, or no receipt of the cluster has settled it
    FAILED    it is rejected or unknown. It stays until a caller retries or drops it
    KEPT      it was applied. It stays until it is old and readers see it, or its room is needed

Applied writes are kept because a restore or a forced leader can lose them. If a new epoch lacks
one, it waits again under its old id, with the time of its first commit [O5]. A fourth table,
APPLIED, has only ranges of ids. So a caller can still look up a write that is no longer kept.

Keeps true
* No crash loses a write: the transaction that takes it from one table adds it to the next [O1].
* The first three tables share one size limit, and APPLIED keeps only its newest ranges [I9].

In and out: an `OutboxBatch` in, an `OutboxResult` out.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import islice, takewhile
from typing import Final, NamedTuple, assert_never

from msgspec import structs

from kvp2p.core.data.operations import Ending, Outcome, not_applied
from kvp2p.core.data.outbox import (
    FIRST_COMMIT_CLUSTER_VERSION,
    UNKNOWN_CODE,
    WRITE_ID_BYTES,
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
from kvp2p.core.data.system_rows import namespace_key, shows_namespace
from kvp2p.core.edges.messages import OutboxReason
from kvp2p.core.ids import (
    SYSTEM_NAMESPACE,
    VERSION_ZERO,
    NamespaceId,
    Version,
    version_epoch,
    version_ms,
)
from kvp2p.core.limits import (
    OUTBOX_APPLIED_RUNS_MAX,
    OUTBOX_BATCH_BYTES_MAX,
    OUTBOX_BATCH_WRITES_MAX,
)
from kvp2p.core.state.judge_queued import site_refusal
from kvp2p.core.state.store_port import ReadTransaction, WriteTransaction
from kvp2p.core.state.system_state import cluster_version_of

WAITING: Final = OutboxTable.WAITING
FAILED: Final = OutboxTable.FAILED
APPLIED: Final = OutboxTable.APPLIED
KEPT: Final = OutboxTable.KEPT
_SLICE_WRITES: Final = 5_000  # that one step removes or moves; guess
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
    """Remove the waiting writes that a receipt settles. Then read up to `bytes_max` of the next.

    With `upto`, no later write is settled.
    """

    receipt: OutboxReceipt | None
    bytes_max: int
    upto: WriteId | None = None
    may_use_reserve = True


@dataclass(frozen=True, slots=True)
class DropBatch:
    """Remove a failed write."""

    write: WriteId
    may_use_reserve = True


@dataclass(frozen=True, slots=True)
class TrimBatch:
    """Remove some kept writes that readers see, and that were applied by a time."""

    applied_by_ms: int
    may_use_reserve = True


@dataclass(frozen=True, slots=True)
class FreeBatch:
    """Remove the oldest kept writes, because the disk lacks this many bytes for `then`."""

    size: int
    then: EnqueueBatch
    may_use_reserve = True


OutboxBatch = EnqueueBatch | SettleBatch | DropBatch | TrimBatch | FreeBatch


class OutboxState(NamedTuple):
    """What the machine knows of its outbox. The first waiting write was queued at `oldest_ms`.

    `oldest_kept` is the version of the first kept write. `failure` is that of the last failed one.
    """

    waiting: int = 0
    failed: int = 0
    oldest_ms: int = 0
    totals: OutboxTotals = OutboxTotals()
    oldest_kept: Version | None = None
    failure: OutboxReason | None = None


class OutboxResult(NamedTuple):
    """The state after a batch, and the outcome of each of its requests.

    An accepted write is *acked*, and the `message` of its outcome is its id in hex.
    `next_writes` is the result of a SettleBatch. They have one session and successive numbers.
    """

    state: OutboxState
    outcomes: tuple[Outcome, ...] = ()
    next_writes: tuple[tuple[WriteId, OutboxEntry], ...] = ()


def outbox_state(txn: ReadTransaction) -> OutboxState:
    """Return the state of the outbox."""
    first = next(txn.outbox(WAITING), None)
    oldest_ms = 0 if first is None else decode_entry(first[1]).queued_ms
    totals = txn.outbox_totals
    oldest_kept = next(_entries(txn, KEPT))[1].applied if totals.kept_size else None
    last = txn.last_in_outbox(FAILED)
    failed = None if last is None else find_entry(txn, FAILED, last)
    return OutboxState(
        waiting=txn.outbox_count(WAITING),
        failed=txn.outbox_count(FAILED),
        oldest_ms=oldest_ms,
        totals=totals,
        oldest_kept=oldest_kept,
        failure=None if failed is None else OutboxReason.of(failed.code, failed.message),
    )


def outbox_tables(txn: ReadTransaction) -> list[OutboxTable]:
    """Return the tables of the outbox that a store has. A stopped one may predate some."""
    tables = [WAITING, FAILED, APPLIED] if txn.has_outbox else []
    return [*tables, KEPT] if txn.keeps_applied else tables


def _entries(
    txn: ReadTransaction, table: OutboxTable, start: bytes = b""
) -> Iterator[tuple[WriteId, OutboxEntry]]:
    return ((write, decode_entry(stored)) for write, stored in txn.outbox(table, start))


def first_kept_after(txn: ReadTransaction, version: Version) -> WriteId | None:
    """Return the first kept write with a later version. All that follow it are later, too."""
    if (txn.outbox_totals.kept_upto or VERSION_ZERO) <= version:
        return None
    found, low, high = None, 0, 1 << 8 * WRITE_ID_BYTES
    while low < high:
        middle = (low + high) // 2
        following = next(_entries(txn, KEPT, middle.to_bytes(WRITE_ID_BYTES, "big")), None)
        if following is not None and (following[1].applied or VERSION_ZERO) <= version:
            low = int.from_bytes(following[0], "big") + 1
        else:
            found, high = following[0] if following else found, middle
    return found


def find_entry(txn: ReadTransaction, table: OutboxTable, write: WriteId) -> OutboxEntry | None:
    """Return a waiting, a failed or a kept write, or None."""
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
                _settle(txn, batch.receipt, batch.upto)
            return OutboxResult(outbox_state(txn), next_writes=next_writes(txn, batch.bytes_max))
        case TrimBatch():
            _trim(txn, batch.applied_by_ms)
            return OutboxResult(outbox_state(txn))
        case FreeBatch():
            free_kept(txn, batch.size)
            return OutboxResult(outbox_state(txn))
        case _:
            assert_never(batch)


def _enqueue(txn: WriteTransaction, batch: EnqueueBatch) -> tuple[Outcome, ...]:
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
            txn.set_outbox_totals(
                structs.replace(totals, size=totals.size + new.entry.size, last=write)
            )
            added.append((write, encode_stored(new.entry)))
            outcomes.append(Outcome(Ending.ACKED, message=write.hex()))
    txn.put_in_outbox(WAITING, added)
    totals = txn.outbox_totals
    free_kept(txn, totals.size + totals.kept_size - batch.bytes_max)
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
    row = txn.row(SYSTEM_NAMESPACE, key) or txn.row(SYSTEM_NAMESPACE, write_only_key(key))
    return row if shows_namespace(row) else None


def _drop(txn: WriteTransaction, write: WriteId) -> bool:
    entry = find_entry(txn, FAILED, write)
    if entry is not None:
        txn.remove_from_outbox(FAILED, [write])
        _release(txn, entry.size)
    return entry is not None


def _release(txn: WriteTransaction, size: int) -> None:
    totals = txn.outbox_totals
    txn.set_outbox_totals(structs.replace(totals, size=totals.size - size))


def _settle(txn: WriteTransaction, receipt: OutboxReceipt, upto: WriteId | None) -> None:
    settled: list[WriteId] = []
    failed: list[tuple[WriteId, bytes]] = []
    applied: list[tuple[WriteId, OutboxEntry]] = []
    firsts: dict[int, int] = {}  # of the runs of applied writes, by their last numbers
    for write, entry in next_writes(txn, OUTBOX_BATCH_BYTES_MAX):
        session, number = split_write_id(write)
        if session != receipt.progress.session or not receipt.settles(number):
            break
        if upto is not None and write > upto:
            break
        settled.append(write)
        if (failure := receipt.failure_of(number)) is None:
            firsts[number] = firsts.pop(number - 1, number)
            applied.append((write, entry))
        else:
            code, message = failure
            failed.append(
                (write, encode_stored(structs.replace(entry, code=code, message=message)))
            )
    txn.remove_from_outbox(WAITING, settled)
    txn.put_in_outbox(FAILED, failed)
    _keep(txn, applied, receipt.version)
    for last, first in firsts.items():
        _add_run(txn, write_id(receipt.progress.session, last), first, receipt.version)


def _keep(
    txn: WriteTransaction, applied: list[tuple[WriteId, OutboxEntry]], version: Version
) -> None:
    """Keep writes that have left the waiting ones."""
    size = sum([entry.size for _, entry in applied])
    _release(txn, size)
    if applied:
        totals = txn.outbox_totals
        version = max(version, totals.kept_upto or VERSION_ZERO)
        kept = [(write, structs.replace(entry, applied=version)) for write, entry in applied]
        txn.put_in_outbox(KEPT, [(write, encode_stored(entry)) for write, entry in kept])
        txn.set_outbox_totals(
            structs.replace(totals, kept_size=totals.kept_size + size, kept_upto=version)
        )


def _forget(txn: WriteTransaction, kept: list[tuple[WriteId, OutboxEntry]]) -> int:
    """Remove kept writes, and return their size."""
    totals = txn.outbox_totals
    size = sum([entry.size for _, entry in kept])
    txn.remove_from_outbox(KEPT, [write for write, _ in kept])
    left = totals.kept_size - size
    txn.set_outbox_totals(
        structs.replace(totals, kept_size=left, kept_upto=totals.kept_upto if left else None)
    )
    return size


def free_kept(txn: WriteTransaction, size: int) -> None:
    """Remove the oldest kept writes, until they have freed this size or none is left."""
    if size <= 0 or not txn.outbox_totals.kept_size:
        return
    oldest = []
    for write, entry in _entries(txn, KEPT):
        oldest.append((write, entry))
        size -= entry.size
        if size <= 0:
            break
    _forget(txn, oldest)


def is_trimmed(applied: Version, position: Version, applied_by_ms: int) -> bool:
    """Return whether a TrimBatch removes a kept write from a store at this position."""
    return applied <= position and version_ms(applied) <= applied_by_ms


def _trim(txn: WriteTransaction, applied_by_ms: int) -> None:
    if txn.outbox_totals.kept_size:
        position = txn.position
        due = takewhile(
            lambda kept: is_trimmed(kept[1].applied or VERSION_ZERO, position, applied_by_ms),
            _entries(txn, KEPT),
        )
        _forget(txn, list(islice(due, _SLICE_WRITES)))


def take_back_lost(txn: WriteTransaction, fork: Version, *, resends: bool) -> None:
    """Let the kept writes from after a fork wait again, or without `resends` remove them."""
    first = first_kept_after(txn, fork)
    version = cluster_version_of(txn.ignoring_losses())
    if first is not None and resends:
        _cut_runs(txn, first)
    while first is not None and (lost := list(islice(_entries(txn, KEPT, first), _SLICE_WRITES))):
        size = _forget(txn, lost)
        if resends:
            again = [(write, _waiting_again(entry, version)) for write, entry in lost]
            txn.put_in_outbox(WAITING, [(write, encode_stored(entry)) for write, entry in again])
            _release(txn, -size)
    totals = txn.outbox_totals
    if totals.kept_upto is not None:
        txn.set_outbox_totals(structs.replace(totals, kept_upto=min(totals.kept_upto, fork)))


def _waiting_again(entry: OutboxEntry, cluster_version: int) -> OutboxEntry:
    lost_ms = entry.first_commit_ms if cluster_version >= FIRST_COMMIT_CLUSTER_VERSION else 0
    return structs.replace(entry, applied=None, lost_ms=lost_ms)


def _cut_runs(txn: WriteTransaction, first: WriteId) -> None:
    """Forget that the writes from this one on were applied."""
    session, number = split_write_id(first)
    previous = write_id(session, number - 1)
    run = find_run(txn, previous)
    txn.remove_from_outbox(APPLIED, [last for last, _ in txn.outbox(APPLIED, first)])
    if run is not None:
        kept = find_entry(txn, KEPT, previous)
        version = kept.applied if kept and kept.applied else run.version
        txn.put_in_outbox(APPLIED, [(previous, encode_stored(AppliedRun(run.first, version)))])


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


def next_writes(
    txn: ReadTransaction, bytes_max: int, after: WriteId | None = None
) -> tuple[tuple[WriteId, OutboxEntry], ...]:
    """Return the first waiting write, and those that follow it without a gap and fit."""
    start = b"" if after is None else after + b"\0"
    writes: list[tuple[WriteId, OutboxEntry]] = []
    size = following = 0
    for write, stored in islice(txn.outbox(WAITING, start), OUTBOX_BATCH_WRITES_MAX):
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
    sizes = dict.fromkeys(OutboxTable, 0)
    last, kept_upto = txn.outbox_totals.last, None
    for table in outbox_tables(txn):
        for write, stored in txn.outbox(table):
            last = max(last, write)
            if table is not APPLIED:
                entry = decode_entry(stored)
                sizes[table] += entry.size
                kept_upto = entry.applied or kept_upto
    size = sizes[WAITING] + sizes[FAILED]
    txn.set_outbox_totals(OutboxTotals(size, last, sizes[KEPT], kept_upto))
