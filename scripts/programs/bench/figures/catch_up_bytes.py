"""Measures how many bytes a node that was cut off from the cluster receives until it has caught up.

This number is compared with the size of the entries that the node had missed. During the cut, and
for a while after it, every write goes to a new key, through nodes that neither lead nor are cut
off. The node itself counts what it receives on its mesh links: payloads, without the headers of
websocket and TCP. The size of an entry is the size of its namespace, key and row, because this is
what a message contains for each row.

While the node catches up, the leader also sends it each new write at once. If the write arrives
before earlier entries, a pull may bring it again. A voter also gets the leader's tail again when it
reports a gap. So these writes may arrive twice, and a few three times. If the leader stalls just
after the cut, that can exceed the budget.
"""

from collections.abc import Mapping
from contextlib import AsyncExitStack
from dataclasses import dataclass

import trio

from kvp2p.core.data.row import ROW_HEAD_BYTES
from kvp2p.core.ids import ID_BYTES
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.results import (
    Budget,
    CannotMeasure,
    Figure,
    Row,
    Spread,
    at_least,
    at_most,
    run_async,
)
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from scripts.programs.cluster_clients import create_namespace, open_clients
from scripts.programs.load_generator import run_open_loop
from scripts.programs.outcome_client import Acked, ClientConfig, OutcomeClient

NODES = 5
VALUE = b"." * 200
CLIENT = ClientConfig(connections=4)
WRITES_MAX = 2_000  # the most writes under way at the same time
READ_KEYS = 200  # how many keys one call of the client reads
CAUGHT_UP_SECONDS_MAX = 10.0
EQUAL_SECONDS_MAX = 5.0
LATE_SECONDS = 1.0  # when all nodes are equal, some bytes may still be on their way
POLL_SECONDS = 0.02
EXERCISED_SHARE_MIN = 0.95
BYTES_COLUMNS = (
    "missed_entries",
    "missed_mb",
    "received_mb",
    "control_mb",
    "received_to_missed",
    "received_to_sent",
)
NODE_COLUMNS = ("snapshots", "lost_writes", "caught_up_s", "equal_s")
BUDGETS: tuple[Budget, ...] = (
    at_least(1.0, "received_to_missed"),  # a lower ratio would mean that bytes were not counted
    # Besides entries, the payloads have headers, positions and digests: 3 to 5 % in earlier runs.
    at_most(1.1, "received_to_sent"),
    at_most(0, "snapshots"),
    at_most(0, "lost_writes"),
    at_most(CAUGHT_UP_SECONDS_MAX, "caught_up_s"),
    at_most(EQUAL_SECONDS_MAX, "equal_s"),
)


@dataclass(frozen=True, slots=True)
class CatchUp:
    """The result of one cut.

    `missed_bytes` is the size of all entries that were written after the node was cut off, until
    the load ended. `overtaking_bytes` counts only the entries that were written while the node
    caught up.
    """

    missed_entries: int
    missed_bytes: int
    overtaking_bytes: int
    received_bytes: int
    control_bytes: int
    snapshots: int
    lost_writes: int
    caught_up_s: float
    equal_s: float  # after the load had ended and the node had caught up, until all were equal

    def cells(self) -> dict[str, float]:
        """Return the numbers for the table.

        In `received_to_sent`, the sent bytes include `overtaking_bytes` twice, because the node may
        receive these entries twice.
        """
        return {
            "missed_entries": self.missed_entries,
            "missed_mb": self.missed_bytes / 1e6,
            "received_mb": self.received_bytes / 1e6,
            "control_mb": self.control_bytes / 1e6,
            "received_to_missed": self.received_bytes / self.missed_bytes,
            "received_to_sent": self.received_bytes / (self.missed_bytes + self.overtaking_bytes),
            "snapshots": self.snapshots,
            "lost_writes": self.lost_writes,
            "caught_up_s": self.caught_up_s,
            "equal_s": self.equal_s,
        }


def measure(
    effort: Effort,
    *,
    nodes: int = NODES,
    cut_s: float = 0.0,
    after_s: float = 1.0,
    settings: Mapping[str, object] | None = None,
) -> Figure:
    """Measure the figure.

    `cut_s` replaces the usual length of a cut. After a cut, the writes go on for `after_s` seconds.
    """
    rate = effort.pick(300, 1_000)
    cut_s = cut_s or effort.pick(6, 30)
    with Cluster(nodes, has_faults=True, settings=settings) as running:
        found = run_async(_measure, running, rate, cut_s, after_s, effort)
    cells = [cost.cells() for cost in found]
    spreads = {name: Spread.of([run_cells[name] for run_cells in cells]) for name in cells[0]}
    method = (
        f"{nodes} nodes, one gateway each; {rate} writes/s to new keys of {len(VALUE)} B, through "
        f"nodes that neither lead nor are cut off. The last node is cut off for {cut_s:g} s. "
        "Received: payloads on its mesh links, from the end of the cut until all nodes are equal. "
        "Sent: the size of the missed entries; entries that were written while the node caught up "
        "count twice. MB are 10^6 bytes."
    )
    rows = [
        Row(
            what,
            {name: spreads[name] for name in names},
            tuple(budget for budget in BUDGETS if budget.column in names),
        )
        for what, names in (("bytes", BYTES_COLUMNS), ("the node that was cut off", NODE_COLUMNS))
    ]
    return Figure("catch-up-bytes", method, effort.repetitions, tuple(rows))


