"""Tests wait for a condition, never for a fixed time.

Only a failing test reaches the deadline. So the deadline can be long enough for any busy machine.
"""

import time
from collections.abc import Callable
from typing import Literal

import trio

WAIT_S = 50.0  # below the deadline of an async test, so that a failure names the wait
_POLL_S = 0.005


async def until(condition: Callable[[], object], seconds: float = WAIT_S) -> None:
    """Let other tasks run until `condition` returns something true."""
    with trio.fail_after(seconds):
        while not condition():  # noqa: ASYNC110  there is no event to wait for
            await trio.sleep(_POLL_S)


def wait_until[T](condition: Callable[[], T | Literal[False] | None]) -> T:
    """Block until `condition` returns something true, and return that."""
    began = time.monotonic()
    while not (found := condition()):
        waited_s = time.monotonic() - began
        assert waited_s < WAIT_S, f"the condition did not hold within {WAIT_S:.0f} s"
        time.sleep(min(_POLL_S + waited_s / 10, 0.1))  # a condition may start a program
    return found
