"""Measures how fast an empty member that joins receives all data.

The speed is compared with the speed of a plain websocket on this machine, measured in the same run.
"""

from kvp2p.core.state.store_port import ReadTransaction
from scripts.programs.bench.arrival_time import measure_arrival
from scripts.programs.bench.bare_websocket import mb_per_s, other_end
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.fill_keys import NAMESPACE, write_keys
from scripts.programs.bench.results import Figure, Row, Spread, at_least, run_async
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster_clients import create_namespace
from scripts.programs.outcome_client import open_client

SMALL_BYTES, LARGE_BYTES = 200, 65_536
RATIO_MIN = {SMALL_BYTES: 0.4, LARGE_BYTES: 0.7}  # the budgets


def measure(effort: Effort) -> Figure:
    sizes = {
        SMALL_BYTES: effort.pick(10_000, 1_000_000),
        LARGE_BYTES: effort.pick(400, 4_000),
    }
    with other_end() as port:
        websocket: list[tuple[float, float]] = []
        rows = [
            _measure_joining(value_bytes, keys, port, websocket, effort)
            for value_bytes, keys in sizes.items()
        ]
    down, up = zip(*websocket, strict=True)
    rows += [
        Row("websocket, server to client", {"mb_per_s": Spread.of(down)}),
        Row("websocket, client to server", {"mb_per_s": Spread.of(up)}),
    ]
    data = " or ".join(f"{keys} keys of {value_bytes} B" for value_bytes, keys in sizes.items())
    method = (
        f"nodes join a cluster of one node with {data}, one after the other. Time: from the start "
        "of the copy (in the new node's log) until its store has everything. MB are 10^6 bytes of "
        "keys and values. Websocket: trio-websocket between two processes, with messages of 256 "
        "KiB, measured before each node joins. The ratio is the speed of the node, divided by that "
        "of the websocket in its faster direction."
    )
    return Figure("bootstrap", method, effort.repetitions, tuple(rows))


def _measure_joining(
    value_bytes: int, keys: int, port: int, websocket: list[tuple[float, float]], effort: Effort
) -> Row:
    with Cluster(1) as running:
        effort.show(f"bootstrap: writing {keys} keys of {value_bytes} B")
        megabytes = run_async(_fill, running, value_bytes, keys) / 1e6
        effort.show(f"bootstrap: {effort.repetitions} nodes join and get {megabytes:.0f} MB each")
        rates, ratios = [], []
        for number in range(2, effort.repetitions + 2):
            websocket.append(mb_per_s(port, effort.pick(30, 200)))
            directory = running.directory / f"n{number}"
            seconds = measure_arrival(running.add_member, directory, "snapshot_started", has_all)
            running.kill(directory.name)  # so that it takes no processor time from the next node
            rates.append(megabytes / seconds)
            ratios.append(rates[-1] / max(websocket[-1]))
    cells = {"mb_per_s": Spread.of(rates), "ratio_to_websocket": Spread.of(ratios)}
    return Row(
        f"joining, {keys} keys of {value_bytes} B",
        cells,
        (at_least(RATIO_MIN[value_bytes], "ratio_to_websocket"),),
    )


def has_all(transaction: ReadTransaction) -> bool:
    """Return whether the node has finished its first snapshot and no value lacks chunks."""
    return transaction.bootstrapped and next(transaction.pending_rows(), None) is None


async def _fill(running: Cluster, value_bytes: int, keys: int) -> int:
    """Write distinct values, and return the bytes of keys and values."""
    rest = bytes(value_bytes - 8)
    async with open_client(running.leader().url, running.token) as client:
        namespace = await create_namespace(NAMESPACE, [client])
        depth = max(8, min(512, 4_000_000 // value_bytes))
        await write_keys(
            client,
            namespace,
            range(keys),
            lambda number: number.to_bytes(8, "big") + rest,
            depth=depth,
        )
    return sum(len(f"key/{number}") for number in range(keys)) + keys * value_bytes
