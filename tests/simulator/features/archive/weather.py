"""The *weather*: the changing faults of a bucket, and of the processes that use it.

Decides: how long a request takes, how it fails, and when the weather changes.
Keeps true: a fault counts only if it has hit a request or a process.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from random import Random
from typing import Final

from kvp2p.core.errors import BucketError
from tests.simulator.world.cluster import Cluster
from tests.simulator.world.host import Host
from tests.simulator.world.virtual_time import MS, SECOND

TIMEOUT_S: Final = 10
_FAULTS: Final = ("errors", "outage", "one_member", "read_only", "slow", "crash")
# A request fails at once, fails although it is stored, hangs, or hangs and is stored late.
_FAILURES: Final = ("refused", "stored", "hangs", "late")
_DELAY_MS: Final = 20.0
_CALM: Final = "no_fault"


def weather_kinds(feature: str) -> tuple[str, ...]:
    """Return the names of the faults for the bucket of a feature."""
    return tuple(f"{feature}_{fault}" for fault in _FAULTS)


class BucketWeather:
    """One fault at a time. `fired` counts what each kind has hit."""

    def __init__(self, cluster: Cluster, random: Random) -> None:
        self.fired = Counter[str]()
        self.last_arrival_ns = 0  # of the requests so far
        self._cluster = cluster
        self._random = random
        self._kind = _CALM
        self._victim = cluster.hosts[0]
        self._failures = list(_FAILURES)
        self._slow_ms = _DELAY_MS
        self._is_stopped = False

    def start(self, kinds: Sequence[str], workers: Callable[[], list[Host]]) -> None:
        """Change the weather until `stop`. `workers` returns the members that use the bucket."""
        if self._is_stopped:
            return
        cluster, random = self._cluster, self._random
        self._kind = random.choice((*kinds, _CALM))
        self._victim = random.choice(workers() or cluster.hosts)
        self._failures = random.sample(_FAILURES, 2)
        self._slow_ms = random.choice((300.0, 200.0 * TIMEOUT_S))
        cluster.note(f"weather: {self._kind}")
        cluster.schedule.after(random.uniform(0.2, 6) * SECOND, lambda: self.start(kinds, workers))

    def stop(self) -> None:
        """End all faults. Late requests may still arrive."""
        self._kind = _CALM
        self._is_stopped = True

    def _hits(self, fault: str) -> bool:
        is_present = self._kind.endswith(fault)
        if is_present:
            self.fired[self._kind] += 1
        return is_present

    def keeps_down(self, host: Host) -> bool:
        """Return whether the process that uses the bucket has crashed at a member."""
        return host is self._victim and self._hits("crash")

    def send[T](
        self,
        host: Host,
        random: Random,
        at_bucket: Callable[[], T],
        answer: Callable[[T | BucketError], None],
        *,
        writes: bool,
    ) -> str:
        """Let a request of a member travel to the bucket and back. Return its failure, or ""."""
        after = self._cluster.schedule.after
        delay_ms = self._slow_ms if self._hits("slow") else _DELAY_MS
        delay_ns = delay_ms * (0.2 + 1.6 * random.random()) * MS
        failure = self._draw_failure(host, random, writes=writes)
        error = BucketError(f"the simulated bucket has failed: {failure}")
        if failure in ("hangs", "late"):
            after(TIMEOUT_S * SECOND, lambda: answer(error))
            delay_ns = 2 * TIMEOUT_S * random.random() * SECOND
        elif failure:
            after(2 * delay_ns, lambda: answer(error))

        def arrive() -> None:
            result = at_bucket()
            if not failure:
                after(delay_ns, lambda: answer(result))

        if failure not in ("refused", "hangs"):
            after(delay_ns, arrive)
            arrival_ns = self._cluster.schedule.now_ns + int(delay_ns)
            self.last_arrival_ns = max(self.last_arrival_ns, arrival_ns)
        return failure

    def _draw_failure(self, host: Host, random: Random, *, writes: bool) -> str:
        is_unreachable = host is self._victim and self._hits("one_member")
        if is_unreachable or (writes and self._hits("read_only")):
            return "refused"
        fails = self._hits("outage") or (random.random() < 0.3 and self._hits("errors"))
        return random.choice(self._failures) if fails else ""
