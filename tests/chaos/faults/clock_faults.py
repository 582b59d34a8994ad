"""Wrong clocks. Each function makes a planned fault, repairs it, and returns its effect.

Keeps true: any number of clocks may be wrong by minutes, and values may then expire that much too
early. Only one clock at a time is wrong by days. The journal gets an alarm if that clock makes a
value expire, or moves the versions ahead.
"""

import time
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from typing import Final

import trio

from tests.chaos.clients.patient_client import PatientClient
from tests.chaos.faults.fault_plan import Strike
from tests.chaos.target_cluster import Effect, TargetCluster, changed
from tests.simulator.checkers.acknowledged_writes import stamp_of
from tests.system.cluster.rig import in_thread

_LIFETIME_S: Final = 3_600  # longer than a fault, plus the minutes by which all clocks may be wrong


async def clock(target: TargetCluster, strike: Strike) -> Effect:
    """Make the wall clock of a node wrong by minutes for a while."""
    target.clock_ahead_ms = max(target.clock_ahead_ms, strike.amount)
    return await _hold(target, strike)


async def far_clock(target: TargetCluster, strike: Strike) -> Effect:
    """Make the wall clock of a node wrong by days for a while."""
    async with _destroying_nothing(target, strike), target.locks["far_clock"]:
        return await _hold(target, strike)


async def blackout(target: TargetCluster, strike: Strike) -> Effect:
    """Kill all members. The leader, whose log is the longest, returns first, and is days ahead."""
    async with (
        _destroying_nothing(target, strike),
        _all_members_locked(target),
        target.locks["far_clock"],
        target.outage(strike),
    ):
        leader, _ = await target.leader()
        others = [name for name in strike.nodes if name != leader]
        for name in (*others, leader):
            await in_thread(target.cluster.kill, name)
        async with _shifted(target, leader, strike.amount), trio.open_nursery() as nursery:
            for name in (leader, *others):
                nursery.start_soon(target.start, name)
                await trio.sleep(strike.hold_s)
        # Its supervisor would give the wrong clock to each later node process.
        await in_thread(target.cluster.kill, leader)
        await target.start(leader)
        return Effect(f"{leader} returned {strike.amount} ms ahead", trio.current_time())


@asynccontextmanager
async def _all_members_locked(target: TargetCluster) -> AsyncIterator[None]:
    """Wait for all locks at once. One after the other, each would have a new queue of faults."""
    locked = {name: trio.Event() for name in target.names}

    async def keep_locked(name: str) -> None:
        async with target.locks[name]:
            locked[name].set()
            await trio.sleep_forever()

    async with trio.open_nursery() as nursery:
        for name in locked:
            nursery.start_soon(keep_locked, name)
        for event in locked.values():
            await event.wait()
        yield
        nursery.cancel_scope.cancel()


async def _hold(target: TargetCluster, strike: Strike) -> Effect:
    (name,) = strike.nodes
    async with _shifted(target, name, strike.amount):
        offset_ms = (await target.status(name)).get("clock_offset_ms")
        await trio.sleep(strike.hold_s)
    text = f"by {strike.amount:+} ms for {strike.hold_s:.1f} s"
    return Effect(text if offset_ms == strike.amount else "", trio.current_time())


def _shifted(target: TargetCluster, name: str, offset_ms: int) -> AbstractAsyncContextManager[None]:
    return changed(partial(target.cluster.control.set_clock_offset, name), to=offset_ms, back=0)


@asynccontextmanager
async def _destroying_nothing(target: TargetCluster, strike: Strike) -> AsyncIterator[None]:
    """Check that values with an hour to live outlast the block, and that versions take no jump."""
    client = PatientClient(target, strike)
    async with client.namespace() as namespace:
        values = await client.fill(namespace, ((b"KV-Expires-In", b"%d" % _LIFETIME_S),))
        yield
        await client.expect("C22", namespace, values)
        version = (await client.insist("PUT", f"/v1/{namespace}/later")).document["version"]
    if (ahead_s := (stamp_of(version) >> 16) / 1_000 - time.time()) > _LIFETIME_S:
        client.alarm("C22", f"after one wrong clock, versions are {ahead_s:.0f} s ahead")
