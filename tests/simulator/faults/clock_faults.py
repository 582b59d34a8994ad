"""Faults of clocks that involve the whole cluster: a power cut, and a wrong time server.

Decides: which clocks are wrong, and when the machines return.
Keeps true: after a majority of the clocks was ahead, the operator does what `time.md` says.
"""

from functools import partial
from random import Random
from typing import Final

from tests.simulator.faults.nemesis import Nemesis
from tests.simulator.world.host import Host

# More than each lifetime and each `leader_skew_ms_max` of a run. The difference of the two is below
# UNMARKED_PURGE_AFTER_MS.
AHEAD_MS: Final = 9_000_000
BEHIND_MS: Final = -3_000_000


def boot_with_wrong_clock(nemesis: Nemesis, random: Random) -> None:
    """Cut the power of all machines. One returns with a wrong clock, and one may return late."""
    leader = nemesis.cluster.running_leader()
    if leader is None:
        return
    nemesis.count_effect("boot_with_wrong_clock")
    stopped = _stop_all(nemesis, random)
    # The leader often has the longest log, so it wins again in spite of its clock.
    victim = leader if random.random() < 0.7 else random.choice(stopped)
    late = random.choice(stopped)
    _set_clocks(nemesis, [victim], random.choice((AHEAD_MS, AHEAD_MS, BEHIND_MS)))
    for host in stopped:
        down_s = 8.0 if host is late and host is not victim else random.random()
        nemesis.after(down_s, partial(nemesis.restart, host))
    nemesis.repair_after(6 + 6 * random.random(), lambda: _set_clocks(nemesis, [victim], 0))


def most_clocks_ahead(nemesis: Nemesis, random: Random) -> None:
    """Set most clocks ahead. Later correct all clocks, stop all nodes, and start them."""
    hosts = nemesis.cluster.hosts
    count = random.choice((len(hosts) // 2 + 1, len(hosts)))
    nemesis.count_effect("most_clocks_ahead")
    _set_clocks(nemesis, random.sample(hosts, count), AHEAD_MS)

    def cure() -> None:
        _set_clocks(nemesis, hosts, 0)
        for host in _stop_all(nemesis, random):
            nemesis.after(random.random(), partial(nemesis.restart, host))

    nemesis.repair_after(2 + 6 * random.random(), cure)


def _set_clocks(nemesis: Nemesis, hosts: list[Host], offset_ms: int) -> None:
    for host in hosts:
        nemesis.cluster.note(f"{host.name}'s clock: {host.clock_offset_ms} -> {offset_ms} ms off")
        host.clock_offset_ms = offset_ms


def _stop_all(nemesis: Nemesis, random: Random) -> list[Host]:
    running = nemesis.cluster.alive()
    for host in running:
        nemesis.kill(host, random)
    return running
