"""A watch that outlives its connections.

Decides: when to leave a node: when its stream ends, when it is silent, and when a better address is
current. The watch then continues there, after the last position. Only a node can end a watch.
If the token can change, a watch whose token has ended continues with the next one.
Keeps true: the events of an atomic write are delivered only when all of them have arrived. So a
break never makes the caller see a part of a group, or a group twice. At `ready`, the caller has all
keys, also those whose large values were read apart from the stream. Events of a later release
are skipped.
Source: HTML Living Standard, section 9.2 (server-sent events), as far as nodes use it: lines end
with a line feed, and an event has one line of data.
"""

import json
import math
import re
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final, get_args

from kvp2p.client.errors import ConditionFailed, RequestFailed, Unavailable, failure_of, is_foreign
from kvp2p.client.failover import PAUSE_S_MAX, Nodes, Rounds, target_of
from kvp2p.client.steps import (
    ConnectionLost,
    Deliver,
    Pause,
    Plan,
    Receive,
    SendRequest,
    Series,
    Step,
)
from kvp2p.core.limits import WATCH_TITLE_WAIT_SECONDS
from kvp2p.schema.documents import Change, EventKind, change_of
from kvp2p.schema.response import Headers, Response

SILENCE_S_MAX: Final = 25.0  # nodes send a heartbeat every 10 s
EVENT_BYTES_MAX: Final = 2 << 20  # 192 KiB of control characters take 1.2 MB as JSON [I9]
_INCOMPLETE: Final = "0"  # the position until all existing keys are sent
_CATCHING_UP: Final = "the node is catching up"
_NOT_READY: Final = "the node has not sent all keys; it may be catching up"  # if it names no reason
_DELIVERED: Final = get_args(EventKind)
_KNOWN: Final = frozenset({*_DELIVERED, "heartbeat", "end"})
# The errors that may end when a file gets a new token or JWT, or a rule is added again.
_LACKS_TOKEN: Final = frozenset(
    {"unauthorized", "no_token", "sign_in_refused", "rule_not_found", "quota_exceeded"}
)

# Gets why the watch lacks the newest state, or None, and whether the node is catching up.
OnWaiting = Callable[[str | None, bool], object]


@dataclass(slots=True)
class KeptPosition:
    """The place in the log of a state that the caller keeps. It gets no older keys of that cluster.

    `text` is `CLUSTER.POSITION`, or "". `cluster` is that of the present connection. A node before
    0.4.0 names none.
    """

    text: str = ""
    cluster: str = ""

    def move_to(self, position: str | None) -> None:
        """Record that the caller keeps the state after an event of the present connection."""
        self.text = f"{self.cluster}.{position}" if self.cluster and position else ""

    @property
    def headers(self) -> Headers:
        is_valid = re.fullmatch(r"[\w.-]{1,300}", self.text, re.ASCII)  # it may be from a file
        return ((b"Prefer", b"not-before=" + self.text.encode()),) if is_valid else ()


def watch_events(
    nodes: Nodes,
    target_after: Callable[[str | None], str],
    position: str | None,
    on_break: Callable[[Unavailable], object] | None,
    on_lag: Callable[[float], object] = lambda _: None,
    on_waiting: OnWaiting = lambda *_: None,
    headers: Headers = (),
    kept: KeptPosition | None = None,
) -> Series[Change]:
    """Deliver events without an end. `target_after` returns the target for a position.
    `on_lag` gets the lag of the node at the start of each connection, and with each heartbeat.
    `on_waiting` is called before each group of events, and with each heartbeat.

    Until the first event has arrived, failures count as for any other read. So a wrong address
    raises Unavailable. After that, only the refusal of a node ends the watch, with RequestFailed.
    """
    rounds = Rounds(nodes, nodes.retry_s)
    kept = kept or KeptPosition()
    has_begun = False
    while True:
        yield from rounds.choose_node()
        stream = EventStream(rounds.url, position, on_lag, on_waiting)
        failure = yield from _follow(nodes, rounds, stream, target_after(position), headers, kept)
        position = stream.position
        if stream.has_events:
            has_begun = True
            rounds.start_again(math.inf)
        if has_begun and failure is not None:
            failure = _retried_if_token_can_change(nodes, failure)
        if has_begun and on_break is not None and isinstance(failure, Unavailable):
            on_break(failure)
        if failure is not None:
            yield from rounds.move_on(failure)


