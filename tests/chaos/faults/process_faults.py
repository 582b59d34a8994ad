"""Faults of processes and disks.

Each function makes a planned fault, repairs it, and returns its effect.
Keeps true: a function repairs its fault even when it is cancelled or fails.
"""

import os
import signal
from functools import partial

import trio

from kvp2p.server.supervisor.process_group import read_process
from tests.chaos.faults.fault_plan import Strike
from tests.chaos.faults.store_commands import back_up
from tests.chaos.target_cluster import SPAWN_SECONDS, Effect, LinkWatch, TargetCluster, changed
from tests.system.cluster.rig import in_thread

# How long a node may take to notice its full disk. It notices this only when a client writes.
FULL_SECONDS_MAX = 15.0


async def kill(target: TargetCluster, strike: Strike) -> Effect:
    """Kill all processes of a node at once (SIGKILL), and start it again."""
    (name,) = strike.nodes
    await in_thread(target.cluster.kill, name)
    is_gone = not target.cluster.node(name).is_alive()
    await trio.sleep(strike.hold_s)
    mending_at = trio.current_time()
    await target.start(name, strike.amount)
    return Effect(f"away for {strike.hold_s:.1f} s" if is_gone else "", mending_at)


def _pids(target: TargetCluster, name: str, role: str) -> list[int]:
    """Return the process ids of a role (node, api, gateways) at a node."""
    found = target.cluster.node(name).pids().get(role)
    return [pid for pid in (found if isinstance(found, list) else [found]) if pid is not None]


async def _kill_one(target: TargetCluster, strike: Strike, role: str) -> Effect:
    """Kill one process of a node. Its supervisor must start it again."""
    (name,) = strike.nodes
    before = _pids(target, name, role)
    mending_at = trio.current_time()
    if not before:
        return Effect("", mending_at)
    os.kill(before[0], signal.SIGKILL)

    def is_back() -> bool:
        now = _pids(target, name, role)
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
    async with changed(target.cluster.node(name).signal, to=signal.SIGSTOP, back=signal.SIGCONT):
        await trio.sleep(strike.hold_s)
        is_felt, mending_at = await in_thread(watch.is_lost), trio.current_time()
    return Effect(f"for {strike.hold_s:.1f} s, given up by a peer" if is_felt else "", mending_at)


async def pause_gateway(target: TargetCluster, strike: Strike) -> Effect:
    """Stop one gateway process (SIGSTOP) for a while.

    The clients of this gateway give up, while all other processes of the node continue.
    """
    (name,) = strike.nodes
    pids = _pids(target, name, "gateways")
    if not pids:
        return Effect("", trio.current_time())
    async with changed(partial(os.kill, pids[0]), to=signal.SIGSTOP, back=signal.SIGCONT):
        await trio.sleep(strike.hold_s)
        process = read_process(pids[0])
    is_felt = process is not None and process.is_stopped
    text = f"process {pids[0]} for {strike.hold_s:.1f} s" if is_felt else ""
    return Effect(text, trio.current_time())


async def rolling(target: TargetCluster, strike: Strike) -> Effect:
    """Restart all nodes, one after the other."""
    for name in strike.nodes:
        async with target.locks[name]:
            await in_thread(target.cluster.node(name).stop)
            await target.start(name)
        await trio.sleep(strike.hold_s)
    return Effect(" ".join(strike.nodes), trio.current_time())


async def restore(target: TargetCluster, strike: Strike) -> Effect:
    """Replace the data of a node by an older backup, as `kvp2p restore` does."""
    (name,) = strike.nodes
    backup = target.cluster.directory / f"{name}.backup"
    await back_up(target, name, backup)
    await trio.sleep(strike.hold_s)
    async with target.losing_a_disk(strike):
        await in_thread(target.cluster.node(name).stop)
        mending_at = trio.current_time()
        await in_thread(target.cluster.restore, name, backup)
        target.journal.disks[name] += 1
        await target.start(name, strike.amount)
    return Effect(f"back to its data of {strike.hold_s:.1f} s earlier", mending_at)


async def full_disk(target: TargetCluster, strike: Strike) -> Effect:
    """Keep the data file of a node from growing."""
    (name,) = strike.nodes
    reason = ""
    async with changed(partial(target.cluster.control.limit_disk, name), to=0, back=None):
        with trio.move_on_after(FULL_SECONDS_MAX):
            while not (reason := str((await target.status(name)).get("disk_full") or "")):  # noqa: ASYNC110  there is no event to wait for
                await trio.sleep(0.1)
            await trio.sleep(strike.hold_s)
        mending_at = trio.current_time()
    return Effect(reason, mending_at)


kill_node = partial(_kill_one, role="node")
kill_api = partial(_kill_one, role="api")
kill_bucket = partial(_kill_one, role="bucket")
kill_gateway = partial(_kill_one, role="gateways")
