"""The clock by which this process hides expired rows.

Decides: what time it is by the leader's clock. The node process sends estimates of this clock.
Until the first one arrives, this module uses the clock offset in the store.
Keeps true: no row is hidden too early [I7]. After the first estimate the clock does not go back, so
an expired row stays hidden. The exception is a correction of the cluster's clock: edges run on
while the members restart.
In and out: the node sends by how much the leader's clock is ahead of CLOCK_MONOTONIC
(`Readiness.clock_ahead_ms`). CLOCK_MONOTONIC is the same in both processes. While the node is down,
its last estimate is used.
"""

import time
from collections.abc import Callable

from kvp2p.core.limits import LEADER_SKEW_MS_MAX
from kvp2p.runtime.ipc.node_client import NodeClient


class ExpiryClock:
    """Returns the time by which rows expire.

    `stored_s` returns the leader's time as calculated from the clock offset in the store.
    `monotonic_s` returns CLOCK_MONOTONIC. Both are in seconds.
    """

    __slots__ = ("_ahead_ms", "_latest", "_monotonic_s", "_node", "_stored_s")

    def __init__(
        self,
        node: NodeClient,
        stored_s: Callable[[], float],
        monotonic_s: Callable[[], float] = time.monotonic,
    ) -> None:
        self._node = node
        self._stored_s = stored_s
        self._monotonic_s = monotonic_s
        self._ahead_ms = 0  # 0: the node has sent no estimate yet
        self._latest = 0.0

    def now(self) -> float:
        """Return the leader's time in unix seconds."""
        self._ahead_ms = self._node.readiness.clock_ahead_ms or self._ahead_ms
        if not self._ahead_ms:
            return self._stored_s()
        # Round down to milliseconds, as the leader does when it checks the condition of a write.
        # Otherwise a row could be hidden from reads while it still counts for conditions.
        now = (int(self._monotonic_s() * 1_000) + self._ahead_ms) / 1_000
        if now > self._latest or now < self._latest - LEADER_SKEW_MS_MAX / 1_000:
            self._latest = now
        return self._latest