def _follow(
    nodes: Nodes,
    rounds: Rounds,
    stream: EventStream,
    target: str,
    headers: Headers,
    kept: KeptPosition,
) -> Generator[Step | Deliver[Change], Any, RequestFailed | None]:
    """Deliver the events of one connection. Return why it ended, or None if it has only returned
    to an address that is well again, or only needs the next token.
    """
    headers = (*headers, *kept.headers)
    step = SendRequest("GET", stream.url, target, headers, b"", SILENCE_S_MAX, is_stream=True)
    try:
        result = yield from nodes.send(step)
    except RequestFailed as failure:
        return _retried_if_foreign(failure)
    lag_s = result.lag_s if isinstance(result, Response) else 0
    try:
        if not (isinstance(result, Response) and result.status == 200):
            raise failure_of(result, stream.url, is_write=False)
        nodes.addresses.note_answer(rounds.node, lag_s)
        kept.cluster = result.headers.get(b"kv-cluster", b"").decode("latin-1")
        stream.on_lag(lag_s)
        while received := (yield Receive()):
            if isinstance(received, ConnectionLost):
                raise failure_of(received, stream.url, is_write=False)
            for event in stream.feed(received):
                yield Deliver(event)
            with suppress(RequestFailed):  # a client that only watches must also renew in time
                yield from nodes.tokens.current(nodes)
            if (lag := stream.take_heartbeat()) is not None:
                nodes.addresses.note_answer(rounds.node, lag)
                if (yield from rounds.finds_better_node()):
                    lags = Unavailable("not_caught_up", f"{stream.url} lags by {lag} s")
                    return lags if lag else None
        raise Unavailable("connection_lost", f"{stream.url} closed the connection")
    except RequestFailed as failure:
        is_ended_by_token = failure.code == "unauthorized" and not failure.status
        if is_ended_by_token and stream.has_events and nodes.tokens.can_change:
            return None
        if failure.status or failure.retryable:  # not the event that ends a watch for good
            rounds.note_failure(failure, lag_s)
        return _retried_if_foreign(failure)


def _retried_if_foreign(failure: RequestFailed) -> RequestFailed:
    if not is_foreign(failure):
        return failure
    return Unavailable(failure.code, failure.message, failure.status, failure.retry_after_s)


def _retried_if_token_can_change(nodes: Nodes, failure: RequestFailed) -> RequestFailed:
    if not (nodes.tokens.can_change and failure.code in _LACKS_TOKEN):
        return failure
    return Unavailable(failure.code, failure.message, failure.status, failure.retry_after_s)


class EventStream:
    """Turns the bytes of one connection into events. `position` is after the last whole group."""

    def __init__(
        self,
        url: str,
        position: str | None,
        on_lag: Callable[[float], object] = lambda _: None,
        on_waiting: OnWaiting = lambda *_: None,
    ) -> None:
        self._on_waiting = on_waiting
        self._is_ready = False
        self.on_lag = on_lag
        self.url = url
        self.position = position
        self.has_events = False
        self._heartbeat_lag_s: float | None = None
        self._rest = b""
        self._group: list[tuple[Any, dict[str, Any]]] = []

    def feed(self, received: bytes) -> Iterator[Change]:
        """Yield the events that are complete now. Raises RequestFailed if the node ends the watch,
        and Unavailable if another node should take over.
        """
        *blocks, self._rest = (self._rest + received).split(b"\n\n")
        if len(self._rest) > EVENT_BYTES_MAX:
            raise self._invalid(f"an event of more than {EVENT_BYTES_MAX} bytes")
        for block in blocks:
            try:
                lines = (line.partition(":") for line in block.decode().split("\n"))
                fields = {name: value.removeprefix(" ") for name, _, value in lines}
                if "event" not in fields or fields["event"] in _KNOWN:
                    data = json.loads(fields["data"]) if "data" in fields else None
                else:  # only its id counts, which may also end a group
                    data = {} if "id" in fields else None
            except ValueError as error:
                raise self._invalid(f"an invalid event: {error}") from error
            if isinstance(data, dict):
                yield from self._take(fields.get("event"), data, fields.get("id"))

    def take_heartbeat(self) -> float | None:
        """Return the lag in the latest heartbeat, or None if none has come since the last call."""
        lag_s, self._heartbeat_lag_s = self._heartbeat_lag_s, None
        return lag_s

    def _take(self, kind: str | None, data: dict[str, Any], after: str | None) -> Iterator[Change]:
        if kind == "end":
            failure = Unavailable if data["retryable"] else RequestFailed
            raise failure(data["code"], data["message"])
        self.has_events = True
        if kind in _DELIVERED:
            self._group.append((kind, data))
        if data.get("more"):
            return
        group, self._group = self._group, []
        before, self.position = self.position, after or self.position
        self._is_ready = kind == "ready" or (self._is_ready and kind != "reset")
        is_catching_up = data.get("catching_up") is True
        if kind == "heartbeat":
            reason = data.get("waiting") or (None if self._is_ready else _NOT_READY)
            self._on_waiting(reason, is_catching_up)
        elif group:
            self._on_waiting(_CATCHING_UP if is_catching_up else None, is_catching_up)
        for number, (name, fields) in enumerate(group, start=1):
            has_more = number < len(group)
            yield change_of(name, fields, before if has_more else self.position, has_more=has_more)
        if kind == "heartbeat":
            self._heartbeat_lag_s = data["lag_s"]
            self.on_lag(data["lag_s"])

    def _invalid(self, what: str) -> Unavailable:
        return Unavailable("not_a_node", f"{self.url} sent {what}")


