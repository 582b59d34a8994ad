"""Streams the changes of keys to watching clients, as server-sent events.

A queue of events for each client would let a slow one fill the memory. So a *watcher* is only a
position in the log, as a consumer is in Kafka. One task reads the log after each position, and
sends the events. The watchers that have caught up share one read.

Keeps true:
* No events are read for a client that has not accepted the previous ones [I9]. They stay in the
  log, and the client gets them at its own pace.
* The token and the title of a watcher are checked in the transaction that its events are read from.
* A resumed watch gets no value from before the horizon of its token (`earlier_values.py`).
* A watcher that is new, slow or waits for a large value reads the log by itself. So it delays no
  other watcher. When it has caught up, it joins the `LiveWatchers`.
* Other requests are served after each step, and after each millisecond of sending.
In and out: the store is polled, so watches go on without the node process. Events leave through the
`ResponseSender` of the connection.
Source: WHATWG, *HTML Standard*, section 9.2, "Server-sent events".
"""

import json
import re
from binascii import hexlify
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from time import monotonic, thread_time
from typing import Final
from urllib.parse import unquote_to_bytes

import structlog
import trio

from kvp2p.core.change_marks import is_mark
from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.system_rows import Token
from kvp2p.core.errors import RequestError, RowsLost, StoreError
from kvp2p.core.ids import VERSION_ZERO, NamespaceId, Version
from kvp2p.core.limits import (
    HTTP_READING_SECONDS,
    HTTP_ROUND_SECONDS,
    WATCH_HEARTBEAT_SECONDS,
    WATCH_POLL_SECONDS,
)
from kvp2p.core.state.catch_up import target_of
from kvp2p.core.state.lost_ranges import require_not_lost
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.http.gateway.connection.response_sender import ResponseSender
from kvp2p.http.gateway.current_view import READ, CurrentView
from kvp2p.http.gateway.native.get import prefix_query
from kvp2p.http.gateway.request.exchange import Exchange
from kvp2p.http.gateway.request.query import flag_of, prefix_of
from kvp2p.http.gateway.response.errors import DAMAGED
from kvp2p.http.gateway.response.event_stream import (
    CHUNKED,
    LAST_CHUNK,
    end_event,
    retry_line,
    stream_head,
)
from kvp2p.http.gateway.response.responses import row_members, value_members
from kvp2p.runtime.tokens.earlier_values import horizon_of
from kvp2p.runtime.tokens.fair_shares import NO_TOKEN, WaitingPlaces
from kvp2p.runtime.tokens.token_check import KEYS_LATER
from kvp2p.runtime.tokens.token_limits import TokenRules
from kvp2p.store.reads.listing import is_missing_namespace
from kvp2p.store.reads.replica import View
from kvp2p.store.reads.watch import (
    ChangeReader,
    Event,
    EventGroup,
    EventKind,
    Position,
    StopReason,
    Watch,
    encode_position,
    expiries_upto,
    version_in,
)

_LOG = structlog.get_logger("kvp2p.gateway")

_BEHIND: Final = RequestError(
    "not_caught_up", "this node lacks writes that the watcher has seen; retry, or use another node"
)
_FAILED: Final = RequestError(
    "unavailable",
    "this node cannot read its changes; use another node, and see the log of this one",
)
_PARAMETERS: Final = frozenset(
    {b"watch", b"prefix", b"values", b"after", b"lastEventId", b"skip_existing"}
)
# Preferences, because a node ignores an unknown one. It would reject an unknown parameter.
_AWAITED_PREFIX: Final = re.compile(rb'(?:^|,)[ \t]*await-prefix="?([^\s",;]*)', re.IGNORECASE)
_NOT_BEFORE: Final = re.compile(rb'(?:^|,)[ \t]*not-before="?(\w+)\.([\w-]+)', re.IGNORECASE)
_MARKS: Final = re.compile(rb"(?:^|,)[ \t]*marks[ \t]*(?:$|[,;])", re.IGNORECASE)
_CATCHING_UP: Final = b'"catching_up":true'
_DATA_WITHOUT_KEY: Final = {
    EventKind.READY: b"{}",
    EventKind.CAUGHT_UP: b"{}",
    EventKind.RESET: (
        b'{"message":"this node cannot continue from the position; forget all keys, '
        b'their current state follows"}'
    ),
}
# Gets a group of events, and the id of the last one.
Encoder = Callable[[Sequence[Event], str], bytes]


