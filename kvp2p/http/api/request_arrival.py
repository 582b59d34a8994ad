"""Detects requests that may have waited while this process was paused.

Decides: which requests are so old that their writes must not be sent. hypercorn gives no access to
its sockets, so this process cannot know how long the bytes of a request waited in the socket.
Therefore a request counts as old if its last part arrived before the end of a pause, or within
OLD_BYTES_UNIX_SECONDS after it.
Keeps true: an old write does not replace a newer one [I10]. The client of an old request may have
given up, and written the same key through another node. Only the last part of a request counts,
because a client that is still sending has not given up.
In and out: the middleware records when the last part of a request arrived. Before each write,
`may_be_old` compares this time with the last pause. It also counts the bytes of the body.
"""

import time
from time import monotonic
from typing import Final

from starlette.requests import Request
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from kvp2p.http.pause_detector import OLD_BYTES_UNIX_SECONDS, PauseDetector
from kvp2p.net.clocks import MonotonicClock

_ARRIVAL: Final = "kvp2p.arrival"
_RECEIVED_BYTES: Final = "kvp2p.received_bytes"


class IdleClock(MonotonicClock):
    """A clock that stops while this thread uses the processor.

    Parsing a large item of a bulk write can take seconds. With an ordinary clock, this time would
    look like a pause of the process.
    """

    def with_sleep_ns(self) -> int:
        return super().with_sleep_ns() - time.thread_time_ns()


class ArrivalMiddleware:
    """Middleware that records when the last part of a request arrived."""

    def __init__(self, app: ASGIApp, pauses: PauseDetector) -> None:
        self._app = app
        self._pauses = pauses

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        def record_arrival() -> None:
            self._pauses.check()
            scope[_ARRIVAL] = (self._pauses, monotonic())

        async def receive_and_record() -> Message:
            message = await receive()
            if message["type"] == "http.request":
                record_arrival()
                scope[_RECEIVED_BYTES] += len(message.get("body", b""))
            return message

        record_arrival()
        scope[_RECEIVED_BYTES] = 0
        await self._app(scope, receive_and_record, send)


def received_bytes(request: Request) -> int:
    """Return how many bytes of the body were read."""
    return int(request.scope[_RECEIVED_BYTES])


def may_be_old(request: Request) -> bool:
    """Return whether a request may have waited while this process was paused."""
    pauses, arrived_at = request.scope[_ARRIVAL]
    pauses.check()
    return bool(arrived_at < pauses.ended_at + OLD_BYTES_UNIX_SECONDS)
