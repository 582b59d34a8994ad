"""One run of `scripts/chaos`: starts a cluster, its clients and faults, and judges the history."""

import random
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

import trio

from kvp2p.client import RequestFailed
from scripts.programs.cluster.archive import start_archive
from scripts.programs.cluster.cluster import Cluster, master_key
from scripts.programs.cluster.seaweedfs import SeaweedFs, seaweedfs
from scripts.programs.cluster_clients import create_namespace, open_clients
from scripts.programs.other_commits import checkout_of
from scripts.programs.progress import Progress, elapsed, progress
from tests.chaos.chaos_report import describe, find_useless_faults, show_counts
from tests.chaos.clients.bucket_clients import CACHE_BYTES, BucketClients
from tests.chaos.clients.client_sessions import CLIENT, Probes, Session
from tests.chaos.clients.contending_sessions import ContendingSession
from tests.chaos.clients.final_reads import read_everything
from tests.chaos.clients.old_clients import OldClients
from tests.chaos.clients.queuing_clients import QueuingClients
from tests.chaos.clients.steady_load import (
    PREFIX,
    SteadyLoad,
    describe_load,
    find_violations,
    judged_seconds,
)
from tests.chaos.clients.watching_clients import WatchingClient
from tests.chaos.faults.fault_injection import inject_faults
from tests.chaos.faults.fault_plan import CLOCK_KINDS, SHIM_KINDS, STORE_KINDS, last_partition, plan
from tests.chaos.faults.impossible_faults import find_impossible_faults
from tests.chaos.faults.lost_machines import (
    bucket_of,
    disturb_bucket,
    export_objects,
    lose_all_machines,
)
from tests.chaos.faults.silent_faults import check_restarts
from tests.chaos.final_state import compare_edges, wait_for_final_state
from tests.chaos.health_monitor import HealthMonitor
from tests.chaos.journal import Journal, journal_at
from tests.chaos.presets import Preset
from tests.chaos.target_cluster import NAMESPACE, PATTERNS, SITE, TargetCluster
from tests.chaos.upgrade import Upgrade
from tests.simulator.checkers import check
from tests.simulator.history import Expected
from tests.simulator.verdicts import Verdict
from tests.store.disk_shim import compile_shim
from tests.system.cluster.rig import in_thread
from tests.system.cluster.silent_parts import busy_cores, disk_faults

SESSIONS = 10
CONTENDING_SESSIONS = 3  # of them
WATCHERS = 12  # more than there are gateways, so that some share one
CHANGES_MIN = 10  # that watchers receive
LOAD_CLIENT = replace(CLIENT, connections=4)  # each connection can have 64 writes under way
LONG_MINUTES = 10
STRIKES_MIN = 3  # of each kind of fault in a long run. A shorter run has one or more
# A run is slow unless this many writes of the sessions are acknowledged per second, on average.
ACKED_PER_S_MIN = 3
# The share of a steady load that is usually acknowledged. It is low, because half of a short run
# may be without a leader.
ACKED_SHARE_MIN = 0.25
_BUSY_AFTER_SECONDS = 300  # for the start of the cluster, and the checks at the end

MakeSession = Callable[[int, Sequence[str]], Awaitable[Session]]


async def run(
    preset: Preset, seed: int, directory: Path, *, requires_effects: bool = True
) -> dict[str, Any]:
    """Run a preset on a new cluster in `directory`, and return the figures.

    The history is written to history.jsonl beside the directory. With `requires_effects`, an idle
    kind of fault fails the run. The caller stops the cluster.
    """
    impossible = find_impossible_faults()
    kinds = {name: kind for name, kind in preset.kinds.items() if name not in impossible}
    strikes_min = STRIKES_MIN if requires_effects and preset.minutes >= LONG_MINUTES else 1
    with ExitStack() as stack:
        store = stack.enter_context(seaweedfs()) if kinds.keys() & STORE_KINDS else None
        if kinds.keys() & SHIM_KINDS:
            stack.enter_context(disk_faults(await in_thread(compile_shim, directory.parent)))
        if preset.is_busy:
            stack.enter_context(busy_cores(60 * preset.minutes + _BUSY_AFTER_SECONDS))
        old = await in_thread(checkout_of, preset.upgrade_from) if preset.upgrade_from else None
        settings = _settings_of(preset, directory)
        cluster = Cluster(
            preset.nodes, has_faults=True, settings=settings, directory=directory, checkout=old
        )
        await in_thread(cluster.start)
        figures = await _run(replace(preset, kinds=kinds), seed, cluster, store, strikes_min)
    if requires_effects:
        figures["violations"] += find_useless_faults([figures])
    return {**figures, "obstacles": impossible}


