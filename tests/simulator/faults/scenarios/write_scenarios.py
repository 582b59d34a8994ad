"""Scenarios in which writes arrive late, or are lost in a crash."""

from random import Random

from kvp2p.core.state.batches import ApplyBatch
from tests.simulator.faults.nemesis import Nemesis
from tests.simulator.faults.scenarios.scenario import Steps, either, wait
from tests.simulator.faults.scenarios.scenario_plan import VOTERS


def late_entries(nemesis: Nemesis, random: Random) -> Steps:
    """The leader's entries reach a node late. By then, other peers have sent the node the same
    entries and newer ones.
    """
    leader = nemesis.cluster.leader()
    assert leader is not None, "a voter leads"
    for _ in range(4):
        late = random.choice(nemesis.cluster.hosts[VOTERS:])
        cut_s = 1.5 + 3 * random.random()  # short enough that the link does not time out
        nemesis.cut_for(cut_s, [(leader.node, late.node)])
        yield wait(nemesis, cut_s + 0.3)


def crash_during_bulk_write(nemesis: Nemesis, random: Random) -> Steps:
    """The leader crashes again and again while a write of several operations is being synced."""
    leader = nemesis.cluster.leader()
    assert leader is not None, "a voter leads"

    def is_syncing_bulk_write() -> bool:
        batches = [waiting.batch for waiting in leader.disk.waiting]
        return any(
            len(entry.rows) > 1
            for batch in batches
            if isinstance(batch, ApplyBatch)
            for entry in batch.entries
        )

    hits = 0
    while hits < 5:
        # A planted bug may hide the sync. Then crash anyway, but do not count that crash.
        yield either(is_syncing_bulk_write, wait(nemesis, 5.0))
        hits += is_syncing_bulk_write()
        nemesis.cluster.crash(leader)
        yield wait(nemesis, 0.2)
        leader.start()
        yield wait(nemesis, 0.5 + random.random())
