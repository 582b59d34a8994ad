"""Network partitions: cuts between nodes.

Decides: which nodes are cut off from which, in which directions, and for how long.
Keeps true: a cut counts as an effect only if it cuts a link that is up.
Source: `swizzle` is a fault of FoundationDB's simulator, `bridge` one of Jepsen.
"""

from collections.abc import Callable
from itertools import pairwise
from random import Random

from tests.simulator.faults.nemesis import Nemesis
from tests.simulator.world.host import Host
from tests.simulator.world.network_links import Direction, Pair


def cut(nemesis: Nemesis, random: Random) -> None:
    """Cut a random group of nodes off from the others."""
    _cut_off(nemesis, "cut", random, _some_hosts(nemesis, random))


def one_way_cut(nemesis: Nemesis, random: Random) -> None:
    """Cut a random group of nodes off in one direction: it can only receive, or only send."""
    group = _some_hosts(nemesis, random)
    _cut_off(nemesis, "one_way_cut", random, group, random.choice(("out", "in")))


def isolate(nemesis: Nemesis, random: Random) -> None:
    """Cut one node off from all others; in half of the cases the leader."""
    leader = nemesis.cluster.leader()
    victim = (
        leader
        if leader is not None and random.random() < 0.5
        else random.choice(nemesis.cluster.hosts)
    )
    _cut_off(nemesis, "isolate", random, [victim])


def bridge(nemesis: Nemesis, random: Random) -> None:
    """Cut all links between two halves of the cluster. Only one node can still reach both."""
    middle, *others = random.sample(nemesis.cluster.hosts, len(nemesis.cluster.hosts))
    half = len(others) // 2
    pairs = [(sender.node, receiver.node) for sender in others[:half] for receiver in others[half:]]
    directions = pairs + [(receiver, sender) for sender, receiver in pairs]
    if any(pair in directions for pair in nemesis.cluster.network.links_up()):
        nemesis.count_effect("bridge")
        nemesis.cluster.note(f"only {middle.name} connects both halves")
        nemesis.cut_for(_seconds(random), directions)


def chain(nemesis: Nemesis, random: Random) -> None:
    """For a long time, let up to three members reach the leader only through a chain of peers."""
    hosts = nemesis.cluster.hosts
    leader = nemesis.cluster.leader()
    others = [host for host in hosts if host is not leader]
    row = [host.node for host in random.sample(others, random.randint(2, min(4, len(others))))]
    kept = {*pairwise(row), *pairwise(row[::-1])}
    pairs = [(sender, host.node) for sender in row[1:] for host in hosts if host.node != sender]
    both_ways = dict.fromkeys(pairs + [(receiver, sender) for sender, receiver in pairs])
    directions = [direction for direction in both_ways if direction not in kept]
    if any(pair in directions for pair in nemesis.cluster.network.links_up()):
        nemesis.count_effect("chain")
        nemesis.cluster.note(f"a chain of {len(row)} nodes begins")
        nemesis.cut_for(7 + 7 * random.random(), directions)


def flap(nemesis: Nemesis, random: Random) -> None:
    """Cut and heal one link many times."""
    pair = random_link(nemesis, random)
    if pair is None:
        return
    nemesis.count_effect("flap")
    nemesis.cluster.note("a link begins to flap")
    every_s = random.choice((0.05, 0.3, 1.5))
    for turn in range(random.randint(3, 12)):
        nemesis.after(2 * turn * every_s, _cutter(nemesis, every_s, [pair, pair[::-1]]))


def swizzle(nemesis: Nemesis, random: Random) -> None:
    """Isolate some nodes one after the other, and heal them in another order."""
    group = _some_hosts(nemesis, random)
    if next(nemesis.cluster.network.links_up(), None) is None:
        return
    nemesis.count_effect("swizzle")
    step_s = random.choice((0.1, 0.7, 2.0))
    heals = random.sample(range(len(group)), len(group))
    for index, (host, heal) in enumerate(zip(group, heals, strict=True)):
        directions = [
            direction
            for other in nemesis.cluster.hosts
            if other is not host
            for direction in ((host.node, other.node), (other.node, host.node))
        ]
        lasts_s = (len(group) - index + heal + 1) * step_s
        nemesis.after(index * step_s, _cutter(nemesis, lasts_s, directions))


def random_link(nemesis: Nemesis, random: Random) -> Pair | None:
    """Return the two nodes of a random link, or None if no link is up."""
    pairs = sorted(nemesis.cluster.network.links_up())
    return random.choice(pairs) if pairs else None


def _seconds(random: Random) -> float:
    """Choose at random how long a cut lasts.

    During a long cut the links time out. After a short cut they continue, and the bytes that were
    held back arrive late.
    """
    return random.choice((0.5, 2.0, 8.0)) * (0.5 + random.random())


def _some_hosts(nemesis: Nemesis, random: Random) -> list[Host]:
    hosts = nemesis.cluster.hosts
    return random.sample(hosts, random.randint(1, len(hosts) - 1))


def _cut_off(
    nemesis: Nemesis, kind: str, random: Random, group: list[Host], one_way: str = ""
) -> None:
    is_inside = {host.node: host in group for host in nemesis.cluster.hosts}
    links = nemesis.cluster.network.links_up()
    if any(is_inside[sender] != is_inside[receiver] for sender, receiver in links):
        nemesis.count_effect(kind)
        nemesis.cut_off_for(_seconds(random), group, one_way)


def _cutter(nemesis: Nemesis, seconds: float, directions: list[Direction]) -> Callable[[], None]:
    def cut_now() -> None:
        if not nemesis.is_stopped:
            nemesis.cut_for(seconds, directions)

    return cut_now