def _settings_of(preset: Preset, directory: Path) -> dict[str, object]:
    settings: dict[str, object] = {
        "gateways": 2,
        "replication.purge_after_ms": preset.purge_after_ms,
        "replication.purge_interval_ms": preset.purge_after_ms // 5,
    }
    if preset.has_bucket:
        settings["store.cache_bytes_max"] = CACHE_BYTES
    if preset.has_bucket and "undo" not in preset.kinds:
        # The history holds objects, too. With a short one, sweeps remove the first after 4 minutes.
        settings["replication.log_age_ms"] = 30_000
    if preset.is_encrypted:
        settings["master_key"] = master_key(directory.parent)
    return settings


async def _run(
    preset: Preset, seed: int, cluster: Cluster, store: SeaweedFs | None, strikes_min: int
) -> dict[str, Any]:
    kinds, old = preset.kinds, cluster.control.checkout
    if preset.has_archive:
        await in_thread(start_archive, cluster, bucket_of(cluster).as_uri())
    seconds = 60 * preset.minutes
    path = cluster.directory.parent / "history.jsonl"
    with (
        journal_at(path, are_clocks_right=kinds.keys().isdisjoint(CLOCK_KINDS)) as journal,
        progress("chaos") as shown,
    ):
        acked_per_s = ACKED_SHARE_MIN * preset.writes_per_s or ACKED_PER_S_MIN
        # A steady load has no watchers, because they would lower the rate that it measures.
        changes_min = 0 if preset.writes_per_s else CHANGES_MIN
        journal.add(Expected(tuple(kinds), round(acked_per_s * seconds), changes_min))
        target = TargetCluster(cluster, journal, store)
        figures: dict[str, Any] = {"seed": seed}
        async with AsyncExitStack() as stack:
            config = LOAD_CLIENT if preset.writes_per_s else CLIENT
            clients = await open_clients(stack, cluster.members, config)
            namespace = await create_namespace(NAMESPACE, list(clients.values()))
            for _ in range(preset.edges):
                edge = await in_thread(cluster.add_edge, write=PATTERNS, site=SITE)
                target.edges += (edge.name,)
            cluster.control.checkout = None  # a node that joins again keeps its own release
            objects = await BucketClients.start(target, stack, seed) if preset.has_bucket else None
            target.objects = objects
            tills = QueuingClients(target, seed)

            async def make_session(number: int, names: Sequence[str]) -> Session:
                own = await open_clients(stack, map(cluster.node, names), config)
                randomness = random.Random(f"{seed}/session/{number}")
                if 0 < number <= CONTENDING_SESSIONS:
                    return ContendingSession(number, namespace, own, journal, randomness, cluster)
                return Session(number, namespace, own, journal, randomness)

            probes = Probes(
                {
                    name: await make_session(SESSIONS + 1 + index, [name])
                    for index, name in enumerate(target.names + target.edges)
                }
            )
            strikes = plan(target.names, seconds, seed, kinds, strikes_min, edges=target.edges)
            if preset.writes_per_s and "cut" in kinds:
                strikes.append(last_partition(target.names, seconds, seed))

            async def inject() -> None:
                async with (
                    objects.working() if objects else nullcontext(),
                    tills.working(),
                    OldClients(target, old, namespace, seed).working() if old else nullcontext(),
                    trio.open_nursery() as nursery,
                ):
                    if old:
                        upgrade = Upgrade(target, tills, old, seed)
                        await upgrade.prepare(has_archive=preset.has_archive)
                        nursery.start_soon(upgrade.run, seconds)
                    else:
                        await tills.permit(target.edges)
                    if preset.has_archive:
                        randomness = random.Random(f"{seed}/bucket")
                        nursery.start_soon(disturb_bucket, target, seconds, randomness)
                    await inject_faults(target, strikes, probes.write_through)

            async def finish() -> int:
                """Record the final state. Return a time before the stores were read, in ns."""
                shown.begin(lambda: f"waiting until all nodes are equal, {show_counts(journal)}")
                await tills.finish()
                if preset.has_archive:
                    await export_objects(target)
                if objects:
                    await objects.finish()
                since_ns = journal.now_ns()
                await wait_for_final_state(target, probes, preset.equal_seconds_max)
                await compare_edges(target)
                return since_ns

            passed = elapsed(seconds)
            shown.begin(lambda: f"seed {seed}, {passed()}, {show_counts(journal)}")
            if preset.writes_per_s:
                figures["load"] = await _run_load(
                    target, preset, make_session, inject, finish, shown
                )
            else:
                watchers = [
                    WatchingClient(
                        number, namespace, target, random.Random(f"{seed}/watcher/{number}")
                    )
                    for number in range(WATCHERS)
                ]
                await _run_sessions(target, make_session, probes, watchers, inject, finish)
            await read_everything(journal, cluster, clients, namespace)
        check_restarts(target)
        if preset.has_archive:
            shown.begin(lambda: "losing all machines, and restoring the cluster")
            await lose_all_machines(target)
        shown.begin(lambda: f"judging {show_counts(journal)}")
        return {**figures, **describe(journal.records, check(journal.records))}


