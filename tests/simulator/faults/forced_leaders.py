"""Admin commands: move the leadership, or force a node that is cut off from the leader to lead.

Keeps true: an admin command counts as an effect only if it was acknowledged.
"""

from collections.abc import Callable
from random import Random

from kvp2p.core.data.operations import Ending, Outcome
from tests.simulator.faults.nemesis import Nemesis
from tests.simulator.world.host import Host

_TRIES_MAX = 12


def move_leader(nemesis: Nemesis, random: Random) -> None:
    """Order the leader to hand over to another node, sometimes while that node is in trouble."""
    leader = nemesis.cluster.leader()
    others = [host for host in nemesis.cluster.hosts if host is not leader]
    if leader is None or not leader.is_alive or leader.is_paused or not others:
        return
    successor = random.choice(others)
    voters = {voter.node for ids in nemesis.cluster.voters_of(leader) for voter in ids}
    able = [host for host in others if host.node in voters]
    if 4 * len(able) < len(others):  # otherwise a large cluster would refuse almost every move
        successor = random.choice(able or [successor])
    if successor.is_alive and random.random() < 0.2:
        nemesis.after(0.2 * random.random(), lambda: _kill_for_a_moment(nemesis, successor, random))

    def on_outcome(outcome: Outcome | None) -> None:
        if outcome is not None and outcome.ending is Ending.ACKED:
            nemesis.count_effect("move_leader")

    nemesis.cluster.note(f"move the leadership from {leader.name} to {successor.name}")
    nemesis.cluster.move_leader(leader, successor, on_outcome)


def _kill_for_a_moment(nemesis: Nemesis, host: Host, random: Random) -> None:
    if host.is_alive and not nemesis.is_stopped:
        nemesis.kill(host, random)
        nemesis.after(1.0, lambda: nemesis.restart(host))


def force_leader(nemesis: Nemesis, random: Random) -> None:
    """Cut some nodes off from the leader, and make one of them lead without a majority."""
    _force_cut_off(nemesis, "force_leader", random, 1)


def force_two_leaders(nemesis: Nemesis, random: Random) -> None:
    """Let two operators force different nodes to lead at the same time."""
    _force_cut_off(nemesis, "force_two_leaders", random, 2)


def _force_cut_off(nemesis: Nemesis, kind: str, random: Random, count: int) -> None:
    leader = nemesis.cluster.leader()
    others = [host for host in nemesis.cluster.alive() if host is not leader]
    if leader is None or len(others) < count:
        return
    cut_s = 10 + 5 * random.random()
    group = random.sample(others, random.randint(count, len(others)))
    nemesis.cut_off_for(cut_s, group, random.choice(("", "", "out", "in")))
    later_s = random.choice((0.0, 0.01, 0.5))
    for number, host in enumerate(group[:count]):
        nemesis.after(3 + number * later_s, _force_action(nemesis, kind, host))


def _force_action(nemesis: Nemesis, kind: str, host: Host) -> Callable[[], None]:
    """Return an action that forces a host to lead, and tries again while the host hears its
    leader.
    """
    tries = iter(range(_TRIES_MAX))

    def on_outcome(outcome: Outcome | None) -> None:
        if outcome is not None and outcome.ending is Ending.ACKED:
            nemesis.count_effect(kind)
        elif next(tries, None) is not None:
            nemesis.after(0.5, command)

    def command() -> None:
        if host.is_alive and not nemesis.is_stopped:
            nemesis.cluster.note(f"force {host.name}")
            nemesis.cluster.force_leader(host, on_outcome)

    return command
