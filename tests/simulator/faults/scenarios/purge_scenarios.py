"""Scenarios in which a node that lacks some writes meets a Purge."""

from functools import partial
from random import Random

from kvp2p.core.data.operations import Delete, Outcome, Put
from tests.simulator.faults.nemesis import Nemesis
from tests.simulator.faults.scenarios.scenario import (
    Control,
    Steps,
    either,
    gc_horizon_of,
    has_garbage,
    is_fetching_snapshot,
    namespace_of,
    position_of,
    row_of,
)
from tests.simulator.faults.scenarios.scenario_plan import VOTERS


def return_after_purge(nemesis: Nemesis, random: Random) -> Steps:
    """One node after the other is cut off while the rest delete and purge.

    When a node returns, it must fetch a snapshot. During this snapshot, a second node can reach
    only the returning node, so it must pull what it lacks from there.
    """
    hosts = nemesis.cluster.hosts
    with Control(nemesis) as control:
        for _ in range(3):
            late, other = random.sample(hosts[VOTERS:], 2)
            control.connect_only([host for host in hosts if host is not late])
            yield partial(control.is_isolated, late)
            yield control.wait(1 + random.random())
            control.connect_only(hosts)
            yield either(control.wait(2.0), partial(is_fetching_snapshot, late))
            yield control.wait(random.choice((0.0, 0.05, 0.3)))
            others = [host for host in hosts if host not in (late, other)]
            control.connect_only(others, [late, other])
            yield control.wait(random.random())
        control.connect_only(hosts)
        yield control.wait(1.0)


def purge_overtakes_log(nemesis: Nemesis, random: Random) -> Steps:
    """A node has asked a peer for the log, but the peer is paused. Meanwhile the node
    gets a Purge of a new leader.
    """
    hosts = nemesis.cluster.hosts
    old = nemesis.cluster.leader()
    new = next(host for host in hosts[:VOTERS] if host is not old)
    late, source = random.sample(hosts[VOTERS:], 2)
    others = [host for host in hosts if host is not late]
    with Control(nemesis) as control:
        control.connect_only(others)
        yield partial(control.is_isolated, late)
        control.connect_only(others, [late, source])
        yield lambda: control.are_linked(late, source)
        source.pause()  # by now `late` has asked `source` for the log
        control.connect_only(hosts)
        yield lambda: control.are_linked(late, new)
        yield control.move_to(new)
        before = gc_horizon_of(new)
        yield lambda: gc_horizon_of(new) > before
        yield control.wait(1 + 2 * random.random())


def position_without_row(nemesis: Nemesis, random: Random) -> Steps:
    """A node has the log position of a delete, but no tombstone: a snapshot has removed the key.

    Another node still has the deleted value, and pulls the log from the first node.
    """
    cluster = nemesis.cluster
    voters = cluster.hosts[:VOTERS]
    leader = cluster.leader() or voters[0]
    late, fetcher, between = random.sample(cluster.hosts[VOTERS:], 3)
    others = [host for host in cluster.hosts if host is not late]
    namespace, key = namespace_of(leader), b"a value"  # a snapshot copies this key first
    ended: list[Outcome | None] = []
    with Control(nemesis) as control:
        yield lambda: not has_garbage(leader)
        cluster.write(leader, Put(namespace, key, b"to be deleted"), on_outcome=ended.append)
        yield lambda: len(ended) == 1 and row_of(late, namespace, key) is not None
        control.connect_only(others)
        cluster.write(leader, Delete(namespace, key), on_outcome=ended.append)
        cluster.write(
            leader, Put(namespace, b"another key", b"behind it in the log"), on_outcome=ended.append
        )
        yield lambda: len(ended) == 3 and row_of(fetcher, namespace, b"another key") is not None
        # The next GC horizon will be above everything that `fetcher` has, so `fetcher` must fetch a
        # snapshot. `between` receives writes for a little longer, so `between` need not fetch a
        # snapshot.
        control.connect_only([host for host in others if host is not fetcher])
        yield control.wait(0.5)
        control.connect_only(voters)
        yield lambda: row_of(leader, namespace, key) is None
        yield lambda: not any(control.are_linked(fetcher, voter) for voter in voters)
        control.connect_only([*voters, fetcher])
        yield lambda: row_of(fetcher, namespace, key) is None
        control.connect_only(voters, [late, fetcher])
        cluster.crash(fetcher)
        fetcher.start()
        enough = control.wait(3.0)
        yield lambda: enough() or position_of(late) >= position_of(fetcher)
        control.connect_only(voters, [late, between])
        enough = control.wait(3.0)
        yield lambda: enough() or position_of(late) >= position_of(between)
