"""Measures a cluster to which many edges return at once, each with a long queue.

Keeps true: a repetition counts only if every shop has all its keys, and an exact counter.
"""

import random
import time
from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate, cycle
from pathlib import Path
from typing import Final

import trio

from kvp2p.core.data.operations import Put, encode_amount, write_bytes
from kvp2p.core.data.outbox import SESSION_RANDOM_BYTES, session_after
from kvp2p.core.edges import messages
from kvp2p.core.ids import FIRST_EPOCH, NamespaceId
from kvp2p.core.limits import OUTBOX_BATCH_BYTES_MAX
from kvp2p.server.supervisor.startup_checks import raise_open_files_limit
from kvp2p.testing.state_file import HOST
from scripts.programs.bench.bare_edges import BareEdge, BareEdges
from scripts.programs.bench.edges.crowd import admit_all
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.outbox.writes import (
    DRAIN_SECONDS_MAX,
    LONG_REPETITIONS_MAX,
    Cells,
    ProcessorTimes,
    new_namespace,
    new_numbers,
    require_keys,
    row_of,
)
from scripts.programs.bench.peers.namespaces import Namespace, status_of
from scripts.programs.bench.peers.templates import KEY, NATIVE_PUT, VALUES
from scripts.programs.bench.results import CannotMeasure, Row, at_most, run_async
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.load_generator import percentile

PUTS_PER_S: Final = 20
COUNTED_EVERY: Final = 10
METHOD: Final = (
    f"Return, at most {LONG_REPETITIONS_MAX} repetitions: all edges dial at once, a third of them "
    "at each of three members. Each is a site that holds a namespace of its own. They have real "
    "links, and store nothing. Their batches grow like those of real edges, and never shrink. One "
    f"write in {COUNTED_EVERY} also increments a counter; all keys and counters are checked. "
    f"Meanwhile the members get {PUTS_PER_S} other PUTs a second in turn, each timed from when it "
    "was due. `receipt s` is the longest wait of an edge for an answer. Elections and failed "
    "PUTs are sums over all repetitions."
)
_FIRST_BATCH_BYTES: Final = 8 * 1024
_TOKEN_ID: Final = "0123456789abcdef"

_Write = tuple[Put, ...]


class _ReturningEdges(BareEdges):
    """Bare edges that send a queue."""

    def __init__(self, nursery: trio.Nursery, directory: Path, url: str) -> None:
        super().__init__(nursery, directory, url, ())
        self._answers: dict[BareEdge, trio.MemorySendChannel[messages.EdgeMessage]] = {}

    def _on_message(self, edge: BareEdge, message: messages.EdgeMessage) -> None:
        super()._on_message(edge, message)
        if isinstance(message, messages.More):
            self.send(edge, messages.Graft(edge.head))
        elif isinstance(message, messages.Renewal | messages.OutboxResponse):
            self._answers[edge].send_nowait(message)

    async def _answer(
        self, edge: BareEdge, answers: trio.MemoryReceiveChannel[messages.EdgeMessage]
    ) -> messages.EdgeMessage:
        while not edge.ending:
            with trio.move_on_after(1):
                return await answers.receive()
        raise CannotMeasure(f"the link of {edge.name} has ended: {edge.ending}, {edge.inbox[-1:]}")

    async def drain(self, name: str, writes: Sequence[_Write], waits_s: list[float]) -> None:
        """Link an edge, and send its writes. Add the wait for each answer to `waits_s`."""
        edge = self.dial(name, ["prices", name])
        self._answers[edge], answers = trio.open_memory_channel[messages.EdgeMessage](1)
        await self._answer(edge, answers)
        session = session_after(
            b"", time.time_ns() // 10**6, random.randbytes(SESSION_RANDOM_BYTES)
        )
        ends = list(accumulate(map(write_bytes, writes), initial=0))
        upto, batch_bytes = 0, _FIRST_BATCH_BYTES
        while upto < len(writes):
            end = bisect_right(ends, ends[upto] + batch_bytes) - 1
            batch = tuple((_TOKEN_ID, write) for write in writes[upto:end])
            self.send(edge, messages.OutboxRequest(session, upto + 1, batch, FIRST_EPOCH))
            began = trio.current_time()
            answer = await self._answer(edge, answers)
            assert isinstance(answer, messages.OutboxResponse), "it asks for no second renewal"
            waits_s.append(trio.current_time() - began)
            if answer.receipt is None:
                await trio.sleep(random.uniform(0.5, 1))
            else:
                upto = answer.receipt.progress.upto
                batch_bytes = min(2 * batch_bytes, OUTBOX_BATCH_BYTES_MAX)


