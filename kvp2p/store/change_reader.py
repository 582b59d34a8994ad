"""Reads the changes of keys after a position: writes from the log, expiries from their index.

Decides: the order of changes, and which event each one becomes.
Keeps true
* Each write is reported once. If the store lacks its row, it is reported as `skipped`.
* The versions of a key only rise. Logs are read in the order of their terms, and the log of a new
  leader waits for the part of the previous log that this leader had.
* I3. A large value is reported when readers see it. Later changes wait for it.
* I7. An expired value is never reported with its content.
* I9. One call reads a limited number of positions and bytes.
In and out: read transactions and the time in, groups of events out. The same code reads a node's
file and the stores of the simulator.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from enum import Enum, StrEnum, auto
from itertools import islice
from typing import NamedTuple

from kvp2p.core.data.entry import is_tombstone, is_value, row_expires_at, row_value_at, row_version
from kvp2p.core.data.messages import RowKey
from kvp2p.core.data.vector import EMPTY_VECTOR
from kvp2p.core.transaction.chunk_rows import shown_of
from kvp2p.core.transaction.store_port import ReadTransaction
from kvp2p.core.transaction.system_state import issuers_of
from kvp2p.core.transaction.written_rows import written_row
from kvp2p.ids import (
    SYSTEM_NAMESPACE,
    VERSION_ZERO,
    NamespaceId,
    Stamp,
    Version,
    make_version,
    version_issuer,
    version_stamp,
    version_term,
)
from kvp2p.limits import (
    INLINE_VALUE_BYTES_MAX,
    WATCH_STEP_BYTES_MAX,
    WATCH_STEP_ROWS_MAX,
    WATCH_WAIT_SECONDS,
)
from kvp2p.store.table_layout import expiry_key
from kvp2p.store.watch_position import Position, expiries_upto, has_changes_after


class EventKind(StrEnum):
    """The events of a watch. `gateway/WATCH.md` describes them."""

    PUT = "put"
    DELETE = "delete"
    EXPIRED = "expired"
    SKIPPED = "skipped"
    READY = "ready"
    RESET = "reset"


class Event(NamedTuple):
    """An event. Only `put` has a row; `ready` and `reset` have only their kind."""

    kind: EventKind
    namespace: NamespaceId = SYSTEM_NAMESPACE
    key: bytes = b""
    version: Version = VERSION_ZERO
    row: bytes = b""

    @property
    def small_value(self) -> bytes | None:
        """The value of a `put`, unless it is larger than INLINE_VALUE_BYTES_MAX."""
        if not (self.row and is_value(self.row)):
            return None
        value = self.row[row_value_at(self.row) :]
        return value if len(value) <= INLINE_VALUE_BYTES_MAX else None


class EventGroup(NamedTuple):
    """One event, or those of an atomic write. `position` is the watcher's position after them."""

    events: tuple[Event, ...]
    position: Position | None


class Progress(Enum):
    """Why a reader has stopped."""

    MORE = auto()  # it has reached its limit; the next call reads on
    CAUGHT_UP = auto()
    WAITING = auto()  # for chunks or writes that are on their way to this node
    BEHIND = auto()  # this node has lacked writes of the position for WATCH_WAIT_SECONDS
    LOST = auto()  # this node cannot continue from the position


