"""The reads and writes of the last hour, for the plots of the console.

In and out: the latency histograms of the metrics in; the document of /admin/v1/traffic out.
"""

import math
import time
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from itertools import pairwise
from typing import Any, Final, NamedTuple

import trio
from starlette.requests import Request

from kvp2p.core.errors import NodeUnavailable, RequestError
from kvp2p.schema.routes.admin_json import IntervalJson, TrafficJson

# Gateways report once a second. In a shorter interval, one late report would distort the rate.
INTERVAL_S: Final = 10
INTERVALS_MAX: Final = 3_600 // INTERVAL_S
_HISTOGRAMS: Final = {
    "reads": 'kvp2p_gateway_read_duration_seconds_bucket{le="',
    "writes": 'kvp2p_gateway_write_duration_seconds_bucket{le="',
}


class _Reading(NamedTuple):
    """The counts of all buckets of each histogram, at a time in unix seconds."""

    at: int
    counts: dict[str, list[int]]


class TrafficHistory:
    """Samples the reads and writes of the data port, and serves the last hour at /admin/v1/traffic.

    Intervals end at multiples of their length on the wall clock, so the console can add up those of
    several nodes. Each has the number of requests in each bucket of the latency histograms, because
    percentiles cannot be added up.
    """

    def __init__(self, metrics: Callable[[], Awaitable[dict[str, Any]]]) -> None:
        self._metrics = metrics
        self.intervals = Intervals()

    async def run(self) -> None:
        """Take a sample at the end of each interval."""
        while True:
            await trio.sleep(INTERVAL_S - time.time() % INTERVAL_S)
            try:
                samples = await self._metrics()
            except NodeUnavailable:
                continue
            self.intervals.add(round(time.time() / INTERVAL_S) * INTERVAL_S, samples)

    async def show(self, request: Request) -> TrafficJson:  # async is required by Endpoints
        """Return the intervals that end later than the query parameter `after`."""
        after = request.query_params.get("after", "0")
        if not (after.isascii() and after.isdigit() and len(after) <= 12):
            raise RequestError("bad_query", "after must be a time in unix seconds")
        return self.document(int(after))

    def document(self, after: int) -> TrafficJson:
        """Return the intervals that end later than a time in unix seconds, and their scales."""
        later = [interval for interval in self.intervals.kept if interval.end > after]
        return TrafficJson(int(time.time()), INTERVAL_S, self.intervals.bounds_s, later)


class Intervals:
    """Turns counters into intervals.

    `bounds_s` are the upper bounds of the buckets. One more bucket counts all slower requests.
    At most INTERVALS_MAX intervals are kept, in memory only [I9]. If the node process does not
    answer, or its counters have started again, the interval is missing rather than wrong.
    """

    def __init__(self) -> None:
        self.kept: deque[IntervalJson] = deque(maxlen=INTERVALS_MAX)
        self.bounds_s: list[float] = []
        self._last: _Reading | None = None

    def add(self, at: int, samples: Mapping[str, float]) -> None:
        """Add the interval that ends at `at`, if the previous sample was taken at its start."""
        counts = {}
        for kind, prefix in _HISTOGRAMS.items():
            buckets = sorted(
                (float(name.removeprefix(prefix).removesuffix('"}')), int(count))
                for name, count in samples.items()
                if name.startswith(prefix)
            )
            if not buckets:
                return  # no gateway has reported yet
            self.bounds_s = [bound for bound, _ in buckets if math.isfinite(bound)]
            # The buckets of Prometheus are cumulative.
            counts[kind] = [more - less for (_, less), (_, more) in pairwise([(0, 0), *buckets])]
        last, self._last = self._last, _Reading(at, counts)
        if last is None or at != last.at + INTERVAL_S:
            return
        grown = {
            kind: [new - old for new, old in zip(counts[kind], last.counts[kind], strict=True)]
            for kind in counts
        }
        if any(min(growth) < 0 for growth in grown.values()):
            # The node process has restarted. This sample may lack gateways that will report soon.
            self._last = None
        else:
            self.kept.append(IntervalJson(at, **grown))