class Watcher:
    """A client that watches. `authorization` is checked again and again; `token` is its token.

    `segment` is the title or the id of its namespace, as the path has it.
    """

    permission = READ
    may_see_keys = True

    def __init__(
        self,
        watchers: Watchers,
        watch: Watch,
        authorization: bytes,
        token: Token,
        rules: TokenRules,
        *,
        segment: bytes,
        encode: Encoder,
        is_chunked: bool,
    ) -> None:
        self._watchers = watchers
        self._rules = rules
        self._sender: ResponseSender | None = None
        self._on_closed: Callable[[], None] = lambda: None
        self._is_chunked = is_chunked
        self._first_line = retry_line()  # becomes a part of the first event
        self.watch = watch
        self.authorization = authorization
        self.token = token
        self.segment = segment
        # The position of the store when the title last moved to another namespace.
        self.moved_at = VERSION_ZERO
        self.encode = encode
        self.holder = NO_TOKEN  # whose share it uses; `Watchers.start` sets it
        self.unsent: list[bytes] = []
        self.heartbeat_at = monotonic()  # when the last heartbeat was sent
        self._told = self._noted = b""  # `_delay` at the last heartbeat, and at the last look
        self.read_at = (0, 0)  # the commit and the second at which `watch` has last read the store

    def start(self, sender: ResponseSender, on_closed: Callable[[], None]) -> None:
        """Begin to send events. `on_closed` is called when no more will follow."""
        self._sender = sender
        self._on_closed = on_closed
        self._watchers.add(self)

    @property
    def is_open(self) -> bool:
        """Return whether the watch has started and not ended."""
        return self._sender is not None

    @property
    def is_reading(self) -> bool:
        """Return whether the client has accepted all events so far."""
        return self._sender is not None and not self._sender.is_sending

    @property
    def accepts_more(self) -> bool:
        """Return whether the client is reading, and its token may receive more bytes."""
        return self.is_reading and not self._rules.has_used_its_bytes(self.token)

    def id_of(self, position: Position | None) -> str:
        """Return the id of an event after which the client has this position."""
        return encode_position(position, self.watch.namespace, self.watch.prefix)

    def _delay(self) -> bytes:
        """Return the members of a heartbeat that say why the client lacks the newest state."""
        if not (self.may_see_keys and (reason := self.watch.waiting)):
            return b""
        members = b',"waiting":%b' % json.dumps(reason).encode("ascii")
        return members + (b"," + _CATCHING_UP if self.watch.is_catching_up else b"")

    @property
    def has_told_delay(self) -> bool:
        """Return whether the last heartbeat has named a reason, which the next one must end."""
        return bool(self._told)

    def check_for_new_delay(self) -> bool:
        """Return whether the reason for a wait has changed, and has lasted since the last call."""
        noted, self._noted = self._noted, self._delay()
        return noted == self._noted != self._told

    def send_heartbeat(self, lag_s: int, position: Position | None) -> None:
        self.heartbeat_at, self._told = monotonic(), self._delay()
        data = b'{"lag_s":%d%b}' % (lag_s, self._told)
        self.unsent.append(_with_id("heartbeat", data, self.id_of(position)))
        self.flush()

    def flush(self) -> None:
        """Send the events in `unsent`. If the client has gone, this closes the watcher."""
        if self._sender is not None and self.unsent:
            data, self._first_line = self._first_line + b"".join(self.unsent), b""
            self.unsent.clear()
            self._rules.add_bytes(self.token, len(data))
            self._sender.add(b"%x\r\n%b\r\n" % (len(data), data) if self._is_chunked else data)
            self._sender.flush()

    def end(self, error: RequestError) -> None:
        """Tell the client why its watch ends, and close it."""
        self.unsent.append(end_event(error))
        self.flush()
        self.close()

    def close(self) -> None:
        """Send no more events. Idempotent."""
        if self._sender is not None:
            if self._is_chunked and not self._sender.is_closed:
                self._sender.add(LAST_CHUNK)
            self._sender = None
            self._watchers.remove(self)
            self._on_closed()


