"""A clock that stands still while a busy machine does not run this process.

Many tests run a server and its clients in one event loop, with timeouts of some 100 ms. A stall of
the process would let these timeouts expire, although neither side was slow. On this clock, time
passes only while the loop computes, or sleeps as long as it wanted to.

A blocking call looks like a stall. So a test that must notice one measures with `time.monotonic`.
"""

import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
import trio

_STEP_S_MAX = 0.02  # a stall between two readings counts for at most this long
# These modules set the deadlines of a gateway with `monotonic`. `current_view` is left out: it
# compares the time with one that the node process has read.
_GATEWAY = ("kvp2p.http.gateway.", "kvp2p.http.")
_LEFT_OUT = "kvp2p.http.gateway.current_view"


class StallFreeClock(trio.abc.Clock):
    """`time.monotonic`, minus the time for which the process was stalled."""

    def __init__(self) -> None:
        self._read_at, self._computed_s = time.monotonic(), time.process_time()
        self._now = self._read_at
        self._sleep_s = 0.0

    def start_clock(self) -> None:
        """Do nothing: the clock already runs."""

    def current_time(self) -> float:
        read_at = time.monotonic()
        computed_s = time.process_time()
        expected_s = self._sleep_s + computed_s - self._computed_s
        self._now += min(read_at - self._read_at, expected_s + _STEP_S_MAX)
        self._read_at = read_at
        self._computed_s = computed_s
        self._sleep_s = 0.0
        return self._now

    def deadline_to_sleep_time(self, deadline: float) -> float:
        self._sleep_s = max(0.0, deadline - self.current_time())
        return self._sleep_s


@contextmanager
def stall_free_clock(test_patches: pytest.MonkeyPatch | None) -> Iterator[StallFreeClock]:
    """Yield a clock for `trio.run`. Gateways in this process use it too.

    `test_patches` is the fixture `monkeypatch`, if the test has it. It then undoes these patches
    too. Otherwise a name that both have patched would keep its patched value in later tests.
    """
    clock = StallFreeClock()
    with pytest.MonkeyPatch.context() as own_patches:
        patch = test_patches or own_patches
        for name, module in list(sys.modules.items()):
            if name.startswith(_GATEWAY) and name != _LEFT_OUT and hasattr(module, "monotonic"):
                patch.setattr(module, "monotonic", clock.current_time)
        patch.setattr("kvp2p.http.pause_detector.PAUSE_SECONDS_MIN", 60)
        yield clock