async def _run_sessions(
    target: TargetCluster,
    make_session: MakeSession,
    probes: Probes,
    watchers: Sequence[WatchingClient],
    inject: Callable[[], Awaitable[None]],
    finish: Callable[[], Awaitable[int]],
) -> None:
    """Let sessions work during all faults, and until the nodes have recovered from them.

    The watchers go on until the nodes are equal, and then catch up.
    """
    # Contending sessions create namespaces and tokens, which needs a member.
    sessions = [
        await make_session(number, target.names + target.edges * (number > CONTENDING_SESSIONS))
        for number in range(1, SESSIONS + 1)
    ]
    ended = trio.Event()
    async with trio.open_nursery() as watching:
        for watcher in watchers:
            watching.start_soon(watcher.run)
        async with trio.open_nursery() as nursery:
            for session in sessions:
                nursery.start_soon(session.run, ended)
            nursery.start_soon(HealthMonitor(target, probes).run, ended)
            await inject()
            ended.set()
        since_ns = await finish()
        watching.cancel_scope.cancel()
    async with trio.open_nursery() as nursery:
        for watcher in watchers:
            nursery.start_soon(watcher.finish, since_ns)


async def _run_load(
    target: TargetCluster,
    preset: Preset,
    make_session: MakeSession,
    inject: Callable[[], Awaitable[None]],
    finish: Callable[[], Awaitable[int]],
    shown: Progress,
) -> dict[str, Any]:
    """Write at a steady rate during the faults, then read all these keys at every node.

    Return the figures of the load.
    """
    seconds = 60 * preset.minutes
    _, status = await target.leader()
    names = {member["node_id"]: member["name"] for member in status["members"]}
    voters = {names[node] for node in status["voters"]}
    writers = {name: await make_session(0, [name]) for name in target.names}
    load = SteadyLoad(target, writers, preset.writes_per_s)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(inject)
        nursery.start_soon(load.run, seconds)
    judged = judged_seconds(load.samples, load.outages(), voters, int(seconds))
    for violation in find_violations(judged):
        target.journal.add_alarm("the cluster", "rate", violation, Verdict.SLOW)
    await finish()
    shown.begin(lambda: f"reading all keys at every node, {show_counts(target.journal)}")
    readers = {
        name: await make_session(100 + index, [name]) for index, name in enumerate(target.names)
    }
    compared = await _read_everywhere(target.journal, readers, load)
    return {**describe_load(load, judged), "values_read": compared}


async def _read_everywhere(
    journal: Journal, readers: Mapping[str, Session], load: SteadyLoad
) -> int:
    """Read all keys of the load at every node. Return the number of values that were read."""
    counts: list[int] = []

    async def read(name: str, reader: Session) -> None:
        reader.newest = load.newest
        try:
            counts.append(await reader.read_all(load.keys, PREFIX))
        except RequestFailed as error:
            journal.add_stuck(name, f"a read failed after the last repair: {error}")

    async with trio.open_nursery() as nursery:
        for name, reader in readers.items():
            nursery.start_soon(read, name, reader)
    return sum(counts)