class Watchers:
    """The watchers of one gateway. `lag_s` returns for how long the node has been behind.

    `ask_for` tells the node that a reader waits for a position. An edge may not have stored it yet.
    """

    def __init__(
        self,
        view: CurrentView,
        rules: TokenRules,
        lag_s: Callable[[], float],
        ask_for: Callable[[Version], None],
        places: WaitingPlaces,
    ) -> None:
        self._view = view
        self._token_checker = view.token_checker
        self._rules = rules
        self._lag_s = lag_s
        self._ask_for = ask_for
        self._places = places
        self._all: dict[Watcher, None] = {}
        # The watchers that read the log by themselves, in the order in which they are served.
        self._alone: dict[Watcher, None] = {}
        self._live = LiveWatchers(self._add_alone)
        self._idle = trio.lowlevel.ParkingLot()
        self._checked_at = (b"", 0)  # the system rows and the second of the last check of tokens
        self._live_read_at = (0, 0)  # the commit and the second that the live watchers have reached
        self._heartbeats_at = 0.0
        self._events = self._resets = 0

    def watch(self, exchange: Exchange) -> bytes:
        """Return the head of the response to `?watch`. The watcher starts when it is sent.

        Raises RequestError and StoreError.
        """
        fields = exchange.fields
        authorization = exchange.authorization or b""
        fields.require_local("a watch")
        token = self._view.token(authorization)
        namespace, query = prefix_query(self._view, exchange, _PARAMETERS)
        flag_of(query, b"watch")  # rejects an invalid value
        # An EventSource reconnects with its first URL and the header, and its polyfills add
        # `lastEventId` instead. So these are newer than `after`.
        newest = fields.values.get(b"last-event-id") or query.get(b"lastEventId")
        after = newest or query.get(b"after")
        awaited = _AWAITED_PREFIX.search(fields.values.get(b"prefer", b""))
        # The horizon stays when the title moves: the watch then starts over with the present keys.
        horizon = horizon_of(
            self._view.open().transaction, token, namespace, self._view.replica.now()
        )
        has_marks = bool(_MARKS.search(fields.values.get(b"prefer", b"")))
        watch = Watch(
            namespace,
            prefix_of(query),
            after.decode("ascii", "replace") if after else None,
            skips_existing=flag_of(query, b"skip_existing"),
            awaited_prefix=unquote_to_bytes(awaited[1]) if awaited else b"",
            withholds=lambda at, row: horizon.withholds(self._view.open().transaction, at, row),
            has_marks=has_marks,
        )
        encode = _ENCODERS[flag_of(query, b"values"), has_marks]
        return self.start(exchange, watch, encode, Watcher)

    def start(
        self, exchange: Exchange, watch: Watch, encode: Encoder, kind: type[Watcher]
    ) -> bytes:
        """Create a watcher, and return the head of its response. The caller has authorized it."""
        authorization = exchange.authorization or b""
        token = self._view.token(authorization)
        # Many clients read a body without chunks only in full buffers. HTTP/1.0 has no chunks.
        is_chunked = exchange.head.partition(b"\r\n")[0].endswith(b"HTTP/1.1")
        holder = self._view.holder(authorization)
        self._places.require_one(holder)
        view = self._view.open()
        cluster = hexlify(view.transaction.identity.cluster)
        kept = _NOT_BEFORE.search(exchange.fields.values.get(b"prefer", b""))
        if kept and kept[1] == cluster:
            watch.not_before = version_in(kept[2].decode("ascii"))
        seen = watch.not_before if watch.position is None else watch.position.version
        if view.is_edge and seen > view.position:
            self._ask_for(seen)
        exchange.watcher = watcher = kind(
            self,
            watch,
            authorization,
            token,
            self._rules,
            segment=exchange.namespace,
            encode=encode,
            is_chunked=is_chunked,
        )
        watcher.holder = holder
        exchange.closes = True
        return stream_head(b"KV-Cluster: %b\r\n%b" % (cluster, CHUNKED if is_chunked else b""))

    def add(self, watcher: Watcher) -> None:
        """Serve a watcher until it is closed."""
        self._all[watcher] = None
        self._places.add(watcher.holder)
        self._add_alone(watcher)
        self._checked_at = (b"", 0)
        self._idle.unpark()

    def flush_later(self, watcher: Watcher) -> None:
        """Flush a watcher again in the next round."""
        self._live.with_events[watcher] = None

    def _add_alone(self, watcher: Watcher) -> None:
        watcher.read_at = (0, 0)
        self._alone[watcher] = None

    def remove(self, watcher: Watcher) -> None:
        """Forget a watcher that was closed."""
        del self._all[watcher]
        self._places.release(watcher.holder)
        self._alone.pop(watcher, None)
        if watcher in self._live:
            self._live.remove(watcher)

    def samples(self) -> dict[str, int]:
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
            used_s = thread_time()
            has_more = False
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
        view = self._view.open()
        now_s = self._view.replica.now()
        if self._checked_at != (view.system_generation, int(now_s)):
            self._checked_at = (view.system_generation, int(now_s))
            for watcher in list(self._all):
                self._check_again(view, watcher)
        if view.transaction.lost_ranges:
            self._end_watches_of_lost_rows(view.transaction)
        return view, now_s

    def _end_watches_of_lost_rows(self, txn: ReadTransaction) -> None:
        for watcher in list(self._all):
            try:
                require_not_lost(txn, watcher.watch.namespace, watcher.watch.prefix)
            except RowsLost:
                watcher.end(DAMAGED)

    def _check_again(self, view: View, watcher: Watcher) -> None:
        """Let a watcher follow its title, and end it if its token does not permit that."""
        checker = self._token_checker
        watch = watcher.watch
        try:
            checker.token(view, watcher.authorization)
            # `watch` has checked the prefixes of the token, which never change.
            namespace = checker.authorize(
                view, watcher.authorization, watcher.segment, watcher.permission, KEYS_LATER
            )
        except RequestError as error:
            if (
                is_missing_namespace(error)
                and checker.is_free_title(view, watcher.token.account, watcher.segment)
                and watch.wait_for_title(view.transaction, monotonic())
            ):
                self._take_from_live(watcher)
            else:
                watcher.end(error)
            return
        if namespace != watch.namespace:
            self._take_from_live(watcher)
            watcher.moved_at = view.position
        watch.follow_title(namespace)

    def _take_from_live(self, watcher: Watcher) -> None:
        if watcher in self._live:
            self._live.let_go(watcher)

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
        if watcher.watch.is_paused:
            return False
        return watcher.read_at != self._live_read_at or watcher.read_at == (0, 0)

    def _serve_alone(self, watcher: Watcher) -> bool:
        """Send a watcher its next events. Return whether the store has more for it."""
        view, now_s = self._open()
        if not watcher.is_open or watcher.watch.is_paused:
            return False
        watch = watcher.watch
        for events, position in watch.read(view.transaction, now_s):
            self._events += len(events)
            self._resets += events[0].kind is EventKind.RESET
            text = watcher.id_of(position)
            watcher.unsent.append(watcher.encode(events, text))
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
        due = [watcher for watcher in self._all if watcher.heartbeat_at <= due_before]
        due += [watcher for watcher in self._alone if watcher.check_for_new_delay()]
        for watcher in dict.fromkeys(due):
            if watcher.is_reading and not watcher.watch.is_paused:
                is_live = watcher in self._live
                position = self._live.position if is_live else watcher.watch.position
                watcher.send_heartbeat(lag_s, position)


