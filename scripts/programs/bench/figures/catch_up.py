"""Measures how fast a member that was down fetches the entries that it has missed.

It gets them from the log of another member.
"""

from kvp2p.core.ids import Version
from kvp2p.core.state.store_port import ReadTransaction
from scripts.programs.bench.arrival_time import measure_arrival
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.fill_keys import fill, write_keys
from scripts.programs.bench.results import Figure, Row, Spread, run_async
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from scripts.programs.outcome_client import open_client

VALUE = b"v" * 200


def measure(effort: Effort) -> Figure:
    entries = effort.pick(5_000, 30_000)
    with Cluster(2) as running:
        leader, (away,) = running.leader(), running.followers()
        namespace = fill(leader, 1, VALUE)
        effort.show(f"catch-up: {effort.repetitions} × {entries} entries missed")
        seconds = []
        for number in range(effort.repetitions):
            running.kill(away)
            numbers = range(number * entries, (number + 1) * entries)
            newest = run_async(_write, leader, namespace, numbers)

            def has_all(transaction: ReadTransaction, newest: Version = newest) -> bool:
                return transaction.position >= newest

            seconds.append(measure_arrival(away.start, away.directory, "link_up", has_all))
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


async def _write(leader: Node, namespace: str, numbers: range) -> Version:
    async with open_client(leader.url, leader.token) as client:
        return Version(bytes.fromhex(await write_keys(client, namespace, numbers, lambda _: VALUE)))
