"""All watchers of a gateway, and the task that sends them their events.

Decides: when the store is read, and which watcher is served next.
Keeps true
* The token of a watcher is checked in the transaction that its events are read from.
* A watcher that is new, slow or waits for a large value reads the log by itself. So it delays no
  other watcher. When it has caught up, it joins the `LiveWatchers`.
* Other requests are served after each step, and after each millisecond of sending.
In and out: watchers in, events out. The store is polled, so watches go on without the node process.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from time import monotonic, thread_time
from typing import Final

import structlog
import trio

from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.system_rows import Permission
from kvp2p.core.errors import RequestError, StoreError
from kvp2p.core.ids import NamespaceId
from kvp2p.core.limits import (
    HTTP_READING_SECONDS,
    HTTP_ROUND_SECONDS,
    WATCH_HEARTBEAT_SECONDS,
    WATCH_POLL_SECONDS,
)
from kvp2p.core.transaction.store_port import ReadTransaction
from kvp2p.server.gateway.current_view import CurrentView
from kvp2p.server.gateway.native.watcher import Watcher, encode_group, encode_heartbeat
from kvp2p.server.gateway.request.headers import HeaderFields
from kvp2p.server.gateway.request.target import Target, flag_of, parse_query, prefix_of
from kvp2p.server.tokens.token_check import TokenChecker
from kvp2p.server.tokens.token_limits import TokenRules
from kvp2p.store.reads.replica import View
from kvp2p.store.reads.watch import (
    ChangeReader,
    Event,
    EventGroup,
    EventKind,
    Position,
    StopReason,
    Watch,
    expiries_upto,
)

_LOG = structlog.get_logger("kvp2p.gateway")

_BEHIND: Final = RequestError(
    "not_caught_up", "this node lacks writes that the watcher has seen; retry, or use another node"
)
_FAILED: Final = RequestError(
    "unavailable",
    "this node cannot read its changes; use another node, and see the log of this one",
)


class Watchers:
    """The watchers of one gateway. `lag_s` returns for how long the node has been behind."""

    def __init__(
        self, view: CurrentView, token_checker: TokenChecker, lag_s: Callable[[], float]
    ) -> None:
        self._view = view
        self._token_checker = token_checker
        self._lag_s = lag_s
        self._all: dict[Watcher, None] = {}
        self._alone: dict[Watcher, None] = {}  # those that are not live, the next to serve first
        self._live = LiveWatchers(self._add_alone)
        self._idle = trio.lowlevel.ParkingLot()
        self._checked_at = (b"", 0)  # the system rows and the second of the last check of tokens
        self._live_read_at = (0, 0)  # the commit and the second that the live watchers have reached
        self._heartbeats_at = 0.0
        self._events = self._resets = 0

    def add(self, watcher: Watcher) -> None:
        """Serve a watcher until it is closed."""
        self._all[watcher] = None
        self._add_alone(watcher)
        self._checked_at = (b"", 0)
        self._idle.unpark()

    def _add_alone(self, watcher: Watcher) -> None:
        watcher.read_at = (0, 0)
        self._alone[watcher] = None

    def remove(self, watcher: Watcher) -> None:
        """Forget a watcher that was closed."""
        del self._all[watcher]
        self._alone.pop(watcher, None)
        if watcher in self._live:
            self._live.remove(watcher)

    def samples(self) -> dict[str, int]:
        """Return the metrics of the watchers."""
        return {
            "kvp2p_gateway_watchers": len(self._all),
            "kvp2p_gateway_watch_events_total": self._events + self._live.events,
            "kvp2p_gateway_watch_resets_total": self._resets,
        }

    async def run(self) -> None:
        """Send events until cancelled."""
        while True:
            if not self._all:
                await self._idle.park()
            used_s, has_more = thread_time(), False
            try:
                has_more = await self._serve_all()
            except Exception as error:  # noqa: BLE001  this may end the watches, but not the gateway
                if isinstance(error, StoreError):
                    _LOG.warning("store_failed", error=str(error))
                else:
                    _LOG.exception("watch_failed")
                for watcher in list(self._all):
                    watcher.end(_FAILED)
            # With many watchers, pause for the processor time of the round. Then each gets several
            # events in one piece, and half of this time is left for other requests. Waits for a
            # processor do not count, or a busy machine would delay the events twice.
            await trio.sleep(0 if has_more else max(WATCH_POLL_SECONDS, thread_time() - used_s))

    async def _serve_all(self) -> bool:
        """Serve the live watchers, then the others for a while. Return whether work is left."""
        try:
            has_more = self._read_live(*self._open())
        finally:
            self._view.close()
        await self._flush_live()
        self._send_heartbeats()
        ends_at = monotonic() + HTTP_ROUND_SECONDS
        for watcher in list(self._alone):
            if monotonic() >= ends_at:
                return True
            if watcher.accepts_more and self._may_have_events(watcher):
                try:
                    has_more = self._serve_alone(watcher) or has_more
                finally:
                    self._view.close()
                await self._flush_live()
                await trio.lowlevel.checkpoint()
        return has_more

    def _open(self) -> tuple[View, float]:
        """Return a view and the time. End the watchers that may no longer read from this view."""
        view, now_s = self._view.open(), self._view.replica.now()
        if self._checked_at != (view.system_generation, int(now_s)):
            self._checked_at = (view.system_generation, int(now_s))
            for watcher in list(self._all):
                self._check_token(view, watcher)
        return view, now_s

    def _check_token(self, view: View, watcher: Watcher) -> None:
        checker, namespace = self._token_checker, watcher.watch.namespace.hex().encode()
        try:
            checker.token(view, watcher.authorization)
            checker.authorize(view, watcher.authorization, namespace, Permission.READ)
        except RequestError as error:
            watcher.end(error)

    def _read_live(self, view: View, now_s: float) -> bool:
        if self._live_read_at == (view.commit, int(now_s)):
            return False
        has_more = self._live.read(view.transaction, now_s)
        self._live_read_at = (0, 0) if has_more else (view.commit, int(now_s))
        return has_more

    async def _flush_live(self) -> None:
        watchers, self._live.with_events = self._live.with_events, {}
        pause_at = monotonic() + HTTP_READING_SECONDS
        for watcher in watchers:
            watcher.flush()
            if not watcher.accepts_more and watcher in self._live:
                self._live.let_go(watcher)
            if monotonic() >= pause_at:
                await trio.lowlevel.checkpoint()
                pause_at = monotonic() + HTTP_READING_SECONDS

    def _may_have_events(self, watcher: Watcher) -> bool:
        return watcher.read_at != self._live_read_at or watcher.read_at == (0, 0)

    def _serve_alone(self, watcher: Watcher) -> bool:
        """Send a watcher its next events. Return whether the store has more for it."""
        view, now_s = self._open()
        if not watcher.is_open:
            return False
        watch = watcher.watch
        for events, position in watch.read(view.transaction, now_s):
            self._events += len(events)
            self._resets += events[0].kind is EventKind.RESET
            text = watcher.id_of(position)
            watcher.unsent.append(encode_group(events, text, has_values=watcher.has_values))
        has_more = watch.progress in {StopReason.MORE, StopReason.LOST}
        watcher.read_at = (0, 0) if has_more else (view.commit, int(now_s))
        self._alone[watcher] = self._alone.pop(watcher)  # the others are served first next time
        watcher.flush()
        if watch.progress is StopReason.BEHIND:
            watcher.end(_BEHIND)
        elif watch.progress is StopReason.CAUGHT_UP and watcher.accepts_more:
            self._read_live(view, now_s)  # so that all have read the same transaction
            if self._live.try_to_add(watcher, now_s):
                del self._alone[watcher]
        return has_more

    def _send_heartbeats(self) -> None:
        """Send the heartbeats that are due. Call this only when all events were flushed."""
        now = monotonic()
        if now < self._heartbeats_at:
            return
        self._heartbeats_at = now + WATCH_HEARTBEAT_SECONDS / 20
        lag_s = int(self._lag_s())
        due_before = now - WATCH_HEARTBEAT_SECONDS
        for watcher in [one for one in self._all if one.heartbeat_at <= due_before]:
            if watcher.is_reading:
                watcher.heartbeat_at = now
                is_live = watcher in self._live
                position = self._live.position if is_live else watcher.watch.position
                watcher.unsent.append(encode_heartbeat(lag_s, watcher.id_of(position)))
                watcher.flush()


# --- Handles the request that starts a watch.
#
# In and out: target and headers of a request in, a `Watcher` out. Raises RequestError and
# StoreError.

_PARAMETERS: Final = frozenset({b"watch", b"prefix", b"values", b"after", b"skip_existing"})


@dataclass(frozen=True, slots=True)
class WatchHandler:
    """Creates the watchers of one gateway."""

    view: CurrentView
    token_checker: TokenChecker
    rules: TokenRules
    watchers: Watchers

    def watcher(self, target: Target, fields: HeaderFields) -> Watcher:
        """Return the watcher of a request. It starts when the head of its response is sent."""
        view = self.view.open()
        token = self.token_checker.token(view, fields.authorization)
        namespace = self.token_checker.namespace(view, token, target.namespace, Permission.READ)
        query = parse_query(target.query, _PARAMETERS)
        # A browser reconnects with its first URL and the header, so the header is newer.
        after = fields.values.get(b"last-event-id") or query.get(b"after")
        watch = Watch(
            namespace.namespace,
            prefix_of(query),
            after.decode("ascii", "replace") if after else None,
            skips_existing=flag_of(query, b"skip_existing"),
        )
        has_values = flag_of(query, b"values")
        return Watcher(
            self.watchers, watch, fields.authorization, token, self.rules, has_values=has_values
        )


# --- The watchers that have caught up. One reader of the log serves them all.
#
# Decides: which watchers get a change.
# Keeps true: all these watchers have the position of the shared reader. A watcher that leaves
# continues from this position by itself, so it misses nothing.
# In and out: read transactions in; encoded events are added to the watchers. Each change is read
# once, and encoded once for each prefix that it matches.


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
        if reader.progress is StopReason.LOST:  # each of them will start over
            for watcher in [one for group in self._by_prefix.values() for one in group]:
                self.let_go(watcher)
        return reader.progress is StopReason.MORE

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
