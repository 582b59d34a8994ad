"""The cluster under test, with what its faults and checks share: locks, outages and the journal.

Keeps true: the processes of a node have at most one fault at a time. There is also never more than
one `cut`, `cut_site`, `stall`, `slow`, liar and new member at a time. So the repair of one fault
never ends another one. A node loses its disk only while all other voters still have theirs: more
could cost acknowledged writes. Blocking calls run in threads, so that the clients can work
meanwhile.
"""

import math
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import trio

from kvp2p.testing.node_requests import find_leader
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from scripts.programs.cluster.seaweedfs import SeaweedFs
from scripts.programs.failures import CannotError
from tests.chaos.faults.fault_plan import Strike
from tests.chaos.journal import Journal
from tests.simulator.history import Measured
from tests.system.cluster.rig import in_thread

NAMESPACE = "chaos"  # of the sessions
OBJECTS = "objects"  # the namespace whose values are in the bucket
OWN_PREFIX = "own-"  # of the titles of namespaces that one command creates and deletes
PATTERNS = (NAMESPACE, OBJECTS, f"{OWN_PREFIX}*")  # edges relay only to those with equal patterns
SITE = "shop"
POLL_SECONDS = 0.05
# How long a node may take to become ready, and the nodes to have a leader. This is long, because a
# partition may separate a node from those that have the data it lacks.
READY_SECONDS = 90.0
SPAWN_SECONDS = 30.0  # a supervisor waits for 5 s at most before it starts a process again

# The name of a `Measured` record for a leader that is about to be lost. The value is its term.
LEADER_LOST = "term of a lost leader"


@asynccontextmanager
async def changed[Setting](
    change: Callable[[Setting], object], *, to: Setting, back: Setting
) -> AsyncIterator[None]:
    """Make a fault during the block. Repair it also after a cancellation, or if making it fails."""
    try:
        await in_thread(change, to)
        yield
    finally:
        with trio.CancelScope(shield=True):
            await in_thread(change, back)


class Effect(NamedTuple):
    """The observed effect of a fault, and the time at which the repair began.

    `text` is "" if the fault had no effect.
    """

    text: str
    mending_at: float


class Outage(NamedTuple):
    """A fault. At `ended_at` it was repaired, and the nodes that it had restarted were ready.

    `leader` is the node that led when the fault began. Until the repair, `ended_at` is infinite.
    """

    kind: str
    nodes: tuple[str, ...]
    began_at: float
    ended_at: float
    leader: str


class BucketValues(Protocol):
    """Knows the values of the namespace OBJECTS."""

    async def check_export(self, copy: str, *options: str) -> None: ...


