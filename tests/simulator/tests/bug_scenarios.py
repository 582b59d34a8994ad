"""Scenarios for the planted bugs that need a rare order of events.

Each scenario gets a class of hosts, and returns the cluster after the last step. With `Host` itself
no scenario breaks a promise.
"""

from collections.abc import Callable
from random import Random

from msgspec import structs

from kvp2p.core.data.messages import Ack, Append, Heartbeat, Lane, Message, RequestVote
from kvp2p.core.data.operations import Condition, Ending, Put, RenameNamespace
from kvp2p.core.data.system_rows import SETTINGS_KEY, ClusterSettings, encode_settings
from kvp2p.core.ids import SYSTEM_NAMESPACE, Version, version_term
from kvp2p.core.limits import CLOCK_JUMP_WAIT_MS
from kvp2p.core.member.events import Effect, Send
from kvp2p.core.member.settings import ReplicaSettings
from tests.simulator.clients.watchers import Watchers
from tests.simulator.faults.clock_faults import AHEAD_MS
from tests.simulator.faults.scenarios.damage_scenarios import FRAGILE_KEYS, damage_rows
from tests.simulator.observers.monitor import Monitor
from tests.simulator.seeds import Seeds
from tests.simulator.tests.simulated_cluster import NAMESPACE, SimulatedCluster
from tests.simulator.world.host import Host
from tests.simulator.world.virtual_time import SECOND

Scenario = Callable[[type[Host]], SimulatedCluster]
Rule = Callable[[Host, Host, Message], bool]  # whether a message from one host to another passes
ELECTION_S = 8.0  # enough for an election
SHORT_LOG = ReplicaSettings(purge_interval_ms=500, log_positions_max=20)


class ThreeVoters(SimulatedCluster):
    """Three voters, whose messages are lost unless the rule `passes` lets them pass."""

    def __init__(self, host_type: type[Host]) -> None:
        self.passes: Rule = _all
        self.lost: list[tuple[Host, Send]] = []
        sim = self

        class Filtered(Host):
            def perform(self, effect: Effect) -> None:
                if isinstance(effect, Send) and not sim.lets_pass(self, effect):
                    sim.lost.append((self, effect))
                else:
                    super().perform(effect)

        super().__init__(voters=3, host_type=type("Node", (Filtered, host_type), {}))
        leader = self.cluster.running_leader()
        assert leader is not None
        self.a = leader
        self.b, self.c = (host for host in self.cluster.hosts if host is not leader)

    def lets_pass(self, source: Host, send: Send) -> bool:
        target = next(host for host in self.cluster.hosts if host.node == send.peer)
        return self.passes(source, target, send.message)

    def append(self, key: bytes) -> Version:
        """Give a write to the first leader, and return the last position of its tail."""
        self.cluster.write(self.a, Put(NAMESPACE, key, b"value"))
        self.run(0.05)
        with self.a.disk.store.read() as txn:
            return txn.tail.last

    def restart(self, host: Host) -> None:
        self.cluster.crash(host)
        self.run(0.5)
        host.start()

    def elect(self, candidate: Host, voter: Host) -> ThreeVoters:
        """Let only two nodes talk, and only one of them stand. Then lose no more messages."""
        self.passes = _election(candidate, voter)
        self.run(ELECTION_S)
        self.passes = _all
        return self


def _all(source: Host, target: Host, message: Message) -> bool:
    return True


def _none(source: Host, target: Host, message: Message) -> bool:
    return False


def _election(candidate: Host, voter: Host) -> Rule:
    return lambda source, target, message: (
        {source, target} == {candidate, voter}
        and not (source is voter and isinstance(message, RequestVote))
    )


def _leads(host: Host) -> bool:
    return host.machine is not None and host.machine.shared.leads


def _want_three_voters(sim: SimulatedCluster, thin_links: int, seconds: int) -> SimulatedCluster:
    """Write a large value that some followers get very slowly. Then ask for three voters."""
    cluster = sim.cluster
    leader = sim.cluster.running_leader()
    monitor = Monitor(sim.cluster)
    assert leader is not None
    victims = [host for host in cluster.hosts if host is not leader][:thin_links]
    directions = [(host.node, victim.node) for host in cluster.hosts for victim in victims]
    cluster.network.slow(directions, 2_000.0, [Lane.CHUNKS])
    monitor.start()
    sim.write(leader, Put(NAMESPACE, b"large", Random(1).randbytes(20_000), is_chunked=True))
    sim.run(1)
    sim.write(leader, Put(SYSTEM_NAMESPACE, SETTINGS_KEY, encode_settings(ClusterSettings(3))))
    sim.run(seconds)
    monitor.stop()
    cluster.network.slow(directions, 0.0)
    return sim


def voters_grow_over_thin_links(host_type: type[Host]) -> SimulatedCluster:
    """One voter becomes three, while the new ones still fetch a large value."""
    return _want_three_voters(SimulatedCluster(host_type=host_type), thin_links=2, seconds=10)


