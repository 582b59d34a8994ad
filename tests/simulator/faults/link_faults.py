"""Faults of links, except cuts: slow links, broken links and lost messages.

Keeps true: a fault is counted only if it had an effect, for example if a message was lost or late.
"""

from random import Random

from tests.simulator.faults.nemesis import Nemesis
from tests.simulator.faults.network_partitions import random_link
from tests.simulator.world.network_links import Datagrams


def slow(nemesis: Nemesis, random: Random) -> None:
    """Slow a link down, in one direction or both. Each message takes 5, 50 or 400 ms longer, and
    the next message of its lane waits for it. So a lane may pass only a few messages per second.
    """
    pair = random_link(nemesis, random)
    if pair is None:
        return
    network = nemesis.cluster.network
    before = network.counts["slowed"]
    directions = random.choice(([pair], [pair[::-1]], [pair, pair[::-1]]))
    network.slow(directions, random.choice((5.0, 50.0, 400.0)))
    nemesis.cluster.note("a link becomes slow")

    def repair() -> None:
        network.slow(directions, 0.0)
        if network.counts["slowed"] > before:
            nemesis.count_effect("slow")

    nemesis.repair_after(1 + 8 * random.random(), repair)


def reset(nemesis: Nemesis, random: Random) -> None:
    """Break a link. Messages on their way may be lost."""
    pair = random_link(nemesis, random)
    if pair is not None and nemesis.cluster.network.reset(*pair):
        nemesis.count_effect("reset")


def drop(nemesis: Nemesis, random: Random) -> None:
    """Drop some messages, as if queues were full."""
    network = nemesis.cluster.network

    def count() -> int:
        # Count only the messages that this fault dropped, not those dropped because a queue was
        # really full.
        return network.counts["dropped"] - network.counts["overflowed"]

    before = count()
    network.drop_chance = random.choice((0.02, 0.2, 0.7))

    def repair() -> None:
        network.drop_chance = network.profile.drop_chance
        if count() > before:
            nemesis.count_effect("drop")

    nemesis.repair_after(0.5 + 2 * random.random(), repair)


def datagrams(nemesis: Nemesis, random: Random) -> None:
    """Treat messages as datagrams: some are lost, some arrive twice, some out of order."""
    network = nemesis.cluster.network
    before = network.counts["strayed"]
    lost, doubled, strayed = random.choice(
        ((0.3, 0.0, 0.0), (0.0, 0.3, 0.3), (0.1, 0.1, 0.3), (0.01, 0.05, 0.05))
    )
    network.datagrams = Datagrams(lost=lost, doubled=doubled, strayed=strayed)

    def repair() -> None:
        network.datagrams = None
        if network.counts["strayed"] > before:
            nemesis.count_effect("datagrams")

    nemesis.repair_after(random.choice((1.0, 5.0, 20.0)) * (0.5 + random.random()), repair)
