"""Gets random keys with one client library, and prints its processor time for each, in µs.

It runs in a process of its own, so nothing else counts. redis-py is in another environment than
kvp2p, so each library is imported only when it is measured. The argument is a `Job` as JSON.
The token is in KVP2P_TOKEN.
"""

import json
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from importlib import import_module
from typing import Any, NamedTuple

from scripts.programs.bench.peers.templates import KEY, VALUE_BYTES_MIN, random_numbers

WARM_UP_GETS = 3  # of each task: they open the connections


class Job(NamedTuple):
    """`library` is redis, blocking, asyncio or trio. Only the last two have several `tasks`."""

    library: str
    url: str
    keys: int
    seconds: float
    namespace: str = ""
    tasks: int = 1


def _require_value(value: bytes | None) -> None:
    if value is None or len(value) < VALUE_BYTES_MIN:
        raise SystemExit(f"a get returned {value!r}")


def _time_blocking(job: Job, keys: Iterator[str], get: Callable[[str], bytes | None]) -> float:
    for _ in range(WARM_UP_GETS):
        get(next(keys))
    gets = 0
    began_s = time.process_time()
    ends_at = time.monotonic() + job.seconds
    while not gets or time.monotonic() < ends_at:
        _require_value(get(next(keys)))
        gets += 1
    return (time.process_time() - began_s) / gets


async def _time_tasks(job: Job, keys: Iterator[str], library: Any) -> float:
    gets = 0

    async def get_until(ends_at: float) -> None:
        nonlocal gets
        while True:
            _require_value(await client.get(job.namespace, next(keys)))
            gets += 1
            if time.monotonic() >= ends_at:
                return

    async def in_all_tasks(seconds: float) -> None:
        ends_at = time.monotonic() + seconds
        if job.library == "asyncio":
            await library.gather(*(get_until(ends_at) for _ in range(job.tasks)))
            return
        async with library.open_nursery() as nursery:
            for _ in range(job.tasks):
                nursery.start_soon(get_until, ends_at)

    async with import_module("kvp2p").AsyncClient(job.url) as client:
        for _ in range(WARM_UP_GETS):
            await in_all_tasks(0)
        gets = 0
        began_s = time.process_time()
        await in_all_tasks(job.seconds)
        return (time.process_time() - began_s) / gets


def _seconds_for_a_get(job: Job) -> float:
    keys = map(KEY.__mod__, random_numbers(job.keys))
    if job.library == "redis":
        with import_module("redis").Redis.from_url(job.url) as redis:
            return _time_blocking(job, keys, redis.get)
    if job.library == "blocking":
        with import_module("kvp2p").Client(job.url) as client:
            return _time_blocking(job, keys, partial(client.get, job.namespace))
    library = import_module(job.library)
    timed = partial(_time_tasks, job, keys, library)
    seconds: float = library.run(timed() if job.library == "asyncio" else timed)
    return seconds


if __name__ == "__main__":
    print(_seconds_for_a_get(Job(*json.loads(sys.argv[1]))) * 1e6)
