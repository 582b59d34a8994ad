"""Measures how fast a member that was down fetches the entries that it has missed.

It gets them from the log of another member.
"""

from __future__ import annotations

import signal
from functools import partial

from kvp2p.core.ids import Version
from kvp2p.core.state.store_port import ReadTransaction
from scripts.programs.bench.arrival_time import measure_arrival
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.fill_keys import fill, write_keys
from scripts.programs.bench.measured_cluster import Cluster, cluster
from scripts.programs.bench.results import Figure, Row, Spread, run_async
from scripts.programs.cluster.signals import signal_node
from scripts.programs.cluster.start_nodes import restart_node
from scripts.programs.cluster.state_file import read_state
from scripts.programs.outcome_client import open_client

VALUE = b"v" * 200


def measure(effort: Effort, entries: int = 0) -> Figure:
    """Measure the figure. `entries` replaces the usual number of missed entries."""
    entries = entries or effort.pick(5_000, 30_000)
    with cluster(2) as running:
        namespace = fill(running.leader.data_url, running.token, 1, VALUE)
        away = running.followers[0]
        effort.show(f"catch-up: {effort.repetitions} × {entries} entries missed")
        seconds = []
        for number in range(effort.repetitions):
            signal_node(read_state(running.directory).node(away.name), signal.SIGKILL)
            numbers = range(number * entries, (number + 1) * entries)
            newest = run_async(_write, running, namespace, numbers)

            def has_all(transaction: ReadTransaction, newest: Version = newest) -> bool:
                return transaction.position >= newest

            restart = partial(restart_node, running.directory, away.name)
            seconds.append(measure_arrival(restart, away.directory, "link_up", has_all))
    method = (
        f"two nodes, one gateway each. One node is killed, {entries} new keys of {len(VALUE)} B "
        "are written at the other, and the killed node starts again. Time: from its first link (in "
        "its log) until its store has the last write."
    )
    cells = {
        "entries_per_s": Spread.of([entries / duration for duration in seconds]),
        "seconds": Spread.of(seconds),
    }
    row = Row(f"{entries} entries missed", cells)
    return Figure("catch-up", method, effort.repetitions, (row,))


async def _write(running: Cluster, namespace: str, numbers: range) -> Version:
    async with open_client(running.leader.data_url, running.token) as client:
        return Version(bytes.fromhex(await write_keys(client, namespace, numbers, lambda _: VALUE)))
