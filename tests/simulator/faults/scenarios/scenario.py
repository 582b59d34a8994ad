"""Runs scenarios. A scenario is a generator that yields conditions. It continues when the condition
that it has yielded becomes true.

Clients work as usual while a scenario cuts links, stops nodes and forces leaders.

Keeps true: no other fault of the members strikes before its end, so its steps keep their order. The
run counts it as a fault that had an effect only if it reaches its last step. At its end, all nodes
are connected and none is paused, even if the scenario was stopped early.
"""

from collections.abc import Callable, Generator, Sequence
from random import Random
from types import TracebackType
from typing import Final, Self

from kvp2p.core.data.operations import Ending, Outcome
from kvp2p.core.ids import VERSION_ZERO, NamespaceId, Version
from tests.simulator.faults.nemesis import Nemesis
from tests.simulator.observers.store_inspection import namespaces_in
from tests.simulator.verdicts import LONG_FACTOR, Verdict
from tests.simulator.world.host import Host
from tests.simulator.world.network_links import Direction
from tests.simulator.world.virtual_time import SECOND

SCENARIO_S_MAX: Final = 60.0
POLL_S: Final = 0.001  # time between two checks of a condition

Condition = Callable[[], bool]
Steps = Generator[Condition]


def play(
    name: str, steps: Callable[[Nemesis, Random], Steps], nemesis: Nemesis, random: Random
) -> None:
    """Start a scenario if all nodes are connected and in one epoch, none is paused or damaged,
    and one of the first voters leads. Otherwise do nothing.
    """
    hosts, plan = nemesis.cluster.hosts, nemesis.cluster.plan
    pairs = len(hosts) * (len(hosts) - 1) // 2
    leader = nemesis.cluster.leader()
    is_connected = (
        len(list(nemesis.cluster.network.links_up())) == pairs
        and not nemesis.cluster.network.is_cut()
    )
    if (
        is_connected
        and nemesis.cluster.has_one_epoch()
        and leader is not None
        and leader.serves
        and (leader in hosts[: plan.voters] or not plan.are_named)
        and not any(host.is_paused for host in hosts)
        and nemesis.cluster.recorder.damaged is None
    ):
        _Running(nemesis, name, steps(nemesis, random))


class _Running:
    def __init__(self, nemesis: Nemesis, name: str, steps: Steps) -> None:
        self._nemesis = nemesis
        self._name = name
        self._steps = steps
        self._is_over = False
        nemesis.is_in_scenario = True
        self._condition: Condition = lambda: True
        nemesis.repair_after(SCENARIO_S_MAX, self._end)
        self._poll()

    def _poll(self) -> None:
        while not self._is_over and self._condition():
            condition = next(self._steps, None)
            if condition is None:
                self._end()
                self._nemesis.count_effect(self._name)
            else:
                self._condition = condition
        if not self._is_over:
            self._nemesis.after(POLL_S, self._poll)

    def _end(self) -> None:
        if not self._is_over:
            self._is_over = True
            self._nemesis.is_in_scenario = False
            self._steps.close()


