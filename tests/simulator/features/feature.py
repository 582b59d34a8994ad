"""A feature of a run: something that a seed may add to the members, such as edges or an archive.

Decides: what a feature may use of its run, and when the run calls it.
Keeps true: a feature assumes nothing about the others, so a seed may draw any subset of them.
In and out: a `Stage` in; alarms, `NotReached` and counts out. `all_features.py` names them all.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import ClassVar

from kvp2p.core.data.row import ChunkId
from kvp2p.core.ids import NamespaceId
from tests.simulator.history import Record
from tests.simulator.seeds import Seeds
from tests.simulator.world.cluster import Cluster


@dataclass(frozen=True, slots=True)
class Stage:
    """What the features of a run share."""

    cluster: Cluster
    namespaces: list[NamespaceId]  # those that the sessions use at present
    drawn: frozenset[str]  # the names of all features and faults of the run
    host_type: type  # the class of one kind of process; it may have a planted bug
    features: dict[str, Feature] = field(default_factory=dict)
    uploaded: dict[ChunkId, bytes] = field(default_factory=dict)  # the chunks of all objects

    def class_of[Process](self, usual: type[Process]) -> type[Process]:
        """Return the class for a kind of process: the usual one, or that with the planted bug."""
        return self.host_type if issubclass(self.host_type, usual) else usual


class Feature:
    """The run calls the methods from `boot` to `finish` in this order.

    `kinds` are those of `KINDS` that the seed has drawn. `counts` are printed in the report.
    """

    NAME: ClassVar[str]
    CHANCE: ClassVar[float]  # the share of the runs that have it
    KINDS: ClassVar[tuple[str, ...]] = ()  # the names of its own faults and commands
    HOST_TYPES: ClassVar[tuple[type, ...]] = ()  # its processes; with any, a run is longer

    def __init__(self, stage: Stage, seeds: Seeds) -> None:
        self.stage = stage
        self.cluster = stage.cluster
        self.seeds = seeds
        self.kinds = tuple(kind for kind in self.KINDS if kind in stage.drawn)
        self.counts = Counter[str]()

    def boot(self) -> None:
        """Set the feature up. The cluster is healthy."""

    def start(self) -> None:
        """Start its clients and its faults."""

    def stop(self) -> None:
        """End its clients and its faults."""

    def backlog_s(self) -> float:
        """Return how much longer than usual the members may need to recover."""
        return 0.0

    def is_idle(self) -> bool:
        """Return whether none of its writes waits for an outcome."""
        return True

    def recover(self) -> None:
        """Wait for what must become true after the faults. The members have one log again."""

    def finish(self) -> None:
        """Make the last checks. Values have expired, and garbage is purged."""

    def last_records(self) -> Iterable[Record]:
        """Return the records that it knows only at the end, also of a run that has failed."""
        return ()

    def effects(self) -> Mapping[str, int]:
        """Return how often the feature itself, by its `NAME`, and each kind had an effect."""
        return {self.NAME: self.counts.total()}