class LiveWatchers:
    """The watchers that have caught up, by namespace and prefix. One reader of the log serves them.

    Each change is read once, and encoded once for each prefix that it matches. All these watchers
    have the position of the shared reader. A watcher that leaves continues from this position by
    itself, so it misses nothing. `on_left` gets each one that must go on by itself.
    """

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
        if watcher.watch.is_catching_up or watcher.has_told_delay:
            return False
        if position.expired_upto > expiries_upto(now_s):
            # Its position comes from a clock that is ahead, so no other watcher could reach it.
            return False
        if self._reader is None:
            self._reader = ChangeReader(position, self._is_watched, self._leave_waiting)
        elif self._reader.position != position:
            return False
        namespace, prefix = place = _prefix_of(watcher)
        self._by_prefix.setdefault(place, {})[watcher] = None
        self._prefix_lengths.setdefault(namespace, Counter())[len(prefix)] += 1
        return True

    def remove(self, watcher: Watcher) -> None:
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
        is_catching_up = target_of(txn) > reader.position.version  # each one keeps its own target
        for group in () if is_catching_up else reader.read(txn, now_s):
            self._add_events(group)
        if is_catching_up or reader.progress is StopReason.LOST:  # then each starts over
            for watcher in [watcher for group in self._by_prefix.values() for watcher in group]:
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
        return row_key[0] in self._prefix_lengths and (
            bool(self._prefixes(row_key)) or is_mark(row_key[1])
        )

    def _leave_waiting(self, row_key: RowKey) -> bool:
        """Let the watchers of a value that lacks chunks wait by themselves. The others go on."""
        for place in self._prefixes(row_key):
            for watcher in list(self._by_prefix[place]):
                self.let_go(watcher)
        return False

    def _add_with_mark(self, group: EventGroup) -> None:
        """Ask each watcher of the namespace, because a mark may lack its prefix. That is rare."""
        namespaces = {event.namespace for event in group.events}
        places = (place for place in self._by_prefix if place[0] in namespaces)
        for watcher in (watcher for place in places for watcher in self._by_prefix[place]):
            wants = watcher.watch.wants
            if events := [event for event in group.events if wants((event.namespace, event.key))]:
                watcher.unsent.append(watcher.encode(events, watcher.id_of(group.position)))
                self.with_events[watcher] = None
                self.events += len(events)

    def _add_events(self, group: EventGroup) -> None:
        if any(is_mark(event.key) for event in group.events):
            self._add_with_mark(group)
            return
        by_prefix: dict[RowKey, list[Event]] = {}
        for event in group.events:
            for place in self._prefixes((event.namespace, event.key)):
                by_prefix.setdefault(place, []).append(event)
        for place, events in by_prefix.items():
            watchers = self._by_prefix[place]
            encoded: dict[Encoder, bytes] = {}
            for watcher in watchers:
                encode = watcher.encode
                if encode not in encoded:
                    position = watcher.id_of(group.position)
                    encoded[encode] = encode(events, position)
                watcher.unsent.append(encoded[encode])
            self.with_events.update(watchers)
            self.events += len(events) * len(watchers)


