"""Samples of processes and nodes, from /proc, their disks and `/metrics`.

Decides: what is sampled, and by how much it may grow.
Keeps true: each process has its own series, so a process that is started again begins a new one.
For a process that restarted, the report judges only the series with the most samples. A value that
a node does not report is missing from the series, not 0.
"""

import json
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvp2p.core.errors import KvError
from kvp2p.runtime.config import STORE_DIRECTORY
from kvp2p.store.reads.cached_values import CACHE_DIRECTORY
from kvp2p.store.reads.replica import Replica
from kvp2p.testing.node_requests import ANSWER_SECONDS
from scripts.programs.cluster.bucket import disk_bytes
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from scripts.programs.process_usage import anonymous_mb
from tests.soak.slopes import HOUR_S, Point

METRIC: Final = re.compile(r"^(kvp2p_\w+) (\S+)$", re.MULTILINE)


class Quantity(NamedTuple):
    """Something that is measured, and by how much it may grow with each write and in each hour."""

    unit: str
    per_write: float = 0.0
    per_hour: float = 0.0

    def bound_per_hour(self, writes_per_s: float) -> float:
        """Return the allowed growth per hour at a rate of writes."""
        return self.per_hour + self.per_write * writes_per_s * HOUR_S


# A leak of memory or rows usually grows with each write, so their bound is per write. For memory it
# is 64 bytes, the size of the smallest Python object that could leak. A leak of tasks, threads or
# open files grows with each closed link or connection. Many of these close in each minute, so such
# a leak soon exceeds the bound per hour.
MEMORY: Final = Quantity("MB", per_write=64 / 1e6)
DISK: Final = MEMORY
COUNT: Final = Quantity("", per_hour=12)
ROWS: Final = Quantity("", per_write=0.01)  # at most one row in a hundred writes may stay for ever

GAUGES: Final = {
    "kvp2p_node_tasks": ("node tasks", COUNT),
    "kvp2p_gateway_tasks": ("gateway tasks", COUNT),
    "kvp2p_gateway_open_connections": ("gateway connections", COUNT),
    "kvp2p_node_log_positions": ("log positions", ROWS),
    "kvp2p_node_tombstones": ("tombstones", ROWS),
}


@dataclass(frozen=True, slots=True)
class Series:
    """The samples of one quantity at one node."""

    node: str
    what: str
    quantity: Quantity
    points: list[Point] = field(default_factory=list)


class Samples:
    """All series of a run, by node, name of the quantity, and process id. A series about a file has
    the process id 0.
    """

    def __init__(self, object_stores: Iterable[Path] = ()) -> None:
        self._object_stores = tuple(object_stores)  # the folders of the archive and the bucket
        self._series: dict[tuple[str, str, int], Series] = {}

    def take(self, cluster: Cluster, at_s: float) -> None:
        """Take a sample of every running node, and of the object stores."""
        for folder in self._object_stores:
            self.add("cluster", folder.name, DISK, 0, at_s, disk_bytes(folder) / 1e6)
        for node in cluster.nodes:
            try:
                self._take_node(node, at_s)
            except KvError:
                if node in cluster.nodes:  # otherwise it was removed during this sample
                    raise

    def _take_node(self, node: Node, at_s: float) -> None:
        if not (node.is_alive() and (pids := node.pids())):
            return
        for name, pid in _processes(pids):
            self._take_process(node.name, name, pid, at_s)
        for what, size in _disk_use(node).items():
            self.add(node.name, what, DISK, 0, at_s, size / 1e6)
        with Replica(node.directory) as replica, replica.store.read() as txn:
            values = sum(totals.live for _, totals in txn.all_totals())
            history_mb = txn.history_totals.kept / 1e6
        self.add(node.name, "values", ROWS, 0, at_s, values)
        self.add(node.name, "history", DISK, 0, at_s, history_mb)
        with suppress(OSError):  # it has just stopped, or is starting
            metrics = node.ask("GET", "/metrics", timeout_s=ANSWER_SECONDS).body.decode()
            for metric, value in METRIC.findall(metrics):
                if metric in GAUGES:
                    self.add(node.name, *GAUGES[metric], pids["node"], at_s, float(value))

    def add(
        self, node: str, what: str, quantity: Quantity, pid: int, at_s: float, value: float
    ) -> None:
        """Add one sample."""
        self._series.setdefault((node, what, pid), Series(node, what, quantity)).points.append(
            Point(at_s, value)
        )

    def lines(self) -> str:
        """Return each series as a line of JSON. A point is [seconds, value]."""
        return "".join(
            json.dumps(
                {"node": series.node, "what": series.what, "life": pid, "points": series.points}
            )
            + "\n"
            for (_, _, pid), series in self._series.items()
        )

    def longest(self, since_s: float) -> Iterator[Series]:
        """Yield one series for each quantity of each node, without the samples before `since_s`.
        When a process was restarted, this is the series with the most samples.
        """
        found: dict[tuple[str, str], Series] = {}
        for (node, what, _), series in self._series.items():
            points = [point for point in series.points if point.at_s >= since_s]
            if (node, what) not in found or len(points) > len(found[node, what].points):
                found[node, what] = Series(node, what, series.quantity, points)
        yield from found.values()

    def _take_process(self, node: str, name: str, pid: int, at_s: float) -> None:
        try:
            values = {
                "memory": (MEMORY, anonymous_mb(pid)),
                "descriptors": (COUNT, _count(pid, "fd")),
                "threads": (COUNT, _count(pid, "task")),
            }
        except FileNotFoundError, ProcessLookupError:
            return  # the process has just ended
        for what, (quantity, value) in values.items():
            self.add(node, f"{name} {what}", quantity, pid, at_s, value)


def _disk_use(node: Node) -> dict[str, int]:
    """Return the bytes of all files of a node, by kind. Its output belongs to `scripts/cluster`."""
    sizes = {path.name: disk_bytes(path) for path in node.directory.iterdir() if path != node.log}
    return {
        "store file": sizes.pop(STORE_DIRECTORY),
        "cache": sizes.pop(CACHE_DIRECTORY, 0),
        "other files": sum(sizes.values()),
    }


def _processes(pids: Mapping[str, Any]) -> Iterator[tuple[str, int]]:
    """Yield name and id of each running process of a node."""
    named = [(name, pid) for name, pid in pids.items() if name != "gateways"]
    gateways = [(f"gateway {number}", pid) for number, pid in enumerate(pids["gateways"], 1)]
    yield from ((name, pid) for name, pid in named + gateways if pid is not None)


def _count(pid: int, what: str) -> int:
    return sum(1 for _ in Path(f"/proc/{pid}/{what}").iterdir())