class TargetCluster:
    """A cluster with `has_faults`. `names` are its first members, and `edges` its honest
    edges. Faults may add other nodes for a while.
    """

    def __init__(self, cluster: Cluster, journal: Journal, store: SeaweedFs | None = None) -> None:
        self.cluster = cluster
        self.store = store
        self.objects: BucketValues | None = None  # in a run with a bucket
        self.journal = journal
        self.names = tuple(node.name for node in cluster.members)
        self.edges: tuple[str, ...] = ()
        self.clock_ahead_ms = 0  # the clock of a leader was ahead by at most this
        self.hung_processes: set[int] = set()  # a supervisor may restart only these as silent
        self.outages: list[Outage] = []
        # A lock for each node, and for each kind of fault that happens once at a time. A fault
        # takes several in this order: nodes, "join", "disk", "far_clock".
        self.locks: defaultdict[str, trio.Lock] = defaultdict(trio.Lock)

    async def start(self, name: str, killed_again_ms: int = 0) -> None:
        """Start a stopped node, and wait until it is ready.

        With `killed_again_ms` above 0, kill the node that long after its start, and start it once
        more.
        """
        node = self.cluster.node(name)
        if killed_again_ms > 0:
            await in_thread(node.launch)
            await trio.sleep(killed_again_ms / 1_000)
            await in_thread(self.cluster.kill, node)
        await in_thread(node.start, READY_SECONDS)

    async def status(self, name: str) -> dict[str, Any]:
        """Return the status document of a node, or an empty one if the node does not answer."""
        return await in_thread(self.cluster.node(name).quick_status)

    async def leader(self) -> tuple[str, dict[str, Any]]:
        """Wait until one of `names` leads. Return its name and its status document.

        Any other node that leads was added by a fault, and will soon be removed. Raises CannotError
        after READY_SECONDS.
        """
        with trio.move_on_after(READY_SECONDS):
            while True:
                found = await in_thread(find_leader, self.cluster.state)
                if found is not None and found[0] in self.names:
                    return found
                await trio.sleep(POLL_SECONDS)
        raise CannotError(f"no node leads after {READY_SECONDS:.0f} s")

    @asynccontextmanager
    async def outage(self, strike: Strike) -> AsyncIterator[None]:
        """Record the fault that begins and ends with the `with` block."""
        leader, status = await self.leader()
        if strike.kind in {"kill", "lose", "pause"} and leader in strike.nodes:
            now_ns = self.journal.now_ns()
            self.journal.add(Measured(now_ns, leader, LEADER_LOST, status["term"], 0))
        outage = Outage(strike.kind, strike.nodes, trio.current_time(), math.inf, leader)
        index = len(self.outages)
        self.outages.append(outage)
        try:
            yield
        finally:
            self.outages[index] = outage._replace(ended_at=trio.current_time())

    @asynccontextmanager
    async def losing_a_disk(self, strike: Strike) -> AsyncIterator[None]:
        """Let a node lose its disk during the `with` block, and record this outage.

        Afterwards wait until the leader has enough voters for the loss of another disk.
        """
        async with self.locks["disk"], self.outage(strike):
            yield
            await self.wait_for_spare_voter(f"the new disk of {strike.nodes[0]}")

    async def wait_for_spare_voter(self, cause: str) -> None:
        """Wait until the voters have stopped changing, and one may be lost. Or record an alarm."""
        with trio.move_on_after(READY_SECONDS):
            while True:
                _, status = await self.leader()
                if status["spare_voters"] >= 1 and not status["next_voters"]:
                    return
                await trio.sleep(POLL_SECONDS)
        text = f"it lacks a voter {READY_SECONDS:.0f} s after {cause}"
        self.journal.add_stuck("the cluster", text)

    async def until(
        self, condition: Callable[[], bool], seconds: float, poll_s: float = POLL_SECONDS
    ) -> bool:
        """Wait until a condition holds, and return True. Return False after `seconds`.

        The condition is called in a thread, so it may block.
        """
        with trio.move_on_after(seconds):
            while not await in_thread(condition):  # noqa: ASYNC110  there is no event to wait for
                await trio.sleep(poll_s)
            return True
        return False


class LinkWatch:
    """Finds out whether one of the `watchers` loses its link to `peer`.

    It reads the lines that are added to the logs of the watchers after this object was made.
    """

    def __init__(self, target: TargetCluster, peer: str, watchers: Sequence[str]) -> None:
        self._mark = f"node_id={_node_id(target.cluster.node(peer))}"
        # A node whose disk is being replaced has no log for a moment.
        self._logs = {
            node.log: node.log.stat().st_size
            for node in map(target.cluster.node, watchers)
            if node.log.exists()
        }

    def is_lost(self) -> bool:
        """Return whether one of the watchers has lost its link."""
        return any(
            self._mark in line and "link_down" in line
            for log in self._logs
            for line in self._new_lines(log)
        )

    def _new_lines(self, log: Path) -> list[str]:
        try:
            with log.open("rb") as stream:
                stream.seek(self._logs[log])
                return stream.read().decode("utf-8", "replace").splitlines()
        except FileNotFoundError:
            return []


def _node_id(node: Node) -> str:
    """Return the present id of a node. A node gets a new one when its disk is lost."""
    deadline = time.monotonic() + SPAWN_SECONDS
    while time.monotonic() < deadline:
        if status := node.quick_status():
            return str(status["node_id"])
        time.sleep(POLL_SECONDS)
    raise CannotError(f"{node.name} does not report its node id")
