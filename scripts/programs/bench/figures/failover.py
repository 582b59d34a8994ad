"""Measures for how long writes stop when the leader is killed, hands over, or all nodes restart.

Clients write through all nodes the whole time, and never repeat a write that they have sent. When a
client cannot connect to its node, or a write fails, it goes on at the next node.
"""

import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from itertools import pairwise
from typing import NamedTuple

import trio

from scripts.programs.bench.effort import Effort
from scripts.programs.bench.results import Figure, Row, Spread, run_async
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster_clients import create_namespace, open_clients
from scripts.programs.failures import CannotError
from scripts.programs.load_generator import percentile
from scripts.programs.outcome_client import Acked, ClientConfig, OutcomeClient, Refused

NODES = 3
CLIENTS = 6
# Each client pauses this long after a write, so that the nodes have processor time to spare.
PAUSE_SECONDS = 0.01
CLIENT = ClientConfig(connects_at_once=False, reconnects=True)


class Gap(NamedTuple):
    """The longest time without an acknowledged write during an event, and the number of writes that
    were sent and not acknowledged.
    """

    without_writes_ms: float
    failed_writes: int


class Writers:
    """Clients that write all the time."""

    def __init__(self, namespace: str) -> None:
        self._namespace = namespace
        self._acked_at = [trio.current_time()]
        self._failed = 0

    async def run(self, number: int, clients: Sequence[OutcomeClient]) -> None:
        """Write until cancelled. `clients` has a client of each node."""
        at = number
        while True:
            client = clients[at % len(clients)]
            outcome = await client.put(self._namespace, f"key/{number}", b"v" * 200)
            if isinstance(outcome, Acked):
                self._acked_at.append(trio.current_time())
            else:
                self._failed += not (isinstance(outcome, Refused) and outcome.code == "not_sent")
                at += 1
            await trio.sleep(PAUSE_SECONDS)

    async def watch(self, event: Callable[[], None]) -> Gap:
        """Run a blocking function, and return the gap in the writes meanwhile."""
        del self._acked_at[:-1]
        failed = self._failed
        await trio.to_thread.run_sync(event)
        acked_at = [*self._acked_at, trio.current_time()]
        longest = max(later - earlier for earlier, later in pairwise(acked_at))
        return Gap(1_000 * longest, self._failed - failed)


def measure(effort: Effort) -> Figure:
    """Measure 30 kills, 30 moves and 3 restarts of all nodes."""
    times = effort.pick(3, 30)
    rounds = effort.pick(1, 3)
    with Cluster(NODES) as running:
        rows = run_async(_measure, running, times, rounds, effort)
    method = (
        f"{NODES} nodes; {CLIENTS} clients write through all of them. They repeat no write, but "
        "when a node accepts no connection, they go on at the next one. The "
        "time without writes is the longest time between two acknowledgements to any client. "
        f"Killed: {times} times, all processes of the leader get SIGKILL; the node comes back when "
        f"another one leads. Moved: {times} times, as `kvp2p leader move` does it. Restarted: "
        f"{rounds} times, each node gets SIGTERM and starts again, one after the other."
    )
    return Figure("failover", method, times, rows)


async def _measure(running: Cluster, times: int, rounds: int, effort: Effort) -> tuple[Row, ...]:
    async with AsyncExitStack() as stack:
        clients = [
            list((await open_clients(stack, running.members, CLIENT)).values())
            for _ in range(CLIENTS)
        ]
        writers = Writers(await create_namespace("bench", clients[0]))
        async with trio.open_nursery() as nursery:
            for number, own in enumerate(clients):
                nursery.start_soon(writers.run, number, own)
            rows = []
            for what, event, count in (
                ("leader killed", kill_leader, times),
                ("leader moved", move_to_next, times),
                ("all nodes restarted", restart_all, rounds),
            ):
                effort.show(f"{what}: {count} times")
                gaps = [await writers.watch(partial(event, running)) for _ in range(count)]
                rows.append(_row(what, gaps))
            nursery.cancel_scope.cancel()
    return tuple(rows)


def _row(what: str, gaps: Sequence[Gap]) -> Row:
    lengths_ms = sorted(gap.without_writes_ms for gap in gaps)
    cells = {
        "without_writes_ms": Spread.of(lengths_ms),
        "p99_ms": Spread.of([percentile(lengths_ms, 99)]),
        "failed_writes": Spread.of([gap.failed_writes for gap in gaps]),
    }
    return Row(what, cells)


def kill_leader(running: Cluster) -> None:
    """Kill the leader. When another node leads, start the killed one again."""
    with running.kill(running.leader()):
        running.control.wait_for_leader()
    running.control.wait_for_leader(spare_voters=1)


def move_to_next(running: Cluster) -> None:
    """Let the leader hand over to the next node.

    On a busy machine, another voter may be faster than the next node. That is a move, too.
    """
    members, leader = running.members, running.leader()
    try:
        running.move_leader(members[(members.index(leader) + 1) % len(members)].name)
    except CannotError:
        if running.leader() == leader:
            raise
    running.control.wait_for_leader(spare_voters=1)
    time.sleep(0.2)  # so that the writes that waited can end


def restart_all(running: Cluster) -> None:
    """Restart all nodes, one after the other."""
    for node in running.members:
        running.restart(node)
        running.control.wait_for_leader(spare_voters=1)