class ValueFetcher:
    """Reads the large values that nodes leave out of events. Atomic writes have no such values.

    * The large values of the existing keys are read last. A node disconnects a client that is slow
      to read its stream, and then sends all existing keys again, perhaps for ever.
    * If a key has changed since its event, another event follows. A change becomes `skipped`, and
      an existing key is left out. `ready` waits for the next event, or the caller would take the
      key for a deleted one. `on_replaced` gets such a key.
    """

    def __init__(
        self,
        nodes: Nodes,
        namespace: str,
        on_break: Callable[[Unavailable], object] | None,
        on_replaced: Callable[[str], object] = lambda _: None,
    ) -> None:
        self._on_replaced = on_replaced
        self._nodes = nodes
        self._namespace = namespace
        self._on_break = on_break
        self._owed: dict[str, Change] = {}  # by key, the puts that the caller has not got
        self._owes_ready = False

    def add_to(self, events: Series[Change]) -> Series[Change]:
        """Perform the steps of a watch, and deliver its events with all values."""
        step = next(events)
        while True:
            if isinstance(step, Deliver):
                yield from self._take(step.item)
                step = next(events)
            else:
                step = events.send((yield step))

    def _take(self, change: Change) -> Series[Change]:
        bare = partial(Change, position=change.position, is_catching_up=change.is_catching_up)
        if change.event != "skipped":
            self._owed.pop(change.key, None)
        if change.event == "reset":
            self._owed = {}
            self._owes_ready = False
        if change.event == "ready":
            self._owes_ready = True
            for put in list(self._owed.values()):
                yield from self._deliver_with_value(put)
        elif change.event == "put" and change.value is None:
            self._owed[change.key] = change
            if change.position != _INCOMPLETE:
                yield from self._deliver_with_value(change)
                if change.key in self._owed:
                    yield Deliver(bare("skipped", change.key, change.version))
        else:
            yield Deliver(change)
        if self._owes_ready and not (self._owed or change.has_more):
            self._owes_ready = False
            yield Deliver(bare("ready"))

    def _deliver_with_value(self, put: Change) -> Series[Change]:
        # A URL token may not use `?version=`.
        version = put.version.encode("ascii")
        headers = ((b"If-Match", b'"%b"' % version), (b"KV-Min-Version", version))
        title_deadline = time.monotonic() + WATCH_TITLE_WAIT_SECONDS
        while True:
            try:
                target = target_of(self._namespace, put.key, raw=True)
                value = yield from self._read(target, headers)
            except ConditionFailed:
                self._on_replaced(put.key)
                return
            except Unavailable as failure:
                if self._on_break is not None:
                    self._on_break(failure)
                yield Pause(max(PAUSE_S_MAX, failure.retry_after_s))
            except RequestFailed as failure:
                if failure.code == "version_lost":
                    return  # a `reset` follows
                if not failure.is_missing_namespace or time.monotonic() >= title_deadline:
                    raise
                yield Pause(PAUSE_S_MAX)
            else:
                del self._owed[put.key]
                yield Deliver(replace(put, value=value))
                return

    def _read(self, target: str, headers: Headers) -> Plan[bytes]:
        try:
            response = yield from self._nodes.ask("GET", target, headers)
            if b"kv-version" not in response.headers:
                raise failure_of(response, "the server", is_write=False)
        except RequestFailed as failure:
            raise _retried_if_token_can_change(self._nodes, _retried_if_foreign(failure)) from None
        return response.body
