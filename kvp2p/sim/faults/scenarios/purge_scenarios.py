"""Scenarios in which a node that lacks some writes meets a Purge."""

from __future__ import annotations

from functools import partial
from random import Random

from kvp2p.core.data.operations import Delete, Outcome, Put
from kvp2p.core.transaction.batches import WriteGroup
from kvp2p.ids import SYSTEM_NAMESPACE
from kvp2p.sim.faults.nemesis import Nemesis
from kvp2p.sim.faults.scenarios.scenario import (
    Control,
    Steps,
    either,
    gc_horizon_of,
    has_garbage,
    is_fetching_snapshot,
    namespace_of,
    row_of,
    vector_of,
)
from kvp2p.sim.faults.scenarios.scenario_plan import VOTERS
from kvp2p.sim.host import Host


def return_after_purge(nemesis: Nemesis, random: Random) -> Steps:
    """One node after the other is cut off while the rest delete and purge.

    When a node returns, it must fetch a snapshot. During this snapshot, a second node can reach
    only the walking node, so it must pull what it lacks from there.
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
    """A node has asked a peer for the old leader's log, but the peer is paused. Meanwhile the node
    gets a Purge of the new leader.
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


def row_of_unknown_leader(nemesis: Nemesis, random: Random) -> Steps:
    """A node pulls a row from a former leader, and then gets a Purge whose GC horizon is above this
    row.

    The other nodes never heard of that leader: it led while it was cut off, and its process was
    killed before it could acknowledge the write.
    """
    cluster = nemesis.cluster
    old = cluster.leader()
    voters = sorted(cluster.hosts[:VOTERS], key=lambda host: host is old)
    unknown, holder = random.sample(cluster.hosts[VOTERS:], 2)
    others = [host for host in cluster.hosts if host is not unknown]
    with Control(nemesis) as control:
        control.connect_only(others)
        yield partial(control.is_isolated, unknown)
        _kill_at_next_write(nemesis, unknown)
        yield control.force_leader(unknown)
        cluster.write(unknown, Put(namespace_of(unknown), b"unheard of", b"nobody was told"))
        yield lambda: not unknown.is_alive
        # Three leaders follow, one after the other. The first gets only the same term as the
        # unknown leader, the others a greater term.
        for voter in voters:
            yield control.move_to(voter)
            yield control.wait(0.3)
        top = max(vector_of(unknown).tops())
        control.connect_only(others, [unknown, holder], mute=holder)
        unknown.start()
        yield lambda: vector_of(holder).covers(top)
        yield lambda: gc_horizon_of(voters[-1]) > top
        yield control.wait(0.2)
        control.connect_only(others)
        enough = control.wait(3.0)
        yield lambda: enough() or is_fetching_snapshot(holder)
        if is_fetching_snapshot(holder):
            cluster.crash(holder)
            holder.start()
        yield enough


def _kill_at_next_write(nemesis: Nemesis, host: Host) -> None:
    """Kill a process while it syncs the next write of a client. The write reaches the disk."""

    def look() -> None:
        batch = host.disk.waiting[-1].batch
        if (
            isinstance(batch, WriteGroup)
            and batch.writes[0].operations[0].namespace != SYSTEM_NAMESPACE
        ):
            nemesis.after(0, lambda: nemesis.cluster.crash(host, share_kept=1.0))
        else:
            host.disk.on_next_submit = look

    host.disk.on_next_submit = look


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
        yield lambda: len(cluster.open_issuers(leader)) == 1 and not has_garbage(leader)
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
        yield lambda: enough() or vector_of(late).covers_vector(vector_of(fetcher))
        control.connect_only(voters, [late, between])
        enough = control.wait(3.0)
        yield lambda: enough() or vector_of(late).covers_vector(vector_of(between))
