"""A watch of the keys with a prefix: first the keys that are there, then their changes.

Decides: when a watcher gets `ready` and `reset`.
Keeps true
* A watcher that applies all events has the keys of this node when it gets `ready`, and follows them
  from then on.
* I9. The existing keys are read in several short transactions. A key that changes meanwhile is left
  out, and arrives as a change before `ready`.
In and out: read transactions and the time in, groups of events out.
"""

from __future__ import annotations

from collections.abc import Iterator

from kvp2p.core.data.entry import row_version
from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.transaction.chunk_rows import shown_of
from kvp2p.core.transaction.store_port import ReadTransaction
from kvp2p.ids import NamespaceId
from kvp2p.limits import WATCH_STEP_BYTES_MAX, WATCH_STEP_ROWS_MAX
from kvp2p.store.change_reader import ChangeReader, Event, EventGroup, EventKind, Progress
from kvp2p.store.list_pages import is_hidden
from kvp2p.store.watch_position import Position, decode_position, expiries_upto


class Watch:
    """The state of one watcher. Call `read` again and again; `progress` says why it has stopped.

    `after` is the text of the position from which the watch continues. With `skips_existing`, it
    reports only changes. One step reads up to `step_rows` rows. Raises RequestError `bad_position`.
    """

    def __init__(
        self,
        namespace: NamespaceId,
        prefix: bytes,
        after: str | None = None,
        *,
        skips_existing: bool = False,
        step_rows: int = WATCH_STEP_ROWS_MAX,
    ) -> None:
        self.namespace = namespace
        self.prefix = prefix
        self.progress = Progress.MORE
        self._skips_existing = skips_existing
        self._step_rows = step_rows
        self._reader: ChangeReader | None = None
        # While the existing keys are read: the last one so far, or b"" before the first.
        self._listed_upto: bytes | None = None
        self._is_ready = False
        self._lacks_keys = False  # from the first of the existing keys until `ready`
        if after is not None:
            position = decode_position(after, namespace, prefix)
            if position is None:
                self.progress = Progress.LOST
            else:
                self.continue_after(position)

    @property
    def position(self) -> Position | None:
        """The position after the last event, or None while existing keys are still being sent."""
        if self._reader is None or self._lacks_keys:
            return None
        return self._reader.position

    def continue_after(self, position: Position) -> None:
        """Go on from a position. The watcher has all changes up to there."""
        self._reader = ChangeReader(position, self._wants, step_rows=self._step_rows)

    def _wants(self, row_key: RowKey) -> bool:
        return row_key[0] == self.namespace and row_key[1].startswith(self.prefix)

    def read(self, txn: ReadTransaction, now_s: float) -> list[EventGroup]:
        """Return the next events. `now_s` is the time by which values expire, in unix seconds."""
        if self.progress is Progress.LOST:
            self.progress, self._reader, self._is_ready = Progress.MORE, None, False
            return [EventGroup((Event(EventKind.RESET),), None)]
        if not txn.bootstrapped:
            self.progress = Progress.WAITING
            return []
        if self._reader is None:
            self.continue_after(Position(txn.position, expiries_upto(now_s)))
            self._listed_upto = None if self._skips_existing else b""
            self._lacks_keys = not self._skips_existing
        reader = self._reader
        assert reader is not None, "the watch has a position now"
        groups = [] if self._listed_upto is None else list(self._existing(txn, reader, now_s))
        if self._listed_upto is not None:
            return groups
        for group in reader.read(txn, now_s):
            groups.append(group._replace(position=None) if self._lacks_keys else group)
        self.progress = reader.progress
        if self.progress is Progress.CAUGHT_UP and not self._is_ready:
            self._is_ready, self._lacks_keys = True, False
            groups.append(EventGroup((Event(EventKind.READY),), reader.position))
        return groups

    def _existing(
        self, txn: ReadTransaction, reader: ChangeReader, now_s: float
    ) -> Iterator[EventGroup]:
        """Yield the next keys that have not changed since the position of the reader."""
        bytes_left = WATCH_STEP_BYTES_MAX
        rows = txn.rows(self.namespace, self.prefix, self._listed_upto or None)
        for count, (key, row) in enumerate(rows):
            if not key.startswith(self.prefix):
                break
            if count == self._step_rows or bytes_left <= 0:
                self.progress = Progress.MORE
                return
            version = row_version(row)
            is_unchanged = version <= reader.position.version
            if is_unchanged and shown_of(txn, row) is not row:
                self.progress = Progress.WAITING  # for the chunks of this value [I3]
                return
            if is_unchanged and not is_hidden(row, lambda: now_s):
                bytes_left -= len(key) + len(row)
                yield EventGroup((Event(EventKind.PUT, self.namespace, key, version, row),), None)
            self._listed_upto = key
        self._listed_upto = None
