"""Faults in the middle of an election: voters that forget, candidates that stop, leaders that are
cut off at once.

Decides: what happens when a node asks for votes, has voted, or begins to lead. Faults at random
times seldom meet these moments, which last some milliseconds.
Keeps true: `disturb_election` counts an effect only when it strikes at a vote or at a new leader.
"""

from random import Random

from tests.simulator.faults.nemesis import Nemesis
from tests.simulator.world.host import Host
from tests.simulator.world.virtual_time import SECOND


def regroup(nemesis: Nemesis, random: Random) -> None:
    """Cut off another group of nodes every few seconds.

    Usually the leader is in the smaller group. So voters change sides, and old leaders come back.
    """
    cluster = nemesis.cluster

    def cut(turns: int) -> None:
        if nemesis.is_stopped:
            return
        hosts = random.sample(cluster.hosts, len(cluster.hosts))
        leader = cluster.leader()
        if leader is not None and random.random() < 0.7:
            hosts = [leader, *(host for host in hosts if host is not leader)]
        seconds = 1 + 3.5 * random.random()
        nemesis.count_effect("regroup")
        group = hosts[: random.randint(1, max(1, len(hosts) // 2))]
        nemesis.cut_off_for(seconds, group, random.choice(("", "", "", "", "out", "in")))
        if turns:
            nemesis.after(seconds, lambda: cut(turns - 1))

    cut(random.randint(2, 5))


def cut_off_leader(nemesis: Nemesis, random: Random) -> None:
    """Cut the leader off while clients write to it, until another leader has taken many writes.

    Sometimes the leader also crashes, and returns only after the cut.
    """
    leader = nemesis.cluster.running_leader()
    if leader is None:
        return
    seconds = 4 + 6 * random.random()
    nemesis.count_effect("cut_off_leader")
    nemesis.cut_off_for(seconds, [leader])

    def kill() -> None:
        if leader.is_alive and not nemesis.is_stopped:
            nemesis.kill(leader, random)
            nemesis.after(seconds, lambda: nemesis.restart(leader))

    if random.random() < 0.4:
        nemesis.after(2 * random.random(), kill)


def disturb_election(nemesis: Nemesis, random: Random) -> None:
    """Kill the leader. When other nodes vote, and when one begins to lead, strike them too."""
    cluster = nemesis.cluster
    end_ns = cluster.schedule.now_ns + 8 * SECOND
    leader = cluster.leader()
    # A run may have only ten strikes, and fails if none has an effect.
    is_overdue = "disturb_election" in nemesis.missing() and cluster.schedule.now_ns > 120 * SECOND
    if leader is not None and leader.is_alive and (is_overdue or random.random() < 0.6):
        nemesis.kill(leader, random)
        nemesis.after(6 * random.random(), lambda: nemesis.restart(leader))

    def on_notice(host: Host, kind: str) -> None:
        if nemesis.is_stopped or cluster.schedule.now_ns > end_ns:
            return
        if not is_overdue and random.random() < 0.4:
            return
        if kind == "asks_for_votes":
            # One of the other nodes must not learn of this term.
            other = random.choice(cluster.hosts)
            nemesis.cut_for(5 * random.random(), [(host.node, other.node), (other.node, host.node)])
        elif kind == "voted":
            nemesis.count_effect("disturb_election")
            delay_s = random.choice((0.0, cluster.plan.sync_ms / 1_000)) * random.random()
            nemesis.after(delay_s, lambda: _forget(nemesis, host, random))
            _hold_up_candidates(nemesis, host, random)
        elif kind == "leading":
            nemesis.count_effect("disturb_election")
            nemesis.cut_off_for(0.3 + 3 * random.random(), [host])

    cluster.recorder.on_election = on_notice


def _forget(nemesis: Nemesis, voter: Host, random: Random) -> None:
    """Kill a node that has voted. Its vote may not have reached the disk."""
    if voter.is_alive and not voter.is_paused and not nemesis.is_stopped:
        nemesis.kill(voter, random)
        nemesis.after(random.random(), lambda: nemesis.restart(voter))


def _hold_up_candidates(nemesis: Nemesis, voter: Host, random: Random) -> None:
    """Pause another node for a moment: often it is the candidate that got the vote."""
    others = [host for host in nemesis.cluster.alive() if host is not voter and not host.is_paused]
    if others:
        paused = random.choice(others)
        nemesis.pause_for(2 * random.random(), paused)
