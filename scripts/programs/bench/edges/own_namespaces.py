"""Measures one member whose sites each hold a namespace of their own, and a common one.

Each site is then a stream.
"""

import random
import time
from collections.abc import Sequence
from concurrent.futures import Executor, ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import closing
from functools import partial
from multiprocessing import get_context
from typing import NamedTuple

import trio

from kvp2p.core.edges.edge.broadcast_tree import STALE_NS
from kvp2p.core.limits import NAMESPACES_PER_ACCOUNT_MAX
from kvp2p.server.supervisor.startup_checks import raise_open_files_limit
from scripts.programs.bench.bare_edges import BareEdges
from scripts.programs.bench.edges.crowd import (
    KeptConnection,
    OwnPatterns,
    admit_all,
    crowd_size,
    link_all,
    until,
)
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.peers.templates import VALUE_BYTES
from scripts.programs.bench.results import Row, Spread, at_most, quantiles_ms, run_async
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from scripts.programs.process_usage import cpu_seconds

COMMON = "common"
WRITES_PER_S = 50  # one of them is common
CREATIONS_PER_S = 5  # of tokens, of namespaces and of sites
# The goals.
OWN_MS_MAX = 100
COMMON_MS_MAX = 1_000

METHOD = (
    "Own namespaces: one member, and sites of one edge, which each hold their own namespace and a "
    f"common one. A process sends {WRITES_PER_S} PUTs a second, one of them to the common "
    "namespace. The times count from the sending of the PUT until the last edge has it. The edges "
    "verify their signatures afterwards. Then the same, while each second an administrator creates "
    f"{CREATIONS_PER_S} tokens, one of them for all namespaces, and as many namespaces and sites. "
    f"An edge counts as changing its upstream if its link ends, or is silent for {STALE_NS / 1e9:g}"
    " s. One further edge is real, and counts its changes itself."
)

_WRITERS = 8  # so that a slow PUT does not delay the next ones


class _Put(NamedTuple):
    """A write, with its start by `time.monotonic()`, which all processes share."""

    key: bytes
    is_common: bool
    began: float


class _Run(NamedTuple):
    own_ms: list[float]
    common_ms: list[float]
    upstream_changes: int
    longest_silence_ms: float
    publisher_percent: float


def _shop(number: int) -> str:
    return f"shop-{number}"


def measure_rows(effort: Effort) -> tuple[Row, ...]:
    """Return the rows. A repetition of each of the two cases takes ten times `effort.seconds`."""
    raise_open_files_limit()
    sites = crowd_size(effort)
    with Cluster(1) as running, ProcessPoolExecutor(1, get_context("spawn")) as writer:
        member, account = running.leader(), running.state.account_id
        member.administer("PUT", f"accounts/{account}/quota", namespaces=NAMESPACES_PER_ACCOUNT_MAX)
        with member.client() as client:
            for title in (COMMON, *map(_shop, range(sites + 1))):
                client.create_namespace(title)
        edge = running.add_edge(read=[COMMON, _shop(sites)])
        calm, busy = run_async(_measure, member, edge, writer, sites, effort)
    costs = ("upstream_changes", "longest_silence_ms", "publisher_percent")
    calm_costs, busy_costs = (
        {name: Spread.of([getattr(run, name) for run in runs]) for name in costs}
        for runs in (calm, busy)
    )
    busy_costs["upstream_changes"] = Spread.of([sum(run.upstream_changes for run in busy)])
    return (
        Row(
            f"{sites} sites with own namespaces: a site's write",
            quantiles_ms([run.own_ms for run in calm]),
            (at_most(OWN_MS_MAX, "p99_ms"),),
        ),
        Row(
            "a common write",
            quantiles_ms([run.common_ms for run in calm]),
            (at_most(COMMON_MS_MAX, "p99_ms"),),
        ),
        Row("these sites meanwhile", calm_costs),
        Row(
            "while tokens, namespaces and sites are created",
            busy_costs,
            (at_most(0, "upstream_changes"),),
        ),
        Row("a site's write meanwhile", quantiles_ms([run.own_ms for run in busy])),
        Row("a common write meanwhile", quantiles_ms([run.common_ms for run in busy])),
    )


