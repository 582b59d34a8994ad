"""The counters of one gateway process. They are 0 when the process starts.

Decides: the names of the samples, and the buckets of the latency histograms.
Keeps true: the number of samples is limited: methods and statuses come from closed lists [I9].
In and out: increments in. Every second `samples` returns an integer for each Prometheus sample. The
node adds up the samples of all its gateways, so a sample cannot be an average. The sum of durations
is in microseconds; the node converts it to seconds.
"""

from bisect import bisect_left
from collections import Counter, defaultdict
from typing import Final

import trio

# The upper bounds of the buckets in microseconds: from the duration of one LMDB read to the longest
# duration of a write.
BUCKETS_US: Final = (
    50,
    100,
    250,
    500,
    1_000,
    2_500,
    5_000,
    10_000,
    25_000,
    50_000,
    100_000,
    250_000,
    1_000_000,
    10_000_000,
)
_BUCKETS: Final = tuple(f"{bound / 1e6:g}" for bound in BUCKETS_US)  # in seconds
METHODS: Final = frozenset({b"GET", b"HEAD", b"PUT", b"DELETE", b"POST", b"OPTIONS"})


class Histogram:
    """The durations of reads or writes. `name` has no unit."""

    __slots__ = ("_counts", "_name", "_sum_us")

    def __init__(self, name: str) -> None:
        self._name = name
        self._counts = [0] * (len(BUCKETS_US) + 1)
        self._sum_us = 0

    def observe(self, seconds: float, times: int = 1) -> None:
        """Count `times` requests that took `seconds` each."""
        microseconds = int(seconds * 1e6)
        self._counts[bisect_left(BUCKETS_US, microseconds)] += times
        self._sum_us += microseconds * times

    def samples(self) -> dict[str, int]:
        """Return the cumulative buckets, the count and the sum."""
        result = {}
        total = 0
        for bound, count in zip((*_BUCKETS, "+Inf"), self._counts, strict=True):
            total += count
            result[f'{self._name}_seconds_bucket{{le="{bound}"}}'] = total
        return {
            **result,
            f"{self._name}_seconds_count": total,
            f"{self._name}_microseconds_sum": self._sum_us,
        }


class Counters:
    """All counters of one gateway process."""

    def __init__(self) -> None:
        self.connections_accepted = 0
        self.connections_refused = 0
        self.connections_open = 0
        self.connections_timed_out = 0
        self.tls_failed = 0
        self.streams_cut = 0
        self.watchers_cut = 0
        self.bytes_received = 0
        self.bytes_sent = 0
        self.reads = Histogram("kvp2p_gateway_read_duration")
        self.writes = Histogram("kvp2p_gateway_write_duration")
        # By method and status. llhttp accepts only the methods that it knows.
        self.responses: defaultdict[tuple[bytes, bytes], int] = defaultdict(int)

    def samples(self) -> dict[str, int]:
        """Return every sample by its Prometheus name."""
        requests = Counter({(b"GET", 200): 0, (b"PUT", 200): 0})
        for (method, status), count in self.responses.items():
            requests[method if method in METHODS else b"other", int(status)] += count
        result = {
            "kvp2p_gateway_requests_total"
            f'{{method="{method.decode("ascii")}",status="{status}"}}': count
            for (method, status), count in sorted(requests.items())
        }
        for name in ("accepted", "refused", "timed_out"):
            result[f"kvp2p_gateway_{name}_connections_total"] = getattr(self, f"connections_{name}")
        result["kvp2p_gateway_tls_failures_total"] = self.tls_failed
        result["kvp2p_gateway_open_connections"] = self.connections_open
        result["kvp2p_gateway_tasks"] = trio.lowlevel.current_statistics().tasks_living
        result["kvp2p_gateway_cut_downloads_total"] = self.streams_cut
        result["kvp2p_gateway_cut_watchers_total"] = self.watchers_cut
        result["kvp2p_gateway_received_bytes_total"] = self.bytes_received
        result["kvp2p_gateway_sent_bytes_total"] = self.bytes_sent
        return {**result, **self.reads.samples(), **self.writes.samples()}
