"""Faults of a site of edges. Each function makes a planned fault, and returns its effect.

Keeps true: a liar has joined the site like any edge. It is removed from the cluster only after the
honest edges have shown that it cannot hold them back.
"""

import signal
from functools import partial

import trio

from scripts.programs.failures import CannotError
from tests.chaos.faults import lying_relay
from tests.chaos.faults.fault_plan import Strike
from tests.chaos.faults.member_faults import retry
from tests.chaos.faults.network_faults import between, hold
from tests.chaos.target_cluster import PATTERNS, POLL_SECONDS, SITE, Effect, TargetCluster, changed
from tests.system.cluster.rig import in_thread

# Both are long, because other faults strike meanwhile.
_FIRST_LIE_SECONDS = 45.0
_CATCH_UP_SECONDS = 60.0


async def pause_edge(target: TargetCluster, strike: Strike) -> Effect:
    """Stop all processes of an edge (SIGSTOP) for a while."""
    node = target.cluster.node(*strike.nodes)
    async with changed(node.signal, to=signal.SIGSTOP, back=signal.SIGCONT):
        await trio.sleep(strike.hold_s)
        is_felt, mending_at = node.record.supervisor.is_paused(), trio.current_time()
    return Effect(f"for {strike.hold_s:.1f} s" if is_felt else "", mending_at)


async def cut_site(target: TargetCluster, strike: Strike) -> Effect:
    """Cut all links between the edges and the members."""
    return await hold(target, strike, between(strike.nodes, target.names), cut=True)


async def lie(target: TargetCluster, strike: Strike) -> Effect:
    """Let a lying relay join the site. The kind of the fault is the name of its lie."""
    cluster = target.cluster
    name = await retry(partial(cluster.control.join, {}, rights={"write": PATTERNS}, site=SITE))
    liar = cluster.node(name)
    try:
        await in_thread(liar.launch, program=(lying_relay.__name__, strike.kind))
        has_lied = await target.until(
            lambda: lying_relay.HAS_LIED in liar.log.read_text(), _FIRST_LIE_SECONDS
        )
        if has_lied:
            await trio.sleep(strike.hold_s)
            # An upgrade cuts an edge off from all honest nodes, also for a minute.
            async with target.locks["switch_edge"]:
                await _check_that_edges_go_on(target, strike)
        has_ended = not liar.is_alive()
    finally:
        with trio.CancelScope(shield=True):
            await in_thread(cluster.kill, liar)
    mending_at = trio.current_time()
    log = liar.log.rename(cluster.directory / f"{name}.log")
    await retry(partial(cluster.remove, liar))
    if has_ended:
        raise CannotError(f"the liar has ended; see {log}")
    return Effect(f"by {name} for {strike.hold_s:.1f} s" if has_lied else "", mending_at)


async def _check_that_edges_go_on(target: TargetCluster, strike: Strike) -> None:
    """Raise an alarm unless each edge reaches the position that the leader has now."""
    _, leader = await target.leader()
    behind = list(strike.nodes)
    with trio.move_on_after(_CATCH_UP_SECONDS):
        while behind:
            for name in behind.copy():
                if (await target.status(name)).get("position", "") >= leader["position"]:
                    behind.remove(name)
            await trio.sleep(POLL_SECONDS)
        return
    text = f"it lacks writes of {_CATCH_UP_SECONDS:.0f} s ago, beside the liar `{strike.kind}`"
    target.journal.add_stuck(", ".join(behind), text)
