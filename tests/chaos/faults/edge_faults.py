"""Faults of a site of edges. Each function makes a planned fault, and returns its effect.

Keeps true: a liar has joined the site like any edge. It is removed from the cluster only after the
honest edges have shown that it cannot hold them back.
"""

from __future__ import annotations

import signal
import subprocess
import sys
from functools import partial

import trio

from scripts.programs.cluster.data_directories import join_edge
from scripts.programs.cluster.members import remove_node
from scripts.programs.cluster.proxy_process import ensure_proxy
from scripts.programs.cluster.signals import signal_node
from scripts.programs.cluster.state_file import CannotError
from tests.chaos.faults.fault_plan import Strike
from tests.chaos.faults.member_faults import retry
from tests.chaos.faults.network_faults import hold
from tests.chaos.target_cluster import (
    PATTERNS,
    POLL_SECONDS,
    SITE,
    Effect,
    TargetCluster,
    in_thread,
)

# Both are long, because other faults strike meanwhile.
_FIRST_LIE_SECONDS = 45.0
_CATCH_UP_SECONDS = 60.0


async def pause_edge(target: TargetCluster, strike: Strike) -> Effect:
    """Stop all processes of an edge (SIGSTOP) for a while."""
    node = target.node(*strike.nodes)
    try:
        await in_thread(signal_node, node, signal.SIGSTOP)
        await trio.sleep(strike.hold_s)
        is_felt = node.is_stopped()
    finally:
        mending_at = trio.current_time()
        with trio.CancelScope(shield=True):
            await in_thread(signal_node, node, signal.SIGCONT)
    return Effect(f"for {strike.hold_s:.1f} s" if is_felt else "", mending_at)


async def cut_site(target: TargetCluster, strike: Strike) -> Effect:
    """Cut all links between the edges and the members."""
    pairs = [(edge, member) for edge in strike.nodes for member in target.names]
    both_ways = [*pairs, *((member, edge) for edge, member in pairs)]
    return await hold(target, strike, both_ways, {"cut": True})


async def lie(target: TargetCluster, strike: Strike) -> Effect:
    """Let a lying relay join the site. The kind of the fault is the name of its lie."""
    name = await retry(partial(join_edge, target.directory, PATTERNS, SITE, is_writable=True))
    await in_thread(ensure_proxy, target.directory)
    program = (sys.executable, "-P", "-m", "tests.chaos.faults.lying_relay")
    with (target.directory / f"{name}.log").open("wb") as log:
        liar = await trio.lowlevel.open_process(
            [*program, strike.kind],
            cwd=target.node(name).data_dir,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=log,
        )
    assert liar.stdin is not None
    assert liar.stdout is not None
    has_lied = False
    async with liar.stdin, liar.stdout:
        try:
            with trio.move_on_after(_FIRST_LIE_SECONDS):
                has_lied = bool(await liar.stdout.receive_some())
            if has_lied:
                await trio.sleep(strike.hold_s)
                await _check_that_edges_go_on(target, strike)
            has_ended = liar.poll() is not None
        finally:
            liar.kill()
            with trio.CancelScope(shield=True):
                await liar.wait()
    mending_at = trio.current_time()
    await in_thread(remove_node, target.directory, name)
    if has_ended:
        raise CannotError(f"the liar has ended; see {log.name}")
    return Effect(f"by {name} for {strike.hold_s:.1f} s" if has_lied else "", mending_at)


async def _check_that_edges_go_on(target: TargetCluster, strike: Strike) -> None:
    """Raise an alarm unless each edge reaches the position that the leader has now."""
    _, leader = await target.leader()
    behind = list(strike.nodes)
    with trio.move_on_after(_CATCH_UP_SECONDS):
        while behind:
            if (await target.status(behind[0])).get("position", "") >= leader["position"]:
                del behind[0]
            await trio.sleep(POLL_SECONDS)
        return
    text = f"it lacks writes of {_CATCH_UP_SECONDS:.0f} s ago, beside the liar `{strike.kind}`"
    target.journal.add_stuck(behind[0], text)
