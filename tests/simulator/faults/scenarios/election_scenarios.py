"""Scenarios in which three voters hold an election under bad conditions."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from random import Random
from typing import NamedTuple

from kvp2p.core.data.messages import Lane
from tests.simulator.faults.disk_faults import restore_backup
from tests.simulator.faults.nemesis import Nemesis
from tests.simulator.faults.scenarios.scenario import Control, Steps, either
from tests.simulator.world.host import Host


class _Voters(NamedTuple):
    old: Host  # the leader at the beginning
    voter: Host
    elected: Host  # the node that should be elected


def old_leader_returns_during_election(nemesis: Nemesis, random: Random) -> Steps:
    """The leader is paused, and another node asks for votes. The voter crashes while it stores its
    vote. If the other node leads nevertheless, it is cut off, and the old leader returns.

    The node that asks had lost its link to the old leader before, so the voter has more entries.
    """
    cluster = nemesis.cluster
    with _roles(nemesis, random) as (old, voter, elected), Control(nemesis) as control:

        def restart() -> None:
            if voter.is_alive:
                cluster.crash(voter)
                voter.start()

        cut_s = 1.0 + 0.5 * random.random()
        is_elected = _expect_election(
            nemesis,
            {
                (voter, "voted"): lambda: nemesis.after(cluster.plan.sync_ms / 2_000, restart),
                (elected, "leading"): lambda: nemesis.cut_off_for(cut_s, [elected]),
            },
        )
        control.connect_only([old, voter], [voter, elected])
        yield control.wait(0.5 + random.random())
        old.pause()
        yield either(control.wait(6.0), is_elected)
        old.resume()
        yield control.wait(2.0)


def last_writes_arrive_after_vote(nemesis: Nemesis, random: Random) -> Steps:
    """The last writes of a leader reach a node only after it has voted for another candidate. That
    candidate never gets them.
    """
    with _roles(nemesis, random) as (old, voter, elected), Control(nemesis) as control:
        is_elected = _expect_election(
            nemesis, {(elected, "leading"): lambda: control.connect_only([old, voter])}
        )
        control.connect_only([old, voter], [voter, elected], [elected], mute=old)
        yield either(control.wait(5.0), is_elected)
        yield control.wait(0.6 + 0.4 * random.random())
        control.connect_only(nemesis.cluster.hosts)
        yield control.wait(2.0)


def lagging_node_stands(nemesis: Nemesis, random: Random) -> Steps:
    """The leader is paused, and a node that receives writes too slowly stands first."""
    network = nemesis.cluster.network
    with _roles(nemesis, random) as (old, voter, elected), Control(nemesis) as control:
        to_elected = [(old.node, elected.node), (voter.node, elected.node)]
        network.slow(to_elected, 500.0, [Lane.DATA])
        nemesis.repair_after(8.0, lambda: network.slow(to_elected, 0.0))
        yield control.wait(0.5 + random.random())
        old.pause()
        yield control.wait(5.0)
        old.resume()
        yield control.wait(1.0)


def votes_are_split(nemesis: Nemesis, random: Random) -> Steps:
    """The leader is paused, and both other voters become candidates in the same term."""
    cluster = nemesis.cluster
    old = cluster.running_leader() or cluster.hosts[0]
    with Control(nemesis) as control:
        old.pause()
        yield control.wait(0.2)
        control.connect_only()  # cut all links until both voters have asked for pre-votes
        yield control.wait(2.5 + random.random())
        control.connect_only(cluster.hosts)
        yield control.wait(3.0)


def voter_forgets_its_acks(nemesis: Nemesis, random: Random) -> Steps:
    """The leader commits writes with one voter, which is then restored from an older backup.

    The third voter lacks these writes, and asks the restored one for its vote.
    """
    cluster = nemesis.cluster
    with _roles(nemesis, random) as (old, voter, elected), Control(nemesis) as control:
        control.connect_only([old, voter])
        yield control.wait(0.1)
        backup = voter.disk.store.copy()
        yield control.wait(0.3 + random.random())
        yield lambda: nemesis.may_lose_disk(voter)
        cluster.crash(voter)
        restore_backup(nemesis, voter, backup, random)
        control.connect_only([voter, elected])
        voter.start()
        yield control.wait(6.0)
        control.connect_only(cluster.hosts)
        yield control.wait(2.0)


def leaders_take_turns(nemesis: Nemesis, random: Random) -> Steps:
    """Each leader is cut off within moments, and the previous one returns with its old tail.

    So entries of earlier terms reach a majority without being committed (figure 8 of *Raft*).
    """
    cluster = nemesis.cluster
    leader = cluster.running_leader()
    sync_s = cluster.plan.sync_ms / 1_000
    with Control(nemesis) as control:
        for _ in range(5):
            others = [host for host in cluster.hosts if host is not leader]
            control.connect_only(others)
            terms = {host: _term_led(host) for host in others}

            def elected(terms: dict[Host, int] = terms) -> Host | None:
                return next((host for host, term in terms.items() if _term_led(host) > term), None)

            yield either(control.wait(8.0), lambda: elected() is not None)
            leader = elected()
            yield control.wait(random.choice((0, 0, 1, 3)) * random.random() * sync_s)


def _term_led(host: Host) -> int:
    """Return the term in which a node leads, or 0."""
    return host.machine.shared.term if host.machine and host.machine.shared.leads else 0


@contextmanager
def _roles(nemesis: Nemesis, random: Random) -> Iterator[_Voters]:
    """Choose a voter and the node that should be elected.

    The voter has a wrong clock during the `with` block. So it asks for votes later than the other.
    """
    cluster = nemesis.cluster
    old = cluster.running_leader() or cluster.hosts[0]
    voter, elected = random.sample([host for host in cluster.hosts if host is not old], 2)
    voter.clock_offset_ms = 3_600_000
    try:
        yield _Voters(old, voter, elected)
    finally:
        voter.clock_offset_ms = 0
        cluster.recorder.on_election = lambda _host, _kind: None


def _expect_election(
    nemesis: Nemesis, actions: dict[tuple[Host, str], Callable[[], None]]
) -> Callable[[], bool]:
    """Call each action when its host first sends a notice of its kind. Return a condition that is
    true as soon as the last action in `actions` was called.
    """
    waiting = dict(actions)
    last = list(actions)[-1]

    def on_election(host: Host, kind: str) -> None:
        action = waiting.pop((host, kind), None)
        if action is not None:
            action()

    nemesis.cluster.recorder.on_election = on_election
    return lambda: last not in waiting
