"""Lets many callers wait for an issuer that answers, and only a few for one that hangs.

Each caller that waits holds one of the gateway's places, which all callers without a token share.
A fixed limit would either refuse a crowd that a healthy issuer serves in a second, or let an issuer
that hangs fill the gateway. So a few callers have a *slot*, and wait as long as their request
takes. All others wait for a slot, but only while the issuer goes on answering.
"""

import math
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager, suppress
from typing import Final

import trio

from kvp2p.core.errors import RequestError

_SILENCE_S_MAX: Final = 3.0  # guess: a discovery takes 8 round trips, with its handshakes
_WAIT_S_MAX: Final = 10.0  # for a slot, at a slow issuer. Our clients give up after 15 s
_DOUBT_S: Final = 60.0  # after a timeout, a new crowd does not wait for this long; guess


class WaitingLine:
    """The callers of one kind of request. `refusal` makes the error for one that gets no slot."""

    def __init__(self, refusal: Callable[[str], RequestError]) -> None:
        self._refusal = refusal
        self._callers = 0
        self._waiting: dict[trio.CancelScope, float] = {}  # with the latest end of each wait
        self._silent_since = self._timed_out_at = -math.inf

    @asynccontextmanager
    async def slot(self, *pools: trio.Semaphore) -> AsyncIterator[None]:
        """Run a block with a slot of each pool. Raises RequestError."""
        now = trio.current_time()
        if not self._callers and now > self._timed_out_at + _DOUBT_S:
            self._silent_since = now
        self._callers += 1
        try:
            with ExitStack() as held:
                for pool in pools:
                    await self._acquire(pool, now + _WAIT_S_MAX)
                    held.callback(pool.release)
                yield
        finally:
            self._callers -= 1

    async def _acquire(self, pool: trio.Semaphore, latest: float) -> None:
        with suppress(trio.WouldBlock):
            return pool.acquire_nowait()
        with trio.move_on_at(min(latest, self._silent_since + _SILENCE_S_MAX)) as scope:
            self._waiting[scope] = latest
            try:
                return await pool.acquire()
            finally:
                del self._waiting[scope]
        silent_s = trio.current_time() - self._silent_since
        raise self._refusal(
            f"{self._callers - 1} other callers wait for it, and its last answer is at least "
            f"{silent_s:.0f} s old; retry later"
        )

    def note_answer(self) -> None:
        """Record that a request has ended in time, even if with an error."""
        self._silent_since, self._timed_out_at = trio.current_time(), -math.inf
        for scope, latest in self._waiting.items():
            scope.deadline = min(latest, self._silent_since + _SILENCE_S_MAX)

    def note_timeout(self) -> None:
        """Record that a request got no answer."""
        self._timed_out_at = trio.current_time()
