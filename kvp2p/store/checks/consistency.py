"""Checks whether the rows, log, tail, indexes, totals and position of a store agree.

Keeps true: a running node causes no false reports. The check may use several transactions, but it
compares only entries that were read in the same transaction. It compares the totals of a namespace
with its rows only if no write changed the totals meanwhile.
In and out: read transactions in, `Damage` out. `scrub.py` opens the file and limits the speed.
The check reads every record, so a damaged one raises StoreCorrupt.

What each entry must satisfy:

* A row has a valid format and checksum. Its version is not beyond the position of the store, unless
  the store says that it has uncovered rows. The row's position is in the log, unless the log was
  trimmed there or the namespace is deleted. A row that expires is in the expiry index, and a
  tombstone is in the table of tombstones.
* No rows are lost, and each copy of a system row is equal to the row.
* A marker of long keys (`store/tables/layout.py`) has at least one row.
* No position of the log is beyond that of the store. The key at the position has a row, which is
  not older than the position. The row may be missing if the namespace is deleted, or if the log
  cannot serve the position: up to the log start, or during a snapshot.
* The entries of the tail follow the position of the store without a gap.
* A row of the journal has a valid format and checksum, and is stored under its version and key.
* The rows of the backlog count as references to their chunks.
* An entry of the expiry index or of the table of tombstones has a matching row.
* The totals of a namespace are the count and hash of its rows. Deleted namespaces have none.
* `ChunkCheck` says what the entries of large values must satisfy.
"""

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

from kvp2p.core.data import system_rows
from kvp2p.core.data.log_entry import PURGE_MARK, LogEntry
from kvp2p.core.data.row import (
    ROW_HEAD_BYTES,
    STATE_HASH_MASK,
    ChunkId,
    check_row,
    chunk_id,
    counted_bytes,
    is_chunked,
    is_tombstone,
    is_value,
    row_checksum_holds,
    row_chunks,
    row_expires_at,
    row_state_hash,
    row_version,
)
from kvp2p.core.errors import RemoteProtocolError, StoreFormatError
from kvp2p.core.ids import (
    ID_BYTES,
    RESERVED_NAMESPACES,
    SYSTEM_NAMESPACE,
    VERSION_BYTES,
    VERSION_ZERO,
    NamespaceId,
    Version,
    moved_version,
)
from kvp2p.core.limits import ATOMIC_ROWS_MAX
from kvp2p.core.state.chunk_rows import may_lack_chunks
from kvp2p.core.state.last_writer_wins import state_hash_seed
from kvp2p.core.state.lost_ranges import is_lost
from kvp2p.core.state.quotas import count_usage
from kvp2p.core.state.store_port import NO_TOTALS, NamespaceTotals, Usage
from kvp2p.store.read_transaction import StoreReadTransaction
from kvp2p.store.tables import backlog, history, layout
from kvp2p.store.tables.layout import scan_rows, split_key
from kvp2p.store.tables.meta import FIELDS
from kvp2p.store.tables.store_format import format_in
from kvp2p.store.tables.upgrade_steps import added_tables

# Added to the length of each entry, because checking even a short entry takes some time; guess.
_ENTRY_BYTES: Final = 64
_AFTER_ALL_KEYS: Final = b"\xff"  # keys are UTF-8, which has no such byte
_PURGE: Final = SYSTEM_NAMESPACE + PURGE_MARK
_ONLY_READ: Final = (
    layout.HISTORY_INDEX,
    layout.HISTORY_KEYS,
    layout.STAGING,
    layout.DELTAS,
    layout.META,
)


class Damage(NamedTuple):
    """A contradiction in the store. `what` is a fixed code. Where possible, `namespace` and `key`
    say what is damaged.
    """

    what: str
    namespace: NamespaceId | None
    key: bytes | None
    message: str


class CheckedSlice(NamedTuple):
    """The damage that one call of `go_on` found, and the number of bytes that it read."""

    damage: list[Damage]
    bytes_seen: int


