"""Both clients count through kills of the leader, with their default settings."""

import signal
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from threading import Semaphore

import pytest

from tests.client.conftest import DEADLINE_S
from tests.client.rig import KINDS, client_of_kind, javascript
from tests.system.cluster.rig import running_cluster
from tests.waiting import wait_until

_SETUP = "const plain = new Client({ url, token });"


@pytest.mark.parametrize(
    ("increments", "kills"),
    [
        pytest.param(900, 3, marks=pytest.mark.long),
        pytest.param(10_000, 20, marks=pytest.mark.exhaustive),
    ],
)
def test_increments_count_once_through_kills_of_the_leader(increments: int, kills: int) -> None:
    sums: list[int] = []
    permits = Semaphore(0)  # so that calls are on their way at each kill
    is_over = False

    def count(increment: Callable[[], object]) -> None:
        while permits.acquire() and not is_over:
            total = increment()
            assert isinstance(total, int), total  # JavaScript returns the code of an error
            sums.append(total)

    def has_counted(wanted: int) -> bool:
        for call in calls:
            if call.done():
                call.result()
        return len(sums) >= wanted

    with running_cluster() as cluster, ExitStack() as stack:
        admin = cluster.client()
        admin.create_namespace("n")
        cluster.wait_until_current()
        callers: list[Callable[[], object]] = []
        # Each kind of client begins at the leader, or at a follower.
        for first, kind in enumerate(KINDS):
            urls = cluster.urls[first:] + cluster.urls[:first]
            client = stack.enter_context(client_of_kind(kind, urls, cluster.token))
            evaluate = stack.enter_context(javascript(urls, cluster.token, _SETUP))
            callers += [partial(client.increment, "n", "k")] * 2
            callers += [partial(evaluate, "plain.increment('n', 'k')")]
        threads = stack.enter_context(ThreadPoolExecutor(len(callers)))
        calls = [threads.submit(count, caller) for caller in callers]
        share = increments // kills
        try:
            for number in range(kills):
                signal.alarm(DEADLINE_S)  # each kill has the time of a test
                leader = cluster.leader()
                permits.release(share)
                while not has_counted(number * share + share // 4):
                    time.sleep(0.002)  # `wait_until` might look only after the last call
                with cluster.kill(leader):
                    wait_until(partial(has_counted, (number + 1) * share))
                cluster.wait_until_current()
        finally:
            is_over = True
            permits.release(len(callers))
        assert sorted(sums) == [*range(1, increments + 1)]
        assert admin.get("n", "k", linearizable=True) == b"%d" % increments