async def _measure(
    member: Node, real_edge: Node, writer: Executor, sites: int, effort: Effort
) -> tuple[list[_Run], list[_Run]]:
    shops: OwnPatterns = {name: [name] for name in map(_shop, range(sites))}
    admit_all(member, COMMON, shops)
    publisher = member.pids()["publisher"]
    seconds = max(1, round(10 * effort.seconds))
    real_changes = partial(real_edge.metric, "kvp2p_edge_upstream_changes_total")

    async def measure_once(crowd: BareEdges, name: str, *, creates: bool) -> _Run:
        changes = await trio.to_thread.run_sync(real_changes)
        for edge in crowd.edges:
            edge.silence_s = 0
        began, used_s = time.monotonic(), cpu_seconds([publisher])
        load = writer.submit(_load, member, name, sites, seconds, creates)
        puts = await trio.to_thread.run_sync(load.result, abandon_on_cancel=True)
        arrivals = crowd.arrivals
        await until(
            lambda: all(
                arrivals.get(put.key, (0,))[0] == (sites if put.is_common else 1) for put in puts
            ),
            "not each edge has got each of its writes once",
        )
        share = (cpu_seconds([publisher]) - used_s) / (time.monotonic() - began)
        changes = await trio.to_thread.run_sync(real_changes) - changes
        changes += sum(bool(edge.ending) or edge.silence_s > STALE_NS / 1e9 for edge in crowd.edges)
        own_ms, common_ms = (
            [(arrivals[put.key][1] - put.began) * 1e3 for put in puts if put.is_common == kind]
            for kind in (False, True)
        )
        silence_ms = 1e3 * max(edge.silence_s for edge in crowd.edges)
        return _Run(own_ms, common_ms, changes, silence_ms, 100 * share)

    calm, busy = [], []
    async with trio.open_nursery() as nursery:
        crowd = BareEdges(nursery, member.directory, member.mesh_url, [COMMON])
        await link_all(crowd, COMMON, shops)
        nursery.start_soon(crowd.report_regularly)
        for number in range(effort.repetitions):
            effort.show(f"edges: {sites} streams, repetition {number + 1} of {effort.repetitions}")
            calm.append(await measure_once(crowd, f"calm-{number}", creates=False))
            busy.append(await measure_once(crowd, f"busy-{number}", creates=True))
        nursery.cancel_scope.cancel()
    crowd.verify_own_streams()
    return calm, busy


def _load(node: Node, name: str, sites: int, seconds: int, creates: bool) -> list[_Put]:
    """Send the requests. This runs in a process of its own, so the edges do not delay its clock."""
    start = time.monotonic()

    def write(numbers: Sequence[int]) -> list[_Put]:
        puts = []
        with closing(KeptConnection(node)) as member:
            for number in numbers:
                _sleep_until(start + (number + random.random()) / WRITES_PER_S)
                put = _Put(f"{name}/{number}".encode(), not number % WRITES_PER_S, time.monotonic())
                title = COMMON if put.is_common else _shop(random.randrange(sites))
                member.ask("PUT", f"/v1/{title}/{put.key.decode()}", b"v" * VALUE_BYTES)
                puts.append(put)
        return puts

    def create() -> None:
        with closing(KeptConnection(node)) as member:
            for number in range(seconds * CREATIONS_PER_S):
                _sleep_until(start + (number + random.random()) / CREATIONS_PER_S)
                title = f"{name}-{number}"
                member.ask("PUT", f"/v1/{title}")
                member.ask("PUT", f"/admin/v1/sites/{title}", {"read": [COMMON], "write": [title]})
                own = [_shop(random.randrange(sites))] if number % CREATIONS_PER_S else None
                wanted = {"name": title, "permissions": ["read"], "namespaces": own}
                member.ask("POST", "/admin/v1/tokens", {**wanted})

    numbers = range(seconds * WRITES_PER_S)
    with ThreadPoolExecutor(_WRITERS + 1) as threads:
        creating = threads.submit(create if creates else lambda: None)
        written = threads.map(write, [numbers[first::_WRITERS] for first in range(_WRITERS)])
        creating.result()
        return [put for puts in written for put in puts]


def _sleep_until(moment: float) -> None:
    time.sleep(max(0, moment - time.monotonic()))