class StoreCheck:
    """The check of a store, in one or more transactions."""

    def __init__(self) -> None:
        self.damage: list[Damage] = []  # found by the latest call of `go_on`
        self.rows_seen = 0
        self.positions_seen = 0
        # Their totals changed during the check. If a namespace grew to twice its size, its last
        # rows were not read either.
        self.not_compared: list[NamespaceId] = []
        self._stages: deque[tuple[str, Callable[[CheckedView], Iterator[int]]]] = deque(
            [
                ("rows", self._rows),
                ("expiry", self._expiry),
                ("tombstones", self._tombstones),
                ("log", self._log),
                ("tail", self._tail),
                ("journal", self._journal),
                ("backlog", self._backlog),
                ("pending", self._pending),
                ("history", self._history),
                ("chunks", self._chunks),
                ("system_copies", self._system_copies),
                *((table, partial(self._only_read, table)) for table in _ONLY_READ),
            ]
        )
        self._chunk_check = ChunkCheck(self._found)
        self._reader: StoreReadTransaction | None = None
        self._is_one_transaction = True
        self._has_facts = False
        self._after = b""  # the key of the last entry that the stage has checked
        self._entries_left = 0  # entries that the stage may still read
        self._log_upto = VERSION_ZERO  # the position of the store at the start of the stage `log`
        self._counting: _Counting | None = None
        self._counted: set[NamespaceId] = set()

    @property
    def stage(self) -> str:
        """The current stage, such as "rows" or "log"; "" at the end."""
        return self._stages[0][0] if self._stages else ""

    def go_on(self, reader: StoreReadTransaction, bytes_max: int | None = None) -> CheckedSlice:
        """Continue the check in an open transaction. Read about `bytes_max` bytes, or by default
        everything that is left.
        """
        self.damage = []
        seen = 0
        if not self._has_facts and not self._check_facts(reader):
            self.give_up()  # the other checks need these values
            return CheckedSlice(self.damage, seen)
        if self._reader is None:
            added = added_tables(format_in(reader.tables).version)
            self._stages += ((table, partial(self._only_read, table)) for table in added)
        self._is_one_transaction = self._is_one_transaction and self._reader in (None, reader)
        self._reader = reader
        view = CheckedView(reader.ignoring_losses())
        while self._stages:
            for entry_bytes in self._stages[0][1](view):
                seen += entry_bytes + _ENTRY_BYTES
                if bytes_max is not None and seen >= bytes_max:
                    return CheckedSlice(self.damage, seen)
            self._stages.popleft()
            self._after = b""
        return CheckedSlice(self.damage, seen)

    def give_up(self) -> None:
        """End the check, because the file cannot be read."""
        self._stages.clear()

    def _found(self, what: str, full_key: bytes | None, message: str) -> None:
        """Report damage. `full_key` is namespace ‖ key of the row, or None if it is unknown."""
        namespace, key = (None, None) if full_key is None else split_key(full_key)
        self.damage.append(Damage(what, namespace, key, message))

    def _check_facts(self, reader: StoreReadTransaction) -> bool:
        self._has_facts = True
        for name in FIELDS:
            try:
                getattr(reader, name)
            except StoreFormatError as error:
                self.damage.append(Damage("fact", None, None, str(error)))
        return not self.damage

    # --- rows and totals

    def _rows(self, view: CheckedView) -> Iterator[int]:
        is_skipped = True
        while is_skipped:
            is_skipped = False
            for full_key, row in scan_rows(
                view.tables, self._after, after=bool(self._after), include_empty_markers=True
            ):
                self._after = full_key
                if not row and len(full_key) == layout.MARKER_BYTES:
                    self._found(
                        "marker_without_rows", full_key, "the marker of long keys has no rows"
                    )
                    continue
                self.rows_seen += 1
                counting = self._count(view, full_key, row)
                self._check_row(view, full_key, row)
                # Skip the rest of a namespace that grows too fast. Otherwise the check would never
                # end while a node keeps adding rows at the end of the namespace.
                is_skipped = counting.has_doubled(view.reader)
                if is_skipped:
                    self._after = counting.namespace + _AFTER_ALL_KEYS
                yield len(full_key) + len(row)
                if is_skipped:
                    break
        self._end_counting(view)
        for lost in view.reader.lost_ranges:
            what = "the row" if lost.is_one_key else "a row after this key"
            full_key = lost.namespace + lost.start.removesuffix(b"\0" * (not lost.is_one_key))
            self._found("lost", full_key, f"{what} was damaged, and is not repaired yet")
        self._check_other_totals(view)
        if self._is_one_transaction and not self.damage:  # other damage would explain a difference
            self._check_usage(view.reader)

    def _check_usage(self, reader: StoreReadTransaction) -> None:
        stored, counted = dict(reader.all_usage()), count_usage(reader)
        for account in sorted(stored.keys() | counted.keys()):
            has, should = stored.get(account, Usage()), counted.get(account, Usage())
            if has != should:
                self._found("usage", None, f"the account {account.hex()} has {has}, not {should}")

    def _check_row(self, view: CheckedView, full_key: bytes, row: bytes) -> None:
        try:
            check_row(full_key[ID_BYTES:], row)
        except RemoteProtocolError as error:
            self._found("row", full_key, str(error))
            return  # the other fields of a damaged row are not reliable
        expires_at = row_expires_at(row)
        if (
            expires_at
            and view.tables.get(layout.EXPIRY, layout.expiry_key(expires_at, full_key)) != full_key
        ):
            self._found(
                "expiry_missing",
                full_key,
                f"the row expires at {expires_at}, but is not in the expiry index",
            )
        version = row_version(row)
        if is_tombstone(row) and not view.has_tombstone(version, full_key):
            self._found(
                "grave_missing", full_key, "the tombstone is not in the table of tombstones"
            )
        self._chunk_check.check_row_chunks(view.reader, full_key, row)
        if view.is_deleted(NamespaceId(full_key[:ID_BYTES])):
            return  # the log has the tombstone of the namespace instead of this row [I7]
        if version > view.position:
            if not view.may_be_uncovered(version):
                self._found(
                    "uncovered_row",
                    full_key,
                    f"the version {version.hex()} of the row is beyond the position of the store",
                )
        elif view.lacks_position(version, full_key):
            self._found(
                "position_missing",
                full_key,
                f"the log does not have the version {version.hex()} of the row",
            )

    def _count(self, view: CheckedView, full_key: bytes, row: bytes) -> _Counting:
        namespace = NamespaceId(full_key[:ID_BYTES])
        if self._counting is None or self._counting.namespace != namespace:
            self._end_counting(view)
            self._counting = _Counting(namespace, view.reader.totals(namespace))
        self._counting.add(full_key[ID_BYTES:], row, view.seed)
        return self._counting

    def _end_counting(self, view: CheckedView) -> None:
        counting, self._counting = self._counting, None
        if counting is None:
            return
        namespace = counting.namespace
        self._counted.add(namespace)
        stored = view.reader.totals(namespace)
        if view.is_deleted(namespace):
            self._check_totals_of_deleted(namespace, stored)
        elif stored != counting.before:
            self.not_compared.append(namespace)
        elif (stored or NO_TOTALS) != counting.totals():
            self._totals_differ(
                namespace,
                f"the totals are {_show(stored)}, but the rows have {_show(counting.totals())}",
            )

    def _check_other_totals(self, view: CheckedView) -> None:
        """Check the totals of the namespaces in which `_rows` has found no row.

        Skip a namespace that got its first row during the check.
        """
        for namespace, stored in view.reader.all_totals():
            if namespace in self._counted:
                continue
            if view.is_deleted(namespace):
                self._check_totals_of_deleted(namespace, stored)
            elif next(view.reader.rows(namespace), None) is not None:
                self.not_compared.append(namespace)
            elif stored != NO_TOTALS:
                self._totals_differ(
                    namespace, f"the totals are {_show(stored)}, but there are no rows"
                )

    def _check_totals_of_deleted(
        self, namespace: NamespaceId, stored: NamespaceTotals | None
    ) -> None:
        if stored is not None:
            self._totals_differ(
                namespace, f"the deleted namespace still has totals: {_show(stored)}"
            )

    def _totals_differ(self, namespace: NamespaceId, message: str) -> None:
        self.damage.append(Damage("totals", namespace, None, message))

    # --- indexes

    def _expiry(self, view: CheckedView) -> Iterator[int]:
        def check(entry_key: bytes, full_key: bytes) -> None:
            row = view.row(full_key)
            if row is None or layout.expiry_key(row_expires_at(row), full_key) != entry_key:
                expires_at = int.from_bytes(entry_key[:8], "big")
                self._found(
                    "expiry_stale",
                    full_key,
                    f"the expiry index has the time {expires_at}, but no row expires then",
                )

        return self._entries(view, layout.EXPIRY, check)

    def _tombstones(self, view: CheckedView) -> Iterator[int]:
        def check(entry_key: bytes, full_key: bytes) -> None:
            row = view.row(full_key)
            if row is None or not is_tombstone(row) or not entry_key.startswith(row_version(row)):
                self._found(
                    "grave_stale",
                    full_key,
                    f"the table of tombstones has the entry {entry_key.hex()}, but no row has it",
                )

        return self._entries(view, layout.TOMBSTONES, check)

    def _history(self, view: CheckedView) -> Iterator[int]:
        def check(_place: bytes, entry: bytes) -> None:
            if (row := history.chunked_row_in(entry)) is not None:
                self._chunk_check.check_references(view.reader, None, row)

        return self._entries(view, layout.HISTORY, check)

    def _pending(self, view: CheckedView) -> Iterator[int]:
        return self._entries(
            view, layout.PENDING, partial(self._chunk_check.check_pending, view.reader)
        )

    def _chunks(self, view: CheckedView) -> Iterator[int]:
        def check(entry_key: bytes, raw: bytes) -> None:
            chunk = ChunkId(entry_key[:-1])
            if entry_key[-1:] == layout.CONTENT_MARK:
                self._chunk_check.check_content(view.reader, chunk, raw)
            else:
                self._chunk_check.check_state(
                    view.reader, chunk, raw, is_one_transaction=self._is_one_transaction
                )

        return self._entries(view, layout.CHUNKS, check)

    def _system_copies(self, view: CheckedView) -> Iterator[int]:
        def check(_place: bytes, raw: bytes) -> None:
            namespace, key, row = layout.decode_keyed_row(raw)
            stored = view.row(namespace + key)
            if stored != row and (stored is None or row_checksum_holds(stored)):
                self._found("copy", namespace + key, "the system row differs from its copy")

        return self._entries(view, layout.SYSTEM_COPIES, check)

    def _only_read(self, table: str, view: CheckedView) -> Iterator[int]:
        return self._entries(view, table, lambda _key, _value: None)

    def _entries(
        self, view: CheckedView, table: str, check: Callable[[bytes, bytes], None]
    ) -> Iterator[int]:
        """Check the entries of a table.

        Read at most twice as many entries as the table had at the start. Otherwise the check would
        never end while a node keeps adding entries at the end of the table.
        """
        if not self._after:
            self._entries_left = 2 * view.tables.count(table)
        for entry_key, content in view.tables.scan(table, self._after, after=bool(self._after)):
            if not self._entries_left:
                break
            self._entries_left -= 1
            self._after = entry_key
            check(entry_key, content)
            yield len(entry_key) + len(content)

    # --- log, tail and journal

    def _log(self, view: CheckedView) -> Iterator[int]:
        if not self._after:
            self._log_upto = view.position
        for position, full_key in view.tables.scan(
            layout.LOG, self._after, after=bool(self._after)
        ):
            self._after = position
            self.positions_seen += 1
            self._check_position(view, position, full_key)
            # Of the positions that were added since the start of this stage, check only the first.
            # Otherwise the check would never end while a node keeps writing.
            if position > self._log_upto:
                return
            yield len(position) + len(full_key)

    def _check_position(self, view: CheckedView, position: bytes, full_key: bytes) -> None:
        place = f"position {position.hex()} of the log"
        if position > view.position:
            self._found("uncovered_position", full_key, f"the {place} is beyond that of the store")
        elif full_key.startswith(_PURGE) or position <= view.log_start:
            pass  # a Purge has no row, and positions before the log start only wait for a trim
        elif view.is_deleted(NamespaceId(full_key[:ID_BYTES])):
            pass
        elif (row := view.row(full_key)) is None:
            if not view.has_uncovered_rows and not is_lost(view.reader, *split_key(full_key)):
                self._found("position_without_row", full_key, f"the key at the {place} has no row")
        elif row_version(row) < position:
            self._found("row_too_old", full_key, f"the row is older than the {place}")

    def _tail(self, view: CheckedView) -> Iterator[int]:
        """Check the tail in one piece. It is short, and changes with each write."""
        if self._after:
            return
        self._after = _AFTER_ALL_KEYS
        intact = tail_before_gap(view.reader)
        if len(intact) < view.tables.count(layout.TAIL):
            self._found("tail", None, f"the tail has a gap after {len(intact)} entries")
        for entry in intact:
            for namespace, key, row in entry.rows:
                self._chunk_check.check_tail_row(view.reader, namespace + key, row)
        yield sum(entry.size() for entry in intact)

    def _journal(self, view: CheckedView) -> Iterator[int]:
        def check(entry_key: bytes, raw: bytes) -> None:
            namespace, key, row = keyed_row = layout.decode_keyed_row(raw)
            place = f"the row {entry_key[:VERSION_BYTES].hex()} of the journal"
            if layout.journal_key(keyed_row) != entry_key:
                self._found("journal", None, f"{place} cannot be read")
                return
            try:
                check_row(key, row)
            except RemoteProtocolError as error:
                self._found("journal", namespace + key, f"{place}: {error}")
                return
            self._chunk_check.check_references(view.reader, namespace + key, row)

        return self._entries(view, layout.JOURNAL, check)

    def _backlog(self, view: CheckedView) -> Iterator[int]:
        def check(position: bytes, raw: bytes) -> None:
            for namespace, key, row in backlog.decode_entry(position, raw).rows:
                self._chunk_check.check_references(view.reader, namespace + key, row)

        return self._entries(view, layout.BACKLOG, check)