class ChangeReader:
    """Reads the changes of the keys that `wants` accepts.

    If a value lacks chunks, `must_wait` is called with its key. The reader passes over the value if
    the result is False. `progress` says why the last call of `read` has ended. One call reads up
    to `step_rows` rows.
    """

    def __init__(
        self,
        position: Position,
        wants: Callable[[RowKey], bool],
        must_wait: Callable[[RowKey], bool] = lambda _: True,
        step_rows: int = WATCH_STEP_ROWS_MAX,
    ) -> None:
        self.position = position
        self.progress = Progress.MORE
        self._wants = wants
        self._must_wait = must_wait
        self._step_rows = step_rows
        # Rows that were left out, because the store has them before their positions in the log.
        self._expected = EMPTY_VECTOR
        self._waits_since: tuple[bytes, float] | None = None  # for which vector, and since when
        self._rows_left = self._bytes_left = 0

    def expect(self, version: Version) -> None:
        """Do not count as caught up before the write with this version was read."""
        self._expected = self._expected.raised(version)

    def read(self, txn: ReadTransaction, now_s: float) -> Iterator[EventGroup]:
        """Yield the next changes. `now_s` is the time by which values expire, in unix seconds."""
        vector, seen = txn.vector, self.position.vector
        if not has_changes_after(txn, self.position):
            self.progress = Progress.LOST
            return
        if not vector.covers_vector(seen):
            self.progress = self._progress_when_behind(txn, now_s)
            return
        if self._is_clock_behind(txn, now_s):
            is_close = self.position.expired_upto <= expiries_upto(now_s + WATCH_WAIT_SECONDS)
            self.progress = Progress.WAITING if is_close else Progress.LOST
            return
        self.position = self.position._replace(vector=seen.with_gc_horizon(vector.gc_horizon))
        self.progress = Progress.CAUGHT_UP
        self._rows_left, self._bytes_left = self._step_rows, WATCH_STEP_BYTES_MAX
        tops = sorted(vector.tops())
        for top in tops:
            if self.position.vector.covers(top):
                continue
            # The latest leader has the missing writes. Those that an earlier one had may be lost.
            if self._lacks_previous_log(txn, top) and (
                top == tops[-1] or not self._has_waited(now_s)
            ):
                self.progress = Progress.WAITING
                return
            yield from self._read_log(txn, top, now_s)
            if not self.position.vector.covers(top):
                return
        yield from self._read_expiries(txn, now_s)
        # There is no timeout here: a key that exists must not be missing at `ready`.
        if self.progress is Progress.CAUGHT_UP and not vector.covers_vector(self._expected):
            self.progress = Progress.WAITING

    # --- writes that this node lacks. They may never arrive, because their leader may be lost.

    def _has_waited(self, now_s: float) -> bool:
        """Return whether the position has stood still for WATCH_WAIT_SECONDS."""
        vector = self.position.vector.encode()
        if self._waits_since is None or self._waits_since[0] != vector:
            self._waits_since = vector, now_s
        return now_s - self._waits_since[1] >= WATCH_WAIT_SECONDS

    def _progress_when_behind(self, txn: ReadTransaction, now_s: float) -> Progress:
        if not self._has_waited(now_s):
            return Progress.WAITING
        vector, seen = txn.vector, self.position.vector
        missing = max(
            (top for top in seen.tops() if not vector.covers(top)), default=seen.gc_horizon
        )
        latest = seen.latest_stamp()
        # If a later leader has written here, the missing writes are lost. A leader that started
        # from a backup may not have a greater term, but it is new to the watcher and writes later.
        is_replaced = any(
            version_term(top) > version_term(missing)
            or (seen.top_of(version_issuer(top)) is None and version_stamp(top) > latest)
            for top in vector.tops()
        )
        return Progress.LOST if is_replaced else Progress.BEHIND

    def _lacks_previous_log(self, txn: ReadTransaction, top: Version) -> bool:
        """Return whether a log begins here, and its leader had more of the previous one."""
        issuer, seen = version_issuer(top), self.position.vector
        if seen.top_of(issuer) is not None:
            return False
        after = next((row.after for row in issuers_of(txn) if row.issuer == issuer), None)
        return after is not None and version_stamp(after) > 0 and not seen.covers(after)

    # --- the log

    def _read_log(self, txn: ReadTransaction, top: Version, now_s: float) -> Iterator[EventGroup]:
        term, issuer = version_term(top), version_issuer(top)
        newest_seen = max(self.position.vector.tops(), default=VERSION_ZERO)
        read_upto = self.position.vector.covered_upto(term, issuer)
        for stamp, row_key in txn.positions(issuer, read_upto):
            if stamp <= read_upto:
                continue  # a part of the atomic write that was just reported
            if not self._has_room():
                self._advance(make_version(term, read_upto, issuer))
                return
            if not self._wants(row_key):
                read_upto = stamp
                continue
            self._advance(make_version(term, read_upto, issuer))
            version, keys = _write_at(txn, make_version(term, stamp, issuer), row_key)
            keys = [key for key in keys if self._wants(key)]
            if any(_is_hidden(txn, key, version) and self._must_wait(key) for key in keys):
                self.progress = Progress.WAITING
                return
            events = [self._event(txn, key, version, newest_seen, now_s) for key in keys]
            self._bytes_left -= sum(len(event.key) + len(event.row) for event in events)
            read_upto = version_stamp(version)
            self._advance(version)
            yield EventGroup(tuple(events), self.position)
        self._advance(top)

    def _has_room(self) -> bool:
        """Count one more row. Return False if this call of `read` has reached its limit."""
        self._rows_left -= 1
        if self._rows_left < 0 or self._bytes_left <= 0:
            self.progress = Progress.MORE
            return False
        return True

    def _advance(self, version: Version) -> None:
        self.position = Position(self.position.vector.raised(version), self.position.expired_upto)

    def _event(
        self,
        txn: ReadTransaction,
        row_key: RowKey,
        version: Version,
        newest_seen: Version,
        now_s: float,
    ) -> Event:
        row = stored = txn.row(*row_key)
        if stored is not None and row_version(stored) != version:
            # A late write of a deposed leader must not follow a newer version of its key.
            is_late = version < newest_seen
            row = None if is_late else next(txn.replaced_rows(row_key, version), None)
            if not txn.vector.covers(row_version(stored)):
                self.expect(row_version(stored))
        if row is None or row_version(row) != version:
            return Event(EventKind.SKIPPED, *row_key, version)
        if is_tombstone(row):
            return Event(EventKind.DELETE, *row_key, version)
        expires_at = row_expires_at(row)
        if 0 < expires_at <= now_s:
            if expiry_key(expires_at, b"".join(row_key)) <= self.position.expired_upto:
                return Event(EventKind.EXPIRED, *row_key, version)
            # `_read_expiries` reports it, unless it was replaced.
            return Event(EventKind.SKIPPED, *row_key, version)
        return Event(EventKind.PUT, *row_key, version, row)

    # --- expiries

    def _is_clock_behind(self, txn: ReadTransaction, now_s: float) -> bool:
        """Return whether a value has expired for the watcher, but not for readers of this node."""
        last, seen = expiries_upto(now_s), self.position.expired_upto
        return last < seen and any(key <= seen for key, _ in islice(txn.expiring(last), 1))

    def _read_expiries(self, txn: ReadTransaction, now_s: float) -> Iterator[EventGroup]:
        vector, read_upto = self.position
        last = expiries_upto(now_s)
        if last <= read_upto:
            return
        for index_key, row_key in txn.expiring(read_upto):
            if index_key > last:
                break
            if not self._has_room():
                self.position = Position(vector, read_upto)
                return
            read_upto = index_key
            row = txn.row(*row_key) if self._wants(row_key) else None
            # A row that is not covered yet is reported when its position is read.
            if row is not None and vector.covers(row_version(row)):
                self.position = Position(vector, read_upto)
                event = Event(EventKind.EXPIRED, *row_key, row_version(row))
                yield EventGroup((event,), self.position)
        self.position = Position(vector, last)


def _write_at(
    txn: ReadTransaction, position: Version, row_key: RowKey
) -> tuple[Version, list[RowKey]]:
    """Return the version of the write at a position, and its keys from this position on."""
    stored = txn.row(*row_key)
    row = None if stored is None else written_row(txn, position, row_key, stored)
    if row is None or row_version(row) == position:
        return position, [row_key]
    first, last = version_stamp(position), version_stamp(row_version(row))
    following = dict(islice(txn.positions(version_issuer(position), first), last - first))
    if Stamp(last) not in following or row_key in following.values():
        return position, [row_key]  # the row is from a later write of the same key
    return row_version(row), [row_key, *following.values()]


def _is_hidden(txn: ReadTransaction, row_key: RowKey, version: Version) -> bool:
    """Return whether readers see an older row of a key, because a large value lacks chunks."""
    stored = txn.row(*row_key)
    shown = None if stored is None else shown_of(txn, stored)
    return shown is not stored and (shown is None or row_version(shown) < version)
