"""A scenario in which some members reach the leader only through transit members.

Keeps true: C18. While the links are calm, such a member takes writes, and gets each entry within a
few delays of the network. The scenario checks that before and after it disturbs the transit
members.
"""

from functools import partial
from random import Random
from typing import Final

from kvp2p.core.data.operations import Ending, Outcome, Put
from kvp2p.core.ids import Version
from tests.simulator.faults.nemesis import Nemesis
from tests.simulator.faults.scenarios.scenario import (
    Condition,
    Control,
    Steps,
    either,
    namespace_of,
    position_of,
)
from tests.simulator.faults.scenarios.scenario_plan import VOTERS
from tests.simulator.world.host import Host

CUT_S: Final = 3.0  # for links to time out
RECOVERY_S: Final = 7.0  # for links to return, and for an election
PROBES: Final = 5  # at each member
# A hop takes about 6 ms in a scenario, and a lost packet 20 times as long. Without a push, each hop
# would take at least `pull_grace_ms`, 200 ms.
ARRIVAL_S_MAX: Final = 0.1


def members_without_leader_link(nemesis: Nemesis, random: Random) -> Steps:
    """Three members reach only a follower or each other. Then their routes fail in several ways."""
    cluster = nemesis.cluster
    voters, (near, far, last) = cluster.hosts[:VOTERS], cluster.hosts[VOTERS:]
    transit, other = random.sample([host for host in voters if host is not cluster.leader()], 2)
    # `last` is at the end of a chain, or has two routes.
    ends = random.choice(([(far, last)], [(far, last), (other, last)]))
    with Control(nemesis) as control:
        control.connect_only(voters, (transit, near), (near, far), *ends)
        yield control.wait(CUT_S)
        yield from _check_service(nemesis, control)
        for _ in range(3):
            for neighbour in (cluster.leader() or other, near):
                # Break a link of the transit member when a write has passed it, but not yet the
                # answer.
                cluster.write(near, _probe(nemesis))
                yield control.wait((2 * cluster.plan.network.delay_ms + 3) / 1_000)
                cluster.network.reset(transit.node, neighbour.node)
                yield control.wait(0.8)
        victim = random.choice((transit, near, cluster.leader() or other))
        nemesis.kill(victim, random)
        yield control.wait(3 * random.random())
        nemesis.restart(victim)
        yield control.wait(RECOVERY_S)
        yield from _check_service(nemesis, control)


def _check_service(nemesis: Nemesis, control: Control) -> Steps:
    """Write at each member that does not vote, and time the way of the leader's position to it."""
    cluster = nemesis.cluster
    for host in cluster.hosts[VOTERS:]:
        late = 0
        for _ in range(PROBES):
            is_answered = _write_until_answered(nemesis, host)
            what = "a write in transit reaches the leader"
            yield from control.expect(host, "C18", what, RECOVERY_S, is_answered)
            yield control.wait(0.05)
            position = max(map(position_of, cluster.hosts))
            has_arrived = partial(_has, host, position)
            yield either(has_arrived, control.wait(ARRIVAL_S_MAX))
            late += not has_arrived()
        if 2 * late > PROBES:
            text = f"{late} of {PROBES} entries took over {ARRIVAL_S_MAX} s to reach {host.name}"
            cluster.recorder.slow("C18", "an entry is pushed through transit members", text)


def _write_until_answered(nemesis: Nemesis, host: Host) -> Condition:
    """Write until the leader answers. A calm cluster usually needs one attempt."""
    answers: list[Outcome] = []

    def ended(outcome: Outcome | None) -> None:
        if outcome is not None and _is_from_leader(outcome):
            answers.append(outcome)
        elif not nemesis.is_stopped:
            text = f"one at {host.name} ended as {outcome}"
            nemesis.cluster.recorder.slow("C18", "a write in transit succeeds at once", text)
            nemesis.after(1.0, send)

    def send() -> None:
        if host.is_alive and not nemesis.is_stopped:
            nemesis.cluster.write(host, _probe(nemesis), on_outcome=ended)

    send()
    return lambda: bool(answers)


def _is_from_leader(outcome: Outcome) -> bool:
    return outcome.ending is Ending.ACKED or outcome.code == "quota_exceeded"


def _probe(nemesis: Nemesis) -> Put:
    value = b"probe at %d" % nemesis.cluster.schedule.now_ns
    return Put(namespace_of(nemesis.cluster.hosts[0]), b"transit", value)


def _has(host: Host, position: Version) -> bool:
    return position_of(host) >= position