def tail_before_gap(reader: StoreReadTransaction) -> list[LogEntry]:
    """Return the entries of the tail that follow the position of the store without a gap."""
    entries = []
    after = reader.position
    for entry in reader.tail.entries:
        if not entry.continues(after):
            break
        entries.append(entry)
        after = entry.position
    return entries


@dataclass(slots=True)
class _Counting:
    """Counts the totals of one namespace. `before` has the totals that were stored at the start."""

    namespace: NamespaceId
    before: NamespaceTotals | None
    state_hash: int = 0
    rows: int = 0
    live: int = 0
    live_bytes: int = 0
    deleted_bytes: int = 0

    def add(self, key: bytes, row: bytes, seed: int) -> None:
        self.rows += 1
        if len(row) >= ROW_HEAD_BYTES:  # a shorter row is reported as damaged
            self.state_hash += row_state_hash(self.namespace, key, row, seed)
            if is_tombstone(row):
                self.deleted_bytes += counted_bytes(key, row)
            else:
                self.live += 1
                self.live_bytes += counted_bytes(key, row)

    def has_doubled(self, reader: StoreReadTransaction) -> bool:
        """Return whether writes have doubled the number of rows since the start of the count."""
        rows_before = 0 if self.before is None else self.before.rows
        return self.rows > 2 * rows_before and reader.totals(self.namespace) != self.before

    def totals(self) -> NamespaceTotals:
        return NamespaceTotals(
            self.state_hash & STATE_HASH_MASK,
            self.rows,
            self.live,
            self.live_bytes,
            self.deleted_bytes,
        )


