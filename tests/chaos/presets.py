"""The presets of `scripts/chaos`. Each preset is a run that answers one question."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from typing import Final

from tests.chaos.faults.fault_plan import (
    ALL_KINDS,
    BUCKET_KINDS,
    EDGE_KINDS,
    KINDS,
    SILENT_KINDS,
    Kind,
    leader,
    leader_or_any,
    no_node,
    one_side,
)

# The feature that a kind of fault needs.
FEATURE_OF: Final = dict.fromkeys(EDGE_KINDS, "edges") | dict.fromkeys(BUCKET_KINDS, "bucket")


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
    has_bucket: bool = False  # then more clients use a namespace whose values are in a bucket
    is_encrypted: bool = False  # all stores, from their first row on
    is_busy: bool = False  # then a busy loop runs on each core
    upgrade_from: str | None = None  # a commit: the cluster starts with it, and is upgraded
    # How long the nodes may take to become equal after the last fault. This is long, because a node
    # may still be copying all data then, and large values may be on their way.
    equal_seconds_max: float = 60.0
    purge_after_ms: int = 5_000  # so short that a run sees deleted keys removed for good

    @property
    def features(self) -> list[str]:
        """The names of the features that the cluster has from its start."""
        is_used = {
            "edges": self.edges > 0,
            "archive": self.has_archive,
            "bucket": self.has_bucket,
            "encryption": self.is_encrypted,
        }
        return [name for name in is_used if is_used[name]]

    @property
    def names(self) -> list[str]:
        """The names of all its features, faults and commands."""
        return [*self.features, *self.kinds]

    def only(self, names: Collection[str]) -> Preset:
        """Return the preset with only these of its names, and the features that they need."""
        wanted = {*names, *(FEATURE_OF.get(name) for name in names)}
        return replace(
            self,
            kinds={name: kind for name, kind in self.kinds.items() if name in wanted},
            edges=self.edges if "edges" in wanted else 0,
            has_archive="archive" in wanted,
            has_bucket="bucket" in wanted,
            is_encrypted="encryption" in wanted,
        )


# Nodes have 6 s to elect a leader, and the load is judged only afterwards.
_KILL: Final = Kind(10, (2.0, 2.0), leader_or_any)
_MIXED: Final = Preset(
    question="does every promise hold when features, faults and commands meet?",
    minutes=10,
    kinds=ALL_KINDS,
    edges=3,
    has_archive=True,
    has_bucket=True,
    is_encrypted=True,
)

PRESETS: Final[dict[str, Preset]] = {
    "mixed": _MIXED,
    # No round of `mixed` sees an object removed: that takes 4 minutes, and an archive prevents it.
    "bucket": replace(
        _MIXED.only(
            [*BUCKET_KINDS, "edges", "kill", "pause", "lose", "restore", "clock", "cut", "backup"]
        ),
        question="are values in a bucket right while sweeps remove objects, and nodes fail?",
        minutes=6,
        nodes=3,
    ),
    "silent": replace(
        _MIXED.only([*SILENT_KINDS, "hang_edge", "archive", "bucket"]),
        question="is each part that falls silent restarted or named within a minute?",
        minutes=5,
        nodes=3,
    ),
    "busy": replace(
        _MIXED,
        question="does a busy machine, a salvage or a long pause of a node restart no process?",
        minutes=3,
        kinds={"pause": Kind(60, (25.0, 30.0), leader_or_any), "flip": KINDS["flip"]},
        is_busy=True,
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
