"""Flips one bit of a key or a value in the store of a running member.

Keeps true: a damaged disk counts as a lost one, so only one disk at a time is damaged. The journal
gets an alarm unless the member repairs itself. Only damage to its own state may stop it instead,
with the advice to replace it. The checkers of the history judge what clients read meanwhile.
"""

import random
from functools import partial
from typing import Final

import trio

from kvp2p.core.errors import StoreError
from kvp2p.runtime.config import STORE_DIRECTORY
from kvp2p.store.tables.layout import META, ROWS, TABLE_NAMES
from scripts.programs.cluster.bit_flips import Flip, flip_random_bit
from scripts.programs.cluster.node import Node
from scripts.programs.failures import CannotError
from tests.chaos.faults.fault_plan import Strike
from tests.chaos.faults.member_faults import replace_member, retry
from tests.chaos.target_cluster import READY_SECONDS, Effect, TargetCluster
from tests.simulator.verdicts import Verdict
from tests.system.cluster.rig import in_thread

_ADVICE: Final = b"replace this node"


async def flip(target: TargetCluster, strike: Strike) -> Effect:
    """Flip a bit, let clients meet the damage, and then run `kvp2p scrub` until it finds none."""
    (name,) = strike.nodes
    node = target.cluster.node(name)

    def is_sound_or_stopped() -> bool:
        scrub = ("scrub", "--dir", node.directory, "--mib-per-second", "0")
        return not node.is_alive() or node.command(*scrub).returncode == 0

    async with target.losing_a_disk(strike):
        log_from = node.log.stat().st_size
        flipped = await retry(partial(_flip_at, node, random.Random(strike.at_s)))
        await trio.sleep(strike.hold_s)
        mending_at = trio.current_time()
        if not await target.until(is_sound_or_stopped, 2 * READY_SECONDS):
            target.journal.add_alarm(name, "I12", f"it has not repaired {flipped}", Verdict.STUCK)
        elif node.is_alive():
            return Effect(f"{flipped}; repaired", mending_at)
        elif flipped.table != META or _ADVICE not in node.log.read_bytes()[log_from:].lower():
            target.journal.add_alarm(name, "I12", f"it has ended after {flipped}; see its log")
        await in_thread(target.cluster.kill, node)
        await replace_member(target, name)
    return Effect(f"{flipped}; replaced", mending_at)


def _flip_at(node: Node, draw: random.Random) -> Flip:
    """Flip a bit in any table, but most often in the rows, which clients read."""
    try:
        tables = draw.choice((TABLE_NAMES, TABLE_NAMES, (ROWS,)))
        return flip_random_bit(node.directory / STORE_DIRECTORY, draw, tables)
    except StoreError as error:  # another thread has opened the store for reading
        raise CannotError(str(error)) from error
