"""Parts that fall silent: processes, outputs, disks and readers. And the checker for them.

Keeps true: a fault lasts until the part works again, or `kvp2p status` names it and fails. If
neither happens within NOTICE_SECONDS_MAX, the run is stuck. It is also stuck if a node restarts a
process that no fault has stopped for good. Nodes of another release get none of these faults.
"""

import os
import re
import signal
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, suppress
from functools import partial
from typing import Final

import trio

from scripts.programs.cluster.node import Node
from tests.chaos.faults.fault_plan import Strike
from tests.chaos.target_cluster import Effect, TargetCluster
from tests.system.cluster import silent_parts
from tests.system.cluster.rig import in_thread

NOTICE_SECONDS_MAX: Final = 60.0
_FAILING_STATUS: Final = (1, 6)  # 6: other faults stop all writes meanwhile


def status_names(target: TargetCluster, node: Node, words: str) -> bool:
    """Return whether `status` fails, and has a fault of the node with these words."""
    # A member of an earlier release does not pass such faults on.
    members = [each for each in target.cluster.members if each.is_alive() and not each.checkout]
    asked = [node] if node.is_edge else members
    done = node.command("status", KVP2P_URL=",".join(each.url for each in asked))
    faults = [line for line in done.stderr.splitlines() if f"Fault: {node.name}:" in line]
    return done.returncode in _FAILING_STATUS and any(words in line for line in faults)


async def _wait_until_noticed(
    target: TargetCluster, node: Node, what: str, is_noticed: Callable[[], bool]
) -> Effect:
    began = trio.current_time()
    if not await target.until(is_noticed, NOTICE_SECONDS_MAX, poll_s=1.0):
        target.journal.add_stuck(node.name, f"nothing has noticed {what} within a minute")
    now = trio.current_time()
    return Effect(f"{what}, noticed after {now - began:.1f} s", now)


def _processes(node: Node) -> Iterator[tuple[str, int]]:
    for role, found in node.pids().items():
        yield from ((role, pid) for pid in (found if isinstance(found, list) else [found]) if pid)


async def hang(target: TargetCluster, strike: Strike) -> Effect:
    """Stop one process of any role (SIGSTOP). `amount` chooses it."""
    node = target.cluster.node(strike.nodes[0])
    processes = [] if node.checkout else list(_processes(node))
    if not processes:
        return Effect("", trio.current_time())
    role, pid = processes[strike.amount % len(processes)]
    count = sum(other_role == role for other_role, _ in processes)
    target.hung_processes.add(pid)

    def is_noticed() -> bool:
        if role == "supervisor":  # no process can restart it
            return status_names(target, node, "the supervisor of this node has been silent")
        running = [other for other_role, other in _processes(node) if other_role == role]
        is_replaced = pid not in running and len(running) == count
        return is_replaced and pid in _restarted_as_silent(node)

    os.kill(pid, signal.SIGSTOP)
    try:
        return await _wait_until_noticed(target, node, f"the silent {role} {pid}", is_noticed)
    finally:
        if silent_parts.is_alive(pid):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)


async def _block(
    target: TargetCluster,
    strike: Strike,
    fault: Callable[[Node], AbstractContextManager[object]],
    words: str,
) -> Effect:
    node = target.cluster.node(strike.nodes[0])
    if node.checkout:
        return Effect("", trio.current_time())
    blocked = fault(node)
    await in_thread(blocked.__enter__)
    try:
        is_noticed = partial(status_names, target, node, words)
        effect = await _wait_until_noticed(target, node, strike.kind, is_noticed)
        await trio.sleep(strike.hold_s)
    finally:
        blocked.__exit__(None, None, None)
    return effect._replace(mending_at=trio.current_time())


def _blocking(
    fault: Callable[[Node], AbstractContextManager[object]], words: str
) -> Callable[[TargetCluster, Strike], Awaitable[Effect]]:
    return partial(_block, fault=fault, words=words)


block_log = _blocking(silent_parts.blocked_log, "its log has been blocked")
block_audit = _blocking(silent_parts.blocked_audit_file, "cannot write the audit log")
stall_disk = _blocking(silent_parts.hung_disk, "its disk has not finished a write")
slow_disk = _blocking(silent_parts.slow_disk, "its disk is slow")
pause_reader = _blocking(silent_parts.paused_reader, "in one read of the store")


def _restarted_as_silent(node: Node) -> set[int]:
    log = node.log.read_text(errors="replace")
    return set(map(int, re.findall(r"\] child_silent .* pid=(\d+)", log)))


def check_restarts(target: TargetCluster) -> None:
    """Raise an alarm for each process that was restarted as silent, although it did not hang."""
    for node in target.cluster.nodes:
        for pid in _restarted_as_silent(node) - target.hung_processes:
            target.journal.add_stuck(node.name, f"the working process {pid} was restarted")
