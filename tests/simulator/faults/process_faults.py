"""Faults of processes and machines: crashes, pauses, new and replaced nodes, and wrong clocks.

Decides: which node is struck, and for how long.
Keeps true: most crashes happen while a batch is on its way to the disk, because only such a crash
shows that a node has acknowledged a write too early.
"""

from random import Random

from tests.simulator.faults.nemesis import Nemesis
from tests.simulator.world.host import Host


def crash_replica(nemesis: Nemesis, random: Random) -> None:
    """Kill a follower."""
    leader = nemesis.cluster.leader()
    _crash_one(
        nemesis,
        "crash_replica",
        random,
        [host for host in nemesis.cluster.alive() if host is not leader],
    )


def crash_leader(nemesis: Nemesis, random: Random) -> None:
    """Kill the leader."""
    leader = nemesis.cluster.leader()
    _crash_one(
        nemesis, "crash_leader", random, [leader] if leader is not None and leader.is_alive else []
    )


def _crash_one(nemesis: Nemesis, kind: str, random: Random, victims: list[Host]) -> None:
    if not victims:
        return
    victim = random.choice(victims)
    down_s = random.choice((0.1, 1.0, 3.0, 8.0)) * (0.5 + random.random())

    def strike() -> None:
        if victim.is_alive and victim not in nemesis.kept_down and not nemesis.is_stopped:
            nemesis.count_effect(kind)
            nemesis.kill(victim, random)
            # A machine that has just started may not have the correct time yet.
            if victim.clock_offset_ms >= 0:
                victim.clock_offset_ms -= random.choice((0, 1_000, 10_000))
            nemesis.after(down_s, lambda: nemesis.restart(victim))

    if random.random() < 0.3:
        strike()
        return
    # If the node acknowledges a write too early, a peer may still have the write, which hides the
    # mistake. So sometimes cut the node off first.
    if random.random() < 0.5:
        nemesis.cut_off_for(0.5 + random.random(), [victim], random.choice(("", "out")))
    sync_share = 1.5 * random.random()
    victim.disk.on_next_submit = lambda: nemesis.after(
        sync_share * victim.disk.sync_ms / 1_000, strike
    )


def pause(nemesis: Nemesis, random: Random) -> None:
    """Pause a process. During a long pause its links time out; they survive a short pause."""
    cluster = nemesis.cluster
    leader = cluster.leader()
    victim = (
        leader if leader is not None and random.random() < 0.4 else random.choice(cluster.hosts)
    )
    if not victim.is_alive or victim.is_paused:
        return
    nemesis.count_effect("pause")
    life = victim.life

    def lose_links() -> None:
        if victim.is_paused and victim.life == life:
            cluster.network.host_silent(victim)

    nemesis.after(cluster.plan.network.timeout_ms / 1_000, lose_links)
    nemesis.pause_for(random.choice((0.2, 2.0, 9.0)) * (0.5 + random.random()), victim)


def join(nemesis: Nemesis, _: Random) -> None:
    """Start a node for the first time, so that it joins the cluster."""
    for host in nemesis.cluster.hosts:
        if host.life == 0:
            nemesis.count_effect("join")
            host.start()
            return


def replace_node(nemesis: Nemesis, random: Random) -> None:
    """Lose a machine for good. A new node starts in its place, with an empty disk and another
    identity, and an operator removes the lost member.
    """
    victim = random.choice(nemesis.cluster.hosts)
    is_only = nemesis.cluster.is_only_voter(victim)
    if is_only or not victim.is_alive or nemesis.kept_down or not nemesis.may_lose_disk(victim):
        return
    nemesis.count_effect("replace_node")
    nemesis.kill(victim, random)
    nemesis.kept_down.append(victim)

    def come() -> None:
        nemesis.cluster.replace(victim).start()
        nemesis.kept_down.remove(victim)
        nemesis.cluster.remove_member(victim)

    nemesis.repair_after(0.5 + 5 * random.random(), come)


def clock(nemesis: Nemesis, random: Random) -> None:
    """Set a node's wall clock forward or back."""
    host = random.choice(nemesis.cluster.hosts)
    offset_ms = int(random.choice((1, 50, 3_000, 3_600_000)) * (2 * random.random() - 1))
    nemesis.cluster.note(f"{host.name}'s clock: {host.clock_offset_ms} -> {offset_ms} ms off")
    if host.clock_offset_ms != offset_ms:
        nemesis.count_effect("clock")
    host.clock_offset_ms = offset_ms
