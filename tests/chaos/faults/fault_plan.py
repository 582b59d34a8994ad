"""Draws the faults of a run from a seed: which fault strikes which nodes, and when.

Keeps true: each kind of fault has its own random generator, so leaving out one kind does not change
the others.
In and out: the names of the nodes, a duration and a seed in; faults, ordered by their time, out.
The plan does not know which node will lead, so it may name `LEADER` instead of a node.
"""

import random
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

LEADER: Final = "the leader"  # the node that leads when the fault begins

# A function that chooses the nodes for the n-th fault of a kind.
Choice = Callable[[random.Random, Sequence[str], int], tuple[str, ...]]


class Strike(NamedTuple):
    """A planned fault: it begins `at_s` seconds after the start of the run, and lasts `hold_s`.

    Some kinds of faults use `amount`, a number of milliseconds: the delay of a slow link, the
    offset of a wrong clock, or the time from a restart to a second kill. For a hang, it chooses the
    process.
    """

    at_s: float
    kind: str
    nodes: tuple[str, ...]
    hold_s: float
    amount: int


class Kind(NamedTuple):
    """A kind of fault, or of command. It strikes every `every_s` seconds on average.

    `hold_s` and `amount` are ranges: (least, greatest). Each `Strike` gets a random value from each
    range.
    """

    every_s: float
    hold_s: tuple[float, float]
    nodes: Choice
    amount: tuple[int, int] = (0, 0)


def any_node(randomness: random.Random, names: Sequence[str], _: int) -> tuple[str, ...]:
    return (randomness.choice(names),)


def leader_or_any(randomness: random.Random, names: Sequence[str], number: int) -> tuple[str, ...]:
    """Choose the leader for the first fault and every second one after it, and any node for the
    others. `number` counts from 0.
    """
    return (randomness.choice(names) if number % 2 else LEADER,)


