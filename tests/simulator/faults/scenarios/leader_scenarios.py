"""Scenarios in which two nodes lead, a handover fails, or a leader starts from an old disk."""

from random import Random

from kvp2p.core.data.operations import Ending, Outcome
from kvp2p.core.ids import DISK_BYTES, DiskId
from tests.simulator.faults.nemesis import Nemesis
from tests.simulator.faults.scenarios.scenario import Control, Steps


def two_epochs(nemesis: Nemesis, random: Random) -> Steps:
    """A cut splits the cluster, and operators force one node to lead in each half. Both epochs
    have the same terms.
    """
    cluster = nemesis.cluster
    old = cluster.leader()
    one, other = [host for host in cluster.hosts[: cluster.plan.voters] if host is not old]
    first, second = random.sample(cluster.hosts[cluster.plan.voters :], 2)
    with Control(nemesis) as control:
        control.connect_only([one, first], [other, second])
        yield (
            lambda: (
                not any(
                    control.are_linked(here, there)
                    for here in (one, first)
                    for there in (other, second)
                )
            )
        )
        are_forced = [control.force_leader(one), control.force_leader(other)]
        yield lambda: all(is_forced() for is_forced in are_forced)
        yield control.wait(1 + 2 * random.random())
        control.connect_only(cluster.hosts)
        yield control.wait(1 + random.random())


def leader_rolled_back(nemesis: Nemesis, random: Random) -> Steps:
    """The leader restarts with an older copy of its disk and a clock that was set back.

    The copy has no mark of a restore, and no peer is reachable. So the node does not know that it
    lacks writes, and leads again.
    """
    leader = nemesis.cluster.leader()
    assert leader is not None, "a voter leads"
    copy = leader.disk.store.copy()
    with Control(nemesis) as control:
        yield control.wait(1 + 2 * random.random())
        yield lambda: nemesis.has_copy_elsewhere(leader)
        nemesis.cluster.crash(leader)
        nemesis.cluster.roll_back(leader, copy)
        leader.clock_offset_ms -= 5_000
        control.connect_only([host for host in nemesis.cluster.hosts if host is not leader])
        leader.start()
        yield control.wait(4 + 3 * random.random())  # the node waits 3 s for peers, then leads


def successor_dies(nemesis: Nemesis, random: Random) -> Steps:
    """The only voter hands over, and its successor dies meanwhile, perhaps with its disk.

    After a refusal, the leader must take writes again while the successor is still down.
    """
    cluster = nemesis.cluster
    leader = cluster.leader()
    assert leader is not None, "a voter leads"
    successor = random.choice([host for host in cluster.hosts if host is not leader])
    outcomes: list[Outcome | None] = []
    with Control(nemesis) as control:
        cluster.move_leader(leader, successor, outcomes.append)
        yield control.wait(8 * random.random() * (cluster.plan.network.delay_ms + 2) / 1_000)
        cluster.crash(successor, random.choice((0.0, 1.0)))
        if random.random() < 0.5 and nemesis.may_lose_disk(successor):
            cluster.before_disk_loss(successor)
            successor.disk.wipe(DiskId(random.randbytes(DISK_BYTES)))
        yield lambda: bool(outcomes)
        if outcomes[0] is not None and outcomes[0].ending is Ending.REFUSED:
            what = "a leader takes writes after a refused handover"
            yield from control.expect(leader, "L", what, 3.0, lambda: leader.serves)
        successor.start()
        yield control.wait(1.0)
