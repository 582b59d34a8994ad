"""Makes the faults of a plan, and measures how soon each node takes writes afterwards.

Keeps true: a fault counts only when its effect was observed. The report names the faults without an
effect.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, nullcontext
from functools import partial
from itertools import cycle
from typing import Final, Protocol

import trio

from kvp2p.core.errors import KvError
from scripts.programs.failures import CannotError, first_error
from tests.chaos.clients import namespace_commands
from tests.chaos.faults import (
    bucket_faults,
    clock_faults,
    damage_faults,
    edge_faults,
    member_faults,
    network_faults,
    process_faults,
    silent_faults,
    store_commands,
)
from tests.chaos.faults.fault_plan import LEADER, LIE_KINDS, Strike
from tests.chaos.target_cluster import POLL_SECONDS, Effect, TargetCluster
from tests.simulator.history import Measured

# The journal leaves out longer recoveries, because other faults may have delayed them.
RECOVERY_SECONDS_MAX = 60.0
# The names of `Measured` records begin with one of these texts. The kind of the fault follows.
_UPGRADE_SECONDS_MAX: Final = 300.0  # other faults delay the steps of an upgrade
NO_EFFECT, RECOVERED = "without an effect: ", "recovered after ms: "


class Writer(Protocol):
    """Writes through a node until a write is acknowledged."""

    def __call__(self, node: str) -> Awaitable[None]: ...


Fault = Callable[[TargetCluster, Strike], Awaitable[Effect]]
# The function that makes each kind of fault, and the lock that `_inject` takes for it: "node" is
# the lock of the affected node, "upgraded" that of a node of the working tree, and "" is no lock.
_FAULTS: Final[dict[str, tuple[Fault, str]]] = {
    "kill": (process_faults.kill, "node"),
    "kill_node": (process_faults.kill_node, "node"),
    "kill_gateway": (process_faults.kill_gateway, "node"),
    "kill_api": (process_faults.kill_api, "node"),
    "pause": (process_faults.pause, "node"),
    "pause_gateway": (process_faults.pause_gateway, "node"),
    "hang": (silent_faults.hang, "upgraded"),
    "hang_edge": (silent_faults.hang, "upgraded"),
    "block_log": (silent_faults.block_log, "upgraded"),
    "block_audit": (silent_faults.block_audit, "upgraded"),
    "stall_disk": (silent_faults.stall_disk, "upgraded"),
    "slow_disk": (silent_faults.slow_disk, "upgraded"),
    "pause_reader": (silent_faults.pause_reader, "upgraded"),
    "rolling": (process_faults.rolling, ""),
    "lose": (member_faults.lose, "node"),
    "restore": (process_faults.restore, "node"),
    "move": (member_faults.move, ""),
    "join": (member_faults.join, "join"),
    "full_disk": (process_faults.full_disk, "node"),
    "flip": (damage_faults.flip, "node"),
    "clock": (clock_faults.clock, "node"),
    "far_clock": (clock_faults.far_clock, "node"),
    "blackout": (clock_faults.blackout, "blackout"),
    "cut": (network_faults.cut, "cut"),
    "cut_one_way": (network_faults.cut_one_way, "cut"),
    "slow": (network_faults.slow, "slow"),
    "stall": (network_faults.stall, "stall"),
    "reset": (network_faults.reset, ""),
    "voters": (member_faults.voters, "join"),  # a node that soon leaves must not be the only voter
    "backup": (store_commands.backup, "store"),  # its check needs the object store
    "encrypt": (store_commands.encrypt, "node"),
    "count": (namespace_commands.count, ""),
    "quota": (namespace_commands.quota, ""),
    "rename": (namespace_commands.rename, ""),
    "undelete": (namespace_commands.undelete, ""),
    "undo": (namespace_commands.undo, ""),
    "encrypt_edge": (store_commands.encrypt, "node"),
    "kill_edge": (process_faults.kill, "node"),
    "pause_edge": (edge_faults.pause_edge, "node"),
    "cut_site": (edge_faults.cut_site, "cut_site"),
    **dict.fromkeys(LIE_KINDS, (edge_faults.lie, "lie")),
    "kill_store": (bucket_faults.kill_store, "store"),
    "pause_store": (bucket_faults.pause_store, "store"),
    "kill_bucket": (process_faults.kill_bucket, "node"),
    "damage_cache": (bucket_faults.damage_cache, "node"),
    "move_values": (bucket_faults.move_values, "move_values"),
}


# All nodes must answer while members or the leader change. When a node loses its disk, the function
# of the fault records the outage, because it first waits until no other disk is lost. A
# blackout also waits.
_RECORDS_NO_OUTAGE: Final = frozenset({"move", "join", "lose", "restore", "flip", "blackout"})


async def inject_faults(
    target: TargetCluster, plan: Sequence[Strike], write_through: Writer
) -> None:
    """Make all faults of a plan, each at its time, and repair them.

    Return when the affected nodes take writes again, or RECOVERY_SECONDS_MAX after the last repair.
    """
    began = trio.current_time()
    async with trio.open_nursery() as nursery:
        for strike in plan:
            nursery.start_soon(_inject, target, strike, began + strike.at_s, write_through)


async def _inject(target: TargetCluster, strike: Strike, at: float, write_through: Writer) -> None:
    fault, lock = _FAULTS[strike.kind]
    journal = target.journal
    who = strike.nodes[0] if strike.nodes else "the cluster"
    await trio.sleep_until(at)
    async with AsyncExitStack() as stack:
        effect = None
        try:
            if lock in ("node", "upgraded"):
                choose = _lock_node if lock == "node" else _lock_upgraded_node
                who = await choose(target, who, stack)
                strike = strike._replace(nodes=(who,))
            elif lock:
                await stack.enter_async_context(target.locks[lock])
            has_outage = strike.kind not in _RECORDS_NO_OUTAGE
            async with target.outage(strike) if has_outage else nullcontext():
                effect = await fault(target, strike)
        except* (CannotError, KvError, OSError) as errors:
            text = f"the fault {strike.kind} could not be made or repaired: {first_error(errors)}"
            journal.add_stuck(who, text)
        if effect is None:
            return
        if effect.text:
            journal.add_fault(strike.kind, strike.nodes, effect.text)
        else:
            journal.add(Measured(journal.now_ns(), who, NO_EFFECT + strike.kind, 1, 0))
        with trio.move_on_after(RECOVERY_SECONDS_MAX):
            async with trio.open_nursery() as nursery:
                # A partition affects all nodes, but names only those of one side. A fault that
                # names no node also affects all of them.
                is_for_all = strike.kind == "cut" or not strike.nodes
                for name in target.names if is_for_all else strike.nodes:
                    nursery.start_soon(partial(write_through, name))
            recovered_ms = round(1_000 * (trio.current_time() - effect.mending_at))
            journal.add(Measured(journal.now_ns(), who, RECOVERED + strike.kind, recovered_ms, 0))


async def _lock_upgraded_node(target: TargetCluster, name: str, stack: AsyncExitStack) -> str:
    """Like `_lock_node`, but go on to the other nodes of its kind while it runs an old release.

    If none is upgraded in time, an old one is returned, and the fault has no effect.
    """
    others = cycle(target.edges if name in target.edges else target.names)
    deadline = trio.current_time() + _UPGRADE_SECONDS_MAX
    while True:
        async with AsyncExitStack() as locked:
            name = await _lock_node(target, name, locked)
            if not target.cluster.node(name).checkout or trio.current_time() > deadline:
                await stack.enter_async_context(locked.pop_all())
                return name
        name = next(others)
        await trio.sleep(POLL_SECONDS)


async def _lock_node(target: TargetCluster, name: str, stack: AsyncExitStack) -> str:
    """Lock a node until `stack` is closed, and return its name. `name` may be `LEADER`."""
    while True:
        node = (await target.leader())[0] if name == LEADER else name
        async with AsyncExitStack() as locked:
            await locked.enter_async_context(target.locks[node])
            # While this task waited for the lock, another node may have become the leader.
            if name != LEADER or (await target.leader())[0] == node:
                await stack.enter_async_context(locked.pop_all())
                return node
