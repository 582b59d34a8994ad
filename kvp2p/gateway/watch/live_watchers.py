"""The watchers that have caught up. One reader of the log serves them all.

Decides: which watchers get a change.
Keeps true: all these watchers have the position of the shared reader. A watcher that leaves
continues from this position by itself, so it misses nothing.
In and out: read transactions in; encoded events are added to the watchers. Each change is read
once, and encoded once for each prefix that it matches.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.transaction.store_port import ReadTransaction
from kvp2p.gateway.watch.event_stream import encode_group
from kvp2p.gateway.watch.watcher import Watcher
from kvp2p.ids import NamespaceId
from kvp2p.store.change_reader import ChangeReader, Event, EventGroup, Progress
from kvp2p.store.watch_position import Position, expiries_upto


class LiveWatchers:
    """Watchers by namespace and prefix. `on_left` gets each one that must go on by itself."""

    def __init__(self, on_left: Callable[[Watcher], None]) -> None:
        self._on_left = on_left
        self._reader: ChangeReader | None = None  # None while there are no watchers
        self._by_prefix: dict[RowKey, dict[Watcher, None]] = {}
        self._prefix_lengths: dict[NamespaceId, Counter[int]] = {}
        self.with_events: dict[Watcher, None] = {}  # the caller flushes them
        self.events = 0  # how many events all watchers have got

    def __contains__(self, watcher: Watcher) -> bool:
        return watcher in self._by_prefix.get(_prefix_of(watcher), ())

    @property
    def position(self) -> Position | None:
        """The position of all these watchers."""
        return None if self._reader is None else self._reader.position

    def try_to_add(self, watcher: Watcher, now_s: float) -> bool:
        """Add a watcher that has caught up. Return False if the others have another position."""
        position = watcher.watch.position
        assert position is not None, "the watcher has read all existing keys"
        if position.expired_upto > expiries_upto(now_s):
            return False  # no other watcher could reach the position of a clock that is ahead
        if self._reader is None:
            self._reader = ChangeReader(position, self._is_watched, self._leave_waiting)
        elif self._reader.position != position:
            return False
        namespace, prefix = place = _prefix_of(watcher)
        self._by_prefix.setdefault(place, {})[watcher] = None
        self._prefix_lengths.setdefault(namespace, Counter())[len(prefix)] += 1
        return True

    def remove(self, watcher: Watcher) -> None:
        """Forget a watcher."""
        namespace, prefix = place = _prefix_of(watcher)
        del self._by_prefix[place][watcher]
        if not self._by_prefix[place]:
            del self._by_prefix[place]
        self._prefix_lengths[namespace] -= Counter([len(prefix)])
        if not self._prefix_lengths[namespace]:
            del self._prefix_lengths[namespace]
        if not self._by_prefix:
            self._reader = None

    def let_go(self, watcher: Watcher) -> None:
        """Let a watcher go on by itself."""
        assert self._reader is not None, "there is a watcher"
        watcher.watch.continue_after(self._reader.position)
        self.remove(watcher)
        self._on_left(watcher)

    def read(self, txn: ReadTransaction, now_s: float) -> bool:
        """Give the watchers the next changes. Return whether the store has more."""
        reader = self._reader
        if reader is None:
            return False
        for group in reader.read(txn, now_s):
            self._add_events(group)
        if reader.progress is Progress.LOST:  # each of them will start over
            for watcher in [one for group in self._by_prefix.values() for one in group]:
                self.let_go(watcher)
        return reader.progress is Progress.MORE

    def _prefixes(self, row_key: RowKey) -> list[RowKey]:
        """Return the watched prefixes of a key."""
        namespace, key = row_key
        return [
            place
            for length in self._prefix_lengths.get(namespace, ())
            if length <= len(key) and (place := (namespace, key[:length])) in self._by_prefix
        ]

    def _is_watched(self, row_key: RowKey) -> bool:
        return row_key[0] in self._prefix_lengths and bool(self._prefixes(row_key))

    def _leave_waiting(self, row_key: RowKey) -> bool:
        """Let the watchers of a value that lacks chunks wait by themselves. The others go on."""
        for place in self._prefixes(row_key):
            for watcher in list(self._by_prefix[place]):
                self.let_go(watcher)
        return False

    def _add_events(self, group: EventGroup) -> None:
        by_prefix: dict[RowKey, list[Event]] = {}
        for event in group.events:
            for place in self._prefixes((event.namespace, event.key)):
                by_prefix.setdefault(place, []).append(event)
        for place, events in by_prefix.items():
            watchers = self._by_prefix[place]
            encoded: dict[bool, bytes] = {}
            for watcher in watchers:
                has_values = watcher.has_values
                if has_values not in encoded:
                    position = watcher.id_of(group.position)
                    encoded[has_values] = encode_group(events, position, has_values=has_values)
                watcher.unsent.append(encoded[has_values])
            self.with_events.update(watchers)
            self.events += len(events) * len(watchers)


def _prefix_of(watcher: Watcher) -> RowKey:
    return watcher.watch.namespace, watcher.watch.prefix