def _prefix_of(watcher: Watcher) -> RowKey:
    return watcher.watch.namespace, watcher.watch.prefix


def _encode_group(
    events: Sequence[Event], position: str, *, has_values: bool, has_marks: bool
) -> bytes:
    """Return one event, or those of an atomic write.

    The data of an event is one line of JSON, whatever its key and value contain. Only the last
    event has an id. So after a break, the client gets the whole group again.
    """

    def data(event: Event, more: bytes) -> bytes:
        # The token may lack the right to read a mark. Its metadata says all that a watcher needs.
        return _data(event, has_values and not (has_marks and is_mark(event.key)), more)

    *first, last = events
    parts = [
        b"event: %b\ndata: %b\n\n" % (event.kind.encode(), data(event, b',"more":true'))
        for event in first
    ]
    return b"".join([*parts, _with_id(last.kind, data(last, b""), position)])


_ENCODERS: Final = {
    (has_values, has_marks): partial(_encode_group, has_values=has_values, has_marks=has_marks)
    for has_values in (False, True)
    for has_marks in (False, True)
}


def _with_id(name: str, data: bytes, position: str) -> bytes:
    return b"event: %b\ndata: %b\nid: %b\n\n" % (name.encode(), data, position.encode())


def _data(event: Event, has_values: bool, more: bytes) -> bytes:
    if not event.key:
        return b"{%b}" % _CATCHING_UP if event.is_catching_up else _DATA_WITHOUT_KEY[event.kind]
    if event.is_catching_up:
        more += b"," + _CATCHING_UP
    members = row_members(event.row) if event.row else b""
    if has_values and (value := event.small_value) is not None:
        members += value_members(value)
    key = json.dumps(event.key.decode("utf-8", "replace")).encode("ascii")
    return b'{"key":%b,"version":"%b"%b%b}' % (key, hexlify(event.version), members, more)
