"""The steps of the demo, in their order, on a running cluster."""

import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from itertools import islice
from pathlib import Path

import trio

from kvp2p import AsyncClient
from kvp2p.client import Found, KvError, RequestFailed
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from scripts.programs.cluster_clients import config_for, create_namespace, open_clients
from scripts.programs.demo.output import Summary, console, heading, progress
from scripts.programs.failures import first_error
from scripts.programs.load_generator import percentile
from scripts.programs.outcome_client import (
    Acked,
    ClientConfig,
    OutcomeClient,
    WriteOutcome,
    open_client,
)

NAMESPACE = "demo"
LOADED_AT_ONCE = 2_000  # keys between two steps of the progress bar
READ_BATCH = 64
MEASURED_WRITES, MEASURED_PER_S = 300, 60
REWRITES = 1_000
SAMPLE = 4_000  # the number of reads at each running node after the leader was killed
LONGEST = 10  # the number of values that are searched for in the files
WAIT_SECONDS_MAX = 20.0
# Let the clients reconnect: a gateway closes idle connections, and a client may be idle between two
# steps.
CLIENT = ClientConfig(connections=2, reconnects=True)


class StepFailed(Exception):
    """A step of the demo failed."""


class Demo:
    """Runs the steps of the demo, and keeps their results."""

    def __init__(self, cluster: Cluster, entries: dict[str, bytes]) -> None:
        self.cluster = cluster
        self.entries = entries
        self.comparisons = 0
        self.newest = ""  # the greatest version that was written
        self.summary = Summary()
        self._leader = ""

    @property
    def followers(self) -> list[Node]:
        return [node for node in self.cluster.members if node.name != self._leader]

    @property
    def writer(self) -> Node:
        """The node that all writes go to: the first that does not lead."""
        return self.followers[0]

    def run(self) -> None:
        """Run all steps."""
        self._leader = self.cluster.leader().name
        heading(f"1  {len(self.cluster.members)} nodes, {self._leader} leads")
        self.print_nodes()
        trio.run(self._with_clients, self._load_and_compare, self.cluster.members)
        trio.run(self._with_clients, self._measure, self.cluster.members)
        heading(f"5  Kill the leader, {self._leader}, with SIGKILL. It does not come back")
        self.cluster.kill(self._leader)
        trio.run(self._with_clients, self._go_on_without_leader, self.followers)
        trio.run(self._with_clients, self._write_again_and_compare, self.followers)
        self._look_for_clear_text()

    def print_nodes(self) -> None:
        for node in self.cluster.members:
            console.print(f"  {node.name}  {node.url}")

    async def _with_clients(
        self, step: Callable[[dict[str, OutcomeClient]], Awaitable[None]], nodes: Sequence[Node]
    ) -> None:
        async with AsyncExitStack() as stack:
            await step(await open_clients(stack, nodes, CLIENT))

    async def _load_and_compare(self, clients: dict[str, OutcomeClient]) -> None:
        writer = self.writer.name
        heading(
            f"2  Load {len(self.entries):,} translations in batches through {writer}, which is "
            "not the leader"
        )
        namespace_id = await create_namespace(NAMESPACE, [clients[writer]])
        console.print(f"  namespace {NAMESPACE!r} is {namespace_id}")
        start = trio.current_time()
        self.newest = await self._load(self.entries, "written")
        seconds = trio.current_time() - start
        self.summary.add(
            f"batches through {writer}",
            f"{len(self.entries):,} acknowledged, {len(self.entries) / seconds:,.0f}/s",
            good=True,
        )
        heading("3  Read every key at every node, and compare it byte by byte")
        await self.compare(clients, "first comparison")

    async def _load(self, entries: dict[str, bytes], label: str) -> str:
        """Write entries through `writer`, and return the greatest version. Raises StepFailed."""
        node = self.writer
        newest = ""
        waiting = iter(entries.items())
        async with AsyncClient(node.url, node.token, ca_file=node.ca_file) as client:
            with progress(label, len(entries)) as advance:
                while part := dict(islice(waiting, LOADED_AT_ONCE)):
                    try:
                        versions = await client.put_many(NAMESPACE, part)
                    except KvError as error:
                        raise StepFailed(f"not all keys were written: {error}") from error
                    newest = max(newest, *versions.values())
                    advance(len(part))
        return newest

    async def compare(self, clients: dict[str, OutcomeClient], what: str) -> None:
        """Compare all entries at all nodes, and add the result to the summary."""
        compared, different = await compare(clients, self.entries, self.newest, "compared")
        for difference in different[:5]:
            console.print(f"  [red]different[/red] {difference}", markup=True)
        self.comparisons += compared
        expected = len(self.entries) * len(clients)
        self.summary.add(
            f"{what}, {len(clients)} nodes",
            f"{len(self.entries):,} × {len(clients)}: {compared - len(different):,} equal, "
            f"{len(different):,} different",
            good=not different and compared == expected,
        )

    async def _measure(self, clients: dict[str, OutcomeClient]) -> None:
        writer = self.writer
        heading(
            f"4  How soon all nodes show a write: {MEASURED_WRITES} writes to {writer.name}, "
            f"{MEASURED_PER_S} per second"
        )
        console.print(
            "  The time begins with the acknowledgement. Then the client reads the key at"
        )
        console.print("  every node, with KV-Min-Version, which waits for the write.")
        config = config_for(writer, ClientConfig())
        async with open_client(writer.url, writer.token, config=config) as own:
            ordered = sorted(await measure_visibility(clients, own))
        p50, p99, most = (percentile(ordered, percent) for percent in (50, 99, 100))
        console.print(f"  p50 {p50:.1f} ms   p99 {p99:.1f} ms   max {most:.1f} ms")
        self.summary.add(
            "acknowledged → visible everywhere",
            f"p50 {p50:.1f}  p99 {p99:.1f}  max {most:.1f} ms",
            good=True,
        )

    async def _go_on_without_leader(self, clients: dict[str, OutcomeClient]) -> None:
        writer, lost = self.writer.name, self._leader
        began = trio.current_time()
        console.print(f"  A client writes to {writer} at once. Others read while it waits.")

        async def read() -> None:
            step = max(1, len(self.entries) // SAMPLE)
            sample = dict(list(self.entries.items())[::step])
            compared, different = await compare(clients, sample, self.newest, "read meanwhile")
            self.summary.add(
                f"reads without {lost}, at {' and '.join(clients)}",
                f"{compared - len(different):,} equal, {len(different):,} different",
                good=not different and compared > 0,
            )

        async def write() -> None:
            await write_until_acked(clients[writer])
            seconds = trio.current_time() - began
            leader = (await trio.to_thread.run_sync(self.cluster.leader)).name
            console.print(f"  The write is acknowledged after {seconds:.1f} s: {leader} leads now.")
            self.summary.add(
                f"writes go on after the loss of {lost}", f"after {seconds:.1f} s", good=True
            )

        await in_parallel([read, write])

    async def _write_again_and_compare(self, clients: dict[str, OutcomeClient]) -> None:
        heading(f"6  Write {REWRITES:,} keys again, and compare everything once more")
        keys = list(self.entries)
        again = {
            key: self.entries[key] + b" (again)"
            for key in keys[:: max(1, len(keys) // REWRITES)][:REWRITES]
        }
        self.entries = self.entries | again
        self.newest = await self._load(again, "written again")
        self.summary.add(
            f"writes without {self._leader}", f"{len(again):,} acknowledged", good=True
        )
        await self.compare(clients, "second comparison")
        self.summary.add(
            "comparisons (keys × nodes, twice)", f"{self.comparisons:,}", good=self.comparisons > 0
        )

    def _look_for_clear_text(self) -> None:
        heading("7  Look for the longest translations in the files of the nodes")
        longest = sorted(self.entries.values(), key=len)[-LONGEST:]
        files = [path for path in self.cluster.directory.rglob("*") if path.is_file()]
        found = [path for path in files if contains_any(path, longest)]
        for path in found:
            console.print(f"  [red]clear text[/red] in {path}", markup=True)
        total = sum(path.stat().st_size for path in files)
        console.print(f"  searched {len(files)} files, {total / 1e6:,.0f} MB")
        self.summary.add(
            "files with clear text", f"{len(found)} of {len(files)}", good=bool(files) and not found
        )
        log = self.writer.directory / "audit.log"
        logged = sum(b'"key.put"' in line for line in log.read_bytes().splitlines())
        self.summary.add(
            f"writes in the audit log of {self.writer.name}",
            f"{logged:,}",
            good=logged >= len(self.entries) + REWRITES,
        )


def contains_any(path: Path, texts: Iterable[bytes]) -> bool:
    """Return whether a file contains one of the texts."""
    content = path.read_bytes()
    return any(text in content for text in texts)


async def in_parallel(works: Iterable[Callable[[], Awaitable[None]]]) -> None:
    """Run functions at the same time. Raises the first failure as StepFailed."""
    try:
        async with trio.open_nursery() as nursery:
            for work in works:
                nursery.start_soon(work)
    except BaseExceptionGroup as group:
        ours, others = group.split((StepFailed, RequestFailed))
        if ours is None or others is not None:
            raise
        failure = first_error(ours)
        raise StepFailed(str(failure)) from failure


async def compare(
    clients: dict[str, OutcomeClient], entries: dict[str, bytes], newest: str, label: str
) -> tuple[int, list[str]]:
    """Read every key at every node. Return the number of comparisons, and the differences."""
    different: list[str] = []
    keys = list(entries)
    compared = 0
    with progress(label, len(keys) * len(clients)) as advance:

        async def read(name: str, client: OutcomeClient) -> None:
            # This read waits until the node has the newest write. So the reads after it need not
            # wait.
            await client.get(NAMESPACE, keys[0], min_version=newest)
            batches = iter(range(0, len(keys), READ_BATCH))

            async def work() -> None:
                nonlocal compared
                for start in batches:
                    batch = keys[start : start + READ_BATCH]
                    for key, found in zip(
                        batch, await client.get_many(NAMESPACE, batch), strict=True
                    ):
                        compared += 1
                        if found is None or found.value != entries[key]:
                            different.append(f"{name}: {key!r} {_difference(found, entries[key])}")
                    advance(len(batch))

            await in_parallel([work] * 4)

        await in_parallel(partial(read, name, client) for name, client in clients.items())
    return compared, different


def _difference(found: Found | None, value: bytes) -> str:
    return "is missing" if found is None else f"is {found.value[:40]!r}, not {value[:40]!r}"


async def measure_visibility(
    clients: dict[str, OutcomeClient], writer: OutcomeClient
) -> list[float]:
    """Write at a steady rate. Return, for each write, how many milliseconds after its
    acknowledgement all nodes had returned the new value.

    `writer` has its own connections: on a shared one, reads would wait behind the answers to
    writes.
    """
    latencies_ms: list[float] = []

    async def read_everywhere(key: str, value: bytes, version: str, acknowledged: float) -> None:
        async def read(name: str) -> None:
            found = await clients[name].get(NAMESPACE, key, min_version=version)
            if found is None or found.value != value:
                raise StepFailed(
                    f"{name} answered a read with KV-Min-Version {version} with another value"
                )

        await in_parallel(partial(read, name) for name in clients)
        latencies_ms.append((trio.current_time() - acknowledged) * 1_000)

    async def write(number: int) -> None:
        await trio.sleep_until(start + number / MEASURED_PER_S)
        key = f"measured/{number}"
        value = f"{time.time_ns()}".encode()
        outcome = await writer.put(NAMESPACE, key, value)
        if not isinstance(outcome, Acked):
            raise StepFailed(f"the write of {key!r} was not acknowledged: {outcome}")
        await read_everywhere(key, value, outcome.version, trio.current_time())

    start = trio.current_time()
    await in_parallel(partial(write, number) for number in range(MEASURED_WRITES))
    return latencies_ms


async def write_until_acked(client: OutcomeClient) -> None:
    """Write until a write is acknowledged.

    The first write waits for the new leader. But if it was sent to the lost leader just before, its
    outcome is unknown. Then write another key.
    """
    deadline = trio.current_time() + WAIT_SECONDS_MAX
    outcome: WriteOutcome | None = None
    number = 0
    while trio.current_time() < deadline:
        number += 1
        outcome = await client.put(NAMESPACE, f"without-the-leader/{number}", b"yes")
        if isinstance(outcome, Acked):
            return
        await trio.sleep(0.05)
    raise StepFailed(f"no write was acknowledged within {WAIT_SECONDS_MAX:.0f} s: {outcome}")
