"""Changes of the members and of the leader, as operators make them, also after a machine is lost.

Each function makes a planned change, and returns its effect.
"""

from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial

import trio

from kvp2p.core.errors import ConfigError
from scripts.programs.failures import CannotError
from tests.chaos.clients.patient_client import PatientClient
from tests.chaos.faults.fault_plan import Strike
from tests.chaos.target_cluster import Effect, TargetCluster
from tests.system.cluster.rig import in_thread

RETRY_SECONDS_MAX = 60.0  # how long other faults may make a command fail
RETRY_SECONDS = 0.5
USUAL_VOTERS, MANY_VOTERS = 3, 5
_SETTINGS = "/admin/v1/settings"


async def lose(target: TargetCluster, strike: Strike) -> Effect:
    """Kill a node for good, as when its machine burns. Later an operator removes this member, and
    a new and empty node joins in its place.
    """
    (name,) = strike.nodes
    async with target.losing_a_disk(strike):
        await in_thread(target.cluster.kill, name)
        await trio.sleep(strike.hold_s)
        mending_at = trio.current_time()
        await replace_member(target, name, strike.amount)
    return Effect(f"replaced after {strike.hold_s:.1f} s", mending_at)


async def replace_member(target: TargetCluster, name: str, killed_again_ms: int = 0) -> None:
    """Remove a stopped member, and start an empty one with its name."""

    def replace() -> None:
        target.cluster.expel(name)  # in each attempt: one that seems to fail may have joined
        target.cluster.join_again(name)

    await retry(replace)
    target.journal.disks[name] += 1
    await target.start(name, killed_again_ms)


async def move(target: TargetCluster, _: Strike) -> Effect:
    """Let the leader hand over to another voter. Other faults may prevent this."""
    leader, status = await target.leader()
    names = {member["node_id"]: member["name"] for member in status["members"]}
    others = [names[node] for node in status["voters"] if names.get(node, leader) != leader]
    mending_at = trio.current_time()
    if not others:
        return Effect("", mending_at)
    successor = others[status["term"] % len(others)]
    try:
        await in_thread(target.cluster.move_leader, successor)
    except CannotError, ConfigError:
        return Effect("", mending_at)
    return Effect(f"from {leader} to {successor}", mending_at)


async def join(target: TargetCluster, strike: Strike) -> Effect:
    """Add a node to the cluster, and remove it again."""
    name = await retry(partial(target.cluster.control.join, {}))
    await target.start(name)
    await trio.sleep(strike.hold_s)
    mending_at = trio.current_time()
    await retry(partial(target.cluster.remove, name))
    return Effect(f"{name} for {strike.hold_s:.1f} s", mending_at)


async def voters(target: TargetCluster, strike: Strike) -> Effect:
    """Choose one voter, as many as possible, or three by name. Later go back to any three."""
    client = PatientClient(target, strike)
    _, status = await target.leader()
    ids = [member["node_id"] for member in status["members"] if member["name"] in target.names]
    choices: list[object] = [1]
    if len(ids) >= MANY_VOTERS:
        choices += [MANY_VOTERS, client.random.sample(ids, USUAL_VOTERS)]
    chosen = client.random.choice(choices)
    async with AsyncExitStack() as stack:
        # The disk and the clock of an only voter are a majority.
        for lock in ("disk", "far_clock") if chosen == 1 else ():
            await stack.enter_async_context(target.locks[lock])
        # It is refused if a chosen member was lost meanwhile.
        await client.insist("PUT", _SETTINGS, {"voters": chosen}, accepted={"bad_request"})
        await trio.sleep(strike.hold_s)
        _, changed = await target.leader()
        mending_at = trio.current_time()
        await client.insist("PUT", _SETTINGS, {"voters": USUAL_VOTERS})
        await target.wait_for_spare_voter("the change of the voters")
    has_changed = set(changed["voters"]) != set(status["voters"])
    return Effect(f"{len(changed['voters'])} voters" if has_changed else "", mending_at)


async def retry[Result](command: Callable[[], Result]) -> Result:
    """Run a command, and try again if it fails, as an operator would.

    For example, joining needs a leader, and other faults may leave the cluster without one for some
    seconds, or remove the node that was asked. Raises the last error after RETRY_SECONDS_MAX.
    """
    deadline = trio.current_time() + RETRY_SECONDS_MAX
    while True:
        try:
            return await in_thread(command)
        except CannotError, ConfigError:
            if trio.current_time() > deadline:
                raise
        await trio.sleep(RETRY_SECONDS)
