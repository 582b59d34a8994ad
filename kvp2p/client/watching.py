"""A watch that outlives its connections.

Decides: when to leave a node: when its stream ends, when it is silent, and when it reports that it
lags. The watch then continues at the next node, after the last position.
Keeps true: the events of an atomic write are delivered only when all of them have arrived. So a
break never makes the caller see a part of a group, or a group twice.
Source: HTML Living Standard, section 9.2 (server-sent events), as far as nodes use it: lines end
with a line feed, and an event has one line of data.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterator
from typing import Any, Final, get_args

from kvp2p.client.documents import Change, EventKind, change_of
from kvp2p.client.errors import RequestFailed, Unavailable, failure_of
from kvp2p.client.failover import Nodes, Rounds
from kvp2p.client.steps import ConnectionLost, Deliver, Receive, Response, SendRequest, Series

SILENCE_S_MAX: Final = 25.0  # nodes send a heartbeat every 10 s
EVENT_BYTES_MAX: Final = 2 << 20  # 192 KiB of control characters take 1.2 MB as JSON [I9]
_DELIVERED: Final = get_args(EventKind)


def watch_events(
    nodes: Nodes,
    target_after: Callable[[str | None], str],
    position: str | None,
    on_break: Callable[[Unavailable], object] | None,
) -> Series[Change]:
    """Deliver events without an end. `target_after` returns the target for a position.

    Until the first event has arrived, failures count as for any other read. So a wrong address
    raises Unavailable. After that, only a refusal ends the watch, with RequestFailed.
    """
    rounds = Rounds(nodes, nodes.retry_s)
    has_begun = False
    while True:
        stream = EventStream(rounds.url, position, leaves_on_lag=len(nodes.urls) > 1)
        try:
            yield from _follow(stream, target_after(position))
        except Unavailable as failure:
            position = stream.position
            if stream.has_events:
                has_begun = True
                rounds.start_again(math.inf)
            if has_begun and on_break is not None:
                on_break(failure)
            yield from rounds.move_on(failure)


def _follow(stream: EventStream, target: str) -> Series[Change]:
    """Deliver the events of one connection. It always ends with an error that says why."""
    result = yield SendRequest("GET", stream.url, target, (), b"", SILENCE_S_MAX, is_stream=True)
    if not (isinstance(result, Response) and result.status == 200):
        raise failure_of(result, stream.url, is_write=False)
    while received := (yield Receive()):
        if isinstance(received, ConnectionLost):
            raise failure_of(received, stream.url, is_write=False)
        for event in stream.feed(received):
            yield Deliver(event)
    raise Unavailable("connection_lost", f"{stream.url} closed the connection")


class EventStream:
    """Turns the bytes of one connection into events. `position` is after the last whole group."""

    def __init__(self, url: str, position: str | None, *, leaves_on_lag: bool) -> None:
        self.url = url
        self.position = position
        self.has_events = False
        self._leaves_on_lag = leaves_on_lag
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
                data = json.loads(fields["data"]) if "data" in fields else None
            except ValueError as error:
                raise self._invalid(f"an invalid event: {error}") from error
            if isinstance(data, dict):
                yield from self._take(fields.get("event"), data, fields.get("id"))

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
        for number, (name, fields) in enumerate(group, start=1):
            has_more = number < len(group)
            yield change_of(name, fields, before if has_more else self.position, has_more=has_more)
        if self._leaves_on_lag and data.get("lag_seconds"):
            raise Unavailable("not_caught_up", f"{self.url} lags by {data['lag_seconds']} s")

    def _invalid(self, what: str) -> Unavailable:
        return Unavailable("not_a_node", f"{self.url} sent {what}")