class Control:
    """Lets a scenario choose which nodes can reach each other, and force nodes to lead.

    At the end of the `with` block all nodes are connected, and none is paused.
    """

    def __init__(self, nemesis: Nemesis) -> None:
        self._nemesis = nemesis
        self._cut: list[Direction] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        where: TracebackType | None,
    ) -> None:
        hosts = self._nemesis.cluster.hosts
        self.connect_only(hosts)
        for host in hosts:
            if host.is_paused:
                host.resume()

    def connect_only(self, *groups: Sequence[Host], mute: Host | None = None) -> None:
        """From now on, connect two nodes only if one of the groups contains both.

        Messages that the node `mute` sends reach only nodes of the last group.
        """
        together = {
            (sender.node, receiver.node)
            for hosts in groups
            for sender in hosts
            for receiver in hosts
        }
        nodes = [host.node for host in self._nemesis.cluster.hosts]
        cut = [
            (sender, receiver)
            for sender in nodes
            for receiver in nodes
            if sender != receiver and (sender, receiver) not in together
        ]
        if mute is not None:
            cut += [
                (mute.node, other.node)
                for other in groups[0]
                if other is not mute and other not in groups[-1]
            ]
        network = self._nemesis.cluster.network
        network.heal([direction for direction in self._cut if direction not in cut])
        network.cut([direction for direction in cut if direction not in self._cut])
        self._cut = cut

    def wait(self, seconds: float) -> Condition:
        """Return a condition that becomes true after `seconds`."""
        return wait(self._nemesis, seconds)

    def expect(
        self, host: Host, claim: str, what: str, usual_s: float, condition: Condition
    ) -> Steps:
        """Wait for a condition. Record it as slow after `usual_s`, or as stuck long afterwards."""
        recorder = self._nemesis.cluster.recorder
        is_slow, is_stuck = self.wait(usual_s), self.wait(LONG_FACTOR * usual_s)
        yield either(condition, is_stuck)
        if not condition():
            text = f"after {LONG_FACTOR * usual_s:g} s it is not true that {what}"
            recorder.alarm(host, claim, text, Verdict.STUCK)
        elif is_slow():
            recorder.slow(claim, what, f"it took over {usual_s:g} s at {host.name}")

    def are_linked(self, one: Host, other: Host) -> bool:
        """Return whether two nodes have a link that is up at both ends."""
        return any(
            {*pair} == {one.node, other.node} for pair in self._nemesis.cluster.network.links_up()
        )

    def is_isolated(self, host: Host) -> bool:
        """Return whether a node has no link."""
        return not any(
            self.are_linked(host, other)
            for other in self._nemesis.cluster.hosts
            if other is not host
        )

    def force_leader(self, host: Host) -> Condition:
        """Order a node to lead without a majority. Return a condition that is true as soon as the
        command is acknowledged.
        """
        cluster = self._nemesis.cluster
        return self._command(
            lambda: host, lambda on_outcome: cluster.force_leader(host, on_outcome)
        )

    def move_to(self, successor: Host) -> Condition:
        """Order the leader to hand over to another node. Return a condition that is true as soon as
        the command is acknowledged.
        """
        cluster = self._nemesis.cluster

        def send(on_outcome: Callable[[Outcome | None], None]) -> None:
            leader = cluster.running_leader()
            assert leader is not None, "the command is given only if a node leads"
            cluster.move_leader(leader, successor, on_outcome)

        return self._command(cluster.running_leader, send)

    def _command(
        self,
        receiver: Callable[[], Host | None],
        command: Callable[[Callable[[Outcome | None], None]], None],
    ) -> Condition:
        """Give an admin command again and again until it is acknowledged."""
        acked: list[Outcome] = []

        def on_outcome(outcome: Outcome | None) -> None:
            if outcome is not None and outcome.ending is Ending.ACKED:
                acked.append(outcome)
            else:
                self._nemesis.after(0.5, send)

        def send() -> None:
            host = receiver()
            if self._nemesis.is_stopped:
                return
            if host is not None and host.is_alive:
                command(on_outcome)
            else:
                on_outcome(None)

        send()
        return lambda: bool(acked)


# --- conditions, and what they look at


def wait(nemesis: Nemesis, seconds: float) -> Condition:
    """Return a condition that becomes true after `seconds`."""
    schedule = nemesis.cluster.schedule
    until_ns = schedule.now_ns + seconds * SECOND
    return lambda: schedule.now_ns >= until_ns


def either(one: Condition, other: Condition) -> Condition:
    """Return a condition that is true when at least one of two conditions is true."""
    return lambda: one() or other()


def position_of(host: Host) -> Version:
    """Return the position of a node's store."""
    with host.disk.store.read() as txn:
        return txn.position


def gc_horizon_of(host: Host) -> Version:
    """Return the GC horizon of a node's store."""
    with host.disk.store.read() as txn:
        return txn.gc_horizon


def row_of(host: Host, namespace: NamespaceId, key: bytes) -> bytes | None:
    """Return the row that a node's store has at a key."""
    with host.disk.store.read() as txn:
        return txn.row(namespace, key)


def has_garbage(host: Host) -> bool:
    """Return whether a node's store has tombstones."""
    with host.disk.store.read() as txn:
        return txn.tombstones > 0


def is_fetching_snapshot(host: Host) -> bool:
    """Return whether a node's store may have uncovered rows, as during a snapshot and for a
    while afterwards.
    """
    with host.disk.store.read() as txn:
        return txn.uncovered != VERSION_ZERO


def namespace_of(host: Host) -> NamespaceId:
    """Return a namespace of the sessions. They delete none in the run of a scenario."""
    with host.disk.store.read() as txn:
        return next(
            stored.namespace for stored in namespaces_in(txn) if stored.title.startswith("title")
        )
