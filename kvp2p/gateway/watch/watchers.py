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

from collections.abc import Callable
from time import monotonic, thread_time
from typing import Final

import structlog
import trio

from kvp2p.core.data.system_rows import Permission
from kvp2p.errors import RequestError, StoreError
from kvp2p.gateway.current_view import CurrentView
from kvp2p.gateway.watch.event_stream import encode_group, encode_heartbeat
from kvp2p.gateway.watch.live_watchers import LiveWatchers
from kvp2p.gateway.watch.watcher import Watcher
from kvp2p.http.token_check import TokenChecker
from kvp2p.limits import (
    HTTP_READING_SECONDS,
    HTTP_ROUND_SECONDS,
    WATCH_HEARTBEAT_SECONDS,
    WATCH_POLL_SECONDS,
)
from kvp2p.store.change_reader import EventKind, Progress
from kvp2p.store.replica_reader import View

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
        has_more = watch.progress in {Progress.MORE, Progress.LOST}
        watcher.read_at = (0, 0) if has_more else (view.commit, int(now_s))
        self._alone[watcher] = self._alone.pop(watcher)  # the others are served first next time
        watcher.flush()
        if watch.progress is Progress.BEHIND:
            watcher.end(_BEHIND)
        elif watch.progress is Progress.CAUGHT_UP and watcher.accepts_more:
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
