"""Measures how long a node that joins or comes back needs to get all data.

The measurement begins with an event in the node's log, so the start of its processes does not
count. It ends when the node's store has all data. This module checks the store every
`POLL_SECONDS`. It reads the store as gateways do, so clients see all data at that moment too.
"""

import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from datetime import datetime
from pathlib import Path

from kvp2p.core.errors import StoreError
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.store.reads.replica import Replica
from scripts.programs.bench.results import CannotMeasure

POLL_SECONDS = 0.002
ARRIVE_SECONDS_MAX = 300.0


def measure_arrival(
    start: Callable[[], object],
    directory: Path,
    first_event: str,
    has_all: Callable[[ReadTransaction], bool],
) -> float:
    """Start a node, and return how many seconds it needs to get all data.

    The time runs from the event `first_event` in the node's log until `has_all` returns True for
    its store. `start` starts the node, and `directory` is its data directory.
    """
    began = time.time()
    with ThreadPoolExecutor(1) as pool:
        starting = pool.submit(start)
        ended = _wait_for_data(directory, has_all, starting)
        starting.result()
    return ended - time_in_log((directory / "log").read_text(), first_event, began)


def _wait_for_data(
    directory: Path, has_all: Callable[[ReadTransaction], bool], starting: Future[object]
) -> float:
    deadline = time.monotonic() + ARRIVE_SECONDS_MAX
    replica = None
    try:
        while time.monotonic() < deadline:
            if starting.done():
                starting.result()  # raises when the node did not start
            if replica is None:
                with suppress(StoreError):  # the node has not made its store yet
                    replica = Replica(directory)
            else:
                with replica.store.read() as transaction:
                    if has_all(transaction):
                        return time.time()
            time.sleep(POLL_SECONDS)
    finally:
        if replica is not None:
            replica.close()
    raise CannotMeasure(f"{directory.name} did not have everything within {ARRIVE_SECONDS_MAX:g} s")


def time_in_log(log: str, event: str, since: float) -> float:
    """Return the time of the first log line that has `event` and is not older than `since`.

    Both times are unix seconds.
    """
    for line in log.splitlines():
        words = line.split()
        if event in words[1:5]:  # a line begins with time, level (one or two words) and event
            with suppress(ValueError):
                at = datetime.fromisoformat(words[0]).timestamp()
                if at >= since:
                    return at
    raise CannotMeasure(f"the log of the node does not have {event}")