def measure_rows(effort: Effort) -> list[Row]:
    """Return the row."""
    raise_open_files_limit()
    edges, writes = effort.pick(6, 200), effort.pick(200, 1_000)
    runs = []
    for number in range(min(effort.repetitions, LONG_REPETITIONS_MAX)):
        effort.show(f"outbox: return, repetition {number + 1}")
        runs.append(_measure_once([f"shop-{shop}" for shop in range(edges)], writes))
    # A median would hide what happens in one repetition.
    totals = {name: sum(run[name] for run in runs) for name in ("elections", "others_failed")}
    return [
        row_of(
            f"{edges} edges return with {writes} writes each",
            [run | totals for run in runs],
            *(at_most(0, name) for name in totals),
            at_most(1_000, "others_p99_ms"),
        )
    ]


def _measure_once(names: Sequence[str], writes: int) -> Cells:
    with Cluster(3) as running, running.leader().client() as admin:
        admit_all(running.leader(), "prices", dict.fromkeys(names, ()))
        for name in names:
            admin.admin("PUT", f"/sites/{name}", {"read": ["prices"], "queue": [name]})
        status = status_of(running)
        queues = {name: _queue(Namespace.create(status, name), name, writes) for name in names}
        others = new_namespace(running, "others")
        running.wait_until_equal(DRAIN_SECONDS_MAX)
        term = running.leader().status()["term"]
        cells = run_async(_time_return, running, queues, others)
        running.wait_until_equal(DRAIN_SECONDS_MAX)
        for name in names:
            require_keys(admin, name, writes)
            if (count := int(admin.get(name, "count") or 0)) != writes // COUNTED_EVERY:
                raise CannotMeasure(
                    f"{name} has counted {count}, and not {writes // COUNTED_EVERY}"
                )
        return {"elections": running.leader().status()["term"] - term, **cells}


def _queue(namespace: Namespace, title: str, writes: int) -> list[_Write]:
    """Return writes as a gateway would have queued them."""
    owner = NamespaceId(bytes.fromhex(namespace.address.namespace))
    increment = Put(owner, b"count", encode_amount(1), is_increment=True, is_atomic=True)
    queue: list[_Write] = []
    for index, number, value in zip(range(writes), new_numbers(), cycle(VALUES), strict=False):
        put = Put(owner, (KEY % number).encode(), value, is_atomic=True, by_title=title)
        queue.append((put,) if index % COUNTED_EVERY else (put, increment))
    return queue


async def _time_return(
    running: Cluster, queues: dict[str, list[_Write]], others: Namespace
) -> Cells:
    members = running.members
    requests = NATIVE_PUT.requests(others.address, new_numbers())
    waits_s: list[float] = []
    others_s: list[float] = []
    are_failed: list[bool] = []

    async def put(port: int, due: float) -> None:
        async with await trio.open_tcp_stream(HOST, port) as stream:
            await stream.send_all(next(requests))
            are_failed.append(not (await stream.receive_some()).startswith(b"HTTP/1.1 200"))
        others_s.append(trio.current_time() - due)

    async def put_regularly(open_puts: trio.Nursery) -> None:
        due = trio.current_time()
        for member in cycle(members):
            open_puts.start_soon(put, member.data_port, due)
            due += 1 / PUTS_PER_S
            await trio.sleep_until(due)

    with trio.fail_after(DRAIN_SECONDS_MAX):
        async with trio.open_nursery() as open_puts, trio.open_nursery() as nursery:
            crowds = [_ReturningEdges(nursery, node.directory, node.mesh_url) for node in members]
            times, began = ProcessorTimes(running), trio.current_time()
            nursery.start_soon(put_regularly, open_puts)
            async with trio.open_nursery() as edges:
                for crowd, (name, writes) in zip(cycle(crowds), queues.items(), strict=False):
                    edges.start_soon(crowd.drain, name, writes, waits_s)
            wall_s = trio.current_time() - began
            nursery.cancel_scope.cancel()
    others_s.sort()
    return {
        "others_failed": sum(are_failed),
        "wall_s": wall_s,
        "others_p50_ms": percentile(others_s, 50) * 1e3,
        "others_p99_ms": percentile(others_s, 99) * 1e3,
        "receipt_s": max(waits_s),
        **times.cells(sum(map(len, queues.values()))),
    }
