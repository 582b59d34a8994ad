"""Clients increment one counter at all nodes, while nodes crash and links are cut.

The promise: an acknowledged increment counts once, a refused one never, and any other once at most.
Each returns more than all increments that had ended before it began.
"""

from functools import partial
from random import Random

import pytest
from msgspec import structs

from kvp2p.core.data.operations import Ending, Outcome
from kvp2p.core.limits import WRITE_DEADLINE_MS
from kvp2p.core.member.events import Write
from tests.core.state.judging import increment
from tests.simulator.planted_bugs import PLANTED_BUGS
from tests.simulator.tests.simulated_cluster import NAMESPACE, SimulatedCluster
from tests.simulator.world.host import Host
from tests.simulator.world.virtual_time import MS

pytestmark = pytest.mark.long
INCREMENT = (structs.replace(increment(), namespace=NAMESPACE),)


def count_amid_faults(seed: int, host_type: type[Host] = Host) -> list[str]:
    """Return the broken promises."""
    simulated = SimulatedCluster(4, voters=3, delay_ms=10, seed=seed, host_type=host_type)
    cluster, random = simulated.cluster, Random(seed)
    broken: list[str] = []
    sums, may_count = {0}, 0

    def send(host: Host) -> None:
        nonlocal may_count
        may_count += 1
        deadline_ns = host.now().mono_ns + WRITE_DEADLINE_MS * MS
        host.request(lambda number: Write(number, INCREMENT, deadline_ns), partial(end, max(sums)))

    def end(known: int, outcome: Outcome | None) -> None:
        nonlocal may_count
        if outcome is not None and outcome.ending is Ending.REFUSED:
            may_count -= 1
        elif outcome is not None and outcome.ending is Ending.ACKED:
            (got,) = outcome.sums
            if got in sums or got <= known:
                broken.append(f"{got} is repeated, or not above {known}")
            sums.add(got)

    for _ in range(8):
        victim = cluster.running_leader() or random.choice(cluster.hosts)
        crashes = random.random() < 0.5
        for step in range(30):
            send(random.choice(cluster.alive()))
            simulated.run(random.random() * 0.01)
            if step == 20 and crashes:
                victim.crash(random.random(), 1)
            elif step == 20:
                simulated.connect_only([other for other in cluster.hosts if other is not victim])
        simulated.run(random.choice((0.1, 4)))
        simulated.connect_only(cluster.hosts)
        if crashes:
            victim.start()
        simulated.run(4)
    simulated.run(20)
    assert len(sums) > 50
    for host in cluster.hosts:
        with host.disk.store.read() as txn:
            count = int((txn.row(NAMESPACE, b"n") or b"")[48:])
        if not max(sums) <= count <= may_count:
            broken.append(f"{host.name} has {count}, not {max(sums)} to {may_count}")
    return broken


@pytest.mark.parametrize("seed", range(2))
def test_no_increment_is_lost_or_counted_twice(seed: int) -> None:
    assert count_amid_faults(seed) == []


def test_leader_that_ignores_its_tail_is_found() -> None:
    assert count_amid_faults(0, PLANTED_BUGS["conditions ignore the tail"])