async def _measure(
    running: Cluster, rate: int, cut_s: float, after_s: float, effort: Effort
) -> list[CatchUp]:
    async with AsyncExitStack() as stack:
        clients = await open_clients(stack, running.members, CLIENT)
        namespace = await create_namespace("catch-up", list(clients.values()))
        cuts = _Cuts(running, clients, namespace, rate)
        await cuts.write("before", 1.0)
        found = []
        for number in range(effort.repetitions):
            effort.show(
                f"catch-up-bytes: a cut of {cut_s:g} s, {number + 1} of {effort.repetitions}"
            )
            found.append(await cuts.cut_and_heal(f"cut {number}", cut_s, after_s))
        return found


class _Cuts:
    """Cuts the last node of a cluster off, again and again."""

    def __init__(
        self, running: Cluster, clients: dict[str, OutcomeClient], namespace: str, rate: int
    ) -> None:
        self._running = running
        self._namespace = namespace
        self._rate = rate
        self._leader = running.leader()
        self._cut_off = running.members[-1]
        self._reader = clients[self._cut_off.name]
        others = (self._leader.name, self._cut_off.name)
        self._writers = [client for name, client in clients.items() if name not in others]
        # For each key, the version of its write and the time of the acknowledgement.
        self._acked: dict[str, tuple[str, float]] = {}

    async def write(self, prefix: str, seconds: float) -> None:
        """Write to new keys at the fixed rate. Raises CannotMeasure when too many writes fail."""

        async def put(number: int) -> str:
            key = f"{prefix}/{number:09}"
            client = self._writers[number % len(self._writers)]
            outcome = await client.put(self._namespace, key, VALUE)
            if isinstance(outcome, Acked):
                self._acked[key] = (outcome.version, trio.current_time())
            return outcome.outcome

        summary = await run_open_loop(
            put, rate_per_s=self._rate, duration_s=seconds, outstanding_max=WRITES_MAX
        )
        if summary.outcomes.get("acked", 0) < EXERCISED_SHARE_MIN * summary.count:
            raise CannotMeasure(f"too few writes were acknowledged: {summary.outcomes}")

    async def cut_and_heal(self, prefix: str, cut_s: float, after_s: float) -> CatchUp:
        """Cut the node off while writes go on, connect it again, and return what it received."""
        await trio.to_thread.run_sync(self._running.wait_until_equal, EQUAL_SECONDS_MAX)
        self._acked.clear()
        await trio.to_thread.run_sync(self._running.partition, self._cut_off)
        await self.write(prefix, cut_s)  # to its end, even if the machine stalls
        had = await self._position(self._cut_off)
        received = await self._received()
        snapshots = self._count_snapshots()
        wanted = await self._position(self._leader)
        async with trio.open_nursery() as nursery:
            if after_s:
                nursery.start_soon(self.write, f"{prefix}, healed", after_s)
            await trio.to_thread.run_sync(self._running.mend_links)
            healed_at = trio.current_time()
            caught_up_s = await self._wait_until_covered(wanted, healed_at)
        equal_s = await trio.to_thread.run_sync(self._running.wait_until_equal, EQUAL_SECONDS_MAX)
        await trio.sleep(LATE_SECONDS)
        missed = {key: write for key, write in self._acked.items() if write[0] > had}
        at_heal = sum(version <= wanted for version, _ in missed.values())
        if at_heal < EXERCISED_SHARE_MIN * self._rate * cut_s:
            raise CannotMeasure(f"the node missed only {at_heal} entries while it was cut off")
        overtaking = [
            key
            for key, (version, acked_at) in missed.items()
            if version > wanted and acked_at <= healed_at + caught_up_s
        ]
        now = await self._received()
        return CatchUp(
            missed_entries=len(missed),
            missed_bytes=sum(map(entry_bytes, missed)),
            overtaking_bytes=sum(map(entry_bytes, overtaking)),
            received_bytes=sum(now[lane] - received[lane] for lane in ("data", "snapshots")),
            control_bytes=now["control"] - received["control"],
            snapshots=self._count_snapshots() - snapshots,
            lost_writes=await self._count_lost(),
            caught_up_s=caught_up_s,
            equal_s=equal_s,
        )

    async def _position(self, node: Node) -> str:
        return str((await trio.to_thread.run_sync(node.administer, "GET", "status"))["position"])

    async def _received(self) -> dict[str, int]:
        """Return the bytes that the node has received on its mesh links, by lane."""
        sample = 'kvp2p_node_mesh_received_bytes_total{lane="%s"}'
        return {
            lane: await trio.to_thread.run_sync(self._cut_off.metric, sample % lane)
            for lane in ("data", "snapshots", "control")
        }

    def _count_snapshots(self) -> int:
        log = self._cut_off.log.read_text(encoding="utf-8", errors="replace")
        return log.count("snapshot_started")

    async def _wait_until_covered(self, wanted: str, since: float) -> float:
        """Wait until the node has reached a position. Return the seconds since `since`."""
        while trio.current_time() < since + CAUGHT_UP_SECONDS_MAX:
            if await self._position(self._cut_off) >= wanted:
                return trio.current_time() - since
            await trio.sleep(POLL_SECONDS)
        raise CannotMeasure(f"the node has not caught up after {CAUGHT_UP_SECONDS_MAX:g} s")

    async def _count_lost(self) -> int:
        """Read every acknowledged write at the node, and return how many it lacks."""
        keys = list(self._acked)
        lost = 0
        for at in range(0, len(keys), READ_KEYS):
            some = keys[at : at + READ_KEYS]
            found = await self._reader.get_many(self._namespace, some)
            lost += sum(
                read is None or (read.version, read.value) != (self._acked[key][0], VALUE)
                for key, read in zip(some, found, strict=True)
            )
        return lost


def entry_bytes(key: str) -> int:
    """Return the size of an entry in a message: namespace, key and row."""
    return ID_BYTES + len(key.encode()) + ROW_HEAD_BYTES + len(VALUE)
