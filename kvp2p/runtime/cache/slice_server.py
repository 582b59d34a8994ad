"""Passes cached values from a member or a relay to an edge.

Decides: how long a request waits for a fetch.
Keeps true
* Each request gets one answer, and soon. So a slow value does not block a link for other values.
* The waiting requests are limited, for each link and in all [I9].
In and out: requests that `core/edges/slices.py` has permitted in; slices out.
"""

from collections import Counter
from collections.abc import Callable
from contextlib import closing
from typing import Final

import trio

from kvp2p.core.edges.events import LinkId, ServeFromCache, Transmit
from kvp2p.core.edges.messages import Slice
from kvp2p.core.edges.slices import NOT_CACHED, refusal_of, slice_of
from kvp2p.core.errors import ValueUnavailable
from kvp2p.core.limits import EDGE_SLICES_MAX
from kvp2p.runtime.cache.reads import CacheRead, CacheReads

SLICES_WAITING_MAX: Final = 512  # requests of edges that wait for the cache of one node; guess
_WAIT_SECONDS: Final = 0.25  # then the edge gets an empty slice, and asks again; guess


class SliceServer:
    """Answers the requests of edges for values that the store does not have."""

    def __init__(
        self, nursery: trio.Nursery, reads: CacheReads, transmit: Callable[[Transmit], None]
    ) -> None:
        self.reads = reads
        self._nursery = nursery
        self._transmit = transmit
        self._waiting: Counter[LinkId] = Counter()

    def serve(self, effect: ServeFromCache) -> None:
        """Answer a hit at once, and a miss in a task."""
        link = effect.link
        request = effect.request
        waiting = self._waiting
        read = self.reads.open(request.row_key, effect.row, effect.index, is_first=request.is_first)
        if read.try_hit():
            answer = slice_of(request, read.next_chunk())
        elif not request.may_fetch:
            answer = refusal_of(request, NOT_CACHED)
        elif waiting[link] > EDGE_SLICES_MAX or waiting.total() >= SLICES_WAITING_MAX:
            answer = slice_of(request, b"")
        else:
            waiting[link] += 1
            self._nursery.start_soon(self._serve_miss, effect, read)
            return
        read.close()
        self._send(link, answer)

    async def _serve_miss(self, effect: ServeFromCache, read: CacheRead) -> None:
        answer = slice_of(effect.request, b"")
        with closing(read), trio.move_on_after(_WAIT_SECONDS):
            try:
                await read.wait()
                answer = slice_of(effect.request, read.next_chunk())
            except ValueUnavailable as error:
                answer = refusal_of(effect.request, error.reason)
        self._waiting -= Counter([effect.link])  # this also removes a count of 0
        self._send(effect.link, answer)

    def _send(self, link: LinkId, answer: Slice) -> None:
        self._transmit(Transmit((link,), answer))