def voter_has_a_thin_link(host_type: type[Host]) -> SimulatedCluster:
    """One of three voters still fetches a large value."""
    return _want_three_voters(
        SimulatedCluster(voters=3, host_type=host_type), thin_links=1, seconds=20
    )


def _commit_with_b(host_type: type[Host]) -> ThreeVoters:
    """Let a commit a write that b has only in its tail, and that c lacks."""
    sim = ThreeVoters(host_type)
    sim.passes = lambda source, target, message: (
        sim.c not in (source, target) and isinstance(message, Append | Ack)
    )
    sim.append(b"key")
    assert sim.shows(sim.a, b"key")
    sim.passes = _none
    return sim


def voter_restarts_with_a_tail(host_type: type[Host]) -> SimulatedCluster:
    """The only follower that has a committed write restarts, and is elected."""
    sim = _commit_with_b(host_type)
    sim.restart(sim.b)
    return sim.elect(sim.b, sim.c)


def voter_without_a_write_stands(host_type: type[Host]) -> SimulatedCluster:
    """The voter that lacks a committed write stands."""
    sim = _commit_with_b(host_type)
    return sim.elect(sim.c, sim.b)


def old_entry_reaches_a_majority(host_type: type[Host]) -> SimulatedCluster:
    """An entry reaches a majority in a later term, and is replaced (figure 8 of the Raft paper)."""
    sim = ThreeVoters(host_type)
    a = sim.a
    b = sim.b
    c = sim.c
    sim.passes = _none
    old = sim.append(b"key")
    # b is elected, and its first entry stays in its own tail.
    sim.passes = lambda source, target, message: (
        _election(b, c)(source, target, message) and not isinstance(message, Append)
    )
    sim.until(lambda: _leads(b))

    # a is elected again. c gets its old entry, but none of the new term.
    def only_the_old_entry(source: Host, target: Host, message: Message) -> bool:
        if isinstance(message, Append) and message.entry.rows:
            return target is c and source is a and message.entry.position == old
        return _election(a, c)(source, target, message) and not sim.shows(a, b"key")

    def has_old_entry() -> bool:
        with c.disk.store.read() as txn:
            return txn.tail.last == old

    sim.passes = only_the_old_entry
    sim.until(has_old_entry)
    sim.run(0.1)
    assert a.machine is not None
    assert a.machine.shared.term > version_term(old) + 1
    return sim.elect(b, c)


def follower_learns_of_one_commit(host_type: type[Host]) -> SimulatedCluster:
    """A follower has acked two entries, learns that the first is committed, and is elected."""
    sim = ThreeVoters(host_type)
    sim.passes = lambda _, target, message: target is sim.b and isinstance(message, Append)
    first = sim.append(b"first")
    sim.append(b"second")
    sim.passes = lambda _, target, message: (
        target is sim.b and isinstance(message, Heartbeat) and message.commit == first
    )
    for source, send in list(sim.lost):
        if source is sim.b and isinstance(send.message, Ack):
            sim.cluster.network.send(source, send.peer, send.message)
    sim.run(0.1)
    assert sim.shows(sim.a, b"second")
    assert (sim.shows(sim.b, b"first"), sim.shows(sim.b, b"second")) == (True, False)
    return sim.elect(sim.b, sim.c)


def deposed_leader_returns(host_type: type[Host]) -> SimulatedCluster:
    """The leader is cut off until another node is elected."""
    sim = ThreeVoters(host_type)
    return sim.elect(sim.b, sim.c)


def write_arrives_late(host_type: type[Host]) -> SimulatedCluster:
    """A forwarded write reaches the leader after its deadline, and after a newer write."""
    sim = SimulatedCluster(host_type=host_type)
    with sim.cluster.network.cut_during([(sim.node(3).node, sim.node(1).node)]):
        sim.cluster.write(sim.node(3), Put(NAMESPACE, b"key", b"older"), deadline_ms=500)
        sim.run(1)
        assert sim.put(sim.node(2), b"key", b"newer") is Ending.ACKED
    sim.run(2)
    sim.shows(sim.node(1), b"key")
    return sim


def node_restarts_after_a_delete(host_type: type[Host]) -> SimulatedCluster:
    """A follower restarts while it has a tombstone."""
    sim = ThreeVoters(host_type)
    assert sim.put(sim.a, b"key", b"value") is Ending.ACKED
    assert sim.delete(sim.b, b"key") is Ending.ACKED
    sim.restart(sim.b)
    return sim


def lagging_node_gets_a_condition(host_type: type[Host]) -> SimulatedCluster:
    """A follower gets a write whose condition holds, but not yet in its own replica."""
    sim = ThreeVoters(host_type)
    assert sim.put(sim.c, b"key", b"first") is Ending.ACKED
    sim.passes = _election(sim.a, sim.b)
    assert sim.delete(sim.a, b"key") is Ending.ACKED
    sim.run(0.01)
    sim.passes = _all
    sim.write(sim.c, structs.replace(Put(NAMESPACE, b"key", b"second"), condition=Condition.ABSENT))
    return sim