def _show(totals: NamespaceTotals | None) -> str:
    if totals is None:
        return "none"
    return (
        f"{totals.rows} rows, {totals.live} of them values, hash {totals.state_hash:032x}, "
        f"{totals.live_bytes} bytes in values and {totals.deleted_bytes} in tombstones"
    )


class CheckedView:
    """A read transaction, and some of its values, which are decoded only once."""

    def __init__(self, reader: StoreReadTransaction) -> None:
        self.reader = reader
        self.tables = reader.tables
        self.position = reader.position
        self.log_start = reader.log_start
        self.has_uncovered_rows = reader.uncovered != VERSION_ZERO
        self.seed = state_hash_seed(reader)
        self._is_edge = reader.enrolment is not None
        self._deleted: dict[NamespaceId, bool] = dict.fromkeys(RESERVED_NAMESPACES, False)

    def row(self, full_key: bytes) -> bytes | None:
        """Return a row, or None if it is missing or too short to be a row."""
        row = self.reader.row(*split_key(full_key))
        return row if row is not None and len(row) >= ROW_HEAD_BYTES else None

    def is_deleted(self, namespace: NamespaceId) -> bool:  # remembers the answer
        """Return whether a namespace has no live system row. Its rows only wait for a sweep."""
        is_deleted = self._deleted.get(namespace)
        if is_deleted is None:
            row = self.row(SYSTEM_NAMESPACE + system_rows.namespace_key(namespace))
            is_deleted = row is None or not is_value(row)
            self._deleted[namespace] = is_deleted
        return is_deleted

    def may_be_uncovered(self, version: Version) -> bool:
        """Return whether a row beyond the position of the store may have this version.

        A store that is not bootstrapped may still have rows of the epoch that it has left.
        """
        return version <= self.reader.uncovered or not self.reader.bootstrapped

    def has_tombstone(self, version: Version, full_key: bytes) -> bool:
        place = layout.tombstone_key(self.tables, version, full_key)
        return self.tables.get(layout.TOMBSTONES, place) == full_key

    def lacks_position(self, version: Version, full_key: bytes) -> bool:
        """Return whether the log lacks the position of a covered row, although it reaches that far.

        The position of a row of an atomic write may be before its version.
        """
        # An edge logs no system rows, and the parts of its snapshot bring rows without positions.
        if self._is_edge and (self.has_uncovered_rows or full_key.startswith(SYSTEM_NAMESPACE)):
            return False
        for back in range(ATOMIC_ROWS_MAX):
            position = moved_version(version, -back)
            if position <= self.log_start:
                return False
            found = self.tables.get(layout.LOG, position)
            if found == full_key:
                return False
            # An edge's log has gaps where a write had rows outside its stream, so keep looking.
            if found is None and not self._is_edge:
                break
        return True