def one_side(randomness: random.Random, names: Sequence[str], _: int) -> tuple[str, ...]:
    """Choose the nodes on the smaller side of a partition."""
    return tuple(sorted(randomness.sample(names, randomness.randint(1, len(names) // 2))))


def leader(_: random.Random, __: Sequence[str], ___: int) -> tuple[str, ...]:
    return (LEADER,)


def no_node(_: random.Random, __: Sequence[str], ___: int) -> tuple[str, ...]:
    return ()


def _pair(randomness: random.Random, names: Sequence[str], _: int) -> tuple[str, ...]:
    return tuple(randomness.sample(names, 2))


def _all_nodes(randomness: random.Random, names: Sequence[str], _: int) -> tuple[str, ...]:
    return tuple(randomness.sample(names, len(names)))


# Durations in seconds that are longer than every timeout: clients give up after 8 s
# (client_sessions.py), links after 5 s of silence, and writes after 5 s.
_LONGER_THAN_ANY_TIMEOUT = (9.0, 13.0)
AROUND_LINK_TIMEOUT = (2.0, 9.0)  # links end only when the fault lasts longer than 5 s
_MINUTE_MS: Final = 60_000
_DAY_MS: Final = 24 * 60 * _MINUTE_MS  # certificates allow clocks to differ by three days
# How many ms after its restart a node is killed once more. At that time it is still starting, or
# fetching what it missed. A negative number means no second kill, so about half of the nodes are
# killed only once.
_KILLED_AGAIN_MS = (-2_500, 2_500)

# The last partition ends this many seconds after the load. A write waits for 5 s at most, so the
# last writes at the nodes that are cut off end before the partition does.
_AFTER_LOAD_SECONDS: Final = 6.0

_ANY_PROCESS = (0, 839)  # a range that each number of processes up to 8 divides

# Each lasts until it is noticed, and then for `hold_s` more. See silent_faults.py.
SILENT_KINDS: Final[dict[str, Kind]] = {
    "hang": Kind(50, (0.0, 0.0), leader_or_any, _ANY_PROCESS),
    "block_log": Kind(100, (0.0, 8.0), any_node),
    "block_audit": Kind(150, (0.0, 2.0), any_node),
    "stall_disk": Kind(100, (0.0, 5.0), leader_or_any),
    "slow_disk": Kind(150, (0.0, 5.0), leader_or_any),
    "pause_reader": Kind(150, (0.0, 0.0), any_node),
}
KINDS: Final[dict[str, Kind]] = {
    **SILENT_KINDS,
    "kill": Kind(30, (0.2, 3.0), leader_or_any, _KILLED_AGAIN_MS),
    "kill_node": Kind(45, (0.0, 0.0), any_node),
    "kill_gateway": Kind(45, (0.0, 0.0), any_node),
    "kill_api": Kind(45, (0.0, 0.0), any_node),
    "pause": Kind(45, _LONGER_THAN_ANY_TIMEOUT, any_node),
    "pause_gateway": Kind(45, _LONGER_THAN_ANY_TIMEOUT, any_node),
    "rolling": Kind(100, (0.0, 0.5), _all_nodes),
    "lose": Kind(60, (0.0, 5.0), leader_or_any, _KILLED_AGAIN_MS),
    "restore": Kind(75, (3.0, 25.0), leader_or_any, _KILLED_AGAIN_MS),
    "move": Kind(45, (0.0, 0.0), no_node),
    "join": Kind(75, (0.0, 5.0), no_node),
    "full_disk": Kind(50, (2.0, 6.0), any_node),
    "flip": Kind(60, (0.0, 8.0), leader_or_any),
    "clock": Kind(45, (2.0, 12.0), any_node, (-10 * _MINUTE_MS, 10 * _MINUTE_MS)),
    "far_clock": Kind(75, (2.0, 12.0), leader_or_any, (-2 * _DAY_MS, 2 * _DAY_MS)),
    "blackout": Kind(150, (1.0, 4.0), _all_nodes, (_DAY_MS, 2 * _DAY_MS)),
    "cut": Kind(40, AROUND_LINK_TIMEOUT, one_side),
    "cut_one_way": Kind(40, AROUND_LINK_TIMEOUT, _pair),
    "slow": Kind(40, (3.0, 12.0), _pair, (150, 600)),
    "stall": Kind(40, AROUND_LINK_TIMEOUT, _pair),
    "reset": Kind(40, (0.0, 0.0), _pair),
    "voters": Kind(75, (3.0, 15.0), no_node),
    "backup": Kind(50, (0.0, 0.0), any_node),
    "encrypt": Kind(75, (0.0, 0.0), any_node),
    "count": Kind(40, (10.0, 30.0), no_node),
    "quota": Kind(60, (10.0, 30.0), no_node),
    "rename": Kind(40, (10.0, 30.0), no_node),
    "undelete": Kind(40, (0.0, 15.0), no_node),
    "undo": Kind(50, (0.0, 8.0), no_node),
}

CLOCK_KINDS: Final = ("clock", "far_clock", "blackout")
SHIM_KINDS: Final = ("block_log", "stall_disk", "slow_disk")  # they need tests/store/disk_shim.c
STORE_KINDS: Final = ("kill_store", "pause_store")  # without them, the bucket is a directory
LIE_KINDS: Final = ("forge", "replay", "withhold", "flood")  # see lying_relay.py
# These kinds choose their nodes from the edges.
EDGE_KINDS: Final[dict[str, Kind]] = {
    "kill_edge": Kind(30, (0.2, 10.0), any_node, _KILLED_AGAIN_MS),
    "pause_edge": Kind(45, _LONGER_THAN_ANY_TIMEOUT, any_node),
    "hang_edge": Kind(75, (0.0, 0.0), any_node, _ANY_PROCESS),
    "encrypt_edge": Kind(120, (0.0, 0.0), any_node),
    "cut_site": Kind(60, (2.0, 25.0), _all_nodes),  # an edge gives up a member after 20 s
    **dict.fromkeys(LIE_KINDS, Kind(120, (3.0, 10.0), _all_nodes)),
}
# These kinds need a run with a bucket. A node waits 10 s for a paused object store.
BUCKET_KINDS: Final[dict[str, Kind]] = {
    "kill_store": Kind(75, (0.0, 5.0), no_node),
    "pause_store": Kind(60, (2.0, 13.0), no_node),
    "kill_bucket": Kind(20, (0.0, 0.0), leader_or_any),
    "damage_cache": Kind(10, (0.0, 0.0), any_node),
    "move_values": Kind(40, (0.0, 3.0), no_node),
}
ALL_KINDS: Final = KINDS | EDGE_KINDS | BUCKET_KINDS


def plan(
    names: Sequence[str],
    seconds: float,
    seed: int,
    kinds: Mapping[str, Kind],
    count_min: int,
    *,
    edges: Sequence[str] = (),
) -> list[Strike]:
    """Draw the faults of a run, at least `count_min` of each kind.

    For each kind, the time is divided into as many equal spans as there are faults. Each span has
    one fault, at a random moment.
    """
    strikes = []
    for name, kind in kinds.items():
        randomness = random.Random(f"{seed}/{name}")
        count = max(count_min, round(seconds / kind.every_s))
        for index in range(count):
            at_s = seconds * (index + randomness.random()) / count
            strikes.append(
                Strike(
                    at_s,
                    name,
                    kind.nodes(randomness, edges if name in EDGE_KINDS else names, index),
                    randomness.uniform(*kind.hold_s),
                    randomness.randint(*kind.amount),
                )
            )
    return sorted(strikes)


def last_partition(names: Sequence[str], seconds: float, seed: int) -> Strike:
    """Draw a partition that begins near the end of a load, and ends after the last write.

    So the nodes must become equal without the help of new writes.
    """
    randomness = random.Random(f"{seed}/last partition")
    at_s = max(1.0, seconds - randomness.uniform(3.0, 8.0))
    hold_s = seconds + _AFTER_LOAD_SECONDS - at_s
    return Strike(at_s, "cut", one_side(randomness, names, 0), hold_s, 0)
