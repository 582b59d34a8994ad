"""The presets of `scripts/chaos`. Each preset is a run that answers one question."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from scripts.programs.chaos.fault_plan import (
    BUCKET_KINDS,
    EDGE_KINDS,
    KINDS,
    Kind,
    leader,
    leader_or_any,
    no_node,
    one_side,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Preset:
    """What a run does. `question` is for the help text.

    With `writes_per_s`, clients offer a steady load of writes, and the run also judges how many of
    them are acknowledged. Without it, sessions of clients write, read and list at their own pace.
    """

    question: str
    minutes: float
    kinds: Mapping[str, Kind]
    writes_per_s: float = 0.0
    nodes: int = 5
    edges: int = 0  # of one site; only sessions use them, not a steady load
    has_archive: bool = False  # then all machines are lost at the end, and restored
    has_bucket: bool = False  # then more clients use a namespace whose values are in SeaweedFS
    # How long the nodes may take to become equal after the last fault. This is long, because a node
    # may still be copying all data then, and large values may be on their way.
    equal_seconds_max: float = 60.0
    purge_after_ms: int = 5_000  # so short that a run sees deleted keys removed for good


# Nodes have 6 s to elect a leader, and the load is judged only afterwards.
_KILL: Final = Kind(10, (2.0, 2.0), leader_or_any)
_WITH_A_BUCKET: Final = (
    "kill",
    "kill_node",
    "pause",
    "lose",
    "restore",
    "full_disk",
    "clock",
    "cut",
)

PRESETS: Final[dict[str, Preset]] = {
    "mixed": Preset(
        question="does every promise hold under all kinds of faults at once?",
        minutes=10,
        kinds=KINDS | EDGE_KINDS,
        edges=3,
        has_archive=True,
    ),
    "bucket": Preset(
        question="are values in a bucket right while the object store, caches and nodes fail?",
        minutes=6,
        kinds=BUCKET_KINDS | {name: KINDS[name] for name in _WITH_A_BUCKET},
        nodes=3,
        edges=2,
        has_bucket=True,
    ),
    "kill-leader": Preset(
        question="how many writes fail while the leader and other nodes are killed?",
        minutes=1,
        kinds={"kill": _KILL},
        writes_per_s=1_000,
        equal_seconds_max=5,
    ),
    "lose-leader": Preset(
        question="do writes go on when leaders are lost for good, and leadership and members "
        "change?",
        minutes=2,
        kinds={
            "lose": Kind(30, (1.0, 5.0), leader),
            "move": Kind(15, (0.0, 0.0), no_node),
            "join": Kind(60, (1.0, 5.0), no_node),
        },
        writes_per_s=300,
    ),
    "partitions": Preset(
        question="how many writes fail while nodes are killed and partitions occur?",
        minutes=1,
        kinds={"kill": _KILL, "cut": Kind(15, (2.0, 8.0), one_side)},
        writes_per_s=1_000,
        equal_seconds_max=5,
    ),
    "sleeping-leader": Preset(
        question="what happens when the leader and other machines sleep for a minute?",
        minutes=4,
        kinds={"pause": Kind(75, (65.0, 65.0), leader_or_any)},
        writes_per_s=1_000,
        equal_seconds_max=5,
    ),
}
