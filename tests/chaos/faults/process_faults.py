"""Faults of processes and disks.

Each function makes a planned fault, repairs it, and returns its effect.
Keeps true: a function repairs its fault even when it is cancelled or fails.
"""

from __future__ import annotations

import os
import signal
from functools import partial

import trio

from kvp2p.server.supervisor.process_group import read_process
from scripts.programs.cluster.data_directories import restore_member
from scripts.programs.cluster.disk_fault import limit_disk, unlimit_disk
from scripts.programs.cluster.signals import signal_node, stop_node
from tests.chaos.faults.fault_plan import Strike
from tests.chaos.faults.store_commands import back_up
from tests.chaos.target_cluster import (
    SPAWN_SECONDS,
    Effect,
    LinkWatch,
    TargetCluster,
    in_thread,
)

# How long a node may take to notice its full disk. It notices this only when a client writes.
FULL_SECONDS_MAX = 15.0


async def kill(target: TargetCluster, strike: Strike) -> Effect:
    """Kill all processes of a node at once (SIGKILL), and start it again."""
    (name,) = strike.nodes
    await in_thread(signal_node, target.node(name), signal.SIGKILL)
    is_gone = not target.node(name).is_alive()
    await trio.sleep(strike.hold_s)
    mending_at = trio.current_time()
    await target.start(name, strike.amount)
    return Effect(f"away for {strike.hold_s:.1f} s" if is_gone else "", mending_at)


async def _kill_one(target: TargetCluster, strike: Strike, role: str) -> Effect:
    """Kill one process of a node. Its supervisor must start it again."""
    (name,) = strike.nodes
    before = target.pids(name, role)
    mending_at = trio.current_time()
    if not before:
        return Effect("", mending_at)
    os.kill(before[0], signal.SIGKILL)

    def is_back() -> bool:
        now = target.pids(name, role)
        return len(now) == len(before) and before[0] not in now

    if not await target.until(is_back, SPAWN_SECONDS):
        target.journal.add_stuck(name, f"a killed {role} process was not started again")
    return Effect(f"process {before[0]} was replaced", mending_at)


async def pause(target: TargetCluster, strike: Strike) -> Effect:
    """Stop all processes of a node (SIGSTOP) for a while, as on a machine that sleeps.

    The fault has an effect when a peer gives up its link to the node.
    """
    (name,) = strike.nodes
    others = [other for other in target.names if other != name]
    watch = await in_thread(LinkWatch, target, name, others)
    try:
        await in_thread(signal_node, target.node(name), signal.SIGSTOP)
        await trio.sleep(strike.hold_s)
        is_felt = await in_thread(watch.is_lost)
    finally:
        mending_at = trio.current_time()
        with trio.CancelScope(shield=True):
            await in_thread(signal_node, target.node(name), signal.SIGCONT)
    return Effect(f"for {strike.hold_s:.1f} s, given up by a peer" if is_felt else "", mending_at)


async def pause_gateway(target: TargetCluster, strike: Strike) -> Effect:
    """Stop one gateway process (SIGSTOP) for a while.

    The clients of this gateway give up, while all other processes of the node continue.
    """
    (name,) = strike.nodes
    pids = target.pids(name, "gateways")
    if not pids:
        return Effect("", trio.current_time())
    os.kill(pids[0], signal.SIGSTOP)
    try:
        await trio.sleep(strike.hold_s)
        process = read_process(pids[0])
    finally:
        os.kill(pids[0], signal.SIGCONT)
    is_felt = process is not None and process.is_stopped
    text = f"process {pids[0]} for {strike.hold_s:.1f} s" if is_felt else ""
    return Effect(text, trio.current_time())


async def rolling(target: TargetCluster, strike: Strike) -> Effect:
    """Restart all nodes, one after the other."""
    for name in strike.nodes:
        async with target.locks[name]:
            await in_thread(stop_node, target.node(name))
            await target.start(name)
        await trio.sleep(strike.hold_s)
    return Effect(" ".join(strike.nodes), trio.current_time())


async def restore(target: TargetCluster, strike: Strike) -> Effect:
    """Replace the data of a node by an older backup, as `kvp2p restore` does."""
    (name,) = strike.nodes
    backup = target.directory / f"{name}.backup"
    await back_up(target, name, backup)
    await trio.sleep(strike.hold_s)
    async with target.losing_a_disk(strike):
        await in_thread(stop_node, target.node(name))
        mending_at = trio.current_time()
        await in_thread(restore_member, target.directory, name, backup)
        target.journal.disks[name] += 1
        await target.start(name, strike.amount)
    return Effect(f"back to its data of {strike.hold_s:.1f} s earlier", mending_at)


async def full_disk(target: TargetCluster, strike: Strike) -> Effect:
    """Keep the data file of a node from growing."""
    (name,) = strike.nodes
    await in_thread(limit_disk, target.node(name), 0)
    reason = ""
    try:
        with trio.move_on_after(FULL_SECONDS_MAX):
            while not (reason := str((await target.status(name)).get("disk_full") or "")):  # noqa: ASYNC110  there is no event to wait for
                await trio.sleep(0.1)
            await trio.sleep(strike.hold_s)
    finally:
        mending_at = trio.current_time()
        with trio.CancelScope(shield=True):
            await in_thread(unlimit_disk, target.node(name))
    return Effect(reason, mending_at)


kill_node = partial(_kill_one, role="node")
kill_api = partial(_kill_one, role="api")
kill_bucket = partial(_kill_one, role="bucket")
kill_gateway = partial(_kill_one, role="gateways")