class ChunkCheck:
    """Checks the chunks of large values. What each entry must satisfy:

    * A chunked row, whose value is in chunks, refers only to chunks that are in the table `chunks`.
      The row is pending if the content of one of them is not stored, unless an edge only caches it.
    * An entry of the table `pending` belongs to a stored row, which has the same version and refers
      to chunks. The row that readers see until all chunks have arrived has a valid checksum.
    * The chunks of a row of the tail are staged and stored. The tail does not count as a reference.
    * A row of the journal or the history counts as a reference to its chunks. Their contents may be
      missing. A damaged chunk that only the history needs is not reported: nothing repairs it.
    * The content of a chunk matches the chunk's id. The chunk's state says correctly whether the
      content is stored. A row refers to the chunk, or the chunk is staged.

    The check also counts the references that all rows have to each chunk. It compares this count
    with the stored count only if the whole check is one transaction. Otherwise a write could have
    changed the counts in between.
    """

    def __init__(self, report: Callable[[str, bytes | None, str], None]) -> None:
        self._report = report  # `StoreCheck._found`
        # For each chunk: the first row that refers to it, and the number of all references.
        self._references: dict[ChunkId, tuple[bytes | None, int]] = {}

    def check_row_chunks(self, reader: StoreReadTransaction, full_key: bytes, row: bytes) -> None:
        """Check the chunks of a row. The caller has already checked the row's checksum."""
        has_all_chunks = self.check_references(reader, full_key, row)
        namespace = NamespaceId(full_key[:ID_BYTES])
        if not has_all_chunks and not may_lack_chunks(reader, namespace, row):
            self._report(
                "chunk_missing",
                full_key,
                "a chunk of the value is missing, and the row is not pending",
            )

    def check_references(
        self, reader: StoreReadTransaction, full_key: bytes | None, row: bytes
    ) -> bool:
        """Count and check the references of a row. Return whether all its chunks are stored."""
        has_all_chunks = True
        for chunk in row_chunks(row):
            self._count_reference(chunk, full_key)
            state = reader.chunk_state(chunk)
            if state is None or not state.references:
                self._report(
                    "chunk_unknown", full_key, f"the row refers to the unknown chunk {chunk.hex()}"
                )
            has_all_chunks = has_all_chunks and state is not None and state.is_stored
        return has_all_chunks

    def check_tail_row(self, reader: StoreReadTransaction, full_key: bytes, row: bytes) -> None:
        """Check that the store keeps the chunks of a row of the tail."""
        for chunk in row_chunks(row):
            state = reader.chunk_state(chunk)
            if state is None or not state.is_stored or not reader.is_staged(chunk):
                message = f"the chunk {chunk.hex()} of a row of the tail is missing or not staged"
                self._report("tail_chunk", full_key, message)

    def check_pending(self, reader: StoreReadTransaction, entry_key: bytes, raw: bytes) -> None:
        pending = layout.decode_pending(entry_key, raw)
        full_key = pending.namespace + pending.key
        row = reader.row(pending.namespace, pending.key)
        if (
            row is None
            or len(row) < ROW_HEAD_BYTES
            or not is_chunked(row)
            or row_version(row) != entry_key
        ):
            self._report(
                "pending_stale",
                full_key,
                f"the pending row of version {entry_key.hex()} is not stored",
            )
        if pending.shown:
            self._check_shown(full_key, pending.key, pending.shown)

    def _check_shown(self, full_key: bytes, key: bytes, shown: bytes) -> None:
        try:
            check_row(key, shown)
        except RemoteProtocolError as error:
            self._report(
                "row", full_key, f"the row that readers see until all chunks arrive: {error}"
            )
            return
        for chunk in row_chunks(shown):
            self._count_reference(chunk, full_key)

    def _count_reference(self, chunk: ChunkId, full_key: bytes | None) -> None:
        first, count = self._references.get(chunk, (full_key, 0))
        self._references[chunk] = (first, count + 1)

    def check_content(self, reader: StoreReadTransaction, chunk: ChunkId, content: bytes) -> None:
        is_only_in_history = chunk in self._references and self._first_row_of(chunk) is None
        if not is_only_in_history and chunk_id(content) != chunk:
            self._report(
                "chunk", self._first_row_of(chunk), f"the chunk {chunk.hex()} does not match its id"
            )
        state = reader.chunk_state(chunk)
        if state is None or not state.is_stored:
            self._report(
                "chunk_state",
                self._first_row_of(chunk),
                f"the chunk {chunk.hex()} is stored, but its state says that it is missing",
            )

    def check_state(
        self, reader: StoreReadTransaction, chunk: ChunkId, raw: bytes, *, is_one_transaction: bool
    ) -> None:
        state = layout.decode_chunk_state(raw)
        if state.is_stored and reader.chunk(chunk) is None:
            self._report(
                "chunk_state",
                self._first_row_of(chunk),
                f"the chunk {chunk.hex()} is missing, but its state says that it is stored",
            )
        if not state.references and not reader.is_staged(chunk):
            self._report("chunk_unused", None, f"nothing refers to the chunk {chunk.hex()}")
        _, counted = self._references.get(chunk, (b"", 0))
        if is_one_transaction and counted != state.references:
            message = (
                f"the chunk {chunk.hex()} has a reference count of {state.references}, but "
                f"{counted} rows refer to it"
            )
            self._report("chunk_references", self._first_row_of(chunk), message)

    def _first_row_of(self, chunk: ChunkId) -> bytes | None:
        return self._references.get(chunk, (None, 0))[0]