def lagging_node_gets_a_title(host_type: type[Host]) -> SimulatedCluster:
    """A follower gets a write by a title that the namespace has only in its own replica."""
    sim = ThreeVoters(host_type)
    sim.passes = _election(sim.a, sim.b)
    assert sim.write(sim.a, RenameNamespace(NAMESPACE, "another title")) is Ending.ACKED
    sim.passes = _all
    sim.write(sim.c, Put(NAMESPACE, b"key", b"value", by_title="title"))
    return sim


def snapshot_is_passed_on(host_type: type[Host]) -> SimulatedCluster:
    """Two nodes fall behind the log. One takes a snapshot, and the other catches up from it."""
    sim = SimulatedCluster(host_type=host_type, settings=SHORT_LOG)
    leader, first, second = sim.cluster.hosts
    sim.connect_only([leader])
    for number in range(60):
        assert sim.put(leader, b"key %d" % number, b"value") is Ending.ACKED
    sim.run(10)
    for pair in ([leader, first], [first, second]):
        sim.connect_only(pair)
        sim.run(15)
    return sim


def writes_go_on_during_a_snapshot(host_type: type[Host]) -> SimulatedCluster:
    """While a node takes a long snapshot, keys are written that the snapshot has passed."""
    sim = SimulatedCluster(2, host_type=host_type, settings=SHORT_LOG)
    leader, away = sim.cluster.hosts
    sim.connect_only([leader])
    for number in range(120):
        assert sim.put(leader, b"large %d" % number, bytes(40_000)) is Ending.ACKED
    sim.run(10)
    sim.connect_only([leader, away])
    sim.until(lambda: sim.has_row(away, b"large 0"))
    for number in range(10):
        assert sim.put(leader, b"key %d" % number, b"value") is Ending.ACKED
    return sim


def damaged_node_has_a_slow_disk(host_type: type[Host]) -> SimulatedCluster:
    """A follower shows a wrong state hash for some seconds, before it can repair its rows."""
    sim = ThreeVoters(host_type)
    for key in FRAGILE_KEYS:
        sim.cluster.write(sim.a, Put(SYSTEM_NAMESPACE, key, b"value"))
    sim.run(1.0)
    sim.cluster.recorder.damaged = sim.b
    # With this seed the first key goes missing. A source stops at a row with a wrong checksum.
    damage_rows(sim.b, Random(2), changes_totals=True)
    sim.restart(sim.b)
    sim.run(0.3)
    sim.b.disk.stall_ns = 4 * SECOND
    sim.run(15.0)
    return sim


def _restart_with_clocks(sim: SimulatedCluster, offsets_ms: dict[Host, int]) -> None:
    """Stop all nodes, and start the given ones."""
    for host in sim.cluster.alive():
        sim.cluster.crash(host)
    for host, offset_ms in offsets_ms.items():
        host.clock_offset_ms = offset_ms
        host.start()
    sim.run(2 * ELECTION_S)


def leader_boots_with_a_wrong_clock(host_type: type[Host]) -> SimulatedCluster:
    """After a power cut, the node with the longest log is hours ahead."""
    sim = ThreeVoters(host_type)
    sim.cluster.crash(sim.c)
    assert sim.put(sim.a, b"key", b"value") is Ending.ACKED
    _restart_with_clocks(sim, {sim.a: AHEAD_MS, sim.c: 0})
    sim.b.start()
    return sim


def only_voter_boots_ahead(host_type: type[Host]) -> SimulatedCluster:
    """The only member starts hours ahead. Its clock is corrected while it runs."""
    sim = SimulatedCluster(1, host_type=host_type, settings=SHORT_LOG)
    host = sim.node(1)
    assert sim.write(host, Put(NAMESPACE, b"key", b"", expires_in=3_600)) is Ending.ACKED
    _restart_with_clocks(sim, {host: AHEAD_MS})
    sim.run(5)
    host.clock_offset_ms = 0
    sim.run(5)
    return sim


def purge_follows_the_cure_of_a_clock(host_type: type[Host]) -> SimulatedCluster:
    """A value is purged while the clock is ahead, and another one after its correction."""
    settings = ReplicaSettings(purge_interval_ms=500, purge_after_ms=5_000)
    sim = SimulatedCluster(1, host_type=host_type, settings=settings)
    host = sim.node(1)
    assert sim.write(host, Put(NAMESPACE, b"first", b"", expires_in=3_600)) is Ending.ACKED
    _restart_with_clocks(sim, {host: AHEAD_MS})
    assert sim.put(host, b"ahead", b"value") is Ending.ACKED
    sim.until(lambda: not sim.has_row(host, b"first"), CLOCK_JUMP_WAIT_MS / 1_000 + 10)
    _restart_with_clocks(sim, {host: 0})
    Watchers(sim.cluster, Seeds(1), [NAMESPACE]).start()
    assert sim.write(host, Put(NAMESPACE, b"second", b"", expires_in=2)) is Ending.ACKED
    sim.run(10)
    return sim
